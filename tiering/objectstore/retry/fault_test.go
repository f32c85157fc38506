package retry_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/objectstore/memstore"
	"github.com/malachilog/malachi/tiering/objectstore/objecttest"
	"github.com/malachilog/malachi/tiering/objectstore/retry"
)

func TestSuite(t *testing.T) {
	objecttest.Run(t, objecttest.Driver{Small: true, Open: func(*testing.T) (there, missing objectstore.Bucket) {
		gone := memstore.New(memstore.Config{})
		gone.Vanish()
		return retry.Wrap(memstore.New(memstore.Config{}), retry.Config{}), retry.Wrap(gone, retry.Config{})
	}})
}

// world is a hostile store and the bucket that is made of it.
type world struct {
	*testing.T
	mem *memstore.Store
	b   *retry.Bucket
}

const size = 100_000

var (
	data   = objecttest.Bytes(size)
	whole  = objectstore.ContentOf(data)
	create = objectstore.PutOptions{IfAbsent: true}
)

// in runs a test in a bubble of its own: time is virtual, and a call that never ends is found as a
// deadlock.
func in(t *testing.T, cfg memstore.Config, test func(w world)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		cfg.MinPart = 1
		mem := memstore.New(cfg)
		w := world{T: t, mem: mem, b: retry.Wrap(mem, retry.Config{})}
		test(w)
		if s := w.b.Stats(); s.Running != 0 || s.Waiting != 0 {
			t.Errorf("left behind: %+v", s)
		}
	})
}

func (w world) ok(err error) {
	w.Helper()
	if err != nil {
		w.Fatalf("unexpected: %v", err)
	}
}

func (w world) is(what string, err error, want ...error) {
	w.Helper()
	for _, target := range want {
		if !errors.Is(err, target) {
			w.Errorf("%s: got %v, want %v", what, err, target)
		}
	}
}

func (w world) isNot(what string, err, target error) {
	w.Helper()
	if errors.Is(err, target) {
		w.Errorf("%s: %v looks like %v", what, err, target)
	}
}

func (w world) seed(key string) {
	w.Helper()
	_, err := w.mem.Put(w.Context(), key, whole, objectstore.PutOptions{})
	w.ok(err)
}

func (w world) put(key string, opts objectstore.PutOptions) error {
	_, err := w.b.Put(w.Context(), key, whole, opts)
	return err
}

func (w world) read(b objectstore.Bucket, key string, r objectstore.Range) ([]byte, error) {
	rc, _, err := b.Get(w.Context(), key, r)
	if err != nil {
		return nil, err
	}
	got, err := io.ReadAll(rc)
	return got, errors.Join(err, rc.Close())
}

func (w world) settles(key string) {
	w.Helper()
	_, err := objectstore.Verify(w.Context(), w.b, key, objectstore.WantContent(whole))
	w.ok(err)
}

// healed ends a fault, which must have met requests.
func (w world) healed(atLeast int) {
	w.Helper()
	if n := w.mem.Heal(); n < atLeast {
		w.Errorf("the fault met %d requests, want %d: nothing was shown", n, atLeast)
	}
}

func (w world) attempts(err error, want int) {
	w.Helper()
	var e *objectstore.Error
	if !errors.As(err, &e) || e.Attempts != want {
		w.Errorf("%v: want %d attempts", err, want)
	}
}

// every runs each call of the contract once against key "o", which exists, and an upload that has
// one part.
func (w world) every(do func(op string, call func(ctx context.Context) error)) {
	w.seed("o")
	up, err := w.mem.StartUpload(w.Context(), "u", objectstore.PutOptions{})
	w.ok(err)
	p, err := up.PutPart(w.Context(), 1, whole)
	w.ok(err)
	up = w.b.ResumeUpload("u", up.ID())
	do("put", func(ctx context.Context) error { _, err := w.b.Put(ctx, "p", whole, create); return err })
	do("get", func(ctx context.Context) error {
		rc, _, err := w.b.Get(ctx, "o", objectstore.Whole)
		if err != nil {
			return err
		}
		_, err = io.Copy(io.Discard, rc)
		return errors.Join(err, rc.Close())
	})
	do("head", func(ctx context.Context) error { _, err := w.b.Head(ctx, "o"); return err })
	do("list", func(ctx context.Context) error { _, err := w.b.List(ctx, "", "", 0); return err })
	do("delete", func(ctx context.Context) error { return w.b.Delete(ctx, []string{"o"})[0] })
	do("start", func(ctx context.Context) error { _, err := w.b.StartUpload(ctx, "s", create); return err })
	do("uploads", func(ctx context.Context) error { _, err := w.b.ListUploads(ctx, "", "", 0); return err })
	do("put part", func(ctx context.Context) error { _, err := up.PutPart(ctx, 2, whole); return err })
	do("parts", func(ctx context.Context) error { _, err := up.Parts(ctx); return err })
	do("complete", func(ctx context.Context) error {
		_, err := up.Complete(ctx, []objectstore.Part{p}, objectstore.PutOptions{})
		return err
	})
	do("abort", func(ctx context.Context) error { return up.Abort(ctx) })
}

