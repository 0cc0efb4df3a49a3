package main

import (
	"encoding/binary"
	"slices"
	"testing"
)

// frame returns a WAL record of 16 bytes, including its padding.
func frame(kind byte) []byte {
	return append(binary.LittleEndian.AppendUint64(nil, 0x84<<56|4), 0x08, kind, 0x10, 0, 0, 0, 0, 0)
}

func TestLastMarker(t *testing.T) {
	marker, entry := frame(4), frame(2)
	for name, c := range map[string]struct {
		segment []byte
		wanted  int
	}{
		"empty":        {nil, 0},
		"preallocated": {slices.Concat(marker, entry, marker, entry, make([]byte, 64)), 32},
		"torn marker":  {slices.Concat(marker, entry, marker, entry, marker[:12]), 32},
		"one write":    {slices.Concat(marker, entry, entry), 0},
	} {
		if found := lastMarker(c.segment); found != c.wanted {
			t.Errorf("%s: %d, wanted %d", name, found, c.wanted)
		}
	}
}

func TestUsedSectorsEndBeforeTheLimit(t *testing.T) {
	content := make([]byte, 3*sectorBytes-1)
	content[sectorBytes+7], content[2*sectorBytes] = 1, 1
	if found := usedSectors(content); !slices.Equal(found, []int{sectorBytes}) {
		t.Errorf("found %v", found)
	}
}
