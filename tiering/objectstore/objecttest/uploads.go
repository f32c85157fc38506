package objecttest

import (
	"errors"
	"fmt"
	"io"
	"runtime"
	"slices"
	"testing"

	"github.com/malachilog/malachi/internal/each"
	"github.com/malachilog/malachi/tiering/objectstore"
)

const partSize = objectstore.MinPart

// uploadParts starts an upload and puts parts of data, from the given number on, all but the last
// of partSize.
func uploadParts(t testing.TB, b objectstore.Bucket, key string, data []byte) (objectstore.Upload, []objectstore.Part) {
	t.Helper()
	return uploadPartsWith(t, b, key, data, objectstore.PutOptions{})
}

func uploadPartsWith(
	t testing.TB, b objectstore.Bucket, key string, data []byte, opts objectstore.PutOptions,
) (objectstore.Upload, []objectstore.Part) {
	t.Helper()
	up, err := b.StartUpload(testContext(t), key, opts)
	requireOK(t, err)
	var parts []objectstore.Part
	for chunk := range slices.Chunk(data, partSize) {
		p, err := up.PutPart(testContext(t), len(parts)+1, objectstore.ContentOf(chunk))
		requireOK(t, err)
		if p.Number != len(parts)+1 || p.Size != int64(len(chunk)) {
			t.Errorf("part is described as %+v", p)
		}
		parts = append(parts, withChecksum(p, chunk))
	}
	return up, parts
}

// withChecksum adds a part's checksum, which the store may not report.
func withChecksum(p objectstore.Part, data []byte) objectstore.Part {
	p.Sum = objectstore.FullSum(objectstore.ContentOf(data).CRC32C)
	return p
}

func testUpload(t *testing.T, b objectstore.Bucket) {
	data := Bytes(2*partSize + 12_345)
	up, parts := uploadParts(t, b, "u/big", data)
	if up.Key() != "u/big" || up.ID() == "" {
		t.Errorf("upload is %q of %q", up.ID(), up.Key())
	}
	requireAbsent(t, b, "u/big")
	info, err := up.Complete(testContext(t), parts, objectstore.PutOptions{})
	requireOK(t, err)
	if info.Key != "u/big" || info.Size != int64(len(data)) {
		t.Errorf("complete says %+v", info)
	}
	want, err := objectstore.WantParts(parts)
	requireOK(t, err)
	if c := objectstore.ContentOf(data); want.CRC32C != c.CRC32C {
		t.Errorf("CRC32C of the parts together is %08x, of the whole %08x", want.CRC32C, c.CRC32C)
	}
	_, err = objectstore.Verify(testContext(t), b, "u/big", want)
	requireOK(t, err)
	requireOK(t, objectstore.ReadBack(testContext(t), b, "u/big", want))
	requireEqual(t, "range over a seam",
		get(t, b, "u/big", objectstore.Range{Offset: partSize - 10, Length: 20}), data[partSize-10:partSize+10])
	// A second completion may fail or succeed, depending on the store. The object must remain.
	if _, err := up.Complete(testContext(t), parts, objectstore.PutOptions{}); err != nil {
		requireErrorIs(t, "second complete", err, objectstore.ErrNoUpload)
	}
	_, err = objectstore.Verify(testContext(t), b, "u/big", want)
	requireOK(t, err)
	requireOK(t, up.Abort(testContext(t)))
	requireEqual(t, "after abort", get(t, b, "u/big", objectstore.Whole), data)
}

func testUploadInAnyOrder(t *testing.T, b objectstore.Bucket) {
	ctx, data := testContext(t), Bytes(2*partSize+1)
	up, err := b.StartUpload(ctx, "u/any", objectstore.PutOptions{})
	requireOK(t, err)
	if up.IsSequential() {
		requireOK(t, up.Abort(ctx))
		return
	}
	chunks := slices.Collect(slices.Chunk(data, partSize))
	parts, errs := make([]objectstore.Part, len(chunks)), make([]error, len(chunks))
	put := func(i int) {
		parts[i], errs[i] = up.PutPart(ctx, i+1, objectstore.ContentOf(chunks[i]))
		parts[i] = withChecksum(parts[i], chunks[i])
	}
	put(2)
	each.Run(2, 2, put)
	requireOK(t, errors.Join(errs...))
	_, err = up.Complete(ctx, parts, objectstore.PutOptions{})
	requireOK(t, err)
	requireEqual(t, "object", get(t, b, "u/any", objectstore.Whole), data)
}

