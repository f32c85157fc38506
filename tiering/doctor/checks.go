package doctor

import (
	"bytes"
	"context"
	"errors"
	"io"
	"math/rand/v2"
	"slices"
	"strings"
	"time"

	"github.com/malachilog/malachi/tiering/objectstore"
)

const objectSize = 64 << 10 // of the first object

// testData returns n deterministic, incompressible bytes.
func testData(n int) []byte {
	b := make([]byte, n)
	_, _ = rand.NewChaCha8([32]byte{'d', 'o', 'c'}).Read(b) // never fails
	return b
}

// checkPut stores an object and reads it back.
func (p *checker) checkPut(ctx context.Context) (string, error) {
	c := objectstore.ContentOf(testData(objectSize))
	if err := p.putTracked(ctx, "object", c, objectstore.PutOptions{}); err != nil {
		return "", err
	}
	err := objectstore.ReadBack(ctx, p.b, p.key("object"), objectstore.WantContent(c))
	switch {
	case errors.Is(err, objectstore.ErrCorrupt):
		return "", fault("an object was read back with different content: do not use this store (%s)", rootCause(err))
	case errors.Is(err, objectstore.ErrNotFound):
		return "",
			fault("an object was not found right after its upload: use a store with read-after-write consistency")
	}
	return "an object was stored and read back", err
}

// checkRangeGet reads a byte range of the test object.
func (p *checker) checkRangeGet(ctx context.Context) (string, error) {
	r := objectstore.Range{Offset: 1000, Length: 5000}
	rc, _, err := p.b.Get(ctx, p.key("object"), r)
	if err != nil {
		return "", err
	}
	got, err := io.ReadAll(rc)
	if err = errors.Join(err, rc.Close()); err != nil {
		return "", err
	}
	if !bytes.Equal(got, testData(objectSize)[r.Offset:r.Offset+r.Length]) {
		return "", fault("a range request returned wrong data: do not use this store or its proxy")
	}
	return "range requests work", nil
}

// checkList looks for the object in a list.
func (p *checker) checkList(ctx context.Context) (string, error) {
	page, err := p.listAll(ctx, p.prefix)
	if err != nil {
		return "", err
	}
	if !slices.ContainsFunc(page.Objects, func(i objectstore.Info) bool { return i.Key == p.first && i.Size > 0 }) {
		return "", warn("a listing omits a new object: wait a few minutes before restoring from this bucket, " +
			"or the last uploads may be missed")
	}
	return "listings include new objects", nil
}

// checkListOrder pages through three objects, as restores and audits do. Their byte order
// is neither alphabetical nor that of their creation.
func (p *checker) checkListOrder(ctx context.Context) (string, error) {
	prefix := p.key("order-")
	for _, name := range []string{"a", "Z", "b"} {
		err := p.putTracked(ctx, "order-"+name, objectstore.ContentOf([]byte(name)), objectstore.PutOptions{})
		if err != nil {
			return "", err
		}
	}
	want := []string{prefix + "Z", prefix + "a", prefix + "b"}
	all, err := p.listAll(ctx, prefix)
	if err != nil {
		return "", err
	}
	switch got := listKeys(all); {
	case !slices.IsSorted(got):
		return "", fault("listings are not sorted by key, so a restore could miss objects: use another store " +
			"(on AWS, a general purpose bucket instead of a directory bucket)")
	case !slices.Equal(got, want):
		return "", skipBecause("a listing omits new objects: run this again")
	}
	for i, after := range slices.Concat([]string{""}, want) {
		page, err := p.b.List(ctx, prefix, after, 1)
		if err != nil {
			return "", err
		}
		got, rest := listKeys(page), want[i:]
		if len(got) > len(rest) || !slices.Equal(got, rest[:len(got)]) || (len(got) < len(rest) && !page.More) {
			return "", fault("a listing does not continue after the given key (start-after), " +
				"so a restore could miss objects: use another store")
		}
	}
	return "listings are sorted, and continue after a key", nil
}

// listAll joins the pages of a listing, which can be short, as long as their keys ascend.
func (p *checker) listAll(ctx context.Context, prefix string) (all objectstore.Page, err error) {
	for after := ""; ; {
		page, err := p.b.List(ctx, prefix, after, 0)
		all.Objects = append(all.Objects, page.Objects...)
		if n := len(page.Objects); err != nil || !page.More || n == 0 || page.Objects[n-1].Key <= after {
			return all, err
		}
		after = page.Objects[len(page.Objects)-1].Key
	}
}

func listKeys(page objectstore.Page) (keys []string) {
	for _, o := range page.Objects {
		keys = append(keys, o.Key)
	}
	return keys
}

