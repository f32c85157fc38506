package dirstore_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"slices"
	"strings"
	"syscall"
	"testing"

	"github.com/malachilog/malachi/internal/testutil/testseed"
	"github.com/malachilog/malachi/storage/vfs"
	"github.com/malachilog/malachi/storage/vfs/faultfs"
	"github.com/malachilog/malachi/storage/vfs/memfs"
	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/objectstore/dirstore"
	"github.com/malachilog/malachi/tiering/objectstore/objecttest"
)

// state is what a key may hold at a moment: "" stands for nothing.
type state map[string][]string // key -> values, any of which is right

// history runs a script of operations and knows what may be there at each moment.
type history struct {
	may  state
	part *objectstore.Part // acknowledged part 1 of upload up; nil before, and once its end began
	up   string
	s    *dirstore.Store
}

// change runs an operation that makes key hold value: until it is acknowledged it may hold that or
// what it held.
func (h *history) change(key, value string, do func() error) error {
	before := h.may[key]
	if before == nil {
		before = []string{""}
	}
	h.may[key] = append(slices.Clone(before), value)
	err := do()
	if err == nil {
		h.may[key] = []string{value}
	}
	return err
}

func value(n int) string { return string(objecttest.Bytes(n)) }

const (
	sizeA, sizeB, sizeC = 700, 5000, 1300
	firstPart           = objectstore.MinPart
)

// script is every kind of change. It stops at the first error.
func (h *history) script(ctx context.Context) error {
	put := func(key string, n int, opts objectstore.PutOptions) error {
		return h.change(key, value(n), func() error {
			_, err := h.s.Put(ctx, key, objectstore.ContentOf(objecttest.Bytes(n)), opts)
			return err
		})
	}
	del := func(key string) error {
		return h.change(key, "", func() error { return h.s.Delete(ctx, []string{key})[0] })
	}
	create := objectstore.PutOptions{IfAbsent: true}
	for _, step := range []func() error{
		func() error { return put("t/r/1.seg", sizeA, create) },
		func() error { return put("t/r/2.seg", sizeB, create) },
		func() error { return put("t/r/1.seg", sizeC, objectstore.PutOptions{}) },
		func() error { return del("t/r/2.seg") },
		func() error { return put("top", sizeA, create) },
		func() error { return h.upload(ctx) },
		func() error { return del("top") },
		func() error { return del("t/r/1.seg") }, // and its directories
		func() error { return put("t/r/2.seg", sizeA, create) },
	} {
		if err := step(); err != nil {
			return err
		}
	}
	return nil
}

// upload is one that is completed after another was aborted.
func (h *history) upload(ctx context.Context) error {
	lost, err := h.s.StartUpload(ctx, "u/x", objectstore.PutOptions{})
	if err == nil {
		_, err = lost.PutPart(ctx, 1, objectstore.ContentOf(objecttest.Bytes(10)))
	}
	if err == nil {
		err = lost.Abort(ctx)
	}
	if err != nil {
		return err
	}
	up, err := h.s.StartUpload(ctx, "u/big", objectstore.PutOptions{})
	if err != nil {
		return err
	}
	p, err := up.PutPart(ctx, 1, objectstore.ContentOf(objecttest.Bytes(firstPart)))
	if err != nil {
		return err
	}
	h.up, h.part = up.ID(), &p
	q, err := up.PutPart(ctx, 2, objectstore.ContentOf(objecttest.Bytes(sizeA)))
	if err != nil {
		return err
	}
	h.part = nil // from here on the upload may end
	return h.change("u/big", value(firstPart)+value(sizeA), func() error {
		_, err := up.Complete(ctx, []objectstore.Part{p, q}, objectstore.PutOptions{IfAbsent: true})
		return err
	})
}

