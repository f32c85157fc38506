package rangelog

import (
	"archive/zip"
	"context"
	"errors"
	"io/fs"
	"path"
	"sync"
	"testing"
	"testing/synctest"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/internal/testutil/testrace"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/storage/journal"
	"github.com/malachilog/malachi/storage/rangelog/layout"
	"github.com/malachilog/malachi/storage/vfs"
	"github.com/malachilog/malachi/storage/vfs/faultfs"
	"github.com/malachilog/malachi/storage/vfs/memfs"
)

// extendTo appends a batch that ends at the given position of the file.
func (c *script) extendTo(id storage.SegmentID, pos int) {
	if c.over() {
		return
	}
	st, size := c.w.now(id), 1000
	for range 2 { // the length prefixes depend on the size
		_, b := testBatch(c.t, st.end.Next(), 1, size)
		size += pos - len(st.bytes) - len(b)
	}
	c.extend(id, 1, size)
}

// wantPlaced runs step, and checks the number of blocks that it has placed.
func (c *script) wantPlaced(blocks uint64, step func()) {
	c.t.Helper()
	if c.over() {
		return
	}
	before := c.s.Stats().Placed
	step()
	if got := (c.s.Stats().Placed - before) / vfs.BlockSize; got != blocks && !c.forgiving {
		c.t.Errorf("%d blocks were placed, want %d", got, blocks)
	}
}

// placeAppends leaves two open segments, with placed appends at every kind of block boundary.
func (c *script) placeAppends() {
	const block = vfs.BlockSize
	c.s.SetLevel(storage.FloorLevel)
	c.create(segA, 0)
	c.create(segB, 0)
	c.extendTo(segB, 3*block-500)
	c.wantPlaced(0, c.write) // in the group of the open entry
	c.extendTo(segA, block+900)
	c.extendTo(segB, 4*block+700)
	c.extendTo(segA, 2*block)
	c.wantPlaced(2, c.write) // two segments, before their open entries are applied
	c.flush()
	c.extendTo(segA, 2*block+600) // starts on a block boundary
	c.extendTo(segA, 5*block-batch.HeaderSize/2)
	c.wantPlaced(1, c.flush)
	c.extendTo(segA, 7*block+300) // its header crosses a block boundary
	c.wantPlaced(1, c.write)
}

// partPlaced continues placeAppends with a checkpoint, a restart, a truncation and a drop.
func (c *script) partPlaced() {
	const block = vfs.BlockSize
	c.placeAppends()
	c.checkpoint() // the file is ahead of it
	c.extend(segA, 1, 100)
	c.write()
	c.extendTo(segA, 8*block+2000)
	c.extendTo(segA, 10*block+10)
	c.wantPlaced(2, func() { c.fence(segA, nil) })
	c.seal(segA, 1) // inside the body
	if c.over() {
		return
	}
	c.closeStore()
	if !c.open() || !c.check(c.s.Rejoin(context.Background(), segB)) {
		return
	}
	c.s.SetLevel(storage.FloorLevel)
	c.extendTo(segB, 6*block+100)
	c.wantPlaced(1, c.flush)
	c.extendTo(segB, 8*block+100)
	c.wantPlaced(1, func() { c.drop(segB) })
}

func TestCrashWithPlacedAppends(t *testing.T) {
	inv.Covers(t, "INV-D3", "INV-D6", "INV-D13", "INV-R2")
	crashAndVerifyOffline(t, (*script).partPlaced)
}

// crashAndVerifyOffline crashes after each file operation of part.
func crashAndVerifyOffline(t *testing.T, part func(*script)) {
	scripted(t, func(c *script) {
		k := &crasher{c: c, every: 1, classes: map[string]int{}}
		if testrace.Enabled {
			k.every = 20
		}
		c.m.OnOp(k.hook)
		part(c)
		c.m.OnOp(nil)
		c.check(c.recoverNow())
		c.t.Logf("%d operations, %d states (%d inside recovery)", k.ops, k.states, k.inside)
	})
}