// Persistent throttling is returned as ErrThrottled.
func TestThrottlingBurstIsRetried(t *testing.T) {
	for fault, want := range map[memstore.FaultKind]error{
		memstore.Throttle503: objectstore.ErrThrottled, memstore.Internal500: objectstore.ErrUnavailable,
	} {
		in(t, memstore.Config{}, func(w world) {
			w.every(func(op string, call func(context.Context) error) {
				w.mem.Inject(memstore.Fault{Kind: fault, Times: 4})
				if err := call(w.Context()); err != nil {
					w.Errorf("%s after four refusals: %v", op, err)
				}
				w.healed(4)
			})
		})
		in(t, memstore.Config{}, func(w world) {
			w.mem.Inject(memstore.Fault{Kind: fault})
			began := time.Now()
			w.every2(func(op string, call func(context.Context) error) {
				err := call(w.Context())
				w.is(op, err, want)
				w.isNot(op, err, objectstore.ErrNotFound)
				if fault != memstore.Throttle503 {
					w.attempts(err, 5)
				}
			})
			if fault == memstore.Throttle503 { // see TestThrottlingIsRetriedByTime
				return
			}
			if took := time.Since(began); took < 5*time.Second || took > 2*time.Minute {
				w.Errorf("eleven calls of five attempts took %v", took)
			}
			w.healed(50)
		})
	}
}

// every2 is every with a store that is faulty from the beginning: what must exist is made before.
func (w world) every2(do func(op string, call func(ctx context.Context) error)) {
	n := 0
	w.b = retry.Wrap(w.mem, retry.Config{})
	for op, call := range map[string]func(context.Context) error{
		"put":     func(ctx context.Context) error { _, err := w.b.Put(ctx, "p", whole, create); return err },
		"get":     func(ctx context.Context) error { _, _, err := w.b.Get(ctx, "o", objectstore.Whole); return err },
		"head":    func(ctx context.Context) error { _, err := w.b.Head(ctx, "o"); return err },
		"list":    func(ctx context.Context) error { _, err := w.b.List(ctx, "", "", 0); return err },
		"delete":  func(ctx context.Context) error { return w.b.Delete(ctx, []string{"o"})[0] },
		"start":   func(ctx context.Context) error { _, err := w.b.StartUpload(ctx, "s", create); return err },
		"uploads": func(ctx context.Context) error { _, err := w.b.ListUploads(ctx, "", "", 0); return err },
		"put part": func(ctx context.Context) error {
			_, err := w.b.ResumeUpload("u", "1").PutPart(ctx, 2, whole)
			return err
		},
		"parts":     func(ctx context.Context) error { _, err := w.b.ResumeUpload("u", "1").Parts(ctx); return err },
		"abort":     func(ctx context.Context) error { return w.b.ResumeUpload("u", "1").Abort(ctx) },
		"complete ": func(ctx context.Context) error { return w.completeOne(ctx) },
	} {
		do(op, call)
		n++
	}
	if n != 11 {
		w.Fatalf("%d calls", n)
	}
}

func (w world) completeOne(ctx context.Context) error {
	_, err := w.b.ResumeUpload("u", "1").Complete(ctx, []objectstore.Part{
		{Number: 1, Size: size, Sum: objectstore.FullSum(whole.CRC32C), Tag: "1"},
	}, objectstore.PutOptions{})
	return err
}

func TestHungRequestTimesOut(t *testing.T) {
	in(t, memstore.Config{}, func(w world) {
		w.mem.Inject(memstore.Fault{Kind: memstore.HangBefore})
		w.every2(func(op string, call func(context.Context) error) {
			began := time.Now()
			err := call(w.Context())
			w.is(op, err, objectstore.ErrUnavailable, retry.ErrStalled)
			if took, most := time.Since(began), 26*time.Minute; took < 5*time.Minute || took > most {
				w.Errorf("%s ended after %v", op, took)
			}
		})
		if s := w.b.Stats(); s.Limit != 256 {
			w.Errorf("silence moved the limit: %+v", s)
		}
		w.healed(55)
	})
	in(t, memstore.Config{}, func(w world) { // once: waited out
		w.every(func(op string, call func(context.Context) error) {
			w.mem.Inject(memstore.Fault{Kind: memstore.HangBefore, Times: 1})
			if err := call(w.Context()); err != nil {
				w.Errorf("%s: got %v, want no error", op, err)
			}
			w.healed(1)
		})
	})
}

