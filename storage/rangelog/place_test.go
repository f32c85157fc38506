package rangelog

import (
	"archive/tar"
	"bytes"
	"compress/gzip"
	"context"
	"errors"
	"flag"
	"io"
	"os"
	"path"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/journal"
	"github.com/malachilog/malachi/storage/rangelog/layout"
	"github.com/malachilog/malachi/storage/rangelog/placer"
	"github.com/malachilog/malachi/storage/vfs"
	"github.com/malachilog/malachi/storage/vfs/memfs"
)

// large is the size of a value that a placing script places, whatever its alignment.
const large = 3 * vfs.BlockSize

func keepAll(memfs.Unit) bool { return true }

// placing runs fn with an open store that places large appends.
func placing(t *testing.T, fn func(c *script)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		c := newScript(t, true)
		c.level = journal.LevelPlaced
		c.open()
		fn(c)
	})
}

// placeOne appends one large batch in a group of its own.
func (c *script) placeOne(id storage.SegmentID) {
	c.extend(id, 1, large)
	c.flush()
}

// placed1 mixes placed and journaled appends, ahead of the applier and across checkpoints.
func (c *script) placed1() {
	c.create(segA, 0)
	c.extend(segA, 1, large) // in the same group as the open entry
	c.flush()
	c.extend(segA, 1, 100)
	c.write()
	c.extend(segA, 1, large) // before the applier has written the previous batch
	c.write()
	c.extend(segA, 1, 50) // a whole batch within the first block
	c.extend(segA, 1, large)
	c.write()
	c.extend(segA, 1, 700)
	c.write()
	c.flush()
	c.create(segB, 0)
	c.flush()
	c.placeOne(segA)
	c.placeOne(segB)
	c.checkpoint()
	c.extend(segA, 1, large) // two segments in one group
	c.extend(segB, 1, large)
	c.flush()
}

// placed2 truncates placed batches in a seal.
func (c *script) placed2() {
	c.extend(segA, 1, large)
	c.fence(segA, nil)
	c.seal(segA, 2)
	c.extend(segB, 1, large)
	c.drop(segB)
	c.create(segC, 0)
	c.flush()
	c.placeOne(segC)
}

// placed3 continues a segment after a restart.
func (c *script) placed3() {
	c.closeStore()
	if !c.open() {
		return
	}
	c.check(c.call(func(ctx context.Context) error { return c.s.Rejoin(ctx, segC) }))
	c.placeOne(segC)
	c.placeOne(segC)
	c.closeStore()
}

func TestCrashWithPlacedAppends(t *testing.T) {
	inv.Covers(t, "INV-D2", "INV-D3", "INV-D12", "INV-D13", "INV-D14")
	placing(t, func(c *script) {
		k := &crasher{c: c, every: 1, classes: map[string]int{}}
		if testing.Short() || raceEnabled {
			k.every = 7
		}
		placed := 0
		c.m.OnOp(func(op memfs.Op) {
			if isPlacedWrite(op) && op.Done {
				placed++
			}
			k.hook(op)
		})
		for _, part := range c.parts() {
			part()
		}
		if placed != 11 {
			t.Errorf("%d placed writes", placed)
		}
		t.Logf("%d operations, %d states (%d inside recovery)", k.ops, k.states, k.inside)
	})
}

func isPlacedWrite(op memfs.Op) bool {
	return op.Kind == memfs.OpWrite && op.Direct && strings.HasPrefix(op.Name, layout.SegmentsDir)
}

func overwrite(t *testing.T, fsys vfs.FS, name string, pos int64, b []byte) {
	t.Helper()
	f, err := fsys.OpenWrite(name)
	if err == nil {
		_, err = f.WriteAt(b, pos)
		err = errors.Join(err, f.Close())
	}
	if err != nil {
		t.Fatal(err)
	}
}