// testUploadResume checks that a new handle finds the parts and can continue.
func testUploadResume(t *testing.T, b objectstore.Bucket) {
	skipExpiringUploads(t, b)
	data := Bytes(2*partSize + 7)
	first, _ := uploadParts(t, b, "u", data[:partSize])
	up := b.ResumeUpload("u", first.ID())
	parts, err := up.Parts(testContext(t))
	requireOK(t, err)
	if len(parts) != 1 || parts[0].Number != 1 || parts[0].Size != partSize {
		t.Fatalf("parts that are there: %+v", parts)
	}
	if c := objectstore.ContentOf(data[:partSize]); parts[0].Sum.Kind == objectstore.Full &&
		parts[0].Sum.CRC32C != c.CRC32C {
		t.Errorf("the store has %08x of part 1, put was %08x", parts[0].Sum.CRC32C, c.CRC32C)
	}
	parts[0] = withChecksum(parts[0], data[:partSize])
	for n, chunk := range [][]byte{data[partSize : 2*partSize], data[2*partSize:]} {
		p, err := up.PutPart(testContext(t), n+2, objectstore.ContentOf(chunk))
		requireOK(t, err)
		parts = append(parts, withChecksum(p, chunk))
	}
	_, err = up.Complete(testContext(t), parts, objectstore.PutOptions{})
	requireOK(t, err)
	requireEqual(t, "get", get(t, b, "u", objectstore.Whole), data)
}

func testUploadReplacePart(t *testing.T, b objectstore.Bucket) {
	skipExpiringUploads(t, b)
	data := Bytes(partSize + 100)
	up, parts := uploadParts(t, b, "u", data)
	other := Bytes(77)
	p, err := up.PutPart(testContext(t), 2, objectstore.ContentOf(other))
	requireOK(t, err)
	list, err := up.Parts(testContext(t))
	requireOK(t, err)
	if len(list) != 2 || list[1].Size != 77 {
		t.Errorf("parts: %+v", list)
	}
	_, err = up.Complete(testContext(t), []objectstore.Part{parts[0], withChecksum(p, other)}, objectstore.PutOptions{})
	requireOK(t, err)
	requireEqual(t, "get", get(t, b, "u", objectstore.Whole), append(data[:partSize:partSize], other...))
}

func testUploadWrongParts(t *testing.T, b objectstore.Bucket) {
	data := Bytes(partSize + 100)
	up, parts := uploadParts(t, b, "u", data)
	c := objectstore.ContentOf(Bytes(500))
	c.CRC32C ^= 1
	_, err := up.PutPart(testContext(t), 3, c)
	requireErrorIs(t, "part with a wrong checksum", err, objectstore.ErrCorrupt)
	_, err = up.PutPart(testContext(t), 0, objectstore.ContentOf(data))
	requireErrorIs(t, "part 0", err, objectstore.ErrInvalid)
	_, err = up.PutPart(testContext(t), objectstore.MaxParts+1, objectstore.ContentOf(data))
	requireErrorIs(t, "part beyond the last", err, objectstore.ErrInvalid)

	unknownPart := parts[1]
	unknownPart.Number = 5
	for what, list := range map[string][]objectstore.Part{
		"no parts":               {},
		"parts in another order": {parts[1], parts[0]},
		"part that is not there": {parts[0], unknownPart},
	} {
		_, err := up.Complete(testContext(t), list, objectstore.PutOptions{})
		requireErrorIs(t, what, err, objectstore.ErrInvalid)
		requireAbsent(t, b, "u")
	}

	_, err = up.Complete(testContext(t), parts, objectstore.PutOptions{}) // the upload is still usable
	requireOK(t, err)
	requireEqual(t, "get", get(t, b, "u", objectstore.Whole), data)
}