// Bodies stall midway, and responses to completed requests are lost.
func TestHangAfterHeaders(t *testing.T) {
	in(t, memstore.Config{}, func(w world) {
		w.seed("o")
		w.mem.Inject(memstore.Fault{Kind: memstore.HangAfterHeaders, Op: memstore.Get, Times: 2})
		got, err := w.read(w.b, "o", objectstore.Whole)
		w.ok(err)
		if !bytes.Equal(got, data) {
			w.Error("the body that went on is another one")
		}
		w.healed(2)

		w.mem.Inject(memstore.Fault{Kind: memstore.HangAfterHeaders, Op: memstore.Get})
		_, err = w.read(w.b, "o", objectstore.Range{Offset: 100, Length: 50_000})
		w.is("get", err, objectstore.ErrUnavailable, retry.ErrStalled)
		w.attempts(err, 5)
		w.healed(5)

		w.mem.Inject(memstore.Fault{Kind: memstore.HangAfterHeaders, Op: memstore.Put})
		err = w.put("p", objectstore.PutOptions{})
		w.is("put", err, objectstore.ErrUnavailable, retry.ErrStalled)
		w.healed(5)
		w.settles("p")
	})
}

// A body below MinRate fails even if it never stops.
func TestSlowBodyTimesOut(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := retry.Wrap(trickle{}, retry.Config{})
		rc, _, err := b.Get(t.Context(), "o", objectstore.Whole)
		if err != nil {
			t.Fatal(err)
		}
		began := time.Now()
		n, err := io.Copy(io.Discard, rc)
		if !errors.Is(err, retry.ErrStalled) || n == 0 {
			t.Errorf("after %d bytes: %v", n, err)
		}
		if took := time.Since(began); took > 6*time.Minute { // five streams of a minute and what 1 MiB may take
			t.Errorf("1 MiB at 10 bytes per second was borne for %v", took)
		}
		_ = rc.Close()
	})
}

// trickle sends a byte every 100 ms.
type trickle struct{ objectstore.Bucket }

func (trickle) Get(ctx context.Context, key string, r objectstore.Range) (io.ReadCloser, objectstore.Info, error) {
	info := objectstore.Info{Key: key, Size: 1 << 20}
	return objectstore.NewBody(ctx, drop{ctx}, r, info.Size, info), info, nil
}

type drop struct{ ctx context.Context }

func (d drop) Read(p []byte) (int, error) {
	select {
	case <-d.ctx.Done():
		return 0, context.Cause(d.ctx)
	case <-time.After(100 * time.Millisecond):
		p[0] = 1
		return 1, nil
	}
}

func (drop) Close() error { return nil }

func TestPutMustKeepMinimumRate(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := objectstore.ContentOf(objecttest.Bytes(100 << 20)) // 400 s at the lowest rate, and a minute
		b := retry.Wrap(slow{step: 10 << 20, every: 40 * time.Second}, retry.Config{})
		began := time.Now()
		if _, err := b.Put(t.Context(), "o", c, objectstore.PutOptions{}); err != nil ||
			time.Since(began) != 400*time.Second {
			t.Errorf("a put that moved all the time ended after %v: %v", time.Since(began), err)
		}
		b = retry.Wrap(slow{step: 1, every: 30 * time.Second}, retry.Config{Attempts: 2})
		began = time.Now()
		_, err := b.Put(t.Context(), "o", c, objectstore.PutOptions{})
		if took := time.Since(began); !errors.Is(err, retry.ErrStalled) || took < 15*time.Minute ||
			took > 16*time.Minute {
			t.Errorf("a put that trickles ended after %v: %v", took, err)
		}
	})
}

// slow reads what is put in steps.
type slow struct {
	objectstore.Bucket
	step  int64
	every time.Duration
}

func (s slow) Put(
	ctx context.Context, key string, c objectstore.Content, _ objectstore.PutOptions,
) (objectstore.Info, error) {
	p := make([]byte, 1)
	for off := int64(0); off < c.Size; off += s.step {
		if _, err := c.Bytes.ReadAt(p, off); err != nil {
			return objectstore.Info{}, err
		}
		select {
		case <-ctx.Done():
			return objectstore.Info{}, objectstore.Fail("put", key, objectstore.ErrUnavailable, context.Cause(ctx))
		case <-time.After(s.every):
		}
	}
	return objectstore.Info{Key: key, Size: c.Size}, nil
}

