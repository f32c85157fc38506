package openfiles

import (
	"errors"
	"fmt"
	"strconv"
	"sync/atomic"
	"testing"
	"testing/synctest"

	"github.com/malachilog/malachi/storage/vfs"
	"github.com/malachilog/malachi/storage/vfs/faultfs"
	"github.com/malachilog/malachi/storage/vfs/memfs"
)

// syncCounter counts the syncs of a file system, and can fail them.
type syncCounter struct {
	vfs.FS
	syncs int
	err   error
}

func (s *syncCounter) SyncFS(string) error { s.syncs++; return s.err }

func TestOneSyncServesAPoolOfEvictions(t *testing.T) {
	const limit, rounds = 16 * SyncEach, 5
	fs := &syncCounter{FS: memfs.New(memfs.Options{})}
	var failure error
	pool := New(fs, limit, func(err error) { failure = err })
	files := make([]*File, limit+1) // in turn, every write evicts a file
	for i := range files {
		f, err := pool.Open(fs.Create, strconv.Itoa(i))
		if err != nil {
			t.Fatal(err)
		}
		files[i] = pool.Add(strconv.Itoa(i), f, true)
	}
	writeAll := func() (err error) {
		for _, f := range files {
			_, failed := f.WriteAt([]byte{1}, 0)
			err = errors.Join(err, failed)
		}
		return err
	}
	for range rounds {
		if err := writeAll(); err != nil {
			t.Fatal(err)
		}
	}
	if fs.syncs == 0 || fs.syncs > rounds+2 {
		t.Errorf("%d syncs for %d evictions, want about one for every %d", fs.syncs, rounds*len(files), limit)
	}
	fs.err = errors.New("input/output error")
	if err := writeAll(); !errors.Is(err, fs.err) || !errors.Is(failure, fs.err) {
		t.Errorf("after a failed sync, writes return %v, and the pool reports %v", err, failure)
	}
}

func TestLimitGrowsWithTheDescriptors(t *testing.T) {
	for descriptors, want := range map[int]int{20: 16, 1024: 256, 1 << 20: 1 << 18} {
		if got := DefaultLimit(descriptors); got != want {
			t.Errorf("%d files with %d descriptors, want %d", got, descriptors, want)
		}
	}
}

func TestConcurrentOpensOfAFullPoolShareOneSync(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const limit, concurrent = 2 * SyncEach, 20
		disk := &slowSyncFS{FS: memfs.New(memfs.Options{}), release: make(chan struct{})}
		pool := New(disk, limit, func(err error) { t.Error(err) })
		create := func(i int) {
			f, err := pool.Open(disk.Create, fmt.Sprint(i))
			if err != nil {
				t.Error(err)
				return
			}
			pool.Add(fmt.Sprint(i), f, true)
		}
		for i := range limit {
			create(i)
		}
		for i := range concurrent {
			go create(limit + i)
		}
		synctest.Wait()
		close(disk.release)
		synctest.Wait()
		if n := disk.syncs.Load(); n != 1 {
			t.Errorf("%d syncs of the file system", n)
		}
	})
}

// slowSyncFS counts the calls of SyncFS, which wait for release.
type slowSyncFS struct {
	vfs.FS
	release chan struct{}
	syncs   atomic.Int64
}

func (s *slowSyncFS) SyncFS(name string) error {
	s.syncs.Add(1)
	<-s.release
	return s.FS.SyncFS(name)
}

func TestFailedSyncIsReportedToEveryLaterCaller(t *testing.T) {
	fs := faultfs.New(memfs.New(memfs.Options{}))
	f, err := fs.Create("a")
	if err != nil {
		t.Fatal(err)
	}
	file := New(fs, 4, func(error) {}).Add("a", f, true)
	fs.Inject(func(faultfs.Op) error { return vfs.ErrNoSpace })
	first := file.Sync()
	fs.Reset()
	if first == nil || file.Sync() == nil {
		t.Errorf("a second fsync succeeded after %v", first)
	}
}
