package main

import (
	"bytes"
	"encoding/binary"
	"encoding/hex"
	"strings"
)

const keyBytes = 70

// resource is a kind of Kubernetes object.
type resource struct {
	name, prefix       string
	bytesMin, bytesMax int
}

var (
	pods   = &resource{"pods", "/registry/pods/", 2 << 10, 8 << 10}
	leases = &resource{"leases", "/registry/leases/", 500, 500}
	events = &resource{"events", "/registry/events/", 700, 700}

	resources = []*resource{pods, leases, events}
)

// object is one version of a key. Its revision and version are 0 if the key does not exist.
type object struct {
	id                uint64
	revision, version int64
}

// scatter is the finalizer of SplitMix64.
func scatter(x uint64) uint64 {
	x = (x ^ x>>30) * 0xbf58476d1ce4e5b9
	x = (x ^ x>>27) * 0x94d049bb133111eb
	return x ^ x>>31
}

var padding = strings.Repeat("-", keyBytes)

// appendKey starts the name with a hash of the ID, so that keys are written in random order, and ends it with the ID.
func (r *resource) appendKey(key []byte, id uint64) []byte {
	var number [8]byte
	key = hex.AppendEncode(append(key, r.prefix...), binary.BigEndian.AppendUint64(number[:0], scatter(id)))
	key = append(key, padding[len(r.prefix)+32:]...)
	return hex.AppendEncode(key, binary.BigEndian.AppendUint64(number[:0], id))
}

func (r *resource) end() []byte { return []byte(strings.TrimSuffix(r.prefix, "/") + "0") }

// valueBytes depends only on what a list of keys returns, so that the model of kept data can be loaded without values.
func (r *resource) valueBytes(id uint64, version int64) int {
	if version == 0 {
		return 0
	}
	return r.bytesMin + int(scatter(scatter(id)+uint64(version))%uint64(r.bytesMax-r.bytesMin+1))
}

// parse returns the object in a KeyValue and the length of its value. The ID is 0 if the key is not one of ours.
func (r *resource) parse(kv message) (o object, valueBytes int) {
	for f, rest := kv.next(); f.number != 0; f, rest = rest.next() {
		switch f.number {
		case kvKey:
			o.id = r.parseKey(f.bytes)
		case kvModRevision:
			o.revision = f.integer
		case kvVersion:
			o.version = f.integer
		case kvValue:
			valueBytes = len(f.bytes)
		}
	}
	return o, valueBytes
}

func (r *resource) parseKey(key []byte) uint64 {
	var number [8]byte
	var expected [keyBytes]byte
	if len(key) != keyBytes {
		return 0
	}
	_, err := hex.Decode(number[:], key[keyBytes-16:])
	if id := binary.BigEndian.Uint64(number[:]); err == nil && bytes.Equal(key, r.appendKey(expected[:0], id)) {
		return id
	}
	return 0
}