// Requests take effect but their responses are lost.
func TestLostReply(t *testing.T) {
	in(t, memstore.Config{}, func(w world) {
		w.mem.Inject(memstore.Fault{Kind: memstore.LostReply, Times: 1})
		w.ok(w.put("o", objectstore.PutOptions{}))
		w.healed(1)
		w.settles("o")

		// The second attempt meets the object of the first: whose it is is not for this layer to
		// say.
		w.mem.Inject(memstore.Fault{Kind: memstore.LostReply, Times: 1})
		err := w.put("owner", create)
		w.is("create", err, objectstore.ErrUnavailable)
		w.isNot("create", err, objectstore.ErrExists)
		w.attempts(err, 2)
		w.healed(1)
		w.settles("owner")
		w.is("create again", w.put("owner", create), objectstore.ErrExists) // nothing unknown before: definite

		w.mem.Inject(memstore.Fault{Kind: memstore.LostReply})
		err = w.put("lost", objectstore.PutOptions{})
		w.is("put", err, objectstore.ErrUnavailable)
		if !objectstore.Unknown(err) {
			w.Errorf("%v passes for definite", err)
		}
		w.healed(5)
		w.settles("lost")

		w.mem.Inject(memstore.Fault{Kind: memstore.LostReply, Op: memstore.Put}) // Send settles itself
		_, err = objectstore.Send(w.Context(), w.b, "sent", whole, objectstore.SendOptions{PutOptions: create})
		w.ok(err)
		w.healed(1)

		w.mem.Inject(memstore.Fault{Kind: memstore.LostReply, Op: memstore.Delete, Times: 1})
		w.ok(w.b.Delete(w.Context(), []string{"sent"})[0])
		w.healed(1)
	})
	in(t, memstore.Config{}, func(w world) {
		w.mem.Inject(memstore.Fault{Kind: memstore.LostReply, Times: 1})
		up, err := w.b.StartUpload(w.Context(), "u", objectstore.PutOptions{})
		w.ok(err)
		w.healed(1)
		page, err := w.b.ListUploads(w.Context(), "", "", 0)
		w.ok(err)
		if len(page.Uploads) != 2 {
			w.Errorf("the upload whose answer was lost is not found: %+v", page)
		}
		w.mem.Inject(memstore.Fault{Kind: memstore.LostReply, Op: memstore.PutPart, Times: 1})
		p, err := up.PutPart(w.Context(), 1, whole)
		w.ok(err)
		w.healed(1)
		w.mem.Inject(memstore.Fault{Kind: memstore.LostReply, Op: memstore.Complete, Times: 1})
		_, err = up.Complete(w.Context(), []objectstore.Part{p}, objectstore.PutOptions{})
		w.ok(err) // the second attempt found no upload, and the object of its parts
		w.healed(1)
		w.settles("u")
	})
}

func TestDuplicateCompleteSucceeds(t *testing.T) {
	in(t, memstore.Config{}, func(w world) {
		for _, key := range []string{"raw", "u"} {
			up, err := w.mem.StartUpload(w.Context(), key, objectstore.PutOptions{})
			w.ok(err)
			p, err := up.PutPart(w.Context(), 1, whole)
			w.ok(err)
			w.mem.Inject(memstore.Fault{Kind: memstore.Twice})
			if key == "raw" {
				_, err = up.Complete(w.Context(), []objectstore.Part{p}, objectstore.PutOptions{})
				w.is("driver", err, objectstore.ErrNoUpload)
			} else {
				_, err = w.b.ResumeUpload(key, up.ID()).Complete(w.Context(), []objectstore.Part{p},
					objectstore.PutOptions{})
				w.ok(err)
			}
			w.healed(1)
			w.settles(key)
		}
		// An upload that was aborted stays a definite no, also beside an object of other bytes.
		up, err := w.b.StartUpload(w.Context(), "u", objectstore.PutOptions{})
		w.ok(err)
		p, err := up.PutPart(w.Context(), 1, objectstore.ContentOf(data[:500]))
		w.ok(err)
		w.ok(up.Abort(w.Context()))
		_, err = up.Complete(w.Context(), []objectstore.Part{p}, objectstore.PutOptions{})
		w.is("aborted", err, objectstore.ErrNoUpload)
		w.settles("u")
	})
}