// check opens what a power cut left and finds what may not be.
func (h *history) check(ctx context.Context, f vfs.FS) error {
	s, err := dirstore.Open(ctx, f, dirstore.Config{})
	if err != nil {
		return fmt.Errorf("open: %w", err)
	}
	defer func() { _ = s.Close() }()
	for key, may := range h.may {
		got, err := read(ctx, s, key)
		if errors.Is(err, objectstore.ErrNotFound) {
			got, err = "", nil
		}
		if err != nil {
			return fmt.Errorf("%s: %w", key, err)
		}
		if !slices.Contains(may, got) {
			return fmt.Errorf("%s holds %d bytes, which it never should", key, len(got))
		}
	}
	page, err := s.List(ctx, "", "", 0)
	if err != nil {
		return fmt.Errorf("list: %w", err)
	}
	for _, o := range page.Objects {
		if h.may[o.Key] == nil {
			return fmt.Errorf("list has %s", o.Key)
		}
	}
	tmp, err := f.List(".malachi/tmp")
	if err != nil || len(tmp) != 1 {
		return fmt.Errorf("temporary files are left: %v, %w", tmp, err)
	}
	if h.part == nil {
		return nil
	}
	up := s.ResumeUpload("u/big", h.up)
	parts, err := up.Parts(ctx)
	if err != nil || len(parts) == 0 || parts[0] != *h.part {
		return fmt.Errorf("the part that was acknowledged: %+v, %w", parts, err)
	}
	if _, err := up.Complete(ctx, parts[:1], objectstore.PutOptions{}); err != nil {
		return fmt.Errorf("complete after the power cut: %w", err)
	}
	return objectstore.ReadBack(ctx,
		s, "u/big", objectstore.WantContent(objectstore.ContentOf(objecttest.Bytes(firstPart))))
}

func read(ctx context.Context, b objectstore.Bucket, key string) (string, error) {
	rc, _, err := b.Get(ctx, key, objectstore.Whole)
	if err != nil {
		return "", err
	}
	got, err := io.ReadAll(rc)
	return string(got), errors.Join(err, rc.Close())
}

// crashes runs the script on a file system and cuts the power at every operation: nothing of what
// is not durable is kept, all of it, and some. It returns how many states were looked at and the
// first loss.
func crashes(ctx context.Context, opts memfs.Options, seed uint64) (states int, loss error) {
	f := memfs.New(opts)
	s, err := dirstore.Open(ctx, f, dirstore.Config{})
	if err != nil {
		return 0, err
	}
	h := &history{may: state{}, s: s}
	rng := rand.New(rand.NewPCG(seed, 1))
	f.OnOp(func(op memfs.Op) {
		if op.Kind == memfs.OpWrite && op.Off%(4<<20) != 0 {
			// The large part is thousands of sectors; its seams are enough.
			return
		}
		for name, keep := range map[string]func(memfs.Unit) bool{
			"nothing": nil,
			"all":     func(memfs.Unit) bool { return true },
			"some":    func(memfs.Unit) bool { return rng.IntN(2) == 0 },
		} {
			states++
			if err := h.check(ctx, f.CrashClone(keep)); err != nil && loss == nil {
				loss = fmt.Errorf("seed %d, power cut at %q, %s kept: %w", seed, op, name, err)
			}
		}
	})
	if err := h.script(ctx); err != nil && loss == nil {
		loss = err
	}
	f.OnOp(nil)
	return states, loss
}

func TestAcknowledgedChangesSurviveCrash(t *testing.T) {
	seeds := 3
	if testing.Short() {
		seeds = 1
	}
	for round := range seeds {
		seed := testseed.For(t, round)
		states, loss := crashes(t.Context(), memfs.Options{}, seed)
		if loss != nil {
			t.Error(loss)
		}
		if states < 300 {
			t.Errorf("only %d states", states)
		}
	}
}

func TestCrashTestDetectsIgnoredSync(t *testing.T) {
	for _, opts := range []memfs.Options{{LieSync: true}, {LieDirSync: true}} {
		if _, loss := crashes(t.Context(), opts, 1); loss == nil {
			t.Errorf("nothing is lost on a disk that lies: %+v", opts)
		}
	}
}

// killed runs an operation and kills the process before its nth directory fsync, without a power
// loss.
func killed(t *testing.T, f *memfs.FS, nth int, do func(s *dirstore.Store)) {
	t.Helper()
	ff := faultfs.New(f)
	s := open(t, ff)
	seen := -1
	dead := false
	ff.InjectWith(func(op faultfs.Op) *faultfs.Fault {
		if op.Kind == faultfs.SyncDir {
			seen++
			dead = dead || seen == nth
		}
		if dead && !op.Kind.Reads() {
			return &faultfs.Fault{}
		}
		return nil
	})
	do(s)
	if !dead {
		t.Fatal("it was not killed")
	}
}

// Another process removes the directory, creates it again, and is killed before it has synced that.
func TestPutIntoARecreatedDirectoryIsDurable(t *testing.T) {
	for _, key := range []string{"a/b/first", "a/b/second"} {
		f, c := memfs.New(memfs.Options{}), objectstore.ContentOf(objecttest.Bytes(sizeA))
		s := open(t, f)
		_, first := s.Put(t.Context(), "a/b/first", c, objectstore.PutOptions{})
		other := errors.Join(
			open(t, f).Delete(t.Context(), []string{"a/b/first"})[0],
			f.SyncDir("."),
			f.MkdirAll("a/b"),
		)
		_, second := s.Put(t.Context(), key, c, objectstore.PutOptions{})
		_, err := read(t.Context(), open(t, f.CrashClone(nil)), key)
		if err := errors.Join(first, other, second, err); err != nil {
			t.Errorf("%s: got %v, want no error", key, err)
		}
	}
}