func testUploadSmallParts(t *testing.T, b objectstore.Bucket) {
	skipExpiringUploads(t, b)
	data := Bytes(100)
	tiny, err := b.StartUpload(testContext(t), "tiny", objectstore.PutOptions{})
	requireOK(t, err)
	var small []objectstore.Part
	for n := range 2 {
		p, err := tiny.PutPart(testContext(t), n+1, objectstore.ContentOf(data))
		requireOK(t, err)
		small = append(small, withChecksum(p, data))
	}
	_, err = tiny.Complete(testContext(t), small, objectstore.PutOptions{})
	requireErrorIs(t, "small part that is not the last", err, objectstore.ErrInvalid)
	requireAbsent(t, b, "tiny")
}

func testUploadIfAbsent(t *testing.T, b objectstore.Bucket) {
	up, parts := uploadPartsWith(t, b, "u", Bytes(1000), create)
	put(t, b, "u", []byte("first"))
	_, err := up.Complete(testContext(t), parts, create)
	requireErrorIs(t, "complete over an object", err, objectstore.ErrExists)
	requireEqual(t, "get", get(t, b, "u", objectstore.Whole), []byte("first"))
	requireOK(t, up.Abort(testContext(t)))
	up, parts = uploadPartsWith(t, b, "v", Bytes(1000), create)
	_, err = up.Complete(testContext(t), parts, create)
	requireOK(t, err)
	requireEqual(t, "get", get(t, b, "v", objectstore.Whole), Bytes(1000))
}

func testUploadAbort(t *testing.T, b objectstore.Bucket) {
	up, parts := uploadParts(t, b, "u", Bytes(1000))
	requireOK(t, up.Abort(testContext(t)))
	requireOK(t, up.Abort(testContext(t)))
	_, err := up.Parts(testContext(t))
	requireErrorIs(t, "parts", err, objectstore.ErrNoUpload)
	_, err = up.PutPart(testContext(t), 1, objectstore.ContentOf(Bytes(10)))
	requireErrorIs(t, "part", err, objectstore.ErrNoUpload)
	_, err = up.Complete(testContext(t), parts, objectstore.PutOptions{})
	requireErrorIs(t, "complete", err, objectstore.ErrNoUpload)
	requireAbsent(t, b, "u")
}

// testUploadForeign: an id that the store never gave, or gave for another key.
func testUploadForeign(t *testing.T, b objectstore.Bucket) {
	skipExpiringUploads(t, b)
	up, _ := uploadParts(t, b, "u", Bytes(1000))
	for _, id := range []string{"..", "", "0123456789ab0123456789ab", "../../x"} {
		_, err := b.ResumeUpload("u", id).Parts(testContext(t))
		requireErrorIs(t, "parts of "+id, err, objectstore.ErrNoUpload)
	}
	_, err := b.ResumeUpload("other", up.ID()).Parts(testContext(t))
	requireErrorIs(t, "parts of another key", err, objectstore.ErrNoUpload)
	requireOK(t, b.ResumeUpload("other", up.ID()).Abort(testContext(t)))
	parts, err := up.Parts(testContext(t))
	requireOK(t, err)
	if len(parts) != 1 {
		t.Errorf("after an abort for another key: %+v", parts)
	}
	requireOK(t, up.Abort(testContext(t)))
}

