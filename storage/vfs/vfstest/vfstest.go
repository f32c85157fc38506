// Package vfstest is the conformance suite for vfs.FS implementations. Durability after a power
// loss is tested separately, with memfs.
package vfstest

import (
	"bytes"
	"errors"
	"io"
	"io/fs"
	"slices"
	"strings"
	"sync"
	"testing"

	"github.com/malachilog/malachi/storage/vfs"
)

// Run runs the suite. open returns an empty file system for the exclusive use of one test.
func Run(t *testing.T, open func(t *testing.T) vfs.FS) {
	for _, c := range []struct {
		name string
		test func(t *testing.T, f vfs.FS)
	}{
		{"Create", testCreate},
		{"OpenModes", testOpenModes},
		{"ReadAtEnd", testReadAtEnd},
		{"SparseGrowth", testSparseGrowth},
		{"OverwriteAndTruncate", testOverwriteAndTruncate},
		{"Allocate", testAllocate},
		{"Direct", testDirect},
		{"DirectSeesBuffered", testDirectSeesBuffered},
		{"Rename", testRename},
		{"RenameDirectory", testRenameDirectory},
		{"Remove", testRemove},
		{"RemovedWhileOpen", testRemovedWhileOpen},
		{"MkdirAll", testMkdirAll},
		{"ListAndStat", testListAndStat},
		{"NamesRefused", testNamesRefused},
		{"NamesCleaned", testNamesCleaned},
		{"Kinds", testKinds},
		{"Sync", testSync},
		{"Lock", testLock},
		{"Space", testSpace},
		{"Closed", testClosed},
		{"Parallel", testParallel},
	} {
		t.Run(c.name, func(t *testing.T) { c.test(t, open(t)) })
	}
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
}

func requireError(t testing.TB, what string, err error) {
	t.Helper()
	if err == nil {
		t.Errorf("%s: no error", what)
	}
}

func create(t testing.TB, f vfs.FS, name string, content string) vfs.File {
	t.Helper()
	h, err := f.Create(name)
	requireOK(t, err)
	write(t, h, []byte(content), 0)
	return h
}

func put(t testing.TB, f vfs.FS, name string, content string) {
	t.Helper()
	requireOK(t, create(t, f, name, content).Close())
}

func write(t testing.TB, h vfs.File, p []byte, off int64) {
	t.Helper()
	if n, err := h.WriteAt(p, off); n != len(p) || err != nil {
		t.Fatalf("write of %d at %d: %d, %v", len(p), off, n, err)
	}
}

// requireContent checks the whole content of an open file, its size and its end.
func requireContent(t testing.TB, h vfs.File, want string) {
	t.Helper()
	size, err := h.Size()
	requireOK(t, err)
	if size != int64(len(want)) {
		t.Errorf("size %d, want %d", size, len(want))
	}
	got := make([]byte, len(want)+10)
	n, err := h.ReadAt(got, 0)
	if err != io.EOF {
		t.Errorf("read beyond the end: %v, want io.EOF", err)
	}
	if string(got[:n]) != want {
		t.Errorf("content %.60q (%d), want %.60q (%d)", got[:n], n, want, len(want))
	}
}

func requireFileContent(t testing.TB, f vfs.FS, name, want string) {
	t.Helper()
	h, err := f.Open(name)
	requireOK(t, err)
	requireContent(t, h, want)
	requireOK(t, h.Close())
}

func testCreate(t *testing.T, f vfs.FS) {
	h := create(t, f, "a", "one")
	requireContent(t, h, "one")
	_, err := f.Create("a")
	requireErrorIs(t, "create twice", err, fs.ErrExist)
	requireContent(t, h, "one")
	requireOK(t, h.Close())
	requireOK(t, f.MkdirAll("d"))
	_, err = f.Create("d")
	requireError(t, "create over a directory", err)
	_, err = f.Create("no/such")
	requireErrorIs(t, "create without a directory", err, fs.ErrNotExist)
	put(t, f, "empty", "")
	requireFileContent(t, f, "empty", "")
}