// The process is killed between a change and its fsync. The next process's responses must survive a
// power loss.
func TestResponsesAfterKillAreDurable(t *testing.T) {
	c := objectstore.ContentOf(objecttest.Bytes(sizeA))
	ctx := t.Context()
	for name, answer := range map[string]func(s *dirstore.Store) bool{
		"head": func(s *dirstore.Store) bool { _, err := s.Head(ctx, "d/o"); return err == nil },
		"exists": func(s *dirstore.Store) bool {
			_, err := s.Put(ctx, "d/o", c, objectstore.PutOptions{IfAbsent: true})
			return errors.Is(err, objectstore.ErrExists)
		},
	} {
		f := memfs.New(memfs.Options{})
		// One sync is of d; the next would have been of the root, for the name of d.
		killed(t, f, 1, func(s *dirstore.Store) {
			if _, err := s.Put(ctx, "d/o", c, objectstore.PutOptions{}); !errors.Is(err, objectstore.ErrUnavailable) {
				t.Errorf("%s: put of a killed process: %v", name, err)
			}
		})
		if _, err := read(ctx, open(t, f.CrashClone(nil)), "d/o"); !errors.Is(err, objectstore.ErrNotFound) {
			t.Errorf("%s: durable without its sync (%v): the test shows nothing", name, err)
		}
		if !answer(open(t, f)) {
			t.Errorf("%s: the object is not seen", name)
		}
		if got, err := read(ctx, open(t, f.CrashClone(nil)), "d/o"); err != nil || got != value(sizeA) {
			t.Errorf("%s vouched for an object that a power cut took: %v", name, err)
		}
	}
	f := memfs.New(memfs.Options{})
	if _, err := open(t, f).Put(ctx, "d/o", c, objectstore.PutOptions{}); err != nil {
		t.Fatal(err)
	}
	killed(t, f, 0, func(s *dirstore.Store) {
		if err := s.Delete(ctx, []string{"d/o"})[0]; !errors.Is(err, objectstore.ErrUnavailable) {
			t.Errorf("delete of a killed process: %v", err)
		}
	})
	if _, err := read(ctx, open(t, f.CrashClone(nil)), "d/o"); err != nil {
		t.Errorf("durably gone without its sync (%v): the test shows nothing", err)
	}
	if err := open(t, f).Delete(ctx, []string{"d/o"})[0]; err != nil {
		t.Error(err)
	}
	if _, err := read(ctx, open(t, f.CrashClone(nil)), "d/o"); !errors.Is(err, objectstore.ErrNotFound) {
		t.Errorf("what was deleted came back: %v", err)
	}
}

// Each mutating operation fails in turn. Errors are typed, and acknowledged changes persist.
func TestIOFaultsLeaveNoTornObjects(t *testing.T) {
	ctx := t.Context()
	for _, effect := range []faultfs.Effect{faultfs.Nothing, faultfs.Half, faultfs.Whole, faultfs.Drop} {
		n := 0
		for ; ; n++ {
			mem := memfs.New(memfs.Options{})
			ff := faultfs.New(mem)
			h := &history{may: state{}, s: open(t, ff)}
			begin := ff.Ops()
			ff.FailAtWith(begin+n, faultfs.Fault{Effect: effect})
			err := h.script(ctx)
			if ff.Fired() == 0 {
				break
			}
			var typed *objectstore.Error
			if err != nil && (!errors.As(err, &typed) ||
				(!errors.Is(err, faultfs.ErrInjected) && !errors.Is(err, objectstore.ErrUnavailable))) {
				t.Fatalf("effect %d of operation %d: %v", effect, n, err)
			}
			for _, f := range []vfs.FS{mem, mem.CrashClone(nil)} {
				if f == vfs.FS(mem) && n%5 != 0 { // also without a power cut, but not always: it is the same mostly
					continue
				}
				if err := h.closed().check(ctx, f); err != nil {
					t.Fatalf("effect %d of operation %d: %v", effect, n, err)
				}
			}
		}
		if n < 60 {
			t.Errorf("effect %d: only %d operations", effect, n)
		}
	}
}