func testListUploads(t *testing.T, b objectstore.Bucket) {
	skipExpiringUploads(t, b)
	if _, cannotListUploads := b.(noUploadListBucket); cannotListUploads {
		t.Skip("the store tells none")
	}
	var want []string
	ids := map[string]string{}
	for i := range 7 {
		key := fmt.Sprintf("u%d/%d", i%2, i)
		up, err := b.StartUpload(testContext(t), key, objectstore.PutOptions{})
		requireOK(t, err)
		ids[key] = up.ID()
		if i%2 == 1 {
			want = append(want, key)
		}
	}
	for _, size := range []int{0, 1, 2} {
		var got []string
		for after := ""; ; {
			page, err := b.ListUploads(testContext(t), "u1/", after, size)
			requireOK(t, err)
			for _, u := range page.Uploads {
				if ids[u.Key] != u.ID {
					t.Errorf("%s has id %q, was given %q", u.Key, u.ID, ids[u.Key])
				}
				got = append(got, u.Key)
				after = u.Key
			}
			if !page.More || len(got) > 20 {
				break
			}
		}
		if !slices.Equal(got, want) {
			t.Errorf("by %d: got %v, want %v", size, got, want)
		}
	}
	sameKey, err := b.StartUpload(testContext(t), "u1/3", objectstore.PutOptions{})
	requireOK(t, err)
	page, err := b.ListUploads(testContext(t), "u1/", "", 2) // the page must not split key 3's uploads
	requireOK(t, err)
	if len(page.Uploads) != 1 || !page.More {
		t.Errorf("page that ends inside a key: %+v", page)
	}
	page, err = b.ListUploads(testContext(t), "u1/", "u1/1", 2)
	requireOK(t, err)
	if len(page.Uploads) != 2 || page.Uploads[0].Key != "u1/3" || page.Uploads[1].Key != "u1/3" {
		t.Errorf("page of both uploads of one key: %+v", page)
	}
	requireOK(t, sameKey.Abort(testContext(t)))
	for key, id := range ids {
		requireOK(t, b.ResumeUpload(key, id).Abort(testContext(t)))
	}
	requireNoUploads(t, b)
}

// patternReader generates content from a repeating pattern whose length divides no part size.
type patternReader struct{ size int64 }

var pattern = Bytes(1<<20 + 7)

func (v patternReader) ReadAt(p []byte, off int64) (int, error) {
	n := 0
	for n < len(p) && off < v.size {
		from := pattern[off%int64(len(pattern)):]
		c := copy(p[n:], from[:min(int64(len(from)), v.size-off)])
		n, off = n+c, off+int64(c)
	}
	if n < len(p) {
		return n, io.EOF
	}
	return n, nil
}

func testSendSmall(t *testing.T, b objectstore.Bucket) {
	small := objectstore.ContentOf(Bytes(5000))
	_, err := objectstore.Send(testContext(t), b, "small", small, objectstore.SendOptions{PutOptions: create})
	requireOK(t, err)
	requireEqual(t, "small", get(t, b, "small", objectstore.Whole), Bytes(5000))
	_, err = objectstore.Send(testContext(t), b, "small", small, objectstore.SendOptions{PutOptions: create})
	requireErrorIs(t, "again", err, objectstore.ErrExists)
}

// testSendLarge: an object above MaxPut goes in parts, and is verified.
func testSendLarge(t *testing.T, b objectstore.Bucket) {
	v := patternReader{size: objectstore.MaxPut + 4321}
	c, err := objectstore.SumContent(testContext(t), v, 0, v.size)
	requireOK(t, err)
	mismatched := c
	mismatched.CRC32C ^= 1
	_, err = objectstore.Send(testContext(t), b, "large", mismatched, objectstore.SendOptions{})
	requireErrorIs(t, "send of other bytes than promised", err, objectstore.ErrCorrupt)
	requireAbsent(t, b, "large")

	info, err := objectstore.Send(testContext(t), b, "large", c, objectstore.SendOptions{})
	requireOK(t, err)
	if info.Size != v.size {
		t.Errorf("stored: %+v", info)
	}
	requireNoUploads(t, b)
}

// Bounded tests that a put and a get of many bytes take little memory. For drivers whose store is
// not in this process.
func Bounded(t *testing.T, b objectstore.Bucket) {
	v := patternReader{size: 100 << 20}
	c, err := objectstore.SumContent(testContext(t), v, 0, v.size)
	requireOK(t, err)
	put(t, b, "warm", Bytes(100)) // connections and their buffers
	get(t, b, "warm", objectstore.Whole)
	var before, after runtime.MemStats
	runtime.ReadMemStats(&before)
	_, err = b.Put(testContext(t), "o", c, objectstore.PutOptions{})
	requireOK(t, err)
	requireOK(t, objectstore.ReadBack(testContext(t), b, "o", objectstore.WantContent(c)))
	runtime.ReadMemStats(&after)
	if took := after.TotalAlloc - before.TotalAlloc; took > 16<<20 {
		t.Errorf("%d bytes went out and in with %d allocated", v.size, took)
	}
}
