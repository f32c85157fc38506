package gcsstore_test

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"reflect"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/objectstore/gcsstore"
	"github.com/malachilog/malachi/tiering/objectstore/objecttest"
	"github.com/malachilog/malachi/tiering/objectstore/retry"
)

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func openWith(t *testing.T, cfg gcsstore.Config) objectstore.Bucket {
	t.Helper()
	s, err := gcsstore.Open(t.Context(), cfg)
	must(t, err)
	t.Cleanup(func() { s.Close() })
	return s
}

func open(t *testing.T, url, bucket string) objectstore.Bucket {
	return openWith(t, gcsstore.Config{Bucket: bucket, Endpoint: url, Anonymous: true})
}

func withRetries(b objectstore.Bucket) objectstore.Bucket {
	return retry.Wrap(b, retry.Config{FirstPause: time.Millisecond})
}

func serve(t *testing.T, handler http.HandlerFunc) string {
	s := httptest.NewServer(handler)
	t.Cleanup(s.Close)
	return s.URL
}

func respond(status int, body string) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		io.Copy(io.Discard, r.Body)
		w.WriteHeader(status)
		io.WriteString(w, body)
	}
}

func refuse(status int, reason, message string) http.HandlerFunc {
	return respond(status, fmt.Sprintf(`{"error":{"code":%d,"message":%q,"errors":[{"reason":%q}]}}`,
		status, message, reason))
}

// callAll returns the error of each operation.
func callAll(t *testing.T, b objectstore.Bucket) map[string]error {
	ctx, create := t.Context(), objectstore.PutOptions{IfAbsent: true}
	errs := map[string]error{"delete": b.Delete(ctx, []string{"o"})[0]}
	_, errs["put"] = b.Put(ctx, "o", objectstore.ContentOf([]byte("x")), create)
	_, _, errs["get"] = b.Get(ctx, "o", objectstore.Whole)
	_, errs["head"] = b.Head(ctx, "o")
	_, errs["list"] = b.List(ctx, "", "", 0)
	_, errs["start upload"] = b.StartUpload(ctx, "o", create)
	return errs
}

func TestSuite(t *testing.T) {
	g := objecttest.StartGCS(t)
	objecttest.Run(t, objecttest.Driver{Open: func(t *testing.T) (there, missing objectstore.Bucket) {
		return open(t, g.URL, g.Bucket(t)), open(t, g.URL, "not-there")
	}})
	objecttest.RunFaults(t, g.URL, g.Bucket, open)
	objecttest.Bounded(t, open(t, g.URL, g.Bucket(t)))
}

// The emulator neither throttles nor checks permissions.
func TestRefusalsAreClassifiedAndNotRetried(t *testing.T) {
	for _, c := range []struct {
		answer http.HandlerFunc
		want   error
		says   string
	}{
		{refuse(429, "rateLimitExceeded", ""), objectstore.ErrThrottled, ""},
		{refuse(403, "userRateLimitExceeded", ""), objectstore.ErrThrottled, ""},
		{refuse(503, "backendError", ""), objectstore.ErrUnavailable, ""},
		{refuse(410, "gone", ""), objectstore.ErrUnavailable, ""},
		{refuse(400, "invalid", "bad\nclass"), objectstore.ErrInvalid, "bad class"},
		{refuse(401, "authError", ""), objectstore.ErrDenied, "GOOGLE_APPLICATION_CREDENTIALS"},
		{refuse(403, "forbidden", "no storage.objects.get access"), objectstore.ErrDenied, "roles/storage.objectUser"},
		{respond(403, "no storage.objects.get access"), objectstore.ErrDenied, "roles/storage.objectUser"},
		{refuse(403, "forbidden", "Provided scope(s) are not authorized"), objectstore.ErrDenied, "cloud-platform"},
		{refuse(412, "orgPolicyConstraintFailed", ""), objectstore.ErrDenied, ""},
		{http.RedirectHandler("/elsewhere", http.StatusFound).ServeHTTP, objectstore.ErrUnavailable, ""},
	} {
		var requests atomic.Int64
		errs := callAll(t, open(t, serve(t, func(w http.ResponseWriter, r *http.Request) {
			requests.Add(1)
			c.answer(w, r)
		}), "bkt"))
		for op, err := range errs {
			if !errors.Is(err, c.want) || !strings.Contains(err.Error(), c.says) {
				t.Errorf("%s: got %v, want %v with %q", op, err, c.want, c.says)
			}
		}
		if n := requests.Load(); n != int64(len(errs)) {
			t.Errorf("%v: %d calls sent %d requests", c.want, len(errs), n)
		}
	}
}

