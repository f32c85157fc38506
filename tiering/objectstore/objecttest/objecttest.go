// Package objecttest is the conformance suite for objectstore.Bucket drivers. Misbehaving stores
// are tested with memstore's faults, and with a Proxy between a driver and a real server (Gateway).
package objecttest

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/iotest"
	"time"

	_ "github.com/malachilog/malachi/internal/testutil/testenv" // shared test set-up
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/objectstore/cloudshape"
	"github.com/malachilog/malachi/tiering/objectstore/retry"
)

// Driver describes the driver under test.
type Driver struct {
	// Open returns an empty bucket for the exclusive use of one test, and one like it that does not
	// exist.
	Open func(t *testing.T) (existing, missing objectstore.Bucket)
	// Small leaves out the object of more than MaxPut bytes: for stores in memory, and where
	// another run of the suite has it.
	Small bool
	// NoUploadLists is set if the store lists incomplete uploads only by exact key and expires them
	// automatically, as MinIO does.
	NoUploadLists bool
}

// noUploadListBucket is the bucket of a store with NoUploadLists.
type noUploadListBucket struct{ objectstore.Bucket }

func (d Driver) open(t *testing.T) objectstore.Bucket {
	b, _ := d.Open(t)
	return d.restrict(b)
}

// openInCloud returns the driver behind latency, throttling, short pages and partial failures, with
// retries. The times are short, because they are real.
func (d Driver) openInCloud(t *testing.T, seed uint64) objectstore.Bucket {
	b, _ := d.Open(t)
	return d.restrict(
		retry.Wrap(cloudshape.Wrap(b, time.Millisecond, seed), retry.Config{FirstPause: time.Millisecond}),
	)
}

func (d Driver) restrict(b objectstore.Bucket) objectstore.Bucket {
	if d.NoUploadLists {
		return noUploadListBucket{b}
	}
	return b
}

// hasExpiringUploads reports whether b has the restrictions of objectstore.ExpiringUploads.
func hasExpiringUploads(t testing.TB, b objectstore.Bucket) bool {
	page, _ := b.ListUploads(testContext(t), "", "", 1) // such a driver cannot fail here
	return page.Expiring
}

func skipExpiringUploads(t *testing.T, b objectstore.Bucket) {
	if hasExpiringUploads(t, b) {
		t.Skip("the store's uploads cannot be listed, resumed or changed")
	}
}

// requireNoUploads fails if there are unfinished uploads.
func requireNoUploads(t *testing.T, b objectstore.Bucket) {
	t.Helper()
	if _, cannotListUploads := b.(noUploadListBucket); cannotListUploads {
		return
	}
	page, err := b.ListUploads(testContext(t), "", "", 0)
	requireOK(t, err)
	if len(page.Uploads) != 0 {
		t.Errorf("uploads left: %+v", page.Uploads)
	}
}

// Run runs the suite: each test on the bare driver, and as the product uses it in a cloud.
func Run(t *testing.T, d Driver) {
	for i, c := range []struct {
		name string
		test func(t *testing.T, b objectstore.Bucket)
	}{
		{"RoundTrip", testRoundTrip},
		{"Empty", testEmpty},
		{"Ranges", testRanges},
		{"Replace", testReplace},
		{"IfAbsent", testIfAbsent},
		{"IfAbsentRace", testIfAbsentRace},
		{"PutLies", testPutMismatch},
		{"SourceFails", testSourceFails},
		{"NotFound", testNotFound},
		{"Invalid", testInvalid},
		{"Cancelled", testCancelled},
		{"CancelledBody", testCancelledBody},
		{"ListPages", testListPages},
		{"ListOrder", testListOrder},
		{"Delete", testDelete},
		{"Upload", testUpload},
		{"UploadInAnyOrder", testUploadInAnyOrder},
		{"UploadResume", testUploadResume},
		{"UploadReplacePart", testUploadReplacePart},
		{"UploadWrongParts", testUploadWrongParts},
		{"UploadSmallParts", testUploadSmallParts},
		{"UploadIfAbsent", testUploadIfAbsent},
		{"UploadAbort", testUploadAbort},
		{"UploadForeign", testUploadForeign},
		{"ListUploads", testListUploads},
		{"SendSmall", testSendSmall},
		{"Parallel", testParallel},
		{"Under", testPrefixIsolation},
	} {
		t.Run(c.name, func(t *testing.T) {
			c.test(t, d.open(t))
		})
		t.Run(c.name+"InCloud", func(t *testing.T) {
			c.test(t, d.openInCloud(t, uint64(i)))
		})
	}
	if !d.Small && !testing.Short() {
		t.Run("SendLarge", func(t *testing.T) {
			testSendLarge(t, d.open(t))
		})
	}
	t.Run("NoBucket", func(t *testing.T) {
		_, missing := d.Open(t)
		testNoBucket(t, missing)
	})
}

