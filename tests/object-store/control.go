package main

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"net/http"
	"slices"
)

// settings last until the process ends.
type settings struct {
	// The duration of GET and HEAD requests, and that of all others.
	ReadMilliseconds  uint `json:"read_ms"`
	WriteMilliseconds uint `json:"write_ms"`
	// Every request gets a 503.
	IsDown bool `json:"down"`
	// Object Lock, a retention policy, an immutability policy or a bucket lock applies to all objects.
	IsImmutable bool `json:"immutable"`
	// By the provider's names.
	Permissions []string `json:"permissions"`
	// A condition that has no effect, as in some S3-compatible stores.
	IgnoredHeader string `json:"ignored_header"`
	// If-Match takes an entity tag only without its quotes, as in Ceph 16.
	RejectsQuotes bool `json:"rejects_quotes"`
	// How far the store's clock is ahead, when it checks the time of a request.
	ClockOffsetSeconds int `json:"clock_offset_s"`
	// This many of the next writes of whole objects take effect, but their connections are closed instead of a response.
	LostResponses uint `json:"lost_responses"`
	// Entries per page of a listing. Every provider may return fewer than its maximum.
	PageSize int `json:"page_size"`
}

// writeCounts are the attempts to write an object that reached its rules, since the process started.
type writeCounts struct {
	Accepted int `json:"accepted"`
	Rejected int `json:"rejected"`
}

// configure changes the settings that a JSON object names, or none if one is invalid.
func (b *bucket) configure(changes io.Reader) error {
	s := b.settings
	s.Permissions = slices.Clone(s.Permissions)
	decoder := json.NewDecoder(changes)
	decoder.DisallowUnknownFields()
	if err := decoder.Decode(&s); err != nil {
		return err
	}
	for _, name := range s.Permissions {
		if !slices.Contains(slices.Collect(maps.Values(b.permissions)), name) {
			return fmt.Errorf("this profile has no permission %q", name)
		}
	}
	if s.IgnoredHeader != "" && !slices.Contains(b.conditionHeaders(), s.IgnoredHeader) {
		return fmt.Errorf("this profile's conditions are in %q", b.conditionHeaders())
	}
	if s.PageSize < 1 {
		return errors.New("page_size must be positive")
	}
	b.settings = s
	return nil
}

// addControl adds the interface for tests, to which no rule or setting applies. Names include the location's prefix.
func (b *bucket) addControl(mux *http.ServeMux) {
	handle := func(pattern string, respond func(name string, body []byte) (status int, response []byte)) {
		mux.HandleFunc(pattern, func(w http.ResponseWriter, r *http.Request) {
			body, err := io.ReadAll(r.Body)
			if err != nil {
				panic(http.ErrAbortHandler)
			}
			b.Lock()
			status, response := respond(r.PathValue("name"), body)
			b.Unlock()
			w.WriteHeader(status)
			_, _ = w.Write(response)
		})
	}
	report := func(pattern string, value func() any) {
		handle(pattern, func(string, []byte) (int, []byte) {
			encoded, err := json.Marshal(value())
			must(err)
			return http.StatusOK, encoded
		})
	}
	handle("POST /-/settings", func(_ string, body []byte) (int, []byte) {
		if err := b.configure(bytes.NewReader(body)); err != nil {
			return http.StatusBadRequest, []byte(err.Error())
		}
		return http.StatusOK, nil
	})
	report("GET /-/writes", func() any { return b.writes })
	// What unfinished uploads have left: parts, blocks and the marks of their starts.
	report("GET /-/parts", func() any { return len(b.parts.objects) })
	report("GET /-/objects", func() any { return append([]string{}, slices.Sorted(maps.Keys(b.stored.objects))...) })
	handle("GET /-/objects/{name...}", func(name string, _ []byte) (int, []byte) {
		if o := b.stored.objects[name]; o != nil {
			return http.StatusOK, o.content
		}
		return http.StatusNotFound, nil
	})
	handle("PUT /-/objects/{name...}", func(name string, body []byte) (int, []byte) {
		b.store(name, body, contentTag(body))
		return http.StatusOK, nil
	})
	handle("DELETE /-/objects/{name...}", func(name string, _ []byte) (int, []byte) {
		if b.stored.objects[name] == nil {
			return http.StatusNotFound, nil
		}
		b.stored.remove(name)
		return http.StatusOK, nil
	})
}