func TestFailedConditionMeansAnObjectOnlyIfItIsThere(t *testing.T) {
	refusal := refuse(412, "conditionNotMet", "")
	for _, c := range []struct {
		write, read http.HandlerFunc
		want        error
		says        string
	}{
		{refusal, respond(200, `{"name":"o"}`), objectstore.ErrExists, ""},
		{refusal, refusal, objectstore.ErrDenied, "uniform bucket-level access"},
		{refusal, refuse(404, "notFound", "No such object: bkt/o"), objectstore.ErrDenied, "uniform bucket-level"},
		{refusal, refuse(429, "rateLimitExceeded", ""), objectstore.ErrThrottled, ""},
		{refuse(412, "conditionNotMet", "Request violates constraint"), refusal, objectstore.ErrDenied, "constraint"},
	} {
		errs := callAll(t, open(t, serve(t, func(w http.ResponseWriter, r *http.Request) {
			if r.Method == http.MethodPost {
				c.write(w, r)
			} else {
				c.read(w, r)
			}
		}), "bkt"))
		for _, op := range []string{"put", "start upload"} {
			if err := errs[op]; !errors.Is(err, c.want) || !strings.Contains(err.Error(), c.says) {
				t.Errorf("%s: got %v, want %v with %q", op, err, c.want, c.says)
			}
		}
	}
}

// Unlike the emulator, the service says what is missing.
func TestMissingObjectDiffersFromMissingBucket(t *testing.T) {
	for _, answer := range []http.HandlerFunc{
		refuse(404, "notFound", "No such object: bkt/o"), respond(404, "No such object: bkt/o"),
	} {
		errs := callAll(t, open(t, serve(t, answer), "bkt"))
		if !errors.Is(errs["get"], objectstore.ErrNotFound) || !errors.Is(errs["head"], objectstore.ErrNotFound) ||
			errs["delete"] != nil {
			t.Error(errs)
		}
	}
	url := serve(t, refuse(404, "notFound", "The specified bucket does not exist."))
	for op, err := range callAll(t, open(t, url, "bkt")) {
		if !errors.Is(err, objectstore.ErrNoBucket) {
			t.Errorf("%s: got %v, want ErrNoBucket", op, err)
		}
	}
}

func TestForeignResponseIsNoSuccess(t *testing.T) {
	for _, body := range []string{"", "{}", "null", "<html></html>"} {
		b := open(t, serve(t, respond(200, body)), "bkt")
		errs := callAll(t, b)
		_, errs["rules"] = objectstore.RulesOf(t.Context(), b, "")
		delete(errs, "delete") // its response has no body
		for op, err := range errs {
			if !errors.Is(err, objectstore.ErrUnavailable) {
				t.Errorf("%s with response %q: %v", op, body, err)
			}
		}
	}
}

func TestListSkipsEmptyPages(t *testing.T) {
	pages := map[string]string{
		"": `"items":[{"name":"a"}],"nextPageToken":"1"`, "1": `"nextPageToken":"2"`, "2": `"items":[{"name":"b"}]`,
	}
	b := open(t, serve(t, func(w http.ResponseWriter, r *http.Request) {
		fmt.Fprintf(w, `{"kind":"storage#objects",%s}`, pages[r.FormValue("pageToken")])
	}), "bkt")
	page, err := b.List(t.Context(), "", "a", 1)
	if err != nil || len(page.Objects) != 1 || page.Objects[0].Key != "b" || page.More {
		t.Errorf("got %+v, %v; want 1 object, Key b and not More", page, err)
	}
	b = open(t, serve(t, respond(200, `{"kind":"storage#objects","nextPageToken":"1"}`)), "bkt")
	if _, err := b.List(t.Context(), "", "", 0); !errors.Is(err, objectstore.ErrUnavailable) {
		t.Errorf("endless listing: %v", err)
	}
}

func TestTranscodingAndIgnoredRangesAreRejected(t *testing.T) {
	for encoding, want := range map[string]error{"gzip": objectstore.ErrInvalid, "identity": objectstore.ErrUnavailable} {
		b := open(t, serve(t, func(w http.ResponseWriter, _ *http.Request) {
			w.Header().Set("X-Goog-Generation", "1")
			w.Header().Set("X-Goog-Stored-Content-Encoding", encoding)
			io.WriteString(w, "the whole object")
		}), "bkt")
		if _, _, err := b.Get(t.Context(), "o", objectstore.Range{Offset: 4, Length: 5}); !errors.Is(err, want) {
			t.Errorf("%s: got %v, want %v", encoding, err, want)
		}
	}
}

func TestStorageClassIsSentUnlessArchive(t *testing.T) {
	url := serve(t, func(w http.ResponseWriter, r *http.Request) {
		body, _ := io.ReadAll(r.Body)
		refuse(400, "invalid", string(body))(w, r)
	})
	b := openWith(t, gcsstore.Config{Bucket: "bkt", Endpoint: url, Anonymous: true, StorageClass: "NEARLINE"})
	for class, want := range map[string]string{"": `"NEARLINE"`, "COLDLINE": `"COLDLINE"`, "archive": "not supported"} {
		opts := objectstore.PutOptions{StorageClass: class}
		_, put := b.Put(t.Context(), "o", objectstore.ContentOf(nil), opts)
		_, start := b.StartUpload(t.Context(), "o", opts)
		if !strings.Contains(fmt.Sprint(put), want) || !strings.Contains(fmt.Sprint(start), want) {
			t.Errorf("class %q: %v; %v", class, put, start)
		}
	}
	_, err := b.Put(t.Context(), "o", objectstore.ContentOf(nil), objectstore.PutOptions{Metadata: true})
	if err == nil || strings.Contains(err.Error(), "NEARLINE") {
		t.Errorf("metadata: %v", err)
	}
}