// Some devices destroy a whole block if the power fails while it is written.
func TestRewrittenBlocksAreRestoredFromTheJournal(t *testing.T) {
	inv.Covers(t, "INV-D13")
	placing(t, func(c *script) {
		c.create(segA, 0)
		c.flush()
		c.m.OnOp(func(op memfs.Op) {
			if op.Kind != memfs.OpWrite || op.Done || !strings.HasPrefix(op.Name, layout.SegmentsDir) {
				return
			}
			m, from := c.m.CrashClone(keepAll), placer.RoundDown(op.Off)
			overwrite(t, m, op.Name, from, bytes.Repeat([]byte{0xee}, int(placer.RoundUp(op.Off+op.Len)-from)))
			if _, err := recoverWorld(m, c.w); err != nil {
				t.Errorf("%s: %v", op, err)
			}
		})
		for _, size := range []int{large, large, 100, large, large, 100} {
			c.extend(segA, 1, size)
			c.flush()
		}
	})
}

func TestPlacedBytesReachTheDeviceOnce(t *testing.T) {
	for name, tt := range map[string]struct {
		direct bool
		level  storage.Level
		placed bool
	}{
		"placed": {true, journal.LevelPlaced, true}, "earlier level": {true, journal.LevelPlaced - 1, false},
		"no direct writes": {false, journal.LevelPlaced, false},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := newScript(t, tt.direct)
				c.level = tt.level
				c.open()
				c.create(segA, 0)
				c.flush()
				const size = 50_000
				before := c.s.Stats().Bytes
				c.extend(segA, 1, size)
				c.flush()
				if journaled := c.s.Stats().Bytes - before; journaled < size/4 != tt.placed {
					t.Errorf("the journal wrote %d bytes for %d", journaled, size)
				}
				readAllRecords(t, c.s, segA, 0, 1)
			})
		})
	}
}

// The buffer is shared, so stale bytes in the padding could be another segment's batch with the
// next offset.
func TestPlacedWriteIsPaddedWithZeros(t *testing.T) {
	inv.Covers(t, "INV-D2")
	placing(t, func(c *script) {
		c.create(segA, 0)
		c.flush()
		c.extend(segA, 300, 60) // leaves bytes other than zero throughout the buffer
		c.flush()
		c.placeOne(segA)
		got, err := fileBytes(c.m, layout.FileName(segA))
		want := c.w.now(segA).bytes
		if err != nil || len(got) == len(want) || !bytes.Equal(got, append(want, make([]byte, len(got)-len(want))...)) {
			t.Errorf("the file's %d bytes are not the %d appended and zeros: %v", len(got), len(want), err)
		}
		batches := 0
		c.check(layout.Dump(c.m, segA, func(p layout.Piece) error {
			if p.Batch != nil {
				batches++
			}
			return nil
		}))
		if batches != 2 {
			t.Errorf("dump shows %d batches", batches)
		}
	})
}

// withJournalOf returns the segment files of m with the journal of an earlier state.
func withJournalOf(t *testing.T, m, earlier *memfs.FS) *memfs.FS {
	t.Helper()
	m = m.CrashClone(keepAll)
	entries, err := m.List(layout.JournalDir)
	for _, e := range entries {
		name := path.Join(layout.JournalDir, e.Name)
		old, rerr := fileBytes(earlier, name)
		err = errors.Join(err, rerr)
		overwrite(t, m, name, 0, old)
	}
	if err != nil {
		t.Fatal(err)
	}
	return m
}

// If the newest groups vanish from the journal, their placed batches are kept or the start is
// refused. They are never cut off.
func TestLostPlacedEntriesLoseNothing(t *testing.T) {
	inv.Covers(t, "INV-R2")
	placing(t, func(c *script) {
		c.create(segA, 0)
		c.flush()
		c.extend(segA, 1, 100)
		c.flush()
		afterJournaled := c.m.CrashClone(keepAll)
		c.placeOne(segA)
		afterPlaced := c.m.CrashClone(keepAll)
		c.placeOne(segA)
		if _, err := openOn(withJournalOf(t, c.m, afterJournaled)); !errors.Is(err, storage.ErrCorrupt) {
			t.Errorf("the first placed entry is lost: %v", err)
		}
		m := withJournalOf(t, c.m, afterPlaced)
		longer := m.CrashClone(keepAll)
		if _, err := recoverWorld(m, c.w); err != nil {
			t.Errorf("the last placed entry is lost: %v", err)
		}
		overwrite(t, longer, layout.FileName(segA), 2*journal.MaxGroupBytes, []byte{1})
		if _, err := openOn(longer); !errors.Is(err, storage.ErrCorrupt) {
			t.Errorf("more is lost than one group can place: %v", err)
		}
	})
}

