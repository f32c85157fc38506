package rangelog

import (
	"errors"
	"slices"
	"testing"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/rangelog/layout"
	"github.com/malachilog/malachi/storage/vfs"
	"github.com/malachilog/malachi/storage/vfs/faultfs"
	"github.com/malachilog/malachi/storage/vfs/memfs"
)

// offlineDataDir builds a directory with a sealed segment (A), a checkpointed live one with more
// data in the journal (B), and one opened later (C).
func offlineDataDir(c *script) {
	c.create(segA, 0)
	c.create(segB, 0)
	for range 4 {
		c.extend(segA, 2, 200)
		c.extend(segB, 1, 300)
	}
	c.fence(segA, nil)
	c.seal(segA, 0)
	c.checkpoint()
	c.extend(segB, 1, 300)
	c.create(segC, 0)
	c.extend(segC, 3, 30)
	c.flush()
	c.check(c.s.j.CloseGroup())
}

// Verify performs no mutating operation, on intact or damaged directories.
func TestVerifyChangesNothing(t *testing.T) {
	inv.Covers(t, "INV-R6")
	scripted(t, func(c *script) {
		empty := faultfs.New(memfs.New(memfs.Options{}))
		if r, err := layout.Verify(empty, nil); err != nil || !r.Nothing || empty.Ops() != 0 {
			t.Errorf("empty directory: %+v, %v", r, err)
		}
		offlineDataDir(c)
		m := c.m.CrashClone(func(memfs.Unit) bool { return true })
		f := faultfs.New(m)
		before := m.Dump()
		files := 0
		r, err := layout.Verify(f, func(string, layout.Report) { files++ })
		if err != nil || r.Sealed != 1 || r.Live != 1 || files != 2 || r.Records != 8+4+1+3 || r.Nothing {
			t.Errorf("%+v, %d files, %v", r, files, err)
		}
		rot(t, m, layout.FileName(segB), 200)
		if _, err := layout.Verify(f, nil); err == nil {
			t.Error("damage was not seen")
		}
		rot(t, m, layout.FileName(segA), 200)
		damaged := m.Dump()
		if r, err := layout.Verify(f, nil); err == nil || len(r.Damage) != 2 || r.Damage[0].Path == r.Damage[1].Path {
			t.Errorf("reported %v for two damaged files: %v", r.Damage, err)
		}
		if f.Ops() != 0 || m.Dump() != damaged || damaged == before {
			t.Errorf("%d mutating operations", f.Ops())
		}
	})
}

// Verify reports a flip of any byte that a checkpoint or seal covers.
func TestVerifySeesEveryByte(t *testing.T) {
	inv.Covers(t, "INV-H1", "INV-R2")
	scripted(t, func(c *script) {
		offlineDataDir(c)
		image := c.m.CrashClone(nil)
		noted := int64(len(c.w.now(segB).ends[4].bytes))
		sealed, err := image.Stat(layout.FileName(segA))
		c.check(err)
		for id, limit := range map[storage.SegmentID]int64{segA: sealed.Size, segB: noted} {
			for at := int64(0); at < limit; at += 7 {
				m := image.CrashClone(nil)
				rot(t, m, layout.FileName(id), at)
				_, err := layout.Verify(m, nil)
				var d *layout.FileDamage
				if !errors.As(err, &d) || d.Path != layout.FileName(id) {
					t.Fatalf("byte %d of %s: %v", at, layout.FileName(id), err)
				}
			}
		}
		// A missing file, a misnamed file and an unknown file.
		for what, change := range map[string]func(vfs.FS) error{
			"missing": func(m vfs.FS) error { return m.Remove(layout.FileName(segB)) },
			"renamed": func(m vfs.FS) error { return m.Rename(layout.FileName(segA), layout.FileName(testID(0, 9))) },
			"strange": func(m vfs.FS) error { return m.Rename(layout.FileName(segA), layout.SegmentsDir+"/notes.txt") },
		} {
			m := image.CrashClone(nil)
			c.check(change(m))
			if _, err := layout.Verify(m, nil); !errors.Is(err, storage.ErrCorrupt) {
				t.Errorf("%s: got %v, want ErrCorrupt", what, err)
			}
		}
	})
}