func TestTruncatedBodyIsResumed(t *testing.T) {
	in(t, memstore.Config{}, func(w world) {
		w.seed("o")
		w.mem.Inject(memstore.Fault{Kind: memstore.ShortBody})
		got, err := w.read(w.mem, "o", objectstore.Whole)
		w.is("driver", err, objectstore.ErrUnavailable)
		if len(got) != size/2 || !bytes.Equal(got, data[:size/2]) {
			w.Errorf("%d bytes before the end", len(got))
		}
		_, err = w.read(w.b, "o", objectstore.Whole)
		w.is("get", err, objectstore.ErrUnavailable)
		w.healed(6)
		w.mem.Inject(memstore.Fault{Kind: memstore.ShortBody, Times: 3})
		for range 2 {
			got, err = w.read(w.b, "o", objectstore.Range{Offset: 7, Length: size - 7})
			w.ok(err)
			if !bytes.Equal(got, data[7:]) {
				w.Error("other bytes after resuming")
			}
		}
		w.healed(3)
	})
}

func TestResumeRejectsReplacedObject(t *testing.T) {
	in(t, memstore.Config{}, func(w world) {
		w.seed("o")
		w.mem.Inject(memstore.Fault{Kind: memstore.ShortBody, Times: 1})
		rc, _, err := w.b.Get(w.Context(), "o", objectstore.Whole)
		w.ok(err)
		w.seed("o") // even identical bytes count as a replacement
		_, err = io.Copy(io.Discard, rc)
		w.is("get", err, objectstore.ErrCorrupt)
		w.ok(rc.Close())
		w.healed(1)
	})
}

// Detection requires a whole-object checksum.
func TestCorruptBodyIsDetected(t *testing.T) {
	in(t, memstore.Config{}, func(w world) {
		w.seed("o")
		w.mem.Inject(memstore.Fault{Kind: memstore.WrongBody, Op: memstore.Get})
		_, err := w.read(w.b, "o", objectstore.Whole)
		w.is("whole", err, objectstore.ErrCorrupt)
		_, err = w.read(w.mem, "o", objectstore.Whole)
		w.is("whole, driver", err, objectstore.ErrCorrupt)
		got, err := w.read(w.b, "o", objectstore.Range{Offset: 0, Length: 1000})
		w.ok(err)
		if bytes.Equal(got, data[:1000]) {
			w.Error("the fault did nothing")
		}
		w.is("read back", objectstore.ReadBack(w.Context(), w.b, "o", objectstore.WantContent(whole)),
			objectstore.ErrCorrupt)
		w.healed(4)

		// Resumed in the middle of a damaged stream: the whole is still compared.
		w.mem.Inject(memstore.Fault{Kind: memstore.ShortBody, Times: 1})
		w.mem.Inject(memstore.Fault{Kind: memstore.WrongBody, Times: 1})
		_, err = w.read(w.b, "o", objectstore.Whole)
		w.is("resumed", err, objectstore.ErrCorrupt)
		w.healed(2)

		if !w.mem.Damage("o", 99) {
			w.Fatal("no such byte")
		}
		_, err = w.read(w.b, "o", objectstore.Whole)
		w.is("rotten in the store", err, objectstore.ErrCorrupt)
	})
	for _, none := range []bool{false, true} { // damaged on the way in: by the store's checksum, or by reading back
		in(t, memstore.Config{NoChecksums: none}, func(w world) {
			w.mem.Inject(memstore.Fault{Kind: memstore.WrongBody, Op: memstore.Put})
			w.is("put", w.put("o", objectstore.PutOptions{}), objectstore.ErrCorrupt)
			_, err := objectstore.Send(w.Context(), w.b, "p", whole, objectstore.SendOptions{})
			w.is("send", err, objectstore.ErrCorrupt)
			w.healed(2)
		})
	}
}

// Listings are stale, while Head and Verify are authoritative.
func TestStaleList(t *testing.T) {
	in(t, memstore.Config{}, func(w world) {
		w.seed("old")
		w.mem.Inject(memstore.Fault{Kind: memstore.StaleList, Op: memstore.List})
		w.ok(w.put("new", objectstore.PutOptions{}))
		w.ok(objectstore.DeleteAndVerify(w.Context(), w.b, []string{"old"})[0])
		page, err := w.b.List(w.Context(), "", "", 0)
		w.ok(err)
		if len(page.Objects) != 1 || page.Objects[0].Key != "old" {
			w.Errorf("list shows %+v", page)
		}
		w.settles("new")
		_, err = w.b.Head(w.Context(), "old")
		w.is("head", err, objectstore.ErrNotFound)
		w.healed(1)
	})
}

func TestDelayedVisibilityIsInconclusive(t *testing.T) {
	for _, none := range []bool{false, true} {
		in(t, memstore.Config{NoChecksums: none}, func(w world) {
			w.mem.Inject(memstore.Fault{Kind: memstore.Delayed, Op: memstore.Put})
			_, err := objectstore.Send(w.Context(), w.b, "o", whole, objectstore.SendOptions{})
			w.is("send", err, objectstore.ErrUnavailable)
			w.isNot("send", err, objectstore.ErrNotFound)
			w.healed(1)
			w.is("create", w.put("o", create), objectstore.ErrExists)
			w.mem.Reveal()
			w.settles("o")
		})
	}
}

