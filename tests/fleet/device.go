package main

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
)

// device is the block device under the members. Unlike the counters of a process, its own include the file system's journal.
type device struct {
	// Its directory in sysfs; empty if the file system has no single device, like tmpfs, ZFS or Btrfs.
	directory  string
	fileSystem string
}

func findDevice(path string) (device, error) {
	output, err := exec.Command("findmnt", "--noheadings", "--output", "MAJ:MIN,FSTYPE", "--target", path).Output()
	fields := strings.Fields(string(output))
	if err != nil || len(fields) < 2 {
		return device{}, fmt.Errorf("findmnt does not name the file system of %s: %w", path, err)
	}
	// The last of several mounts hides the others.
	d := device{fileSystem: fields[len(fields)-1]}
	if directory, err := filepath.EvalSymlinks("/sys/dev/block/" + fields[len(fields)-2]); err == nil {
		d.directory = directory
	}
	if journals, _ := filepath.Glob("/proc/fs/jbd2/" + filepath.Base(d.directory) + "-*"); d.fileSystem == "ext4" && len(journals) == 0 {
		d.fileSystem += " without a journal"
	}
	return d, nil
}

func (d device) String() string {
	if d.directory == "" {
		return d.fileSystem + " has no single block device: bytes written are those of the processes, without the file system's own"
	}
	return fmt.Sprintf("%s: bytes written are those of %s, from all processes", d.fileSystem, filepath.Base(d.directory))
}

func (d device) writtenBytes() (int64, error) {
	const sectorsWritten, sectorBytes = 6, 512
	content, err := os.ReadFile(filepath.Join(d.directory, "stat"))
	if err != nil {
		return 0, err
	}
	fields := strings.Fields(string(content))
	if len(fields) <= sectorsWritten {
		return 0, fmt.Errorf("%s/stat has too few fields", d.directory)
	}
	sectors, err := strconv.ParseInt(fields[sectorsWritten], 10, 64)
	return sectors * sectorBytes, err
}