// A corrupt footer is rebuilt exactly, a corrupt record prevents any write, and a crash leaves the
// old or the new file.
func TestRebuildIndexIsByteEqual(t *testing.T) {
	inv.Covers(t, "INV-R3")
	scripted(t, func(c *script) {
		offlineDataDir(c)
		image := c.m.CrashClone(nil)
		want, err := fileBytes(image, layout.FileName(segA))
		c.check(err)
		footer := int64(len(c.w.now(segA).bytes))
		for at := footer; at < int64(len(want)); at += 3 {
			m := image.CrashClone(nil)
			rot(t, m, layout.FileName(segA), at)
			old, err := fileBytes(m, layout.FileName(segA))
			c.check(err)
			m.OnOp(func(op memfs.Op) {
				for _, keep := range []func(memfs.Unit) bool{nil, func(memfs.Unit) bool { return true },
					func(u memfs.Unit) bool { return coin(uint64(at), uint64(u.Index)) }} {
					got, err := fileBytes(m.CrashClone(keep), layout.FileName(segA))
					if err != nil || (string(got) != string(old) && string(got) != string(want)) {
						t.Fatalf("crash at %s: %d bytes that are neither, %v", op, len(got), err)
					}
				}
			})
			done, err := layout.RebuildIndex(m, segA)
			m.OnOp(nil)
			if err != nil || !done {
				t.Fatalf("byte %d: %v, %v", at, done, err)
			}
			c.check(sameFile(m.CrashClone(nil), layout.FileName(segA), want))
			if done, err := layout.RebuildIndex(m, segA); done || err != nil {
				t.Errorf("again: %v, %v", done, err)
			}
		}
		for at := int64(len(c.w.now(segA).header)); at < footer; at += 61 {
			m := image.CrashClone(nil)
			rot(t, m, layout.FileName(segA), at)
			rot(t, m, layout.FileName(segA), int64(len(want))-20)
			before := m.Dump()
			if _, err := layout.RebuildIndex(m, segA); !errors.Is(err, storage.ErrCorrupt) || m.Dump() != before {
				t.Fatalf("record byte %d: %v", at, err)
			}
		}
		for id, wanted := range map[storage.SegmentID]error{
			segB: storage.ErrConflict, segC: storage.ErrConflict, testID(9, 9): storage.ErrUnknownSegment,
		} {
			_, err := layout.RebuildIndex(image, id)
			wantErr(t, id.String(), err, wanted)
		}
		// And under a running store.
		rot(t, c.m, layout.FileName(segA), footer+10)
		c.s.sealed.Drop(segA)
		_, err = c.s.Read(segA, 0, 2, 1<<20, nil)
		wantErr(t, "read with a rotten footer", err, storage.ErrCorrupt)
		if done, err := c.s.RebuildIndex(segA); !done || err != nil {
			t.Errorf("rebuild: %v, %v", done, err)
		}
		if got, err := c.s.Read(segA, 0, 2, 1<<20, nil); err != nil || len(got) != 1 {
			t.Errorf("read: %d, %v", len(got), err)
		}
		_, err = c.s.RebuildIndex(segB)
		wantErr(t, "live", err, storage.ErrConflict)
	})
}

// Damage that cannot be repaired is reported, and neither changes its file nor stops the others.
func TestRebuildIndexesOfADirectory(t *testing.T) {
	inv.Covers(t, "INV-R3")
	scripted(t, func(c *script) {
		sealed := []storage.SegmentID{testID(7, 0), testID(8, 0), testID(9, 0)}
		for _, id := range sealed {
			c.create(id, 0)
			c.extend(id, 2, 200)
			c.fence(id, nil)
			c.seal(id, 0)
		}
		offlineDataDir(c)
		m := c.m.CrashClone(nil)
		content := func(id storage.SegmentID) []byte {
			file, err := fileBytes(m, layout.FileName(id))
			c.check(err)
			return file
		}
		want := map[storage.SegmentID][]byte{}
		for _, id := range append(sealed, segA) {
			want[id] = content(id)
		}
		for _, id := range []storage.SegmentID{sealed[0], sealed[2]} {
			rot(t, m, layout.FileName(id), int64(len(want[id]))-20)
		}
		for _, id := range []storage.SegmentID{sealed[1], segB} { // segB is open
			rot(t, m, layout.FileName(id), int64(len(c.w.now(id).header))+100)
			want[id] = content(id)
		}
		for _, repairs := range [][]storage.SegmentID{{sealed[0], sealed[2]}, nil} {
			rebuilt, r, err := layout.RebuildIndexes(m, nil)
			if err != nil || !slices.Equal(rebuilt, repairs) || len(r.Damage) != 2 {
				t.Fatalf("rebuilt %v, left %v: %v", rebuilt, r.Damage, err)
			}
			for id, file := range want {
				c.check(sameFile(m.CrashClone(nil), layout.FileName(id), file))
			}
		}
	})
}

func TestDumpShowsAll(t *testing.T) {
	scripted(t, func(c *script) {
		offlineDataDir(c)
		m := faultfs.New(c.m.CrashClone(nil))
		headers, batches, footers := 0, 0, 0
		c.check(layout.Dump(m, segA, func(p layout.Piece) error {
			switch {
			case p.Header != nil:
				headers++
			case p.Batch != nil:
				batches++
			case p.Footer != nil:
				footers++
			}
			return nil
		}))
		if headers != 1 || batches != 4 || footers != 1 || m.Ops() != 0 {
			t.Errorf("%d headers, %d batches, %d footers, %d writes", headers, batches, footers, m.Ops())
		}
		wantErr(t, "unknown", layout.Dump(m, testID(9, 9), nil), storage.ErrUnknownSegment)
	})
}
