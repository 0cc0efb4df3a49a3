package main

import (
	"cmp"
	"crypto/md5"
	"crypto/rand"
	"crypto/sha256"
	"encoding/base64"
	"encoding/hex"
	"encoding/xml"
	"fmt"
	"net/http"
	"strings"
)

const checksumHeader = "x-amz-checksum-sha256"

var (
	malformedXML = &failure{400, "MalformedXML", "the body is not what this request takes"}
	noSuchUpload = &failure{404, "NoSuchUpload", "the upload was completed, aborted or never started"}
)

// serveXML speaks the protocol of S3, which R2 and Google's XML API share.
func serveXML(b *bucket, w http.ResponseWriter, r *request) *failure {
	switch {
	case r.name == "" && r.Method == http.MethodGet && r.query.Get("list-type") == "2":
		return b.listObjects(w, r)
	case r.name == "" && r.Method == http.MethodPost && r.query.Has("delete") && b.batchMax > 0:
		return b.deleteObjects(w, r)
	case r.name == "":
		return notImplemented
	case r.query.Has("uploads") || r.query.Has("uploadId"):
		return b.serveUpload(w, r)
	case r.Method == http.MethodGet || r.Method == http.MethodHead:
		return b.serveObject(w, r)
	case r.Method == http.MethodPut:
		if f := b.checkChecksum(r); f != nil {
			return f
		}
		o, f := b.write(r, r.body, contentTag(r.body))
		if f == nil {
			b.describe(w, o)
		}
		return f
	case r.Method == http.MethodDelete:
		f := b.remove(r.name)
		if f == nil {
			w.WriteHeader(http.StatusNoContent)
		}
		return f
	}
	return notImplemented
}

func (b *bucket) checkChecksum(r *request) *failure {
	sent := r.Header.Get(checksumHeader)
	if sent == "" {
		// Object Lock accepts no content without a checksum.
		if b.settings.IsImmutable && b.immutable == nil && r.Header.Get("Content-MD5") == "" {
			return &failure{400, "InvalidRequest", "Object Lock needs Content-MD5 or a checksum header"}
		}
		return nil
	}
	if sum := sha256.Sum256(r.body); sent != base64.StdEncoding.EncodeToString(sum[:]) {
		return &failure{400, "BadDigest", "the content has another digest"}
	}
	return nil
}

func (b *bucket) listObjects(w http.ResponseWriter, r *request) *failure {
	p, f := b.list(r.query.Get("prefix"), r.query.Get("delimiter"), r.query.Get("continuation-token"))
	if f != nil {
		return f
	}
	type entry struct {
		Key, LastModified, ETag string
		Size                    int
	}
	type directory struct{ Prefix string }
	result := struct {
		IsTruncated           bool
		NextContinuationToken string `xml:",omitempty"`
		Contents              []entry
		CommonPrefixes        []directory
	}{IsTruncated: p.next != "", NextContinuationToken: p.next}
	for _, o := range p.objects {
		result.Contents = append(result.Contents, entry{o.Name, o.modified().Format("2006-01-02T15:04:05.000Z"), o.Tag, len(o.content)})
	}
	for _, prefix := range p.prefixes {
		result.CommonPrefixes = append(result.CommonPrefixes, directory{prefix})
	}
	writeXML(w, http.StatusOK, "ListBucketResult", result)
	return nil
}

// deleteObjects succeeds as a whole, and reports the outcome for each key.
func (b *bucket) deleteObjects(w http.ResponseWriter, r *request) *failure {
	var batch struct {
		Keys []string `xml:"Object>Key"`
	}
	if xml.Unmarshal(r.body, &batch) != nil || len(batch.Keys) == 0 || len(batch.Keys) > b.batchMax {
		return malformedXML
	}
	type outcome struct {
		Key           string
		Code, Message string `xml:",omitempty"`
	}
	var result struct{ Deleted, Error []outcome }
	for _, key := range batch.Keys {
		if f := b.remove(key); f != nil {
			result.Error = append(result.Error, outcome{key, f.code, f.message})
		} else {
			result.Deleted = append(result.Deleted, outcome{Key: key})
		}
	}
	writeXML(w, http.StatusOK, "DeleteResult", result)
	return nil
}