func TestFailEachOperationOfPlacedAppends(t *testing.T) {
	inv.Covers(t, "INV-D8")
	failEachOperation(t, 100, (*script).partPlaced)
}

func failEachOperation(t *testing.T, minOperations int, part func(*script)) {
	effects := []faultfs.Effect{faultfs.Drop, faultfs.Nothing, faultfs.Half, faultfs.Whole}
	if testing.Short() {
		effects = effects[:1]
	}
	for _, effect := range effects {
		n := 0
		for faultRun(t, true, n, effect, part) {
			n++
		}
		if n < minOperations {
			t.Errorf("only %d operations failed", n)
		}
	}
}

func TestPlacedBlocksAreWrittenOnce(t *testing.T) {
	inv.Covers(t, "INV-D13")
	scripted(t, func(c *script) {
		c.s.SetLevel(storage.FloorLevel)
		c.create(segA, 0)
		c.flush()
		var writes []journal.Span
		c.fs.Inject(func(op faultfs.Op) error {
			if op.Kind == faultfs.Write && op.Name == layout.FileName(segA) {
				writes = append(writes, journal.Span{From: op.Off, To: op.Off + op.Len})
			}
			return nil
		})
		before := c.s.Stats().Bytes
		c.extendTo(segA, 12*vfs.BlockSize+1)
		c.flush()
		want := [...]journal.Span{
			{From: vfs.BlockSize, To: 12 * vfs.BlockSize},
			{From: int64(len(c.w.now(segA).header)), To: vfs.BlockSize},
			{From: 12 * vfs.BlockSize, To: 12*vfs.BlockSize + 1},
		}
		if len(writes) != len(want) || [3]journal.Span(writes) != want {
			c.t.Errorf("writes to the segment file: %v, want %v", writes, want)
		}
		if n := c.s.Stats().Bytes - before; n > 2*vfs.BlockSize {
			c.t.Errorf("%d bytes were written to the journal", n)
		}
		readAllRecords(c.t, c.s, segA, 0, 1)
	})
}

func TestLargeAppendIsJournaledWhereItCannotBePlaced(t *testing.T) {
	for name, tc := range map[string]struct {
		level   storage.Level
		direct  bool
		openErr error
	}{
		"lower feature level": {storage.FloorLevel - 1, true, nil},
		"no direct IO":        {storage.FloorLevel, false, nil},
		"no file descriptor":  {storage.FloorLevel, true, vfs.ErrExhausted},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := newScript(t, tc.direct)
				c.open()
				defer c.closeStore()
				c.s.SetLevel(tc.level)
				c.create(segA, 0)
				c.flush()
				c.fs.Inject(func(op faultfs.Op) error {
					if op.Kind == faultfs.OpenWrite {
						return tc.openErr
					}
					return nil
				})
				c.extend(segA, 1, 20_000)
				c.wantPlaced(0, c.flush)
				c.check(c.recoverNow())
			})
		})
	}
}

// Each fsync waits until all have begun. One that fails then fails the whole group.
func TestSegmentsOfOneGroupAreSyncedConcurrently(t *testing.T) {
	ids := []storage.SegmentID{segA, segB, segC}
	for _, failure := range []error{nil, faultfs.ErrInjected} {
		scripted(t, func(c *script) {
			c.s.placeWorkers = diskWorkers
			c.s.SetLevel(storage.FloorLevel)
			for _, id := range ids {
				c.create(id, 0)
				c.extendTo(id, vfs.BlockSize-200)
			}
			c.flush()
			var begun sync.WaitGroup
			begun.Add(len(ids))
			c.fs.Inject(func(op faultfs.Op) error {
				if op.Kind != faultfs.Sync {
					return nil
				}
				begun.Done()
				begun.Wait()
				if op.Name == layout.FileName(segB) {
					return failure
				}
				return nil
			})
			acked := c.w.acked
			for _, id := range ids {
				c.extendTo(id, 2*vfs.BlockSize)
			}
			_, err := c.s.j.WriteGroup()
			wantErr(c.t, "write", err, failure)
			if (c.w.acked > acked) != (failure == nil) {
				c.t.Errorf("with the error %v, %d appends were acknowledged", failure, c.w.acked-acked)
			}
			_, err = recoverWorld(c.m.CrashClone(nil), c.w)
			c.check(err)
		})
	}
}