// Delete results are compared with what the store actually removed.
func TestDelete(t *testing.T) {
	in(t, memstore.Config{}, func(w world) {
		keys := []string{"a", "b", "c", "d"}
		for _, key := range keys {
			w.seed(key)
		}
		w.mem.Inject(memstore.Fault{Kind: memstore.DeleteNothing})
		w.ok(errors.Join(w.b.Delete(w.Context(), keys)...)) // believed
		for i, err := range objectstore.DeleteAndVerify(w.Context(), w.b, keys) {
			w.is(keys[i], err, objectstore.ErrStillThere)
		}
		w.healed(2)

		w.mem.Inject(memstore.Fault{Kind: memstore.DeleteSome})
		errs := w.b.Delete(w.Context(), keys) // b and d fail, then d, then nothing is left to fail
		w.ok(errors.Join(errs...))
		w.healed(3)
		for _, key := range keys {
			_, err := w.b.Head(w.Context(), key)
			w.is(key, err, objectstore.ErrNotFound)
		}
		w.seed("a")
		w.mem.Inject(memstore.Fault{Kind: memstore.Internal500, Op: memstore.Delete})
		for _, err := range w.b.Delete(w.Context(), []string{"a", "z"}) {
			w.is("delete", err, objectstore.ErrUnavailable)
			w.attempts(err, 5)
		}
		w.healed(5)
	})
}

func TestRetries409ButNot412(t *testing.T) {
	in(t, memstore.Config{}, func(w world) {
		w.mem.Inject(memstore.Fault{Kind: memstore.Conflict409, Op: memstore.Put, Times: 2})
		w.ok(w.put("o", create))
		w.healed(2)
		w.mem.Inject(memstore.Fault{Kind: memstore.Conflict409, Op: memstore.Put, Times: 1})
		// The one that it conflicted with was another's.
		w.is("create after a conflict", w.put("o", create), objectstore.ErrExists)
		w.healed(1)
		up, err := w.b.StartUpload(w.Context(), "u", create)
		w.ok(err)
		part, err := up.PutPart(w.Context(), 1, whole)
		w.ok(err)
		w.mem.Inject(memstore.Fault{Kind: memstore.Conflict409, Op: memstore.Complete})
		_, err = up.Complete(w.Context(), []objectstore.Part{part}, create)
		w.is("complete", err, objectstore.ErrUnavailable)
		w.healed(1) // once: that upload can't be completed any more
		w.mem.Inject(memstore.Fault{Kind: memstore.Precondition412, Op: memstore.Put})
		err = w.put("fresh", create)
		w.is("refused", err, objectstore.ErrExists)
		w.healed(1) // once: it is an answer
		_, err = w.b.Head(w.Context(), "fresh")
		w.is("head", err, objectstore.ErrNotFound)
	})
}

// A large skew is rejected with its own code. A small one only affects timestamps.
func TestClockSkewIsReported(t *testing.T) {
	in(t, memstore.Config{}, func(w world) {
		for _, skew := range []time.Duration{-time.Hour, 365 * 24 * time.Hour} {
			w.mem.SetSkew(skew)
			err := w.put("o", objectstore.PutOptions{})
			var e *objectstore.Error
			if !errors.Is(err, objectstore.ErrDenied) || !errors.As(err, &e) || e.Code != objectstore.CodeClockSkew {
				w.Errorf("a clock that is off by %v: %v", skew, err)
			}
		}
		if n := w.mem.Calls(memstore.Put); n != 2 {
			w.Errorf("%d requests for two answers", n)
		}
		w.mem.SetSkew(10 * time.Minute)
		w.ok(w.put("o", objectstore.PutOptions{}))
		info, err := w.b.Head(w.Context(), "o")
		w.ok(err)
		if d := time.Until(info.Modified); d < 9*time.Minute {
			w.Errorf("modified %v ahead", d)
		}
	})
}

// TestExpiredDelete: credentials are renewed for all keys of a deletion, not for its first alone.
func TestExpiredDelete(t *testing.T) {
	in(t, memstore.Config{}, func(w world) {
		keys := []string{"a", "b", "c"}
		for _, key := range keys {
			w.seed(key)
		}
		w.mem.Inject(memstore.Fault{Kind: memstore.Expired403, Op: memstore.Delete, Times: 1})
		w.ok(errors.Join(w.b.Delete(w.Context(), keys)...))
		w.healed(1)
		w.mem.Inject(memstore.Fault{Kind: memstore.Expired403, Op: memstore.Delete})
		for _, err := range w.b.Delete(w.Context(), keys) {
			w.is("delete", err, objectstore.ErrDenied)
			w.attempts(err, 2)
		}
		w.healed(2)
	})
}

