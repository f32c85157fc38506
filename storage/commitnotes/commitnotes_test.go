package commitnotes

import (
	"errors"
	"reflect"
	"slices"
	"testing"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/vfs"
	"github.com/malachilog/malachi/storage/vfs/faultfs"
	"github.com/malachilog/malachi/storage/vfs/memfs"
)

func newNote(seq uint32, end storage.End) Note {
	id := storage.SegmentID{Range: storage.RangeID{Topic: storage.TopicUID{1}, Timeline: 2, Seq: 3}, Seq: seq}
	return Note{Key{id, storage.Time(100 + seq)}, end, []storage.BrokerID{7, 8}}
}

// writeNotes opens the file and writes some notes.
func writeNotes(t *testing.T, fs vfs.FS, notes ...Note) *File {
	t.Helper()
	f, err := Open(fs)
	if err != nil {
		t.Fatal(err)
	}
	for _, n := range notes {
		f.Add(n)
	}
	if err := f.Write(); err != nil {
		t.Fatal(err)
	}
	return f
}

func requireNotes(t *testing.T, fs vfs.FS, notes ...Note) {
	t.Helper()
	f := writeNotes(t, fs)
	for _, want := range notes {
		if got := f.Find(want.Key); !reflect.DeepEqual(got, want) {
			t.Errorf("found %v, want %v", got, want)
		}
	}
}

func TestHighestEndSurvivesACrash(t *testing.T) {
	inv.Covers(t, "INV-N1")
	fs := memfs.New(memfs.Options{})
	writeNotes(t, fs, newNote(0, 5), newNote(1, 5), newNote(2, 5))
	f := writeNotes(t, fs, newNote(0, 9), newNote(1, 4), newNote(2, 6))
	want := []Note{newNote(0, 9), newNote(1, 5), newNote(2, 6)}
	requireNotes(t, fs, want...)
	if err := f.Sync(); err != nil {
		t.Fatal(err)
	}
	requireNotes(t, fs.CrashClone(func(memfs.Unit) bool { return false }), want...)
	if got := f.Find(Key{want[0].ID, 1}); got.End != 0 {
		t.Errorf("another segment with the same ID has the note %v", got)
	}
}

func TestDamageLosesOnlyItsOwnNote(t *testing.T) {
	intact, damaged := newNote(0, 5), newNote(1, 5)
	whole := appendNote(appendNote(nil, intact), damaged)
	for at := slotBytes; at < len(whole); at++ {
		flipped := slices.Clone(whole)
		flipped[at] ^= 0x10
		for _, data := range [][]byte{flipped, whole[:at]} {
			fs := memfs.New(memfs.Options{})
			if err := vfs.ReplaceWith(fs, FileName, data); err != nil {
				t.Fatal(err)
			}
			if f := writeNotes(t, fs, newNote(2, 1)); len(f.byKey) != 2 {
				t.Fatalf("damage at byte %d leaves the notes %v", at, f.slots)
			}
			requireNotes(t, fs, intact, newNote(2, 1))
		}
	}
}

func TestUnreadableFileTakesNewNotes(t *testing.T) {
	fs := memfs.New(memfs.Options{})
	writeNotes(t, fs, newNote(0, 5))
	disk, badSector := faultfs.New(fs), errors.New("bad sector")
	disk.FailReadAt(1, badSector)
	f, err := Open(disk)
	if f == nil || !errors.Is(err, badSector) {
		t.Fatalf("Open returns %v, %v", f, err)
	}
	f.Add(newNote(1, 5))
	if err := f.Close(); err != nil {
		t.Fatal(err)
	}
	requireNotes(t, fs, newNote(1, 5))
}

func TestNotesAreWrittenOnceAFullDiskHasRoom(t *testing.T) {
	disk := faultfs.New(memfs.New(memfs.Options{}))
	f := writeNotes(t, disk)
	f.Add(newNote(0, 5))
	disk.SetFull(true)
	if f.Write() == nil {
		t.Fatal("the full disk took the note")
	}
	disk.SetFull(false)
	if err := f.Close(); err != nil {
		t.Fatal(err)
	}
	requireNotes(t, disk, newNote(0, 5))
}

func TestFileKeepsLiveAndRecentNotesAndStopsGrowing(t *testing.T) {
	const count, perRound = 4 * keptFinished, 100
	fs := memfs.New(memfs.Options{})
	f := writeNotes(t, fs)
	for seq := range uint32(count) {
		f.Add(newNote(seq, 1))
		if seq%perRound == 0 {
			f.Prune(func(id storage.SegmentID) bool { return id.Seq == 0 })
		}
	}
	closeErr := f.Close()
	entry, err := fs.Stat(FileName)
	if err := errors.Join(closeErr, err); err != nil || entry.Size > (1+keptFinished+perRound)*slotBytes {
		t.Errorf("the file has %d bytes: %v", entry.Size, err)
	}
	requireNotes(t, fs, newNote(0, 1), newNote(count-keptFinished, 1), newNote(count-1, 1))
}
