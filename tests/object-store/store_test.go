package main

import (
	"encoding/base64"
	"encoding/xml"
	"fmt"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"time"
)

type client struct {
	*testing.T
	*bucket
	directory string
}

// send returns the status and the error code, as in "404 NoSuchKey", and the response.
func (c client) send(method, path, body string, header ...string) (string, *httptest.ResponseRecorder) {
	r, now := httptest.NewRequest(method, path, strings.NewReader(body)), time.Now().UTC()
	claims := fmt.Appendf(nil, `{"iat":%d,"exp":%d}`, now.Unix(), now.Unix()+3600)
	r.Header.Set("Authorization", "Bearer a."+base64.RawURLEncoding.EncodeToString(claims)+".c")
	r.Header.Set("x-amz-date", now.Format("20060102T150405Z"))
	r.Header.Set("Date", now.Format(http.TimeFormat))
	for i := 0; i < len(header); i += 2 {
		r.Header.Set(header[i], header[i+1])
	}
	w := httptest.NewRecorder()
	c.handler().ServeHTTP(w, r)
	if w.Code < 300 {
		return "ok", w
	}
	var reported struct{ Code string }
	_ = xml.Unmarshal(w.Body.Bytes(), &reported)
	return fmt.Sprint(w.Code, " ", reported.Code), w
}

const path = "/bucket/witness/a"

func (c client) get() string {
	outcome, _ := c.send("GET", path, "")
	return outcome
}

// put replaces a version, or creates the object if that is empty.
func (c client) put(content, replaced string) string {
	header := []string{"if-none-match", "*", "x-goog-if-generation-match", "0"}
	if replaced != "" {
		header = []string{"if-match", replaced, "x-goog-if-generation-match", replaced}
	}
	outcome, _ := c.send("PUT", path, content, header...)
	return outcome
}

// plant returns the version of an object that no rate limit protects.
func (c client) plant(content string) string {
	c.send("PUT", "/-/objects/witness/a", content)
	return c.version(c.stored.objects["witness/a"])
}

func (c client) set(settings string) {
	if outcome, w := c.send("POST", "/-/settings", settings); outcome != "ok" {
		c.Fatal(w.Body)
	}
}

func (c client) upload(sizes ...int) string {
	if c.scheme == "az" {
		return "-"
	}
	c.bucket.settings.Permissions = c.policies["backup"]
	var started struct{ UploadId string }
	_, w := c.send("POST", path+"?uploads", "")
	_ = xml.Unmarshal(w.Body.Bytes(), &started)
	list, target := "", path+"?uploadId="+started.UploadId
	for i, size := range sizes {
		_, w := c.send("PUT", fmt.Sprint(target, "&partNumber=", i+1), strings.Repeat("x", size))
		list += fmt.Sprintf("<Part><PartNumber>%d</PartNumber><ETag>%s</ETag></Part>", i+1, w.Header().Get("ETag"))
	}
	outcome, _ := c.send("POST", target, "<CompleteMultipartUpload>"+list+"</CompleteMultipartUpload>")
	return outcome
}

