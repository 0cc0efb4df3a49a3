package main

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"unsafe"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

const sectorBytes = 512

// damageFaults hit one member, which must repair itself before the step ends. So only a minority is ever damaged.
var damageFaults = []fault{
	{"damage-value", 3, func(s *step) { s.withRepairable(s.damageValue) }},
	{"damage-database", 3, func(s *step) { s.withRepairable(s.damageDatabase) }},
	{"delete-database", 3, func(s *step) { s.withRepairable(s.deleteDatabase) }},
	{"damage-wal", 3, func(s *step) { s.withRepairable(s.damageWAL) }},
}

func (p plan) hasDamage() bool {
	return slices.ContainsFunc(p.faults, func(f fault) bool {
		return slices.ContainsFunc(damageFaults, func(d fault) bool { return d.name == f.name })
	})
}

// withRepairable chooses a victim that can repair itself from a peer. If there is none, it skips the fault.
func (s *step) withRepairable(inject func(*member)) {
	able := slices.DeleteFunc(slices.Clone(s.members), func(m *member) bool { return !s.caresForDisk(m) })
	if s.isSkipped = len(able) < 2; s.isSkipped {
		return
	}
	m := s.victim()
	if !slices.Contains(able, m) {
		m = able[s.random.IntN(len(able))]
	}
	inject(m)
}

func (s *step) damageValue(m *member) {
	write := func() (value []byte) {
		s.await(recovery, nil, "a put at "+m.String(), func(ctx context.Context) error {
			// Most of a page, and new for each attempt.
			value = fmt.Append(nil, "marked at ", s.now(), strings.Repeat(".", 3000))
			_, err := m.kv.Put(ctx, &pb.PutRequest{Key: []byte("marked"), Value: value})
			return err
		})
		return value
	}
	awaitCheckpoint := func(value []byte) {
		s.await(recovery, []*member{m}, "a checkpoint at "+m.String(), func(context.Context) error {
			if content, err := os.ReadFile(m.database()); err != nil || !bytes.Contains(content, value) {
				return errors.Join(err, errors.New("the value is not in the database"))
			}
			return nil
		})
	}
	value := write()
	awaitCheckpoint(value)
	// The next checkpoint proves that the first has committed. It also starts a new page: the last one is replaced all the time.
	awaitCheckpoint(write())
	s.damage(m, "value", func(d *damage) {
		file := d.open(m.database(), os.ReadFile)
		defer file.Close()
		// Free pages may have copies.
		for at := 0; bytes.Contains(file.content[at:], value); at += len(value) {
			at += bytes.Index(file.content[at:], value)
			file.flip(at+len(value)/2, 0)
		}
	})
}

func (s *step) damageDatabase(m *member) {
	s.damage(m, "database", func(d *damage) {
		file := d.open(m.database(), os.ReadFile)
		defer file.Close()
		// Most of the file is unused, and so are many of the sectors with content.
		used := usedSectors(file.content)
		for range 1 << s.random.IntN(7) {
			s.spoil(file, used[s.random.IntN(len(used))])
		}
	})
}

func (s *step) deleteDatabase(m *member) {
	// Without such a file, the member cannot rule out that a file system is not mounted.
	// The second proves that the WAL records the first. Until then, the member just replays its whole log, which is no repair.
	s.await(recovery, []*member{m}, "two .snap files at "+m.String(), func(ctx context.Context) error {
		for {
			if snapshots, _ := filepath.Glob(filepath.Join(m.data(), "member/snap/*.snap")); len(snapshots) > 1 {
				return nil
			}
			if _, err := m.kv.Put(ctx, &pb.PutRequest{Key: []byte("probe")}); err != nil {
				return err
			}
		}
	})
	s.damage(m, "deleted database", func(d *damage) {
		d.isBelowCache, d.isCertain = false, true
		must(os.Remove(m.database()))
	})
}