// Damage to a placed body affects only its replica, and is never taken for a torn write, not even
// in the journal's last group.
func TestDamagedPlacedBodyIsReported(t *testing.T) {
	inv.Covers(t, "INV-R2")
	name := layout.FileName(segA)
	scripted(t, func(c *script) {
		c.placeAppends()
		report, err := layout.Verify(c.m.CrashClone(nil), nil)
		if err != nil || report.Records != 7 || report.Batches != 7 {
			c.t.Errorf("without damage: %+v, %v", report, err)
		}
		dump := func(m vfs.FS) error { return layout.Dump(m, segA, func(layout.Piece) error { return nil }) }
		c.check(dump(c.m))
		for what, damage := range map[string]func(*memfs.FS){
			"first group": func(m *memfs.FS) { rot(c.t, m, name, vfs.BlockSize) },
			"last group":  func(m *memfs.FS) { rot(c.t, m, name, 7*vfs.BlockSize-1) },
			"no file":     func(m *memfs.FS) { c.check(m.Remove(name)) },
		} {
			m := c.m.CrashClone(nil)
			damage(m)
			_, err := layout.Verify(m, nil)
			wantErr(c.t, what+", offline", err, storage.ErrCorrupt)
			if dump(m) == nil {
				c.t.Errorf("%s: the dump reports no damage", what)
			}
			s, err := openOn(m)
			c.check(err)
			wantErr(c.t, what, s.Rejoin(context.Background(), segA), storage.ErrDamaged)
			c.check(errors.Join(s.Rejoin(context.Background(), segB), s.Close()))
		}
	})
}

func TestLostPlacedGroupFailsRecovery(t *testing.T) {
	inv.Covers(t, "INV-R2")
	scripted(t, func(c *script) {
		var groups []faultfs.Op
		c.fs.Inject(func(op faultfs.Op) error {
			if op.Kind == faultfs.Write && path.Ext(op.Name) == ".wal" {
				groups = append(groups, op)
			}
			return nil
		})
		c.placeAppends()
		c.flush()
		for lost := 1; lost <= 3; lost++ {
			m := c.m.CrashClone(func(memfs.Unit) bool { return true })
			for _, g := range groups[len(groups)-lost:] {
				rot(c.t, m, g.Name, g.Off)
			}
			_, err := openOn(m)
			wantErr(c.t, "recovery", err, storage.ErrCorrupt)
		}
	})
}

// The archive holds the directory that placeAppends left after a power loss. Never regenerate it.
func TestFrozenPlacedAppendsAreRecovered(t *testing.T) {
	scripted(t, func(c *script) {
		c.placeAppends()
		archive, err := zip.OpenReader("testdata/placed-level9.zip")
		c.check(err)
		m := memfs.New(memfs.Options{Direct: true})
		c.check(fs.WalkDir(archive, ".", func(name string, d fs.DirEntry, err error) error {
			c.check(err)
			if d.IsDir() {
				return m.MkdirAll(name)
			}
			data, err := fs.ReadFile(archive, name)
			c.check(err)
			f, err := m.Create(name)
			c.check(err)
			_, err = f.WriteAt(data, 0)
			return errors.Join(err, f.Close())
		}))
		_, err = layout.Verify(m, nil)
		c.check(err)
		_, err = recoverWorld(m, c.w)
		c.check(errors.Join(err, archive.Close()))
	})
}