func TestProfiles(t *testing.T) {
	const failed, unmet = "412 PreconditionFailed", "412 ConditionNotMet"
	for name, test := range map[string]struct {
		run                func(c client) string
		s3, gcs, azure, r2 string
	}{
		"missing":  {client.get, "403 AccessDenied", "403 AccessDenied", "404 BlobNotFound", "404 NoSuchKey"},
		"replaced": {func(c client) string { return c.put("2", c.plant("1")) }, "ok", "ok", "ok", "ok"},
		"exists":   {func(c client) string { c.plant("1"); return c.put("2", "") }, failed, failed, "409 BlobAlreadyExists", failed},
		"changed":  {func(c client) string { v := c.plant("1"); c.plant("2"); return c.put("3", v) }, failed, failed, unmet, failed},
		"changed back": {
			func(c client) string { v := c.plant("1"); c.plant("2"); c.plant("1"); return c.put("3", v) },
			"ok", failed, unmet, "ok",
		},
		"deleted": {
			func(c client) string {
				v := c.plant("1")
				c.send("DELETE", "/-/objects/witness/a", "")
				return c.put("2", v)
			},
			"404 NoSuchKey", failed, unmet, failed,
		},
		"twice in a second": {
			func(c client) string { c.put("1", ""); return c.put("2", c.plant("1")) },
			"ok", "429 SlowDown", "ok", "429 TooManyRequests",
		},
		"concurrent": {func(c client) string {
			c.set(`{"write_ms":600}`)
			v, outcomes := c.plant("1"), make(chan string)
			for _, content := range []string{"2", "3"} {
				go func() { outcomes <- c.put(content, v) }()
			}
			// A status sorts before "ok".
			return min(<-outcomes, <-outcomes)
		}, "409 ConditionalRequestConflict", "429 SlowDown", unmet, "429 TooManyRequests"},
		"immutable": {
			func(c client) string { c.set(`{"immutable":true}`); return c.put("2", c.plant("1")) },
			"400 InvalidRequest", "403 RetentionPolicyNotMet", "409 BlobImmutableDueToPolicy", "403 ObjectLockedByBucketPolicy",
		},
		"ignored condition": {func(c client) string {
			c.set(fmt.Sprintf(`{"ignored_header":%q}`, c.conditionHeaders()[0]))
			c.plant("1")
			return c.put("2", "1")
		}, "ok", "ok", "ok", "ok"},
		"wrong clock": {
			func(c client) string { c.set(`{"clock_offset_s":-1000}`); return c.get() },
			"403 RequestTimeTooSkewed", "401 AuthenticationRequired", "403 AuthenticationFailed", "403 RequestTimeTooSkewed",
		},
		"down": {
			func(c client) string { c.set(`{"down":true}`); return c.get() },
			"503 ServiceUnavailable", "503 ServiceUnavailable", "503 ServerBusy", "503 ServiceUnavailable",
		},
		"outside the prefix": {
			func(c client) string { outcome, _ := c.send("PUT", "/bucket/etcd/a", "1"); return outcome },
			"403 AccessDenied", "ok", "ok", "ok",
		},
		"range": {
			func(c client) string {
				c.plant("abc")
				_, w := c.send("GET", path, "", "Range", "bytes=1-")
				return w.Body.String()
			},
			"bc", "bc", "bc", "bc",
		},
		"small part":    {func(c client) string { return c.upload(1, 1) }, "400 EntityTooSmall", "400 EntityTooSmall", "-", "400 EntityTooSmall"},
		"unequal parts": {func(c client) string { return c.upload(5<<20, 5<<20+1, 1) }, "ok", "ok", "-", "400 InvalidPart"},
		"restarted": {func(c client) string {
			c.put("1", "")
			v := c.version(c.stored.objects["witness/a"])
			c.bucket, _ = openBucket(c.profile, c.directory, "witness")
			_, w := c.send("GET", path, "")
			return fmt.Sprint(w.Body, c.version(c.stored.objects["witness/a"]) == v)
		}, "1 true", "1 true", "1 true", "1 true"},
	} {
		for profile, expected := range map[string]string{"s3": test.s3, "gcs": test.gcs, "azure": test.azure, "r2": test.r2} {
			t.Run(name+"/"+profile, func(t *testing.T) {
				t.Parallel()
				directory := t.TempDir()
				b, err := openBucket(profiles[profile], directory, "witness")
				if err != nil {
					t.Fatal(err)
				}
				if found := test.run(client{t, b, directory}); found != expected {
					t.Errorf("got %q, want %q", found, expected)
				}
			})
		}
	}
}

func TestSettingsWithoutEffectAreRejected(t *testing.T) {
	b, err := openBucket(profiles["gcs"], t.TempDir(), "all")
	if err != nil {
		t.Fatal(err)
	}
	for _, settings := range []string{`{"slow":true}`, `{"ignored_header":"if-match"}`, `{"permissions":["s3:GetObject"]}`, `{"page_size":0}`} {
		if b.configure(strings.NewReader(settings)) == nil {
			t.Errorf("%s is accepted", settings)
		}
	}
}