// checkConditionalPut creates an object twice: the second time must be refused, and leave the first
// one.
func (p *checker) checkConditionalPut(ctx context.Context) (string, error) {
	create := objectstore.PutOptions{IfAbsent: true, Metadata: true} // every broker runs this at startup
	first, second := objectstore.ContentOf([]byte("the first")), objectstore.ContentOf([]byte("the second"))
	switch err := p.putTracked(ctx, "once", first, create); {
	case errors.Is(err, objectstore.ErrExists):
		return "", fault("the store rejects a conditional put of a new object: segments cannot be uploaded (%s)",
			rootCause(err))
	case err != nil:
		return "", err
	}
	overwrite := func() error {
		_, err := p.b.Put(ctx, p.key("once"), second, create)
		return err
	}
	return "an object that exists is not replaced",
		p.expectOverwriteRejected(ctx, "once", objectstore.WantContent(first), overwrite,
			fault("the store overwrites objects on conditional puts (it ignores If-None-Match: *): "+
				"two brokers could overwrite each other's work; "+
				"use a store, or a version of it, that honours them"))
}

// overwriteAttempts limits the attempts to get a definite response to a second conditional create.
const overwriteAttempts = 3

// expectOverwriteRejected checks that a second conditional create fails and leaves the object
// unchanged. It returns accepted if the create succeeds.
func (p *checker) expectOverwriteRejected(
	ctx context.Context, name string, first objectstore.Want, overwrite func() error, accepted error,
) error {
	inconclusive := func(err error) bool { return objectstore.Unknown(err) && !errors.Is(err, objectstore.ErrExists) }
	err := overwrite()
	for try := 1; try < overwriteAttempts && inconclusive(err); try++ {
		err = overwrite()
	}
	switch {
	case err == nil:
		return accepted
	case !errors.Is(err, objectstore.ErrExists) && !inconclusive(err):
		return err
	}
	back := objectstore.ReadBack(ctx, p.b, p.key(name), first)
	switch {
	case errors.Is(back, objectstore.ErrCorrupt):
		return fault("the store rejects a conditional put but still overwrites the object: do not use it")
	case back == nil && inconclusive(err):
		return skipBecause("the store gave no definite response to a conditional write: "+
			"run this again (%s)", rootCause(err))
	}
	return back
}

// checkMultipart uploads an object in two parts, checks that a second upload is rejected, and
// aborts it.
func (p *checker) checkMultipart(ctx context.Context) (string, error) {
	data, create := testData(objectstore.MinPart+1000), objectstore.PutOptions{IfAbsent: true}
	want := objectstore.WantContent(objectstore.ContentOf(data))
	p.keys = append(p.keys, p.key("parts"))
	_, err := p.uploadParts(ctx, "parts", create, data[:objectstore.MinPart], data[objectstore.MinPart:])
	if err != nil && !errors.Is(err, objectstore.ErrNoUpload) && !objectstore.Unknown(err) {
		// Else it may have been done.
		return "", err
	}
	if back := objectstore.ReadBack(ctx, p.b, p.key("parts"), want); back != nil {
		if err != nil {
			return "", err
		}
		return "", fault("a multipart upload was read back with different content: do not use this store (%s)",
			rootCause(back))
	}
	var up objectstore.Upload
	overwrite := func() (err error) {
		up, err = p.uploadParts(ctx, "parts", create, []byte("the second"))
		return err
	}
	err = p.expectOverwriteRejected(ctx, "parts", want, overwrite,
		warn("the store ignores conditions when completing a multipart upload (If-None-Match: *): this is safe "+
			"for one cluster, but never run a copy of its data directories against the same bucket"))
	if err != nil {
		return "", err
	}
	if up == nil { // StartUpload already evaluated the condition
		return "multipart uploads can be completed", nil
	}
	if err := up.Abort(ctx); err != nil {
		return "", err
	}
	switch _, err := up.Parts(ctx); {
	case err == nil:
		return "", warn("an aborted multipart upload still exists and may incur charges: " +
			"add a lifecycle rule that aborts incomplete uploads")
	case !errors.Is(err, objectstore.ErrNoUpload):
		return "", err
	}
	return "multipart uploads can be completed and aborted", nil
}

// checkUploadList looks for an incomplete upload by prefix, as a sweep does.
func (p *checker) checkUploadList(ctx context.Context) (string, error) {
	up, err := p.b.StartUpload(ctx, p.key("incomplete"), objectstore.PutOptions{})
	if err != nil {
		return "", err
	}
	p.uploads = append(p.uploads, up)
	page, err := p.b.ListUploads(ctx, p.prefix, "", 0)
	if err != nil {
		return "", err
	}
	if page.Expiring {
		return "the store discards incomplete uploads itself", nil
	}
	if !slices.ContainsFunc(page.Uploads, func(u objectstore.UploadInfo) bool { return u.Key == up.Key() }) {
		return "", warn("a listing omits an incomplete upload, so sweeps cannot remove abandoned ones: " +
			"add a lifecycle rule that aborts them, unless the store expires them itself, as MinIO does")
	}
	return "listings include incomplete uploads", nil
}