func testOpenModes(t *testing.T, f vfs.FS) {
	_, err := f.Open("a")
	requireErrorIs(t, "open", err, fs.ErrNotExist)
	_, err = f.OpenWrite("a")
	requireErrorIs(t, "open for writing", err, fs.ErrNotExist)
	_, _, err = f.OpenDirect("a")
	requireErrorIs(t, "open direct", err, fs.ErrNotExist)
	_, err = f.Stat("a")
	requireErrorIs(t, "opening made the file", err, fs.ErrNotExist)
	put(t, f, "a", "abc")
	r, err := f.Open("a")
	requireOK(t, err)
	_, err = r.WriteAt([]byte("x"), 0)
	requireError(t, "write to a file that is open for reading", err)
	requireError(t, "truncate of a file that is open for reading", r.Truncate(0))
	requireError(t, "allocate in a file that is open for reading", r.Allocate(0, 10))
	w, err := f.OpenWrite("a")
	requireOK(t, err)
	write(t, w, []byte("X"), 1)
	requireContent(t, r, "aXc")
	requireContent(t, w, "aXc")
	requireOK(t, errors.Join(r.Close(), w.Close()))
}

func testReadAtEnd(t *testing.T, f vfs.FS) {
	h := create(t, f, "a", "0123456789")
	for _, c := range []struct {
		off  int64
		n    int
		want string
		err  error
	}{
		{0, 10, "0123456789", nil}, {0, 11, "0123456789", io.EOF}, {7, 3, "789", nil}, {7, 4, "789", io.EOF},
		{10, 1, "", io.EOF}, {5000, 1, "", io.EOF}, {3, 0, "", nil},
	} {
		p := make([]byte, c.n)
		n, err := h.ReadAt(p, c.off)
		if full := n == len(p) && err == io.EOF && c.err == nil; err != c.err && !full { // io.ReaderAt allows either
			t.Errorf("read of %d at %d: error %v, want %v", c.n, c.off, err, c.err)
		}
		if string(p[:n]) != c.want {
			t.Errorf("read of %d at %d: %q, want %q", c.n, c.off, p[:n], c.want)
		}
	}
	_, err := h.ReadAt(make([]byte, 1), -1)
	if err == nil || err == io.EOF {
		t.Errorf("read at -1: %v", err)
	}
	_, err = h.WriteAt([]byte("x"), -1)
	requireError(t, "write at -1", err)
	requireContent(t, h, "0123456789")
	requireOK(t, h.Close())
}

func testSparseGrowth(t *testing.T, f vfs.FS) {
	h := create(t, f, "a", "ab")
	write(t, h, []byte("z"), 10_000)
	requireContent(t, h, "ab"+strings.Repeat("\x00", 9_998)+"z")
	requireOK(t, h.Truncate(20_000))
	requireContent(t, h, "ab"+strings.Repeat("\x00", 9_998)+"z"+strings.Repeat("\x00", 9_999))
	requireOK(t, h.Close())
}

func testOverwriteAndTruncate(t *testing.T, f vfs.FS) {
	h := create(t, f, "a", strings.Repeat("x", 9_000))
	write(t, h, []byte("yy"), 4_095)
	requireContent(t, h, strings.Repeat("x", 4_095)+"yy"+strings.Repeat("x", 4_903))
	requireOK(t, h.Truncate(4_096))
	requireContent(t, h, strings.Repeat("x", 4_095)+"y")
	requireOK(t, h.Truncate(100))
	requireOK(t, h.Truncate(6_000)) // what was cut does not come back
	requireContent(t, h, strings.Repeat("x", 100)+strings.Repeat("\x00", 5_900))
	requireOK(t, h.Truncate(0))
	write(t, h, []byte("n"), 3)
	requireContent(t, h, "\x00\x00\x00n")
	requireError(t, "truncate to -1", h.Truncate(-1))
	requireOK(t, h.Sync())
	requireContent(t, h, "\x00\x00\x00n")
	requireOK(t, h.Close())
}

