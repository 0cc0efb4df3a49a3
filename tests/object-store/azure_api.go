package main

import (
	"bufio"
	"bytes"
	"encoding/xml"
	"io"
	"mime/multipart"
	"net/http"
	"net/http/httptest"
	"net/textproto"
	"strings"
)

var invalidInput = &failure{400, "InvalidInput", "the body is not what this request takes"}

// serveAzure speaks the protocol of Azure Blob Storage, for block blobs.
func serveAzure(b *bucket, w http.ResponseWriter, r *request) *failure {
	switch action := r.Method + " " + r.query.Get("comp"); {
	case r.name == "" && action == "GET list":
		return b.listBlobs(w, r)
	case r.name == "" && action == "POST batch":
		return b.deleteBlobs(w, r)
	case r.name == "":
		return notImplemented
	case action == "GET " || action == "HEAD ":
		return b.serveObject(w, r)
	case action == "PUT ":
		return b.putBlob(w, r, r.body)
	case action == "PUT block":
		if f := b.authorize(r.name, writing); f != nil {
			return f
		}
		b.parts.put(&object{Name: partName(r.name, r.query.Get("blockid")), content: r.body})
		w.WriteHeader(http.StatusCreated)
		return nil
	case action == "PUT blocklist":
		return b.putBlockList(w, r)
	case action == "DELETE ":
		f := b.remove(r.name)
		if f == nil {
			w.WriteHeader(http.StatusAccepted)
		}
		return f
	}
	return notImplemented
}

// putBlob discards all uncommitted blocks of the blob, whoever has sent them.
func (b *bucket) putBlob(w http.ResponseWriter, r *request, content []byte) *failure {
	o, f := b.write(r, content, "")
	if f != nil {
		return f
	}
	b.discardParts(r.name)
	b.describe(w, o)
	w.WriteHeader(http.StatusCreated)
	return nil
}

// putBlockList looks only among the uncommitted blocks, as our client asks it to. So it fails if it is repeated.
func (b *bucket) putBlockList(w http.ResponseWriter, r *request) *failure {
	if f := b.authorize(r.name, writing); f != nil {
		return f
	}
	var list struct{ Uncommitted, Committed, Latest []string }
	if xml.Unmarshal(r.body, &list) != nil {
		return invalidInput
	}
	if len(list.Committed)+len(list.Latest) > 0 {
		return notImplemented
	}
	var content []byte
	for _, id := range list.Uncommitted {
		block := b.parts.objects[partName(r.name, id)]
		if block == nil {
			return &failure{400, "InvalidBlockList", "no such block is uncommitted"}
		}
		content = append(content, block.content...)
	}
	return b.putBlob(w, r, content)
}

func (b *bucket) listBlobs(w http.ResponseWriter, r *request) *failure {
	p, f := b.list(r.query.Get("prefix"), r.query.Get("delimiter"), r.query.Get("marker"))
	if f != nil {
		return f
	}
	type blob struct {
		Name     string
		Modified string `xml:"Properties>Last-Modified"`
		Tag      string `xml:"Properties>Etag"`
		Bytes    int    `xml:"Properties>Content-Length"`
		Type     string `xml:"Properties>Content-Type"`
	}
	type directory struct{ Name string }
	var result struct {
		Blobs struct {
			Blob       []blob
			BlobPrefix []directory
		}
		NextMarker string
	}
	result.NextMarker = p.next
	for _, o := range p.objects {
		modified, tag := o.modified().Format(http.TimeFormat), strings.Trim(o.Tag, `"`)
		result.Blobs.Blob = append(result.Blobs.Blob, blob{o.Name, modified, tag, len(o.content), "application/octet-stream"})
	}
	for _, prefix := range p.prefixes {
		result.Blobs.BlobPrefix = append(result.Blobs.BlobPrefix, directory{prefix})
	}
	writeXML(w, http.StatusOK, "EnumerationResults", result)
	return nil
}

// deleteBlobs accepts a batch as a whole. Each part of its body is an HTTP request, and gets an HTTP response.
func (b *bucket) deleteBlobs(w http.ResponseWriter, r *request) *failure {
	if f := b.authorize("", batching); f != nil {
		return f
	}
	// Our client does not quote the boundary, which the parser of media types would insist on.
	_, boundary, _ := strings.Cut(r.Header.Get("Content-Type"), "boundary=")
	var ids, names []string
	for parts := multipart.NewReader(bytes.NewReader(r.body), boundary); ; {
		part, err := parts.NextPart()
		if err == io.EOF {
			break
		} else if err != nil {
			return invalidInput
		}
		inner, err := http.ReadRequest(bufio.NewReader(part))
		if err != nil || inner.Method != http.MethodDelete {
			return invalidInput
		}
		name, isInside := strings.CutPrefix(inner.URL.Path, "/"+bucketName+"/")
		if !isInside {
			return invalidInput
		}
		ids, names = append(ids, part.Header.Get("Content-ID")), append(names, name)
	}
	if len(names) == 0 || len(names) > b.batchMax {
		return invalidInput
	}
	responses := multipart.NewWriter(w)
	w.Header().Set("Content-Type", "multipart/mixed; boundary="+responses.Boundary())
	w.WriteHeader(http.StatusAccepted)
	for i, name := range names {
		response := httptest.NewRecorder()
		if f := b.remove(name); f != nil {
			b.fail(response, f)
		} else {
			response.WriteHeader(http.StatusAccepted)
		}
		part, err := responses.CreatePart(textproto.MIMEHeader{"Content-Type": {"application/http"}, "Content-ID": {ids[i]}})
		must(err)
		must(response.Result().Write(part))
	}
	must(responses.Close())
	return nil
}