// Placed bytes have no second copy on this disk, so their corruption damages the replica.
func TestCorruptPlacedBatchIsDetected(t *testing.T) {
	inv.Covers(t, "INV-R2", "INV-H1")
	name := layout.FileName(segA)
	for what, damage := range map[string]func(m *memfs.FS){
		"intact":  nil,
		"flipped": func(m *memfs.FS) { rot(t, m, name, 2*vfs.BlockSize) },
		"removed": func(m *memfs.FS) { _ = m.Remove(name) },
	} {
		placing(t, func(c *script) {
			c.create(segA, 0)
			c.flush()
			c.extend(segA, 1, large)
			c.write() // the applier has not written the first block
			m := c.m.CrashClone(keepAll)
			if damage != nil {
				damage(m)
			}
			r, err := layout.Verify(m, nil)
			if errors.Is(err, storage.ErrCorrupt) != (damage != nil) || damage == nil && r.Records != 1 {
				t.Errorf("%s: verify: %+v, %v", what, r, err)
			}
			s, err := openOn(m)
			if err != nil {
				t.Fatalf("%s: %v", what, err)
			}
			c.s = s
			err = c.call(func(ctx context.Context) error { _, err := s.Fence(ctx, segA, nil); return err })
			if errors.Is(err, storage.ErrDamaged) != (damage != nil) {
				t.Errorf("%s: fence: %v", what, err)
			}
		})
	}
}

var freezePlaced = flag.Bool("freeze-placed", false, "write testdata/placed-v2.tar.gz; it must never change")

// The archive holds a store that was killed with a placed batch ahead of its journal.
func TestFrozenPlacedStoreOpens(t *testing.T) {
	const archive = "testdata/placed-v2.tar.gz"
	placing(t, func(c *script) {
		c.placed1()
		before := c.m.CrashClone(keepAll)
		c.placeOne(segB)
		if *freezePlaced {
			c.check(os.WriteFile(archive, pack(t, withJournalOf(t, c.m, before)), 0o644))
		}
		packed, err := os.ReadFile(archive)
		c.check(err)
		if n, err := recoverWorld(unpack(t, packed), c.w); err != nil || n != len(c.w.states)-1 {
			t.Errorf("world %d of %d: %v", n, len(c.w.states)-1, err)
		}
	})
}

func pack(t *testing.T, m *memfs.FS) []byte {
	names := []string{layout.FileName(segA), layout.FileName(segB)}
	entries, err := m.List(layout.JournalDir)
	for _, e := range entries {
		names = append(names, path.Join(layout.JournalDir, e.Name))
	}
	var out bytes.Buffer
	zip := gzip.NewWriter(&out)
	w := tar.NewWriter(zip)
	for _, name := range names {
		b, rerr := fileBytes(m, name)
		err = errors.Join(err, rerr, w.WriteHeader(&tar.Header{Name: name, Mode: 0o644, Size: int64(len(b))}))
		_, _ = w.Write(b) // Close reports it
	}
	if err := errors.Join(err, w.Close(), zip.Close()); err != nil {
		t.Fatal(err)
	}
	return out.Bytes()
}

func unpack(t *testing.T, packed []byte) *memfs.FS {
	zip, err := gzip.NewReader(bytes.NewReader(packed))
	m := memfs.New(memfs.Options{Direct: true})
	for r := tar.NewReader(zip); err == nil; {
		var h *tar.Header
		if h, err = r.Next(); err == nil {
			b, rerr := io.ReadAll(r)
			err = errors.Join(rerr, m.MkdirAll(path.Dir(h.Name)))
			f, cerr := m.Create(h.Name)
			err = errors.Join(err, cerr, f.Close())
			overwrite(t, m, h.Name, 0, b)
		}
	}
	if !errors.Is(err, io.EOF) {
		t.Fatal(err)
	}
	return m
}