// uploadParts performs a multipart upload.
func (p *checker) uploadParts(
	ctx context.Context, name string, opts objectstore.PutOptions, parts ...[]byte,
) (objectstore.Upload, error) {
	up, err := p.b.StartUpload(ctx, p.key(name), opts)
	if err != nil {
		return nil, err
	}
	p.uploads = append(p.uploads, up)
	var put []objectstore.Part
	for i, data := range parts {
		c := objectstore.ContentOf(data)
		part, err := up.PutPart(ctx, i+1, c)
		if err != nil {
			return up, err
		}
		part.Sum = objectstore.FullSum(c.CRC32C)
		put = append(put, part)
	}
	_, err = up.Complete(ctx, put, opts)
	return up, err
}

// checkChecksums checks that the store rejects data with a wrong checksum.
func (p *checker) checkChecksums(ctx context.Context) (string, error) {
	key := p.key("damaged")
	p.keys = append(p.keys, key)
	err := objectstore.PutDamaged(ctx, p.b, key)
	switch {
	case err == nil:
		return "", fault("the store accepts data with a wrong checksum, so corruption in transit goes undetected; " +
			"use an s3: URL with checksums=none to verify uploads by reading them back")
	case errors.Is(err, objectstore.ErrCorrupt), errors.Is(err, objectstore.ErrInvalid):
		return "data with a wrong checksum is rejected", nil
	}
	return "", err
}

// checkClock compares the store's clock with this machine's.
func (p *checker) checkClock(ctx context.Context) (string, error) {
	info, err := p.b.Head(ctx, p.first)
	if err != nil {
		return "", err
	}
	if info.Modified.IsZero() {
		return "", skipBecause("the store reports no modification times: compare the clocks manually")
	}
	skew, direction := p.from.Sub(info.Modified), "behind"
	if ahead := info.Modified.Sub(p.to); ahead > skew {
		skew, direction = ahead, "ahead of"
	}
	if skew > MaxSkew {
		return "", fault("the store's clock is %v %s this machine's: synchronize both with NTP; "+
			"stores reject all requests beyond 15 minutes", skew.Round(time.Second), direction)
	}
	return "the store's clock agrees with this machine's", nil
}

// checkLifecycle judges the result of objectstore.RulesOf.
func checkLifecycle(r objectstore.Rules, err error) (string, error) {
	switch {
	case err != nil:
		return "", skipBecause("the rules cannot be read: %s, "+
			"or check manually that no rule deletes or archives objects (%s)",
			adviceOr(err, "allow s3:GetLifecycleConfiguration"), rootCause(err))
	case len(r.Expire) > 0:
		return "", fault("a lifecycle rule deletes objects that Malachi still needs: remove it, "+
			"or exclude this prefix (%s)", strings.Join(r.Expire, ", "))
	case len(r.Archive) > 0:
		return "", fault("a lifecycle rule archives objects, which makes them unreadable: remove it, "+
			"or exclude this prefix (%s)", strings.Join(r.Archive, ", "))
	}
	return "no rule deletes or archives objects", nil
}

// checkVersioning checks that deleted objects are eventually removed.
func (p *checker) checkVersioning(ctx context.Context, r objectstore.Rules) (string, error) {
	switch versioned, err := objectstore.IsVersioned(ctx, p.b); {
	case err != nil:
		return "", skipBecause("the setting cannot be read: %s, "+
			"or check manually that deleted objects are not kept indefinitely (%s)",
			adviceOr(err, "allow s3:GetBucketVersioning"), rootCause(err))
	case versioned && !r.ExpiresNoncurrent:
		return "", warn("the bucket keeps deleted objects as noncurrent versions, which incur charges: " +
			"add a lifecycle rule that removes all noncurrent versions after a few days, whatever their size or number")
	case r.SoftDelete > 0:
		return "", warn("soft delete keeps deleted objects for %.0f days, which incurs charges and delays erasure: "+
			"turn it off unless you need it", r.SoftDelete.Hours()/24)
	}
	return "deleted objects are not kept indefinitely as noncurrent versions", nil
}

// cleanUp deletes all test objects and uploads, and verifies the deletions.
func (p *checker) cleanUp(ctx context.Context) (string, error) {
	var all error
	if left, err := p.b.ListUploads(ctx, p.prefix, "", 0); err == nil {
		// Finds uploads whose StartUpload response was lost.
		for _, u := range left.Uploads {
			p.uploads = append(p.uploads, p.b.ResumeUpload(u.Key, u.ID))
		}
	}
	for _, up := range p.uploads {
		all = errors.Join(all, up.Abort(ctx))
	}
	for _, err := range objectstore.DeleteAndVerify(ctx, p.b, p.keys) {
		if errors.Is(err, objectstore.ErrStillThere) {
			return "", fault("the store acknowledges deletes but keeps the objects, "+
				"so expired data would incur charges; remove %s manually", p.prefix)
		}
		all = errors.Join(all, err)
	}
	if all != nil {
		return "", fault("test objects under %s could not be removed: %s", p.prefix, Explain(all))
	}
	return "deletes work; all test objects were removed", nil
}