// Permanently expired credentials fail without losing uploaded parts.
func TestExpiredCredentialsAreRetriedOnce(t *testing.T) {
	in(t, memstore.Config{}, func(w world) {
		up, err := w.b.StartUpload(w.Context(), "u", objectstore.PutOptions{})
		w.ok(err)
		one, err := up.PutPart(w.Context(), 1, whole)
		w.ok(err)
		w.mem.Inject(memstore.Fault{Kind: memstore.Expired403, Times: 1})
		two, err := up.PutPart(w.Context(), 2, whole)
		w.ok(err)
		w.healed(1)
		w.mem.Inject(memstore.Fault{Kind: memstore.Expired403})
		_, err = up.PutPart(w.Context(), 3, whole)
		w.is("put part", err, objectstore.ErrDenied)
		_, err = up.Complete(w.Context(), []objectstore.Part{one, two}, objectstore.PutOptions{})
		w.is("complete", err, objectstore.ErrDenied)
		w.attempts(err, 2)
		_, err = w.b.Head(w.Context(), "u")
		w.is("head", err, objectstore.ErrDenied)
		w.isNot("head", err, objectstore.ErrNotFound)
		w.healed(6)
		parts, err := up.Parts(w.Context())
		w.ok(err)
		if len(parts) != 2 {
			w.Errorf("parts: %+v", parts)
		}
		_, err = up.Complete(w.Context(), parts, objectstore.PutOptions{})
		w.ok(err)
		w.mem.Inject(memstore.Fault{Kind: memstore.Denied403})
		err = w.put("o", objectstore.PutOptions{})
		w.is("denied", err, objectstore.ErrDenied)
		w.healed(1) // once: it is an answer
	})
}

// This covers attempts, backoff, the queue and bodies.
func TestCancellationEndsCalls(t *testing.T) {
	for name, fault := range map[string]memstore.Fault{
		"attempt": {Kind: memstore.HangBefore}, "pause": {Kind: memstore.Throttle503},
	} {
		in(t, memstore.Config{}, func(w world) {
			w.mem.Inject(fault)
			ctx, cancel := context.WithTimeout(w.Context(), 350*time.Millisecond)
			defer cancel()
			began := time.Now()
			_, err := w.b.Head(ctx, "o")
			w.is(name, err, context.DeadlineExceeded)
			if took := time.Since(began); took != 350*time.Millisecond {
				w.Errorf("%s: the call went on for %v", name, took)
			}
		})
	}
	in(t, memstore.Config{}, func(w world) {
		w.seed("o")
		w.mem.Inject(memstore.Fault{Kind: memstore.HangAfterHeaders, Op: memstore.Get})
		ctx, cancel := context.WithTimeout(w.Context(), time.Second)
		defer cancel()
		rc, _, err := w.b.Get(ctx, "o", objectstore.Whole)
		w.ok(err)
		_, err = io.Copy(io.Discard, rc)
		w.is("body", err, context.DeadlineExceeded, objectstore.ErrUnavailable)
		w.ok(rc.Close())
	})
}

// Time that the caller spends between reads is not a stall.
func TestIdleReader(t *testing.T) {
	in(t, memstore.Config{Latency: 20 * time.Millisecond}, func(w world) {
		w.seed("o")
		began := time.Now()
		rc, _, err := w.b.Get(w.Context(), "o", objectstore.Whole)
		w.ok(err)
		if took := time.Since(began); took != 20*time.Millisecond {
			w.Errorf("latency of 20 ms took %v", took)
		}
		_, err = io.ReadFull(rc, make([]byte, 100))
		w.ok(err)
		<-time.After(time.Hour)
		rest, err := io.ReadAll(rc)
		w.ok(errors.Join(err, rc.Close()))
		if !bytes.Equal(rest, data[100:]) {
			w.Error("other bytes")
		}
	})
}