func testAllocate(t *testing.T, f vfs.FS) {
	h := create(t, f, "a", "abc")
	requireOK(t, h.Allocate(0, 1<<20))
	requireContent(t, h, "abc")
	requireOK(t, h.Allocate(1<<20, 100))
	requireContent(t, h, "abc")
	write(t, h, []byte("d"), 5)
	requireContent(t, h, "abc\x00\x00d")
	requireError(t, "allocate nothing", h.Allocate(0, 0))
	requireError(t, "allocate at -1", h.Allocate(-1, 10))
	h.StartWriteback(0, 3)
	h.StartWriteback(1<<20, 1<<20)
	h.StartWriteback(-1, -1)
	h.DropCached(0, 3)
	h.DropCached(1<<20, 1<<20)
	h.DropCached(-1, -1)
	requireContent(t, h, "abc\x00\x00d") // dropped from memory, not from the file: also what was never synced
	requireOK(t, h.Close())
}

func testDirect(t *testing.T, f vfs.FS) {
	const bs = vfs.BlockSize
	put(t, f, "a", strings.Repeat("x", 2*bs))
	h, direct, err := f.OpenDirect("a")
	requireOK(t, err)
	t.Logf("direct: %v", direct)
	buf := vfs.AlignedBuffer(2 * bs)
	for i := range buf {
		buf[i] = 'a' + byte(i%23)
	}
	write(t, h, buf[:bs], bs)
	write(t, h, buf, 4*bs) // grows, leaving a hole
	want := strings.Repeat("x", bs) + string(buf[:bs]) + strings.Repeat("\x00", 2*bs) + string(buf)
	requireFileContent(t, f, "a", want)
	got := vfs.AlignedBuffer(8 * bs)
	n, err := h.ReadAt(got, 0)
	if n != 6*bs || err != io.EOF || string(got[:n]) != want {
		t.Errorf("direct read: %d bytes, %v", n, err)
	}
	if n, err := h.ReadAt(got[:bs], 6*bs); n != 0 || err != io.EOF {
		t.Errorf("direct read at the end: %d, %v", n, err)
	}
	if direct {
		_, err = h.WriteAt(buf[:bs], 512)
		requireErrorIs(t, "offset 512", err, vfs.ErrMisaligned)
		_, err = h.WriteAt(buf[:512], 0)
		requireErrorIs(t, "length 512", err, vfs.ErrMisaligned)
		_, err = h.WriteAt(buf[512:512+bs], 0)
		requireErrorIs(t, "memory at 512", err, vfs.ErrMisaligned)
		_, err = h.ReadAt(got[:bs], 512)
		requireErrorIs(t, "read at 512", err, vfs.ErrMisaligned)
		_, err = h.ReadAt(got[512:512+bs], 0)
		requireErrorIs(t, "read to 512", err, vfs.ErrMisaligned)
	}
	requireFileContent(t, f, "a", want)
	requireOK(t, h.Sync())
	requireOK(t, h.Truncate(bs+10)) // an end inside a block
	n, err = h.ReadAt(got[:2*bs], 0)
	if n != bs+10 || err != io.EOF || string(got[:n]) != want[:bs+10] {
		t.Errorf("direct read of a file that ends inside a block: %d, %v", n, err)
	}
	requireOK(t, h.Close())
	list, err := f.List(".")
	requireOK(t, err)
	if len(list) != 1 {
		t.Errorf("opening direct left files behind: %v", list)
	}
}

func testDirectSeesBuffered(t *testing.T, f vfs.FS) {
	w := create(t, f, "a", strings.Repeat("x", vfs.BlockSize))
	h, _, err := f.OpenDirect("a")
	requireOK(t, err)
	write(t, w, []byte("buffered"), 100)
	got := vfs.AlignedBuffer(vfs.BlockSize)
	if n, err := h.ReadAt(got, 0); n != len(got) || (err != nil && err != io.EOF) {
		t.Fatalf("read: %d, %v", n, err)
	}
	if !bytes.Equal(got[100:108], []byte("buffered")) {
		t.Errorf("a direct read does not see a buffered write")
	}
	requireOK(t, errors.Join(h.Close(), w.Close()))
}