// closed closes the store, as the end of its process does: its lock is free.
func (h *history) closed() *history {
	if h.s != nil {
		_ = h.s.Close()
		h.s = nil
	}
	return h
}

// Head fails too, but reads continue.
func TestFailedDirSyncStopsWrites(t *testing.T) {
	ctx := t.Context()
	ff := faultfs.New(memfs.New(memfs.Options{}))
	s := open(t, ff)
	c := objectstore.ContentOf(objecttest.Bytes(sizeA))
	if _, err := s.Put(ctx, "a", c, objectstore.PutOptions{}); err != nil {
		t.Fatal(err)
	}
	once := true
	ff.InjectWith(func(op faultfs.Op) *faultfs.Fault {
		if op.Kind == faultfs.SyncDir && once {
			once = false
			return &faultfs.Fault{Effect: faultfs.Drop}
		}
		return nil
	})
	_, err := s.Put(ctx, "b", c, objectstore.PutOptions{})
	if !errors.Is(err, objectstore.ErrUnavailable) || !objectstore.Unknown(err) {
		t.Errorf("put whose directory did not sync: %v", err)
	}
	_, perr := s.Put(ctx, "c", c, objectstore.PutOptions{})
	_, herr := s.Head(ctx, "b")
	for what, err := range map[string]error{"put": perr, "head": herr, "delete": s.Delete(ctx, []string{"a"})[0]} {
		if !errors.Is(err, objectstore.ErrUnavailable) || !strings.Contains(err.Error(), "is uncertain") {
			t.Errorf("%s afterwards: %v", what, err)
		}
	}
	if got, err := read(ctx, s, "a"); err != nil || got != value(sizeA) {
		t.Errorf("read: %v", err)
	}
}

// Stores that share a directory honor conditional puts and keep each other's temporary files.
func TestTwoProcesses(t *testing.T) {
	dir := t.TempDir()
	one, two := open(t, osFS(t, dir)), open(t, osFS(t, dir))
	winners := make(chan int, 40)
	done := make(chan error, 2)
	for i, s := range []*dirstore.Store{one, two} {
		go func() {
			for n := range 20 {
				_, err := s.Put(t.Context(), fmt.Sprintf("k/%d", n), objectstore.ContentOf(fmt.Append(nil, i)),
					objectstore.PutOptions{IfAbsent: true})
				if err == nil {
					winners <- n
				} else if !errors.Is(err, objectstore.ErrExists) {
					done <- err
					return
				}
			}
			done <- nil
		}()
	}
	if err := errors.Join(<-done, <-done); err != nil {
		t.Fatal(err)
	}
	close(winners)
	var won []int
	for n := range winners {
		won = append(won, n)
	}
	slices.Sort(won)
	if len(won) != 20 || len(slices.Compact(won)) != 20 {
		t.Errorf("20 keys were created %d times", len(won))
	}
	if err := one.Close(); err != nil {
		t.Error(err)
	}
	three := open(t, osFS(t, dir)) // sweeps what is left of the dead, not of two
	if _, err := two.Put(t.Context(), "still", objectstore.ContentOf(nil), objectstore.PutOptions{}); err != nil {
		t.Errorf("a store lost its temporary directory to another: %v", err)
	}
	if err := errors.Join(two.Close(), three.Close()); err != nil {
		t.Error(err)
	}
}

// A copied directory works as a bucket and is not modified.
func TestReadOnly(t *testing.T) {
	f := memfs.New(memfs.Options{})
	if err := f.MkdirAll("a"); err != nil {
		t.Fatal(err)
	}
	file, err := f.Create("a/o")
	if err == nil {
		_, err = file.WriteAt([]byte("bytes"), 0)
	}
	if err != nil {
		t.Fatal(err)
	}
	before := f.Dump()
	s, err := dirstore.Open(t.Context(), f, dirstore.Config{ReadOnly: true})
	if err != nil {
		t.Fatal(err)
	}
	if got, err := read(t.Context(), s, "a/o"); err != nil || got != "bytes" {
		t.Errorf("got %q, %v; want %q", got, err, "bytes")
	}
	if _, err := s.Head(t.Context(), "a/o"); err != nil {
		t.Error(err)
	}
	if _, err := s.Head(t.Context(), "nothing"); !errors.Is(err, objectstore.ErrNotFound) {
		t.Errorf("head: %v", err)
	}
	if page, err := s.List(t.Context(), "", "", 0); err != nil || len(page.Objects) != 1 {
		t.Errorf("got %+v, %v; want 1 object", page, err)
	}
	_, perr := s.Put(t.Context(), "b", objectstore.ContentOf(nil), objectstore.PutOptions{})
	_, uerr := s.StartUpload(t.Context(), "b", objectstore.PutOptions{})
	for what, err := range map[string]error{
		"put": perr, "upload": uerr, "delete": s.Delete(t.Context(), []string{"a/o"})[0],
	} {
		if !errors.Is(err, objectstore.ErrDenied) {
			t.Errorf("%s: got %v, want ErrDenied", what, err)
		}
	}
	if after := f.Dump(); after != before {
		t.Errorf("it was written to:\n%s", after)
	}
	if err := s.Close(); err != nil {
		t.Error(err)
	}
}

