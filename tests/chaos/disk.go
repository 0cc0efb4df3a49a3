package main

import (
	"os"
	"path/filepath"
	"syscall"
)

const diskSize = "1G"

func (r *round) createDisk(m *member) {
	image := m.disk + ".image"
	must(os.Mkdir(m.disk, 0o700))
	must(command("truncate", "-s", diskSize, image))
	must(command("mkfs.ext4", "-q", "-m", "0", image))
	must(command("mount", "-o", "loop", image, m.disk))
	// The loop device keeps it open.
	must(os.Remove(image))
	r.cleanup.add(func() {
		must(command("umount", "--lazy", m.disk))
		must(os.Remove(m.disk))
	})
}

// freezeDisk lets every write wait until the end of the step.
func (s *step) freezeDisk(m *member) {
	s.note("freeze the disk of %s", m.name)
	s.recordStall(m)
	must(command("fsfreeze", "--freeze", m.disk))
	s.undo.add(func() { must(command("fsfreeze", "--unfreeze", m.disk)) })
}

// fillDisk takes all free space until the end of the step.
func (s *step) fillDisk(m *member) {
	s.note("fill the disk of %s", m.name)
	var free syscall.Statfs_t
	must(syscall.Statfs(m.disk, &free))
	filler, err := os.Create(filepath.Join(m.disk, "filler"))
	must(err)
	defer filler.Close()
	// The file's own metadata also takes some of it.
	for size := int64(free.Bavail) * free.Bsize; size > 0 && syscall.Fallocate(int(filler.Fd()), 0, 0, size) != nil; {
		size -= 256 << 10
	}
	// It may give up, even just after the space is back, and a service manager starts it again.
	m.mayExit = true
	s.undo.add(func() { must(os.Remove(filler.Name())) })
}