func testRename(t *testing.T, f vfs.FS) {
	put(t, f, "a", "A")
	put(t, f, "b", "B")
	h, err := f.Open("b")
	requireOK(t, err)
	requireOK(t, f.Rename("a", "b"))
	requireFileContent(t, f, "b", "A")
	requireContent(t, h, "B") // an open handle keeps the old file
	requireOK(t, h.Close())
	_, err = f.Stat("a")
	requireErrorIs(t, "the old name", err, fs.ErrNotExist)
	requireErrorIs(t, "rename of nothing", f.Rename("a", "b"), fs.ErrNotExist)
	requireErrorIs(t, "rename to nowhere", f.Rename("b", "no/such"), fs.ErrNotExist)
	requireOK(t, f.Rename("b", "b"))
	requireFileContent(t, f, "b", "A")
	requireOK(t, f.MkdirAll("d/e"))
	requireOK(t, f.Rename("b", "d/e/c"))
	requireFileContent(t, f, "d/e/c", "A")
	put(t, f, "x", "X")
	requireError(t, "file over a directory", f.Rename("x", "d"))
	requireError(t, "directory over a file", f.Rename("d", "x"))
	requireError(t, "directory into itself", f.Rename("d", "d/e/f"))
	requireFileContent(t, f, "x", "X")
	requireFileContent(t, f, "d/e/c", "A")
}

func testRenameDirectory(t *testing.T, f vfs.FS) {
	requireOK(t, f.MkdirAll("d/e"))
	put(t, f, "d/e/a", "A")
	requireOK(t, f.MkdirAll("t"))
	requireOK(t, f.Rename("d/e", "t/n"))
	requireFileContent(t, f, "t/n/a", "A")
	_, err := f.Stat("d/e")
	requireErrorIs(t, "the old name", err, fs.ErrNotExist)
	requireOK(t, f.Remove("d"))
}

func testRemove(t *testing.T, f vfs.FS) {
	requireErrorIs(t, "remove nothing", f.Remove("a"), fs.ErrNotExist)
	put(t, f, "a", "A")
	requireOK(t, f.Remove("a"))
	_, err := f.Open("a")
	requireErrorIs(t, "open what was removed", err, fs.ErrNotExist)
	requireOK(t, f.MkdirAll("d"))
	put(t, f, "d/x", "X")
	requireError(t, "remove a directory that is not empty", f.Remove("d"))
	requireFileContent(t, f, "d/x", "X")
	requireOK(t, f.Remove("d/x"))
	requireOK(t, f.Remove("d"))
	_, err = f.Stat("d")
	requireErrorIs(t, "stat of a removed directory", err, fs.ErrNotExist)
	requireError(t, "remove the root", f.Remove("."))
	put(t, f, "a", "again") // nothing of the old one
	requireFileContent(t, f, "a", "again")
}

func testRemovedWhileOpen(t *testing.T, f vfs.FS) {
	h := create(t, f, "a", "old")
	requireOK(t, f.Remove("a"))
	put(t, f, "a", "new")
	write(t, h, []byte("O"), 0)
	requireContent(t, h, "Old")
	requireOK(t, h.Sync())
	requireFileContent(t, f, "a", "new")
	requireOK(t, h.Close())
}

func testMkdirAll(t *testing.T, f vfs.FS) {
	requireOK(t, f.MkdirAll("."))
	requireOK(t, f.MkdirAll("a/b/c"))
	requireOK(t, f.MkdirAll("a/b/c"))
	requireOK(t, f.MkdirAll("a/b/d"))
	put(t, f, "a/b/c/x", "X")
	requireError(t, "a file in the way", f.MkdirAll("a/b/c/x/y"))
	requireError(t, "a file of that name", f.MkdirAll("a/b/c/x"))
	requireFileContent(t, f, "a/b/c/x", "X")
}