// limit is how long a test may take; a driver that hangs fails and does not stop the run.
const limit = 60 * time.Second

func testContext(t testing.TB) context.Context {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(t.Context()), limit)
	t.Cleanup(cancel)
	return ctx
}

func requireOK(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatalf("unexpected: %v", err)
	}
}

func requireErrorIs(t testing.TB, what string, err, want error) {
	t.Helper()
	if !errors.Is(err, want) {
		t.Errorf("%s: got %v, want %v", what, err, want)
	}
	var typed *objectstore.Error
	if !errors.As(err, &typed) {
		t.Errorf("%s: %T is no *objectstore.Error: %v", what, err, err)
	}
}

// Bytes returns n deterministic, incompressible, non-repeating bytes.
func Bytes(n int) []byte {
	b := make([]byte, n)
	_, _ = rand.NewChaCha8([32]byte{byte(n), byte(n >> 8), byte(n >> 16)}).Read(b) // never fails
	return b
}

func put(t testing.TB, b objectstore.Bucket, key string, data []byte) objectstore.Info {
	t.Helper()
	info, err := b.Put(testContext(t), key, objectstore.ContentOf(data), objectstore.PutOptions{})
	requireOK(t, err)
	return info
}

func get(t testing.TB, b objectstore.Bucket, key string, r objectstore.Range) []byte {
	t.Helper()
	rc, _, err := b.Get(testContext(t), key, r)
	requireOK(t, err)
	data, err := io.ReadAll(rc)
	requireOK(t, errors.Join(err, rc.Close()))
	return data
}

func requireEqual(t testing.TB, what string, got, want []byte) {
	t.Helper()
	if !bytes.Equal(got, want) {
		t.Errorf("%s: got %d bytes that differ from the %d put", what, len(got), len(want))
	}
}

func requireAbsent(t testing.TB, b objectstore.Bucket, key string) {
	t.Helper()
	_, err := b.Head(testContext(t), key)
	requireErrorIs(t, "head of "+key, err, objectstore.ErrNotFound)
}

func testRoundTrip(t *testing.T, b objectstore.Bucket) {
	data := Bytes(300_000)
	info := put(t, b, "cluster/v1/0-1.seg", data)
	if info.Key != "cluster/v1/0-1.seg" || info.Size != int64(len(data)) {
		t.Errorf("put says %+v", info)
	}
	head, err := b.Head(testContext(t), "cluster/v1/0-1.seg")
	requireOK(t, err)
	if head.Key != info.Key || head.Size != info.Size {
		t.Errorf("head says %+v, put said %+v", head, info)
	}
	if c := objectstore.ContentOf(data); head.Sum.Kind == objectstore.Full && head.Sum.CRC32C != c.CRC32C {
		t.Errorf("the store keeps CRC32C %08x, put was %08x", head.Sum.CRC32C, c.CRC32C)
	}
	requireEqual(t, "get", get(t, b, info.Key, objectstore.Whole), data)
	_, err = objectstore.Verify(testContext(t), b, info.Key, objectstore.WantContent(objectstore.ContentOf(data)))
	requireOK(t, err)
	_, err = objectstore.Verify(testContext(t), b, info.Key,
		objectstore.WantContent(objectstore.ContentOf(Bytes(300_001)[:300_000])))
	requireErrorIs(t, "settle with other bytes", err, objectstore.ErrCorrupt)
}

func testEmpty(t *testing.T, b objectstore.Bucket) {
	put(t, b, "empty", nil)
	info, err := b.Head(testContext(t), "empty")
	requireOK(t, err)
	if info.Size != 0 {
		t.Errorf("head says %d bytes", info.Size)
	}
	requireEqual(t, "get", get(t, b, "empty", objectstore.Whole), nil)
	_, _, err = b.Get(testContext(t), "empty", objectstore.Range{Offset: 0, Length: 1})
	requireErrorIs(t, "a byte of nothing", err, objectstore.ErrRange)
}