// serveUpload handles a multipart upload. Its part without a number marks it as started, and has the object's name.
func (b *bucket) serveUpload(w http.ResponseWriter, r *request) *failure {
	needed := []operation{writing, uploading}
	if r.Method == http.MethodDelete {
		needed = []operation{aborting}
	}
	if f := b.authorize(r.name, needed...); f != nil {
		return f
	}
	if r.Method == http.MethodPost && r.query.Has("uploads") {
		id := rand.Text()
		b.parts.put(&object{Name: partName(id, ""), content: []byte(r.name)})
		writeXML(w, http.StatusOK, "InitiateMultipartUploadResult", struct{ Bucket, Key, UploadId string }{bucketName, r.name, id})
		return nil
	}
	id := r.query.Get("uploadId")
	if started := b.parts.objects[partName(id, "")]; started == nil || string(started.content) != r.name {
		return noSuchUpload
	}
	switch {
	case r.Method == http.MethodPut && r.query.Get("partNumber") != "":
		if f := b.checkChecksum(r); f != nil {
			return f
		}
		part := &object{Name: partName(id, r.query.Get("partNumber")), Tag: contentTag(r.body), content: r.body}
		b.parts.put(part)
		w.Header().Set("ETag", part.Tag)
		if sum := r.Header.Get(checksumHeader); sum != "" {
			w.Header().Set(checksumHeader, sum)
		}
	case r.Method == http.MethodPost:
		return b.completeUpload(w, r, id)
	case r.Method == http.MethodDelete:
		b.discardParts(id)
		w.WriteHeader(http.StatusNoContent)
	default:
		return notImplemented
	}
	return nil
}

// completeUpload is where the sizes of parts are checked, because only now is it known which is the last.
func (b *bucket) completeUpload(w http.ResponseWriter, r *request, id string) *failure {
	var list struct {
		Part []struct {
			PartNumber int
			ETag       string
		}
	}
	if xml.Unmarshal(r.body, &list) != nil || len(list.Part) == 0 {
		return malformedXML
	}
	var content, digests []byte
	firstBytes := 0
	for i, listed := range list.Part {
		part, isLast := b.parts.objects[partName(id, fmt.Sprint(listed.PartNumber))], i == len(list.Part)-1
		if part == nil || strings.Trim(part.Tag, `"`) != strings.Trim(listed.ETag, `"`) {
			return &failure{400, "InvalidPart", "no such part was uploaded"}
		}
		size := len(part.content)
		firstBytes = cmp.Or(firstBytes, size)
		switch {
		case i > 0 && listed.PartNumber <= list.Part[i-1].PartNumber:
			return &failure{400, "InvalidPartOrder", "the part numbers do not ascend"}
		case !isLast && size < b.partBytesMin:
			return &failure{400, "EntityTooSmall", "only the last part may be this small"}
		case !isLast && b.needsEqualParts && size != firstBytes:
			return &failure{400, "InvalidPart", "only the last part may have another size"}
		}
		digest, err := hex.DecodeString(strings.Trim(part.Tag, `"`))
		must(err)
		content, digests = append(content, part.content...), append(digests, digest...)
	}
	o, f := b.write(r, content, fmt.Sprintf(`"%x-%d"`, md5.Sum(digests), len(list.Part)))
	if f != nil {
		return f
	}
	b.discardParts(id)
	b.describe(w, o)
	writeXML(w, http.StatusOK, "CompleteMultipartUploadResult", struct{ Bucket, Key, ETag string }{bucketName, r.name, o.Tag})
	return nil
}