// Writes report the cause, and succeed once it is fixed.
func TestUnwritableBucketIsReadable(t *testing.T) {
	for why, kind := range map[error]error{
		syscall.EROFS: objectstore.ErrDenied, syscall.EACCES: objectstore.ErrDenied,
		syscall.ENOSPC: objectstore.ErrUnavailable,
	} {
		f := memfs.New(memfs.Options{})
		first := open(t, f)
		c := objectstore.ContentOf([]byte("bytes"))
		if _, err := first.Put(t.Context(), "a/o", c, objectstore.PutOptions{}); err != nil {
			t.Fatal(err)
		}
		if err := first.Close(); err != nil {
			t.Fatal(err)
		}
		ff := faultfs.New(f)
		refuses := true
		refuse := func(op faultfs.Op) *faultfs.Fault {
			if !refuses || op.Kind.Reads() || op.Kind == faultfs.Close || op.Kind == faultfs.SyncDir ||
				(op.Kind == faultfs.Mkdir && !strings.HasPrefix(op.Name, ".malachi/tmp/")) {
				return nil // what is there may be made again, and synced
			}
			return &faultfs.Fault{Err: why}
		}
		ff.InjectWith(refuse)
		s, err := dirstore.Open(t.Context(), ff, dirstore.Config{Existing: true})
		if err != nil {
			t.Errorf("%v: got %v, want no error", why, err)
			continue
		}
		if got, err := read(t.Context(), s, "a/o"); err != nil || got != "bytes" {
			t.Errorf("%v: got %q, %v; want %q", why, got, err, "bytes")
		}
		if _, err := s.Head(t.Context(), "a/o"); err != nil {
			t.Error(err)
		}
		_, perr := s.Put(t.Context(), "b", c, objectstore.PutOptions{})
		_, uerr := s.StartUpload(t.Context(), "b", objectstore.PutOptions{})
		for what, err := range map[string]error{
			"put": perr, "upload": uerr, "delete": s.Delete(t.Context(), []string{"a/o"})[0],
		} {
			if !errors.Is(err, kind) || !errors.Is(err, why) {
				t.Errorf("%s, %v: got %v, want %v with that cause", what, why, err, kind)
			}
		}
		refuses = false
		if _, err := s.Put(t.Context(), "b", c, objectstore.PutOptions{}); err != nil {
			t.Errorf("after %v: %v", why, err)
		}
		if err := s.Close(); err != nil {
			t.Error(err)
		}
		if left, err := f.List(".malachi/tmp"); err != nil || len(left) != 0 {
			t.Errorf("%v are left, %v", left, err)
		}
		refuses = true
		none := faultfs.New(memfs.New(memfs.Options{}))
		none.InjectWith(refuse)
		if _, err := dirstore.Open(t.Context(), none, dirstore.Config{}); !errors.Is(err, kind) {
			t.Errorf("a directory that is no bucket and cannot become one: %v", err)
		}
	}
}

func TestFileDirectoryConflictIsRejected(t *testing.T) {
	s := open(t, osFS(t, t.TempDir()))
	put := func(key string) error {
		_, err := s.Put(t.Context(), key, objectstore.ContentOf([]byte(key)), objectstore.PutOptions{})
		return err
	}
	if err := errors.Join(put("a/b"), put("f")); err != nil {
		t.Fatal(err)
	}
	for _, key := range []string{"a", "f/x", "f/x/y", "a/b/c"} {
		if err := put(key); !errors.Is(err, objectstore.ErrInvalid) {
			t.Errorf("%s: got %v, want ErrInvalid", key, err)
		}
	}
	for _, key := range []string{"a/b", "f"} {
		if got, err := read(t.Context(), s, key); err != nil || !bytes.Equal([]byte(got), []byte(key)) {
			t.Errorf("%s holds %q, %v", key, got, err)
		}
	}
}

func TestBounded(t *testing.T) { objecttest.Bounded(t, open(t, osFS(t, t.TempDir()))) }