func testRanges(t *testing.T, b objectstore.Bucket) {
	data := Bytes(100_000)
	put(t, b, "o", data)
	for _, r := range []objectstore.Range{
		span(0, 1), span(99_999, 1), span(0, 100_000), span(500, 70_000), span(500, -1), span(99_999, -1), span(0, -1),
	} {
		end := int64(len(data))
		if r.Length >= 0 {
			end = r.Offset + r.Length
		}
		rc, info, err := b.Get(testContext(t), "o", r)
		requireOK(t, err)
		if info.Size != int64(len(data)) || info.Key != "o" {
			t.Errorf("range %v: described as %+v", r, info)
		}
		// The second half of a byte at a time, so that the end is met in small steps too.
		got, err := io.ReadAll(io.MultiReader(io.LimitReader(rc, 100), iotest.OneByteReader(rc)))
		requireOK(t, errors.Join(err, rc.Close()))
		requireEqual(t, fmt.Sprint(r), got, data[r.Offset:end])
		if n, err := rc.Read(make([]byte, 1)); n != 0 || err == nil {
			t.Errorf("range %v: read after close gave %d bytes, %v", r, n, err)
		}
	}
	for _, r := range []objectstore.Range{
		span(100_000, 1), span(99_999, 2), span(200_000, 5), span(100_000, -1), span(300_000, -1),
	} {
		_, _, err := b.Get(testContext(t), "o", r)
		requireErrorIs(t, fmt.Sprint(r), err, objectstore.ErrRange)
	}
	for _, r := range []objectstore.Range{span(-1, 1), span(0, 0), span(0, -2), span(1<<62, 1<<62)} {
		_, _, err := b.Get(testContext(t), "o", r)
		requireErrorIs(t, fmt.Sprint(r), err, fault(r))
	}
}

func span(off, n int64) objectstore.Range { return objectstore.Range{Offset: off, Length: n} }

func fault(r objectstore.Range) error {
	if r.Offset == 1<<62 {
		return objectstore.ErrRange
	}
	return objectstore.ErrInvalid
}

func testReplace(t *testing.T, b objectstore.Bucket) {
	put(t, b, "o", Bytes(1000))
	put(t, b, "o", Bytes(70_001))
	requireEqual(t, "get", get(t, b, "o", objectstore.Whole), Bytes(70_001))
}

var create = objectstore.PutOptions{IfAbsent: true}

func testIfAbsent(t *testing.T, b objectstore.Bucket) {
	_, err := b.Put(testContext(t), "owner", objectstore.ContentOf([]byte("first")), create)
	requireOK(t, err)
	_, err = b.Put(testContext(t), "owner", objectstore.ContentOf([]byte("second")), create)
	requireErrorIs(t, "second create", err, objectstore.ErrExists)
	requireEqual(t, "get", get(t, b, "owner", objectstore.Whole), []byte("first"))
	for _, err := range b.Delete(testContext(t), []string{"owner"}) {
		requireOK(t, err)
	}
	_, err = b.Put(testContext(t), "owner", objectstore.ContentOf([]byte("third")), create)
	requireOK(t, err)
	requireEqual(t, "get", get(t, b, "owner", objectstore.Whole), []byte("third"))
}

func testIfAbsentRace(t *testing.T, b objectstore.Bucket) {
	for round := range 5 {
		key := fmt.Sprintf("race-%d", round)
		var wg sync.WaitGroup
		errs := make([]error, 8)
		for i := range errs {
			wg.Go(func() {
				for {
					_, errs[i] = b.Put(testContext(t), key, objectstore.ContentOf([]byte(fmt.Sprint(i))), create)
					if isConflict(errs[i]) || errors.Is(errs[i], objectstore.ErrUnavailable) {
						// Retry after a conflicting request or a closed idle connection.
						continue
					}
					return
				}
			})
		}
		wg.Wait()
		winner := -1
		for i, err := range errs {
			if err == nil {
				if winner >= 0 {
					t.Errorf("%d and %d both created %s", winner, i, key)
				}
				winner = i
				continue
			}
			requireErrorIs(t, fmt.Sprintf("creator %d", i), err, objectstore.ErrExists)
		}
		if winner < 0 {
			t.Fatalf("no writer created %s: %v", key, errs)
		}
		requireEqual(t, key, get(t, b, key, objectstore.Whole), []byte(fmt.Sprint(winner)))
	}
}

func isConflict(err error) bool {
	var e *objectstore.Error
	return errors.As(err, &e) && e.Status == 409
}

