package rangelog

import (
	"bytes"
	"context"
	"errors"
	"path"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/storage/rangelog/layout"
	"github.com/malachilog/malachi/storage/vfs"
	"github.com/malachilog/malachi/storage/vfs/faultfs"
	"github.com/malachilog/malachi/storage/vfs/memfs"
)

const secret = "PERSONAL"

// journalHas reports whether a journal file would contain text after a power loss.
func journalHas(t *testing.T, m *memfs.FS, text string) bool {
	t.Helper()
	m = m.CrashClone(nil)
	files, err := m.List(layout.JournalDir)
	if err != nil {
		t.Fatal(err)
	}
	for _, e := range files {
		f, err := m.Open(path.Join(layout.JournalDir, e.Name))
		if err != nil {
			t.Fatal(err)
		}
		b := make([]byte, testConfig().Journal.FileBytes)
		f.ReadAt(b, 0)
		if bytes.Contains(b, []byte(text)) {
			return true
		}
	}
	return false
}

// secretBatch has one record, which spans several blocks.
func secretBatch(base storage.Offset) (*batch.Header, []byte) {
	var builder batch.Builder
	builder.Add(&batch.Record{Value: bytes.Repeat([]byte(secret), 1200)}, 0)
	b, _ := builder.Build(nil, batch.Options{})
	batch.Stamp(b, base, storage.Time(base)+1, storage.Slice{})
	h, _ := batch.Verify(b)
	return &h, b
}

func appendSecret(t *testing.T, s *Store, base storage.Offset) {
	t.Helper()
	h, b := secretBatch(base)
	if err := untilTaken(func() error {
		return s.await(t.Context(), func(done func(error)) error { return s.Append(segA, h, b, done) })
	}); err != nil {
		t.Fatal(err)
	}
}

func TestJournalIsScrubbedAfterStartAndDaily(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := memfs.New(memfs.Options{})
		s := openStore(t, m)
		stop := run(t, s)
		defer func() { stop() }()
		create(t, s, segA, 0)
		for i, wait := range []time.Duration{scrubDelay, scrubInterval} {
			appendSecret(t, s, storage.Offset(i))
			had := journalHas(t, m, secret)
			<-time.After(wait + time.Minute)
			if !had || journalHas(t, m, secret) {
				t.Errorf("after %v, the record is still there, or never was", wait)
			}
		}
		stop()
		s = openStore(t, m)
		stop = run(t, s)
		<-time.After(time.Minute)
		m.OnOp(func(op memfs.Op) { t.Errorf("nothing was written, but a scrub does %v", op) })
		<-time.After(scrubDelay)
		m.OnOp(nil)
	})
}

func TestScrubFinishesWhileAppendsContinue(t *testing.T) {
	m := memfs.New(memfs.Options{})
	s := openStore(t, m)
	defer run(t, s)()
	create(t, s, segA, 0)
	create(t, s, segB, 0)
	var writer sync.WaitGroup
	var finished atomic.Bool
	var end storage.Offset
	writer.Go(func() {
		for ; !finished.Load(); end++ {
			appendBatch(t, s, segB, end, 1)
		}
	})
	for i := range storage.Offset(10) {
		appendSecret(t, s, i)
		if err := untilTaken(func() error { return s.ScrubJournal(t.Context()) }); err != nil ||
			journalHas(t, m, secret) {
			t.Errorf("scrub %d left the record: %v", i, err)
		}
	}
	finished.Store(true)
	writer.Wait()
	recovered := openStore(t, m.CrashClone(nil))
	defer recovered.Close()
	if info, err := recovered.Info(segB); err != nil || info.End.Next() != end {
		t.Errorf("recovered %+v of %d records: %v", info, end, err)
	}
}