func TestConcurrencyAdaptsToThrottling(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		mem := memstore.New(memstore.Config{Latency: 50 * time.Millisecond})
		g := &gauge{Bucket: mem, lowest: 16}
		b := retry.Wrap(g, retry.Config{MaxConcurrent: 16, Attempts: 50})
		g.limit = func() int { return b.Stats().Limit }
		burst := func(n int) int {
			g.highest = 0
			var wg sync.WaitGroup
			for i := range n {
				wg.Go(func() {
					if _, err := b.List(t.Context(), fmt.Sprint(i), "", 0); err != nil {
						t.Errorf("list %d: %v", i, err)
					}
				})
			}
			wg.Wait()
			return g.highest
		}
		if high := burst(100); high != 12 {
			t.Errorf("at first %d at a time, want 12", high)
		}
		mem.Inject(memstore.Fault{Kind: memstore.Throttle503, Times: 300})
		burst(100)
		if s := b.Stats(); g.lowest > 2 || s.Throttled != 300 || s.Waiting != 0 {
			t.Errorf("after 300 refusals the limit was %d at its lowest: %+v", g.lowest, s)
		}
		if n := mem.Heal(); n != 300 {
			t.Errorf("%d refusals", n)
		}
		burst(400)
		if s := b.Stats(); s.Limit != 16 {
			t.Errorf("the limit does not recover: %+v", s)
		}
		ctx, cancel := context.WithTimeout(t.Context(), 10*time.Millisecond)
		defer cancel()
		var wg sync.WaitGroup
		for range 40 { // 12 run, 28 wait, all leave
			wg.Go(func() {
				if _, err := b.List(ctx, "", "", 0); !errors.Is(err, context.DeadlineExceeded) {
					t.Errorf("left in the queue: %v", err)
				}
			})
		}
		wg.Wait()
		if s := b.Stats(); s.Running != 0 || s.Waiting != 0 {
			t.Errorf("left behind: %+v", s)
		}
	})
}

// gauge records the number of concurrent listings and the lowest limit seen.
type gauge struct {
	objectstore.Bucket
	mu           sync.Mutex
	now, highest int
	limit        func() int
	lowest       int
}

func (g *gauge) List(ctx context.Context, prefix, after string, limit int) (objectstore.Page, error) {
	g.mu.Lock()
	g.now++
	g.highest, g.lowest = max(g.highest, g.now), min(g.lowest, g.limit())
	g.mu.Unlock()
	defer func() {
		g.mu.Lock()
		g.now--
		g.mu.Unlock()
	}()
	return g.Bucket.List(ctx, prefix, after, limit)
}

func TestThrottlingIsRetriedByTime(t *testing.T) {
	in(t, memstore.Config{}, func(w world) {
		w.mem.Inject(memstore.Fault{Kind: memstore.Throttle503})
		time.AfterFunc(retry.DefaultThrottleTimeout-time.Second, func() { w.mem.Heal() })
		_, err := w.b.Put(w.Context(), "o", whole, create)
		w.ok(err)

		w.mem.Inject(memstore.Fault{Kind: memstore.Throttle503})
		w.is("endless throttling", w.b.Delete(w.Context(), []string{"o"})[0], objectstore.ErrThrottled)
		if n := w.mem.Heal(); n > 40 {
			w.Errorf("one call has sent %d requests", n)
		}
	})
}

func TestRefusedDeleteIsObserved(t *testing.T) {
	in(t, memstore.Config{}, func(w world) {
		var seen []string
		w.b.Watch(func(op string, err error, _ time.Duration) { seen = append(seen, op+" "+objectstore.Outcome(err)) })
		w.mem.Inject(memstore.Fault{Kind: memstore.Denied403})
		w.is("delete", w.b.Delete(w.Context(), []string{"o"})[0], objectstore.ErrDenied)
		if fmt.Sprint(seen) != "[delete denied]" {
			w.Errorf("observed %v", seen)
		}
	})
}

func TestForegroundRequestsGoFirstButNotForever(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := retry.Wrap(memstore.New(memstore.Config{Latency: time.Second}), retry.Config{MaxConcurrent: 1})
		order, bulk := make(chan string, 14), objectstore.NewPipeline(t.Context())
		defer bulk.Stop()
		list := func(ctx context.Context, kind string) {
			b.List(ctx, "", "", 0)
			order <- kind
		}
		for range 4 {
			bulk.Add(0, func(ctx context.Context) func() error { list(ctx, "b"); return nil })
		}
		synctest.Wait()
		for range 10 {
			go list(t.Context(), "F")
		}
		got := ""
		for range cap(order) {
			got += <-order
		}
		if want := "bFFFFFFFbFFFbb"; got != want {
			t.Errorf("got the order %s, want %s", got, want)
		}
	})
}

func TestHungKindOfRequestLeavesSlotsForOthers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		mem := memstore.New(memstore.Config{})
		b := retry.Wrap(mem, retry.Config{})
		mem.Inject(memstore.Fault{Kind: memstore.HangBefore, Op: memstore.Head})
		for range 200 {
			go b.Head(t.Context(), "o")
		}
		synctest.Wait()
		began := time.Now()
		if _, err := b.List(t.Context(), "", "", 0); err != nil || time.Since(began) > 0 {
			t.Errorf("a listing has waited for %v: %v", time.Since(began), err)
		}
	})
}
