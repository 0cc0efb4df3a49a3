package main

import (
	"bytes"
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"time"
)

// object is never changed once it is in a table.
type object struct {
	Name string
	Tag  string
	// When it was written, in microseconds since 1970. No two writes have the same.
	Generation int64
	content    []byte
}

func (o *object) modified() time.Time { return time.UnixMicro(o.Generation).UTC() }

// table keeps objects in memory, and each in a file: a line of JSON, then the content. It survives the death of the process,
// but not that of the machine.
type table struct {
	directory string
	objects   map[string]*object
}

func openTable(directory string) (*table, error) {
	if err := os.MkdirAll(directory, 0o755); err != nil {
		return nil, err
	}
	files, err := os.ReadDir(directory)
	if err != nil {
		return nil, err
	}
	t := &table{directory, map[string]*object{}}
	for _, file := range files {
		if filepath.Ext(file.Name()) == ".partial" {
			continue
		}
		stored, err := os.ReadFile(filepath.Join(directory, file.Name()))
		if err != nil {
			return nil, err
		}
		head, content, _ := bytes.Cut(stored, []byte("\n"))
		o := &object{content: content}
		if err := json.Unmarshal(head, o); err != nil {
			return nil, fmt.Errorf("%s: %w", file.Name(), err)
		}
		t.objects[o.Name] = o
	}
	return t, nil
}

// A name may be too long for a file.
func (t *table) path(name string) string {
	return filepath.Join(t.directory, fmt.Sprintf("%x", sha256.Sum256([]byte(name))))
}

func (t *table) put(o *object) {
	head, err := json.Marshal(o)
	must(err)
	replaceFile(t.path(o.Name), bytes.Join([][]byte{head, o.content}, []byte("\n")))
	t.objects[o.Name] = o
}

func (t *table) remove(name string) {
	if t.objects[name] != nil {
		must(os.Remove(t.path(name)))
		delete(t.objects, name)
	}
}

func replaceFile(path string, content []byte) {
	must(os.WriteFile(path+".partial", content, 0o644))
	must(os.Rename(path+".partial", path))
}
