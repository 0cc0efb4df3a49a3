package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"syscall"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
)

const diskSize, diskBlockBytes = "1G", 4096

// drawnReserveBytes is little enough to stop growth, and too much to stop a member.
const drawnReserveBytes = 42_000_000

func (r *round) createDisk(m *member) {
	image := m.disk + ".image"
	if r.hasDisksInMemory {
		image = fmt.Sprintf("/dev/shm/chaos-%d-%s.image", os.Getpid(), m.name)
	}
	must(os.Mkdir(m.disk, 0o700))
	must(command("truncate", "-s", diskSize, image))
	must(command("mkfs.ext4", "-q", "-m", "0", "-b", fmt.Sprint(diskBlockBytes), image))
	must(command("mount", "-o", "loop", image, m.disk))
	var err error
	m.image, err = os.OpenFile(image, os.O_WRONLY, 0)
	must(errors.Join(err, os.Remove(image)))
	r.cleanup.add(func() {
		defer m.image.Close()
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

// fillDisk takes all free space until the end of the step. The other members must still accept writes, if they have a quorum.
func (s *step) fillDisk(m *member) {
	cares := s.caresForDisk(m)
	fill := s.startFilling(m, cares)
	if !cares {
		return
	}
	// The member may shorten its WAL, which makes room again.
	s.await(fullDisks, []*member{m}, m.String()+" to report a full disk", func(ctx context.Context) error {
		if fill() > 0 {
			return errors.New("it has freed space")
		}
		metrics, err := m.metrics(ctx)
		if m.HasEnded() || metrics["etcd_disk_full"] > 0 {
			return nil
		}
		return errors.Join(err, errors.New("etcd_disk_full is not set"))
	})
	if s.random.IntN(2) == 0 {
		// As if writes had used it, which would take minutes at this rate.
		s.note("take most of the reserve of %s", m.name)
		must(os.Truncate(filepath.Join(m.data(), "member/reserve.tmp"), 8<<20))
	}
	for range 10 {
		s.sleep(100*time.Millisecond, 200*time.Millisecond)
		fill()
	}
	if s.size >= 3 {
		peer := s.peers(m)[0]
		s.await(fullDisks, nil, "a write beside a full disk at "+peer.String(), func(ctx context.Context) error {
			fill()
			s.restartExited()
			_, err := peer.kv.Put(ctx, &pb.PutRequest{Key: []byte("probe")})
			return err
		})
	}
}

// fillAllDisks expects the NOSPACE alarm. Reads and deletions must still work, also after a restart.
func (s *step) fillAllDisks() {
	var fills []func() int64
	allCare := true
	for _, m := range s.members {
		cares := s.caresForDisk(m)
		fills, allCare = append(fills, s.startFilling(m, cares)), allCare && cares
	}
	fillAll := func() (taken int64) {
		for _, fill := range fills {
			taken += fill()
		}
		return taken
	}
	for range 10 {
		s.sleep(100*time.Millisecond, 200*time.Millisecond)
		fillAll()
	}
	if !allCare {
		return
	}
	probe := []byte("probe")
	s.await(fullDisks, nil, "the NOSPACE alarm", func(ctx context.Context) error {
		// Writes continue until they have drawn on the reserve, which would take minutes at this rate.
		for i, m := range s.members {
			reserve := filepath.Join(m.data(), "member/reserve.tmp")
			if info, err := os.Stat(reserve); err == nil && info.Size() > drawnReserveBytes {
				must(os.Truncate(reserve, drawnReserveBytes))
			}
			fills[i]()
		}
		s.restartExited()
		_, err := s.members[0].kv.Put(ctx, &pb.PutRequest{Key: probe})
		if errors.Is(err, rpctypes.ErrGRPCNoSpace) {
			return nil
		}
		return fmt.Errorf("a put has ended with the error %v", err)
	})
	if m := s.anyone(); s.random.IntN(2) == 0 {
		s.note("kill and restart %s", m.name)
		m.kill()
		m.start()
	}
	for _, m := range s.members {
		s.await(fullDisks, nil, "a read and a deletion at "+m.String(), func(ctx context.Context) error {
			s.restartExited()
			_, err := m.kv.Range(ctx, &pb.RangeRequest{Key: probe})
			if err == nil {
				_, err = m.kv.DeleteRange(ctx, &pb.DeleteRangeRequest{Key: probe})
			}
			return err
		})
	}
}

// startFilling takes all free space until the end of the step. Its result takes what has become free since, and returns how much.
func (s *step) startFilling(m *member, exitsCleanly bool) (fill func() int64) {
	s.note("fill the disk of %s", m.name)
	filler, err := os.Create(filepath.Join(m.disk, "filler"))
	must(err)
	s.undo.add(func() { must(errors.Join(filler.Close(), os.Remove(filler.Name()))) })
	// It may give up, even just after the space is back, and a service manager starts it again.
	m.mayExit, m.exitsCleanly = true, exitsCleanly
	var end int64
	fill = func() int64 {
		var free syscall.Statfs_t
		must(syscall.Statfs(m.disk, &free))
		size := int64(free.Bavail) * free.Bsize
		// The file's own metadata also takes some of it.
		for size > 0 && syscall.Fallocate(int(filler.Fd()), 0, end, size) != nil {
			size -= 256 << 10
		}
		end += max(0, size)
		return max(0, size)
	}
	fill()
	return fill
}