// The emulator stores neither lifecycle rules nor soft delete policies.
func TestRules(t *testing.T) {
	rule := func(action, condition string) string {
		return fmt.Sprintf(`"lifecycle":{"rule":[{"action":{"type":%q},"condition":{%s}}]}`, action, condition)
	}
	expires := objectstore.Rules{Expire: []string{"rule 1"}}
	for fields, want := range map[string]objectstore.Rules{
		rule("Delete", `"age":30`):                                 expires,
		rule("Delete", `"matchesPrefix":["x","lo","logs/a"]`):      expires,
		rule("Delete", `"matchesPrefix":["x"]`):                    {},
		rule("Delete", `"daysSinceCustomTime":1`):                  {},
		rule("Delete", `"numNewerVersions":2`):                     {},
		rule("Delete", `"isLive":false`):                           {ExpiresNoncurrent: true},
		rule("Delete", `"daysSinceNoncurrentTime":3`):              {ExpiresNoncurrent: true},
		rule("SetStorageClass", `"age":30`):                        {},
		`"softDeletePolicy":{"retentionDurationSeconds":"604800"}`: {SoftDelete: 7 * 24 * time.Hour},
	} {
		b := open(t, serve(t, respond(200, `{"name":"bkt","versioning":{"enabled":true},`+fields+`}`)), "bkt")
		if got, err := objectstore.RulesOf(t.Context(), b, "logs/"); err != nil || !reflect.DeepEqual(got, want) {
			t.Errorf("%s: got %+v, %v", fields, got, err)
		}
		if on, err := objectstore.IsVersioned(t.Context(), b); !on {
			t.Errorf("versioning is not reported: %v", err)
		}
	}
}

// The emulator ignores the offsets, alignment and final checksum of a resumable upload, so this
// test compares the requests with those that the protocol requires.
func TestResumableUploadRequests(t *testing.T) {
	const unit = 256 << 10
	g := objecttest.StartGCS(t)
	p := objecttest.StartProxy(t, g.URL)
	b := withRetries(open(t, p.URL, g.Bucket(t)))
	for last, final := range map[int]string{unit - 20: "*/524288", unit: "524288-524307/524308"} {
		requests := make(chan string, 100)
		note := func(r *http.Request) { requests <- r.Header.Get("Content-Range") + r.Header.Get("X-Goog-Hash") }
		isChunk := objecttest.Method(http.MethodPut, "")
		p.Add(objecttest.Fault{Match: isChunk, Times: 1, Answer: func(w http.ResponseWriter, r *http.Request) {
			note(r)
			w.Header().Set("Range", "bytes=0-99") // the store kept only some bytes
			respond(200, "")(w, r)
		}})
		p.Add(objecttest.Fault{Match: isChunk, Request: note})

		data := objecttest.Bytes(unit + 20 + last)
		up, err := b.StartUpload(t.Context(), "o", objectstore.PutOptions{})
		must(t, err)
		var parts []objectstore.Part
		rest := bytes.NewBuffer(data)
		for i, size := range []int{10, 10, unit, last} {
			part, err := up.PutPart(t.Context(), i+1, objectstore.ContentOf(rest.Next(size)))
			must(t, err)
			parts = append(parts, part)
		}
		_, err = up.Complete(t.Context(), parts, objectstore.PutOptions{})
		must(t, err)
		whole := objectstore.WantContent(objectstore.ContentOf(data))
		must(t, objectstore.ReadBack(t.Context(), b, "o", whole))
		p.Heal()
		close(requests)
		for _, want := range []string{
			"0-262143/*", "0-262143/*", "262144-524287/*", final + "crc32c=" + objectstore.FullSum(whole.CRC32C).String(),
		} {
			if got := <-requests; got != "bytes "+want {
				t.Errorf("got request %q, want %q", got, want)
			}
		}
	}
}

func TestUploadSessionIsNeverPrinted(t *testing.T) {
	b := open(t, serve(t, func(w http.ResponseWriter, r *http.Request) {
		switch {
		case r.Method == http.MethodPost:
			w.Header().Set("Location", "/?upload_id=secret")
		case r.Method == http.MethodDelete && r.Header.Get("Content-Length") == "0":
			w.WriteHeader(499)
		default:
			panic(http.ErrAbortHandler)
		}
	}), "bkt")
	up, err := b.StartUpload(t.Context(), "o", objectstore.PutOptions{})
	must(t, err)
	_, err = up.PutPart(t.Context(), 1, objectstore.ContentOf(objecttest.Bytes(1<<20)))
	if !errors.Is(err, objectstore.ErrUnavailable) || strings.Contains(err.Error()+up.ID(), "secret") {
		t.Errorf("upload %s: %v", up.ID(), err)
	}
	must(t, up.Abort(t.Context()))
}