// testPutMismatch checks that content with a wrong checksum or size is not stored.
func testPutMismatch(t *testing.T, b objectstore.Bucket) {
	c := objectstore.ContentOf(Bytes(100_000))
	c.CRC32C ^= 1
	_, err := b.Put(testContext(t), "lie", c, objectstore.PutOptions{})
	requireErrorIs(t, "wrong checksum", err, objectstore.ErrCorrupt)
	requireErrorIs(t, "wrong checksum", err, storage.ErrCorrupt)
	requireAbsent(t, b, "lie")
	c = objectstore.ContentOf(Bytes(100_000))
	c.Size++
	_, err = b.Put(testContext(t), "lie", c, objectstore.PutOptions{})
	requireErrorIs(t, "fewer bytes", err, objectstore.ErrCorrupt)
	requireAbsent(t, b, "lie")
}

func testSourceFails(t *testing.T, b objectstore.Bucket) {
	broken := errors.New("the disk of the source")
	_, err := b.Put(testContext(t), "o", objectstore.Content{
		Bytes: failing{broken}, Size: 10_000, CRC32C: 1,
	}, objectstore.PutOptions{})
	if !errors.Is(err, broken) {
		t.Errorf("got %v, want the source's error", err)
	}
	requireAbsent(t, b, "o")
}

type failing struct{ err error }

func (f failing) ReadAt([]byte, int64) (int, error) { return 0, f.err }

func testNotFound(t *testing.T, b objectstore.Bucket) {
	put(t, b, "a/b", []byte("x"))
	for _, key := range []string{"nothing", "a", "a/c", "nothing/below", "a/b/c"} {
		_, err := b.Head(testContext(t), key)
		requireErrorIs(t, "head "+key, err, objectstore.ErrNotFound)
		_, _, err = b.Get(testContext(t), key, objectstore.Whole)
		requireErrorIs(t, "get "+key, err, objectstore.ErrNotFound)
		_, _, err = b.Get(testContext(t), key, objectstore.Range{Offset: 5, Length: 10})
		requireErrorIs(t, "range of "+key, err, objectstore.ErrNotFound)
		var e *objectstore.Error
		if errors.As(err, &e) && e.Key != key {
			t.Errorf("the error names %q, asked was %q", e.Key, key)
		}
	}
}

func testInvalid(t *testing.T, b objectstore.Bucket) {
	for _, key := range []string{
		"", "/a", "a/", "a//b", "..", "a/../b", ".hidden", "a/.b", "ä", "a b", "a\x00", "a%2fb", "a\\b",
		strings.Repeat("x", objectstore.MaxElement+1), strings.Repeat("abcdefgh/", 120) + "x",
	} {
		_, err := b.Put(testContext(t), key, objectstore.ContentOf(nil), objectstore.PutOptions{})
		requireErrorIs(t, fmt.Sprintf("put %.20q", key), err, objectstore.ErrInvalid)
		_, _, err = b.Get(testContext(t), key, objectstore.Whole)
		requireErrorIs(t, fmt.Sprintf("get %.20q", key), err, objectstore.ErrInvalid)
		_, err = b.Head(testContext(t), key)
		requireErrorIs(t, fmt.Sprintf("head %.20q", key), err, objectstore.ErrInvalid)
		_, err = b.StartUpload(testContext(t), key, objectstore.PutOptions{})
		requireErrorIs(t, fmt.Sprintf("upload %.20q", key), err, objectstore.ErrInvalid)
		requireErrorIs(t, fmt.Sprintf("delete %.20q", key), b.Delete(testContext(t), []string{key})[0],
			objectstore.ErrInvalid)
	}
	_, err := b.Put(testContext(t), "o", objectstore.Content{
		Bytes: failing{}, Size: objectstore.MaxPut + 1,
	}, objectstore.PutOptions{})
	requireErrorIs(t, "put of too much", err, objectstore.ErrInvalid)
	requireErrorIs(t, "delete of too many",
		b.Delete(testContext(t), make([]string, objectstore.MaxDelete+1))[0], objectstore.ErrInvalid)
	_, err = b.List(testContext(t), "", "", objectstore.MaxList+1)
	requireErrorIs(t, "list of too many", err, objectstore.ErrInvalid)
	if errs := b.Delete(testContext(t), nil); len(errs) != 0 {
		t.Errorf("delete of nothing: %v", errs)
	}
}

