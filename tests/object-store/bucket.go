package main

import (
	"crypto/md5"
	"fmt"
	"maps"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"
)

const bucketName = "bucket"

// bucket applies the rules of a profile, whatever the protocol. Its methods need the lock, unless they are handlers.
type bucket struct {
	sync.Mutex
	*profile
	// The directory of the location.
	prefix     string
	isConfined bool
	settings   settings
	stored     *table
	// The parts of unfinished uploads, as "UPLOAD\x00PART".
	parts      *table
	generation int64
	// When a client last wrote or deleted each object.
	changes map[string]time.Time
	writes  map[string]writeCounts
}

func openBucket(p *profile, directory, policy string) (b *bucket, err error) {
	b = &bucket{profile: p, prefix: "etcd", changes: map[string]time.Time{}, writes: map[string]writeCounts{}}
	b.settings = settings{PageSize: p.pageSize, Permissions: slices.Clone(p.policies[policy])}
	b.isConfined = p.confinesToPrefix && policy != "all"
	switch policy {
	case "all":
		b.settings.Permissions = slices.Compact(slices.Sorted(maps.Values(p.permissions)))
	case "witness":
		b.prefix = "witness"
	case "backup":
	default:
		return nil, fmt.Errorf("there is no policy %q, only backup, witness and all", policy)
	}
	if b.stored, err = openTable(filepath.Join(directory, "objects")); err != nil {
		return nil, err
	}
	for name, o := range b.stored.objects {
		b.generation, b.changes[name] = max(b.generation, o.Generation), o.modified()
	}
	b.parts, err = openTable(filepath.Join(directory, "parts"))
	return b, err
}

func (b *bucket) authorize(name string, operations ...operation) *failure {
	for _, o := range operations {
		isOutside := b.isConfined && o != listing && o != batching && !strings.HasPrefix(name, b.prefix+"/")
		if isOutside || !b.allows(b.settings.Permissions, o) {
			return b.denied
		}
	}
	return nil
}

func (b *bucket) get(name string) (*object, *failure) {
	if f := b.authorize(name, reading); f != nil {
		return nil, f
	}
	if o := b.stored.objects[name]; o != nil {
		return o, nil
	}
	if b.hidesMissing && b.authorize(name, listing) != nil {
		return nil, b.denied
	}
	return nil, b.missing
}

type page struct {
	objects  []*object
	prefixes []string
	// Empty on the last page.
	next string
}

// list returns the entries after the one that a previous page ended with.
func (b *bucket) list(prefix, delimiter, after string) (p page, f *failure) {
	if f := b.authorize(prefix, listing); f != nil {
		return p, f
	}
	last := after
	for _, name := range slices.Sorted(maps.Keys(b.stored.objects)) {
		rest, isBelow := strings.CutPrefix(name, prefix)
		directory, _, isNested := strings.Cut(rest, delimiter)
		entry := name
		if isNested = isNested && delimiter != ""; isNested {
			entry = prefix + directory + delimiter
		}
		if !isBelow || entry <= last {
			continue
		}
		if len(p.objects)+len(p.prefixes) == b.settings.PageSize {
			p.next = last
			break
		}
		if last = entry; isNested {
			p.prefixes = append(p.prefixes, entry)
		} else {
			p.objects = append(p.objects, b.stored.objects[name])
		}
	}
	return p, nil
}

// condition returns whether a write only creates, or else the version that it replaces, if it names one.
func (b *bucket) condition(r *request) (creates bool, replaced string) {
	header := func(name string) string {
		if name == b.settings.IgnoredHeader {
			return ""
		}
		return r.Header.Get(name)
	}
	if tag := header("if-match"); tag != "" && b.settings.RejectsQuotes {
		return false, `"` + tag + `"`
	}
	if !b.hasGenerations {
		return header("if-none-match") == "*", header("if-match")
	}
	if generation := header("x-goog-if-generation-match"); generation != "0" {
		return false, generation
	}
	return true, ""
}

func (b *bucket) version(o *object) string {
	if b.hasGenerations {
		return strconv.FormatInt(o.Generation, 10)
	}
	return o.Tag
}

// checkChange applies to writes and deletions. Assumed: these rules come before a condition, so the client learns nothing about it.
func (b *bucket) checkChange(name string) *failure {
	if b.settings.IsImmutable && b.immutable != nil && b.stored.objects[name] != nil {
		return b.immutable
	}
	if b.throttled != nil && time.Since(b.changes[name]) < b.changeInterval {
		return b.throttled
	}
	return nil
}

func (b *bucket) checkWrite(r *request) *failure {
	current := b.stored.objects[r.name]
	creates, replaced := b.condition(r)
	needed := []operation{writing}
	if current != nil && !creates {
		needed = append(needed, overwriting)
	}
	if replaced != "" {
		needed = append(needed, comparing)
	}
	if f := b.authorize(r.name, needed...); f != nil {
		return f
	}
	if f := b.checkChange(r.name); f != nil {
		return f
	}
	switch {
	case creates && current != nil:
		return b.exists
	case replaced != "" && current == nil:
		return b.gone
	case (creates || replaced != "") && b.conflict != nil && b.changes[r.name].After(r.arrival):
		return b.conflict
	case replaced != "" && replaced != b.version(current):
		return b.changed
	}
	return nil
}

// write makes the content the object of a request, if the rules allow it.
func (b *bucket) write(r *request, content []byte, tag string) (*object, *failure) {
	counts := b.writes[r.name]
	defer func() { b.writes[r.name] = counts }()
	if f := b.checkWrite(r); f != nil {
		counts.Rejected++
		return nil, f
	}
	counts.Accepted++
	if b.settings.LostResponses > 0 {
		b.settings.LostResponses--
		r.losesResponse = true
	}
	b.changes[r.name] = time.Now()
	return b.store(r.name, content, tag), nil
}

// store bypasses the rules.
func (b *bucket) store(name string, content []byte, tag string) *object {
	b.generation = max(b.generation+1, time.Now().UnixMicro())
	if b.hasUniqueTags {
		tag = fmt.Sprintf(`"0x%X"`, b.generation)
	}
	o := &object{name, tag, b.generation, content}
	b.stored.put(o)
	return o
}

func (b *bucket) remove(name string) *failure {
	if f := b.authorize(name, deleting); f != nil {
		return f
	}
	if b.stored.objects[name] == nil {
		return b.alreadyDeleted
	}
	if f := b.checkChange(name); f != nil {
		return f
	}
	b.changes[name] = time.Now()
	b.stored.remove(name)
	return nil
}

func partName(upload, part string) string { return upload + "\x00" + part }

func (b *bucket) discardParts(upload string) {
	for name := range b.parts.objects {
		if strings.HasPrefix(name, partName(upload, "")) {
			b.parts.remove(name)
		}
	}
}

func contentTag(content []byte) string { return fmt.Sprintf(`"%x"`, md5.Sum(content)) }
