package main

import (
	"bytes"
	"encoding/xml"
	"io"
	"maps"
	"net/http"
	"net/http/httptest"
	"net/url"
	"strconv"
	"strings"
	"time"
)

// request is a client's request that has arrived completely. It takes effect even if the client no longer waits.
type request struct {
	*http.Request
	// The object; empty for the bucket.
	name          string
	query         url.Values
	body          []byte
	arrival       time.Time
	losesResponse bool
}

var (
	notImplemented = &failure{501, "NotImplemented", "the test store does not know this request"}
	invalidRange   = &failure{416, "InvalidRange", "the range is not in the object"}
)

func (b *bucket) handler() http.Handler {
	mux := http.NewServeMux()
	b.addControl(mux)
	mux.HandleFunc("POST /tenant/oauth2/v2.0/token", issueToken)
	mux.HandleFunc("/", b.serveClient)
	return mux
}

func (b *bucket) serveClient(w http.ResponseWriter, received *http.Request) {
	r := &request{Request: received, query: received.URL.Query(), arrival: time.Now()}
	var err error
	if r.body, err = io.ReadAll(r.Body); err != nil {
		panic(http.ErrAbortHandler)
	}
	b.Lock()
	latency := time.Duration(b.settings.WriteMilliseconds) * time.Millisecond
	if r.Method == http.MethodGet || r.Method == http.MethodHead {
		latency = time.Duration(b.settings.ReadMilliseconds) * time.Millisecond
	}
	b.Unlock()
	// A request takes effect in the middle, so others can overtake both it and its response.
	time.Sleep(latency / 2)
	response := b.execute(r)
	time.Sleep(latency / 2)
	if r.losesResponse {
		panic(http.ErrAbortHandler)
	}
	maps.Copy(w.Header(), response.Header())
	w.WriteHeader(response.Code)
	_, _ = response.Body.WriteTo(w)
}

// execute buffers the response, so that a slow client does not hold the lock.
func (b *bucket) execute(r *request) *httptest.ResponseRecorder {
	b.Lock()
	defer b.Unlock()
	w := httptest.NewRecorder()
	now := time.Now().Add(time.Duration(b.settings.ClockOffsetSeconds) * time.Second)
	w.Header().Set("Date", now.UTC().Format(http.TimeFormat))
	named, name, _ := strings.Cut(strings.TrimPrefix(r.URL.Path, "/"), "/")
	r.name = name
	var f *failure
	switch {
	case b.settings.IsDown:
		f = b.unavailable
	case !b.isTimely(r.Header, now):
		f = b.skewed
	case named != bucketName:
		f = b.noBucket
	default:
		f = b.serve(b, w, r)
	}
	if f != nil {
		b.fail(w, f)
	}
	return w
}

func (b *bucket) fail(w http.ResponseWriter, f *failure) {
	if b.scheme == "az" {
		// Also for HEAD, whose response has no body.
		w.Header().Set("x-ms-error-code", f.code)
	}
	writeXML(w, f.status, "Error", struct{ Code, Message string }{f.code, f.message})
}

func writeXML(w http.ResponseWriter, status int, root string, value any) {
	body := bytes.NewBufferString(xml.Header)
	must(xml.NewEncoder(body).EncodeElement(value, xml.StartElement{Name: xml.Name{Local: root}}))
	w.Header().Set("Content-Type", "application/xml")
	w.Header().Set("Content-Length", strconv.Itoa(body.Len()))
	w.WriteHeader(status)
	_, _ = body.WriteTo(w)
}

func (b *bucket) describe(w http.ResponseWriter, o *object) {
	w.Header().Set("ETag", o.Tag)
	w.Header().Set("Last-Modified", o.modified().Format(http.TimeFormat))
	if b.hasGenerations {
		w.Header().Set("x-goog-generation", b.version(o))
	}
}

// serveObject responds to GET and HEAD, which are the same for all providers.
func (b *bucket) serveObject(w http.ResponseWriter, r *request) *failure {
	o, f := b.get(r.name)
	if f != nil {
		return f
	}
	first, _, _ := strings.Cut(strings.TrimPrefix(r.Header.Get("Range"), "bytes="), "-")
	if offset, err := strconv.Atoi(first); err == nil && offset >= len(o.content) {
		return invalidRange
	}
	b.describe(w, o)
	w.Header().Set("Content-Type", "application/octet-stream")
	http.ServeContent(w, r.Request, "", o.modified(), bytes.NewReader(o.content))
	return nil
}