func testListAndStat(t *testing.T, f vfs.FS) {
	list, err := f.List(".")
	requireOK(t, err)
	if len(list) != 0 {
		t.Fatalf("a new file system holds %v", list)
	}
	for _, name := range []string{"b", "a10", "a9", "B", "-"} {
		put(t, f, name, name)
	}
	requireOK(t, f.MkdirAll("aa"))
	put(t, f, "aa/inner", "1234")
	list, err = f.List(".")
	requireOK(t, err)
	want := []vfs.DirEntry{{Name: "-", Size: 1}, {Name: "B", Size: 1}, {Name: "a10", Size: 3}, {Name: "a9", Size: 2},
		{Name: "aa", Dir: true}, {Name: "b", Size: 1}}
	if !slices.Equal(list, want) {
		t.Errorf("list: %v, want %v", list, want)
	}
	for name, want := range map[string]vfs.DirEntry{
		"aa/inner": {Name: "inner", Size: 4}, "aa": {Name: "aa", Dir: true}, ".": {Name: ".", Dir: true}} {
		got, err := f.Stat(name)
		requireOK(t, err)
		if got != want {
			t.Errorf("stat %s: %v, want %v", name, got, want)
		}
	}
	_, err = f.List("no")
	requireErrorIs(t, "list nothing", err, fs.ErrNotExist)
	_, err = f.Stat("aa/no")
	requireErrorIs(t, "stat nothing", err, fs.ErrNotExist)
	_, err = f.List("b")
	requireError(t, "list a file", err)
}

func testNamesRefused(t *testing.T, f vfs.FS) {
	put(t, f, "x", "X")
	for _, bad := range []string{"", "/", "/x", "..", "../x", "a/../../x", "x/..", "a/..", "x\x00y"} {
		errs := map[string]error{}
		_, errs["create"] = f.Create(bad)
		_, errs["open"] = f.Open(bad)
		_, errs["openwrite"] = f.OpenWrite(bad)
		_, _, errs["opendirect"] = f.OpenDirect(bad)
		errs["rename from"] = f.Rename(bad, "y")
		errs["rename to"] = f.Rename("x", bad)
		errs["remove"] = f.Remove(bad)
		errs["mkdir"] = f.MkdirAll(bad)
		_, errs["list"] = f.List(bad)
		_, errs["stat"] = f.Stat(bad)
		errs["syncdir"] = f.SyncDir(bad)
		errs["syncfs"] = f.SyncFS(bad)
		_, errs["lock"] = f.Lock(bad)
		_, _, errs["space"] = f.Space(bad)
		for op, err := range errs {
			requireErrorIs(t, op+" "+bad, err, fs.ErrInvalid)
		}
	}
	list, err := f.List(".")
	requireOK(t, err)
	if len(list) != 1 || list[0].Name != "x" {
		t.Errorf("a refused name did something: %v", list)
	}
	for _, good := range []string{"..a", "a..b", "..."} { // only an element that is ".." leads up
		put(t, f, good, good)
		requireFileContent(t, f, good, good)
	}
}

func testNamesCleaned(t *testing.T, f vfs.FS) {
	requireOK(t, f.MkdirAll("d//e/"))
	put(t, f, "./d/./e//x", "X")
	requireFileContent(t, f, "d/e/x", "X")
}

func testKinds(t *testing.T, f vfs.FS) {
	requireOK(t, f.MkdirAll("d"))
	put(t, f, "x", "X")
	_, err := f.Open("d")
	requireError(t, "open a directory", err)
	_, err = f.OpenWrite("d")
	requireError(t, "open a directory for writing", err)
	_, _, err = f.OpenDirect("d")
	requireError(t, "open a directory direct", err)
	_, err = f.Lock("d")
	requireError(t, "lock a directory", err)
	requireError(t, "syncdir of a file", f.SyncDir("x"))
	_, err = f.Open("x/y")
	requireError(t, "a file as a directory", err)
	_, err = f.Create("x/y")
	requireError(t, "create below a file", err)
}

func testSync(t *testing.T, f vfs.FS) {
	requireOK(t, f.MkdirAll("d"))
	h := create(t, f, "d/a", "abc")
	requireOK(t, h.Sync())
	requireOK(t, h.Sync())
	requireOK(t, f.SyncDir("d"))
	requireOK(t, f.SyncDir("."))
	for _, name := range []string{".", "d/a"} {
		if err := f.SyncFS(name); !errors.Is(err, errors.ErrUnsupported) {
			requireOK(t, err)
		}
	}
	requireErrorIs(t, "syncdir of nothing", f.SyncDir("no"), fs.ErrNotExist)
	requireErrorIs(t, "syncfs of nothing", f.SyncFS("no"), fs.ErrNotExist)
	r, err := f.Open("d/a")
	requireOK(t, err)
	requireOK(t, r.Sync())
	requireContent(t, r, "abc")
	requireOK(t, errors.Join(h.Close(), r.Close()))
}