func TestWriterWaitsForZerosInFlight(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		fs := faultfs.New(memfs.New(memfs.Options{}))
		s := openStore(t, fs)
		defer run(t, s)()
		create(t, s, segA, 0)
		appendSecret(t, s, 0)
		<-time.After(time.Minute) // until files are prepared, and the writer is idle
		var writes atomic.Int32   // to the first file, starting with the zeros
		release := make(chan struct{})
		fs.Inject(func(op faultfs.Op) error {
			if op.Kind == faultfs.Write && path.Base(op.Name) == "00000001.wal" && writes.Add(1) == 1 {
				<-release
			}
			return nil
		})
		var work sync.WaitGroup
		work.Go(func() { s.ScrubJournal(t.Context()) })
		<-time.After(time.Second)
		work.Go(func() {
			for i := range storage.Offset(50) { // through all files
				appendSecret(t, s, 1+i)
				<-time.After(time.Second)
			}
		})
		<-time.After(time.Minute)
		early := writes.Load()
		close(release)
		work.Wait()
		if early != 1 || writes.Load() == 1 {
			t.Errorf("%d of %d writes began before the zeros were written", early, writes.Load())
		}
	})
}

func TestScrubOnAFullCopyOnWriteDiskCanBeRepeated(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := memfs.New(memfs.Options{})
		fs := faultfs.New(m)
		s := openStore(t, fs)
		defer run(t, s)()
		create(t, s, segA, 0)
		appendSecret(t, s, 0)
		<-time.After(time.Minute) // until files are prepared, and the writer is idle
		var failed atomic.Bool
		fs.Inject(func(op faultfs.Op) error {
			if op.Kind == faultfs.Write && path.Base(op.Name) == "00000001.wal" && !failed.Swap(true) {
				return vfs.ErrNoSpace
			}
			return nil
		})
		if err := s.ScrubJournal(t.Context()); !errors.Is(err, vfs.ErrNoSpace) {
			t.Errorf("the first scrub: %v", err)
		}
		appendSecret(t, s, 1)
		if err := s.ScrubJournal(t.Context()); err != nil || journalHas(t, m, secret) {
			t.Errorf("the second scrub left a record: %v", err)
		}
	})
}

// scrub writes and applies groups until a scrub has finished.
func (c *script) scrub() {
	done := make(chan error, 1)
	go func() { done <- c.s.ScrubJournal(context.Background()) }()
	for {
		select {
		case err := <-done:
			c.check(err)
			return
		case <-time.After(time.Second):
			c.s.j.Prepare()
			c.give()
			c.write()
		}
	}
}

// A crash at any file operation loses nothing, and the next scrub finds what is left.
func TestCrashDuringScrub(t *testing.T) {
	for _, direct := range []bool{true, false} {
		synctest.Test(t, func(t *testing.T) {
			c := newScript(t, direct)
			c.open()
			defer c.closeStore()
			c.create(segA, 0)
			for i := range storage.Offset(7) { // one file is free again, and one in use
				h, b := secretBatch(i)
				c.check(c.s.Append(segA, h, b, c.acks(c.w.push(segA, c.w.now(segA).with(h, b)))))
				c.flush()
				if i == 5 {
					c.checkpoint()
				}
			}
			c.extend(segA, 1, 100) // queued when the scrub starts
			k := &crasher{c: c, every: 1, classes: map[string]int{}}
			if testing.Short() {
				k.every = 5
			}
			var crashed []*memfs.FS
			c.m.OnOp(func(op memfs.Op) {
				k.hook(op)
				n := uint64(0)
				crashed = append(crashed, c.m.CrashClone(func(memfs.Unit) bool { n++; return coin(uint64(k.ops), n) }))
			})
			c.scrub()
			c.extend(segA, 1, 100)
			c.flush()
			c.m.OnOp(nil)
			if journalHas(t, c.m, secret) {
				t.Error("the scrub left a record")
			}
			if t.Failed() {
				return
			}
			for i, m := range crashed {
				s := openStore(t, m)
				stop := run(t, s)
				if err := s.ScrubJournal(t.Context()); err != nil || journalHas(t, m, secret) {
					t.Errorf("after a crash at operation %d, the next scrub left a record: %v", i, err)
				}
				stop()
			}
			t.Logf("%d operations, %d states", k.ops, k.states)
		})
	}
}

func TestOpenRemovesTheCopyOfAnInterruptedRepair(t *testing.T) {
	m, name := memfs.New(memfs.Options{}), layout.FileName(segA)+layout.HealSuffix
	m.MkdirAll(path.Dir(name))
	if _, err := m.Create(name); err != nil {
		t.Fatal(err)
	}
	defer openStore(t, m).Close()
	if _, err := m.Stat(name); !vfs.IsNotExist(err) {
		t.Errorf("the file is still there: %v", err)
	}
}
