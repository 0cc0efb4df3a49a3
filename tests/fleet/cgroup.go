package main

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"golang.org/x/sys/unix"
)

// createCgroup returns the directory of a new cgroup that limits memory, including the page cache, and forbids swap.
func createCgroup(name string, limitBytes int64) (string, error) {
	parent, isV1, err := parentCgroup()
	if err != nil {
		return "", err
	}
	directory := filepath.Join(parent, fmt.Sprintf("fleet-%d-%s", os.Getpid(), name))
	if err := os.Mkdir(directory, 0o755); err != nil {
		return "", err
	}
	limit, swap := "memory.max", "memory.swap.max"
	if isV1 {
		limit, swap = "memory.limit_in_bytes", "memory.swappiness"
	}
	err = os.WriteFile(filepath.Join(directory, limit), fmt.Append(nil, limitBytes), 0)
	// A kernel without swap accounting lacks the file.
	if _, absent := os.Stat(filepath.Join(directory, swap)); err == nil && absent == nil {
		err = os.WriteFile(filepath.Join(directory, swap), []byte("0"), 0)
	}
	if err != nil {
		return "", errors.Join(err, os.Remove(directory))
	}
	return directory, nil
}

func parentCgroup() (directory string, isV1 bool, err error) {
	own, err := os.ReadFile("/proc/self/cgroup")
	if err != nil {
		return "", false, err
	}
	for line := range strings.Lines(string(own)) {
		parts := strings.SplitN(strings.TrimSpace(line), ":", 3)
		if len(parts) == 3 && slices.Contains(strings.Split(parts[1], ","), "memory") {
			return filepath.Join("/sys/fs/cgroup/memory", parts[2]), true, nil
		} else if len(parts) == 3 && parts[1] == "" {
			directory = filepath.Join("/sys/fs/cgroup", parts[2])
		}
	}
	// In v2, only the root can have both processes and children with controllers. Elsewhere, the new group is a sibling.
	for _, candidate := range []string{directory, filepath.Dir(directory)} {
		controllers, _ := os.ReadFile(filepath.Join(candidate, "cgroup.subtree_control"))
		if slices.Contains(strings.Fields(string(controllers)), "memory") {
			return candidate, false, nil
		}
	}
	return "", false, errors.New("the memory controller is not enabled for this process's cgroup")
}

// evict drops a directory from the page cache. Pages of an earlier run would not count towards the new cgroup's limit.
func evict(directory string) error {
	return filepath.WalkDir(directory, func(path string, entry fs.DirEntry, err error) error {
		if errors.Is(err, fs.ErrNotExist) {
			return nil
		} else if err != nil || !entry.Type().IsRegular() {
			return err
		}
		file, err := os.Open(path)
		if err != nil {
			return err
		}
		defer file.Close()
		return errors.Join(file.Sync(), unix.Fadvise(int(file.Fd()), 0, 0, unix.FADV_DONTNEED))
	})
}