func (s *step) damageWAL(m *member) {
	// Puts a sync marker behind the first sector, also in a new segment.
	for range 10 {
		s.awaitRecovery()
	}
	s.damage(m, "WAL", func(d *damage) {
		segments, _ := filepath.Glob(filepath.Join(m.data(), "member/wal/*.wal"))
		if len(segments) == 0 {
			must(fmt.Errorf("%s has no WAL", m))
		}
		// Usually the newest, which the member is sure to need.
		chosen := min(s.random.IntN(3*len(segments)), len(segments)-1)
		file := d.open(segments[chosen], readSegment)
		defer file.Close()
		used := usedSectors(file.content[:lastMarker(file.content)])
		if len(used) > 0 {
			// The page cache may overwrite damage below it.
			d.isCertain = chosen == len(segments)-1 && !d.isBelowCache
			if isPadding(file.content, s.spoil(file, used[s.random.IntN(len(used))])) {
				d.isCertain = false
			}
		}
	})
}

// spoil zeroes a sector, or flips one of its bits. It returns the offset of the first byte that it has written.
func (s *step) spoil(file *damagedFile, sector int) int {
	if s.random.IntN(2) == 0 {
		file.write(sector, make([]byte, sectorBytes), "zero the sector")
		return sector
	}
	offset := sector + s.random.IntN(sectorBytes)
	file.flip(offset, s.random.IntN(8))
	return offset
}

// isPadding returns whether an offset of a WAL segment is between two records, where nothing is read.
func isPadding(segment []byte, offset int) bool {
	end := 0
	for at := 0; at <= offset && at+8 <= len(segment); at = (end + 7) &^ 7 {
		end = at + 8 + int(binary.LittleEndian.Uint64(segment[at:])&(1<<56-1))
	}
	return offset >= end
}

// usedSectors returns the offsets of the whole sectors that are not all zeros.
func usedSectors(content []byte) (offsets []int) {
	var zeros [sectorBytes]byte
	for at := 0; at+sectorBytes <= len(content); at += sectorBytes {
		if !bytes.Equal(content[at:at+sectorBytes], zeros[:]) {
			offsets = append(offsets, at)
		}
	}
	return offsets
}

// readSegment stops at the preallocated space, because the member is paused meanwhile.
func readSegment(path string) (content []byte, err error) {
	file, err := os.Open(path)
	if err != nil {
		return nil, err
	}
	defer file.Close()
	for chunk := make([]byte, 256<<10); ; {
		count, err := file.Read(chunk)
		if err != nil && err != io.EOF {
			return nil, err
		}
		if content = append(content, chunk[:count]...); len(usedSectors(chunk[:count])) == 0 {
			return content, nil
		}
	}
}

// lastMarker returns the offset of the last complete CRC record in a WAL segment. Damage behind it looks like a torn write.
func lastMarker(segment []byte) (offset int) {
	// Field 1, the type.
	crcRecord := []byte{0x08, 4}
	for at := 0; at+8 <= len(segment); {
		length := int(binary.LittleEndian.Uint64(segment[at:]) & (1<<56 - 1))
		end := at + 8 + (length+7)&^7
		if length == 0 || end > len(segment) {
			break
		}
		if bytes.HasPrefix(segment[at+8:end], crcRecord) {
			offset = at
		}
		at = end
	}
	return offset
}

// damagedFile is a file of a member that is stopped or paused.
type damagedFile struct {
	*os.File
	*damage
	content []byte
}

func (d *damage) open(path string, read func(string) ([]byte, error)) *damagedFile {
	file, err := os.OpenFile(path, os.O_RDWR, 0)
	must(err)
	content, err := read(path)
	must(errors.Join(err, file.Sync()))
	return &damagedFile{file, d, content}
}

func (f *damagedFile) flip(offset, bit int) {
	f.write(offset, []byte{f.content[offset] ^ 1<<bit}, fmt.Sprint("flip bit ", bit))
}

// write stays within a sector.
func (f *damagedFile) write(offset int, data []byte, what string) {
	f.note("%s at %d of %s", what, offset, filepath.Base(f.Name()))
	target, at := f.File, int64(offset)
	if f.isBelowCache {
		const fibmap = 1
		block := int32(offset / diskBlockBytes)
		if _, _, errno := syscall.Syscall(syscall.SYS_IOCTL, f.Fd(), fibmap, uintptr(unsafe.Pointer(&block))); errno != 0 || block == 0 {
			must(fmt.Errorf("offset %d of %s is not on the disk: %v", offset, f.Name(), errno))
		}
		target, at = f.member.image, int64(block)*diskBlockBytes+at%diskBlockBytes
	}
	_, err := target.WriteAt(data, at)
	must(errors.Join(err, f.Sync()))
}