func testLock(t *testing.T, f vfs.FS) {
	l, err := f.Lock("lock")
	requireOK(t, err)
	_, err = f.Lock("lock")
	requireErrorIs(t, "lock twice", err, vfs.ErrLocked)
	_, err = f.Lock("lock") // a refused attempt does not release it
	requireErrorIs(t, "lock three times", err, vfs.ErrLocked)
	other, err := f.Lock("other")
	requireOK(t, err)
	requireOK(t, l.Close())
	l, err = f.Lock("lock")
	requireOK(t, err)
	requireOK(t, errors.Join(l.Close(), other.Close()))
	_, err = f.Lock("no/lock")
	requireErrorIs(t, "lock without a directory", err, fs.ErrNotExist)
	put(t, f, "full", "kept") // an existing file is locked as it is
	l, err = f.Lock("full")
	requireOK(t, err)
	requireOK(t, l.Close())
	requireFileContent(t, f, "full", "kept")
}

func testSpace(t *testing.T, f vfs.FS) {
	put(t, f, "a", "x")
	for _, name := range []string{".", "a"} {
		free, total, err := f.Space(name)
		requireOK(t, err)
		if free == 0 || free > total {
			t.Errorf("space of %s: %d of %d", name, free, total)
		}
	}
	_, _, err := f.Space("no")
	requireErrorIs(t, "space of nothing", err, fs.ErrNotExist)
}

func testClosed(t *testing.T, f vfs.FS) {
	h := create(t, f, "a", "abc")
	requireOK(t, h.Close())
	_, err := h.ReadAt(make([]byte, 1), 0)
	requireErrorIs(t, "read", err, fs.ErrClosed)
	_, err = h.WriteAt([]byte("x"), 0)
	requireErrorIs(t, "write", err, fs.ErrClosed)
	_, err = h.Size()
	requireErrorIs(t, "size", err, fs.ErrClosed)
	requireErrorIs(t, "sync", h.Sync(), fs.ErrClosed)
	requireErrorIs(t, "truncate", h.Truncate(0), fs.ErrClosed)
	requireErrorIs(t, "allocate", h.Allocate(0, 10), fs.ErrClosed)
	requireErrorIs(t, "close", h.Close(), fs.ErrClosed)
	h.StartWriteback(0, 1)
	h.DropCached(0, 1)
	requireFileContent(t, f, "a", "abc")
}

// testParallel has one writer per block, readers, and names that come and go; blocks must be whole
// at the end.
func testParallel(t *testing.T, f vfs.FS) {
	const writers, rounds = 4, 25
	h := create(t, f, "a", "")
	errs := make([]error, writers)
	var wg sync.WaitGroup
	for w := range writers {
		wg.Go(func() {
			name := "f" + string(rune('0'+w))
			for i := range rounds {
				p := bytes.Repeat([]byte{byte(1 + i)}, 4096)
				_, werr := h.WriteAt(p, int64(w)*4096)
				got := make([]byte, 4096)
				_, rerr := h.ReadAt(got, int64(w)*4096)
				if rerr == io.EOF {
					rerr = nil
				}
				if !bytes.Equal(got, p) {
					rerr = errors.New("read back other bytes")
				}
				c, cerr := f.Create(name)
				if cerr == nil {
					cerr = c.Close()
				}
				_, lerr := f.List(".")
				errs[w] = errors.Join(errs[w], werr, rerr, cerr, lerr, f.Rename(name, name+"x"), f.Remove(name+"x"))
			}
		})
	}
	wg.Wait()
	requireOK(t, errors.Join(errs...))
	requireContent(t, h, strings.Repeat(string(rune(rounds)), writers*4096))
	requireOK(t, h.Close())
	list, err := f.List(".")
	requireOK(t, err)
	if len(list) != 1 {
		t.Errorf("left behind: %v", list)
	}
}