func testCancelled(t *testing.T, b objectstore.Bucket) {
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	_, perr := b.Put(ctx, "o", objectstore.ContentOf(Bytes(100)), objectstore.PutOptions{})
	_, _, gerr := b.Get(ctx, "o", objectstore.Whole)
	_, herr := b.Head(ctx, "o")
	for what, err := range map[string]error{"put": perr, "get": gerr, "head": herr} {
		requireErrorIs(t, what, err, context.Canceled)
		requireErrorIs(t, what, err, objectstore.ErrUnavailable)
	}
}

func testCancelledBody(t *testing.T, b objectstore.Bucket) {
	put(t, b, "o", Bytes(8<<20))
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	rc, _, err := b.Get(ctx, "o", objectstore.Whole)
	requireOK(t, err)
	_, err = io.ReadFull(rc, make([]byte, 100))
	requireOK(t, err)
	cancel()
	_, err = rc.Read(make([]byte, 1)) // fails even though the byte is already buffered
	requireErrorIs(t, "body of a cancelled get", err, context.Canceled)
	requireOK(t, rc.Close())
}

// testNoBucket checks that a missing bucket is not reported as a missing object.
func testNoBucket(t *testing.T, b objectstore.Bucket) {
	_, err := b.Put(testContext(t), "o", objectstore.ContentOf([]byte("x")), objectstore.PutOptions{})
	requireErrorIs(t, "put", err, objectstore.ErrNoBucket)
	_, _, err = b.Get(testContext(t), "o", objectstore.Whole)
	requireErrorIs(t, "get", err, objectstore.ErrNoBucket)
	_, err = b.Head(testContext(t), "o")
	requireErrorIs(t, "head", err, objectstore.ErrNoBucket)
	_, err = b.List(testContext(t), "", "", 0)
	requireErrorIs(t, "list", err, objectstore.ErrNoBucket)
	requireErrorIs(t, "delete", b.Delete(testContext(t), []string{"o"})[0], objectstore.ErrNoBucket)
	up, err := b.StartUpload(testContext(t), "o", objectstore.PutOptions{})
	if err == nil && hasExpiringUploads(t, b) { // starting may need no request
		_, err = up.PutPart(testContext(t), 1, objectstore.ContentOf([]byte("x")))
	}
	requireErrorIs(t, "start upload", err, objectstore.ErrNoBucket)
}

func keysOf(p objectstore.Page) (keys []string) {
	for _, o := range p.Objects {
		keys = append(keys, o.Key)
	}
	return keys
}

func testListPages(t *testing.T, b objectstore.Bucket) {
	var all, below []string
	for i := range 23 {
		key := fmt.Sprintf("p%d/%03d", i%3, i)
		put(t, b, key, Bytes(i))
		all = append(all, key)
		if i%3 == 1 {
			below = append(below, key)
		}
	}
	slices.Sort(all)
	for _, c := range []struct {
		prefix string
		want   []string
	}{{"", all}, {"p1/", below}, {"p", all}, {"p1", below}, {"p1/00", below[:3]}, {"q", nil}, {"p1/001/x", nil}} {
		for _, size := range []int{0, 1, 4, 23} {
			var got []string
			for after := ""; ; after = got[len(got)-1] {
				page, err := b.List(testContext(t), c.prefix, after, size)
				requireOK(t, err)
				if size > 0 && len(page.Objects) > size {
					t.Errorf("page of %d, asked were %d", len(page.Objects), size)
				}
				got = append(got, keysOf(page)...)
				if !page.More || len(got) == 0 {
					break
				}
			}
			if !slices.Equal(got, c.want) {
				t.Errorf("prefix %q by %d: got %v, want %v", c.prefix, size, got, c.want)
			}
		}
	}
	page, err := b.List(testContext(t), "", "p2/005", 2)
	requireOK(t, err)
	if n := len(page.Objects); n == 0 || n > 2 || page.Objects[0].Key != "p2/008" || page.Objects[0].Size != 8 {
		t.Errorf("behind p2/005: %+v", page.Objects)
	}
}

// testListOrder checks that keys are in byte order, not directory order.
func testListOrder(t *testing.T, b objectstore.Bucket) {
	// On macOS, a file "A" would collide with the directory "a".
	want := []string{"B", "a-b/x", "a.b", "a/b/c", "a/b1", "a0", "a=", "aa"}
	for _, key := range want {
		put(t, b, key, nil)
	}
	for _, size := range []int{0, 1, 3} {
		var got []string
		for after := ""; ; after = got[len(got)-1] {
			page, err := b.List(testContext(t), "", after, size)
			requireOK(t, err)
			got = append(got, keysOf(page)...)
			if !page.More || len(got) > 20 {
				break
			}
		}
		if !slices.Equal(got, want) {
			t.Errorf("by %d: got %v, want %v", size, got, want)
		}
	}
}

func testDelete(t *testing.T, b objectstore.Bucket) {
	put(t, b, "d/a", Bytes(10))
	put(t, b, "d/b", Bytes(10))
	put(t, b, "d/c", Bytes(10))
	errs := b.Delete(testContext(t), []string{"d/a", "never", "d/c", "never/either", "d"})
	if len(errs) != 5 {
		t.Fatalf("%d answers for 5 keys", len(errs))
	}
	requireOK(t, errors.Join(errs...))
	requireAbsent(t, b, "d/a")
	requireAbsent(t, b, "d/c")
	requireEqual(t, "what was not deleted", get(t, b, "d/b", objectstore.Whole), Bytes(10))
	for _, err := range objectstore.DeleteAndVerify(testContext(t), b, []string{"d/b", "d/a"}) {
		requireOK(t, err)
	}
	requireAbsent(t, b, "d/b")
}

func testParallel(t *testing.T, b objectstore.Bucket) {
	var wg sync.WaitGroup
	for i := range 8 {
		wg.Go(func() {
			key, data := fmt.Sprintf("w%d/o", i), Bytes(50_000+i)
			for range 5 {
				info, err := b.Put(testContext(t), key, objectstore.ContentOf(data), objectstore.PutOptions{})
				if err != nil || info.Size != int64(len(data)) {
					t.Errorf("put %s: %+v, %v", key, info, err)
					return
				}
				rc, _, err := b.Get(testContext(t), key, objectstore.Whole)
				if err != nil {
					t.Errorf("get %s: %v", key, err)
					return
				}
				got, err := io.ReadAll(rc)
				if err = errors.Join(err, rc.Close()); err != nil || !bytes.Equal(got, data) {
					t.Errorf("read %s: %d bytes, %v", key, len(got), err)
				}
				if _, err := b.List(testContext(t), "", "", 0); err != nil {
					t.Errorf("list: %v", err)
				}
				if err := errors.Join(b.Delete(testContext(t), []string{key})...); err != nil {
					t.Errorf("delete: %v", err)
				}
			}
		})
	}
	wg.Wait()
}

// testPrefixIsolation: two prefixes of one bucket do not see each other.
func testPrefixIsolation(t *testing.T, b objectstore.Bucket) {
	one, err := objectstore.WithPrefix(b, "one")
	requireOK(t, err)
	two, err := objectstore.WithPrefix(b, "one-more")
	requireOK(t, err)
	put(t, one, "o", []byte("1"))
	put(t, two, "o", []byte("2"))
	requireEqual(t, "one", get(t, one, "o", objectstore.Whole), []byte("1"))
	requireEqual(t, "whole", get(t, b, "one-more/o", objectstore.Whole), []byte("2"))
	page, err := one.List(testContext(t), "", "", 0)
	requireOK(t, err)
	if got := keysOf(page); !slices.Equal(got, []string{"o"}) {
		t.Errorf("list under one: %v", got)
	}
	_, err = one.Head(testContext(t), "nothing")
	var e *objectstore.Error
	if !errors.As(err, &e) || e.Key != "nothing" {
		t.Errorf("the error names another key: %v", err)
	}
	_, err = one.Head(testContext(t), "")
	requireErrorIs(t, "empty key", err, objectstore.ErrInvalid)
	up, err := one.StartUpload(testContext(t), "u", objectstore.PutOptions{})
	requireOK(t, err)
	if _, cannotListUploads := b.(noUploadListBucket); !cannotListUploads && !hasExpiringUploads(t, one) {
		page, err := one.ListUploads(testContext(t), "", "", 0)
		requireOK(t, err)
		if len(page.Uploads) != 1 || page.Uploads[0].Key != "u" || up.Key() != "u" {
			t.Errorf("uploads under one: %+v", page.Uploads)
		}
	}
	requireOK(t, up.Abort(testContext(t)))
	requireOK(t, errors.Join(one.Delete(testContext(t), []string{"o"})...))
	requireAbsent(t, one, "o")
	if _, err := objectstore.WithPrefix(b, "one/"); err == nil {
		t.Error("a prefix with a slash at its end was taken")
	}
}
