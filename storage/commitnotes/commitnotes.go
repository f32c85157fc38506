// Package commitnotes remembers how far a broker's replicas are known to be committed.
//
// A seal normally cuts only records that were never acknowledged. If a broker starts from a disk
// snapshot, a seal can cut committed records too, and only a note tells the two cases apart
// (INV-N1).
//
// A note is a lower bound, and no acknowledgement depends on it. A missing, old or damaged file is
// therefore not an error. A note survives the end of the process after Write, and a power failure
// after Sync. The package starts no goroutines.
package commitnotes

import (
	"cmp"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"maps"
	"slices"
	"sync"

	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/vfs"
)

// FileName is the name of the file in the data directory.
const FileName = "COMMITTED"

// MaxHolders is the number of holders that fit in a note.
const MaxHolders = 8

const (
	version   = 1
	slotBytes = 128
	crcOffset = slotBytes - 4
	// maxFileBytes is far more than the notes of the most segments that a broker can have open.
	maxFileBytes = 64 << 20
	// keptFinished is how many notes outlive the seal of their replicas. A sealed replica is
	// committed anyway, but only its note has the holders.
	keptFinished = 1024
)

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// Key identifies a segment. A cluster that has lost metadata uses the same IDs again, so it
// includes the creation time in the segment's header.
type Key struct {
	ID      storage.SegmentID
	Created storage.Time
}

// Note says that a segment is committed at least up to End.
type Note struct {
	Key
	End storage.End
	// Holders are the brokers that had confirmed End. The slice is shared and read-only.
	Holders []storage.BrokerID
}

// File holds the notes of one data directory. It is safe for concurrent use, but calls of Write,
// Sync and Close must not overlap.
type File struct {
	fs                       vfs.FS
	file                     vfs.File // nil until the first write
	isUnsynced, isNameSynced bool

	mu      sync.Mutex
	slots   []Note
	byKey   map[Key]int
	free    []int
	changed map[int]bool // the slots that Write has yet to write
}

// Open reads the notes. It changes nothing. After an error, the File is still usable, and has the
// notes that could be read.
func Open(fs vfs.FS) (*File, error) {
	data, err := readFile(fs)
	if err != nil {
		err = fmt.Errorf("read %s: %w", FileName, err)
	}
	f := &File{fs: fs, slots: make([]Note, len(data)/slotBytes), byKey: map[Key]int{}, changed: map[int]bool{}}
	for i := range f.slots {
		if n, ok := decodeNote(data[i*slotBytes:][:slotBytes]); ok && n.End > f.Find(n.Key).End {
			f.slots[i], f.byKey[n.Key] = n, i
		}
	}
	for i, n := range f.slots {
		if used, ok := f.byKey[n.Key]; !ok || used != i {
			f.free = append(f.free, i)
		}
	}
	return f, err
}

func readFile(fs vfs.FS) ([]byte, error) {
	file, err := fs.Open(FileName)
	if vfs.IsNotExist(err) {
		return nil, nil
	}
	if err != nil {
		return nil, err
	}
	defer func() { _ = file.Close() }() // it is only read
	return io.ReadAll(io.NewSectionReader(file, 0, maxFileBytes))
}

// Find returns the note of a segment, or the zero value.
func (f *File) Find(key Key) Note {
	f.mu.Lock()
	defer f.mu.Unlock()
	if i, ok := f.byKey[key]; ok {
		return f.slots[i]
	}
	return Note{}
}

// Add keeps a note, unless the segment has one with at least that end. It does no I/O.
func (f *File) Add(n Note) {
	n.Holders = n.Holders[:min(len(n.Holders), MaxHolders)]
	f.mu.Lock()
	defer f.mu.Unlock()
	i, exists := f.byKey[n.Key]
	switch {
	case exists && f.slots[i].End >= n.End:
		return
	case exists:
	case len(f.free) > 0:
		i, f.free = f.free[0], f.free[1:]
	default:
		i = len(f.slots)
		f.slots = append(f.slots, Note{})
	}
	f.slots[i] = n
	f.byKey[n.Key] = i
	f.changed[i] = true
}

// Prune frees the slots of the replicas that are no longer live, except for the newest.
func (f *File) Prune(isLive func(storage.SegmentID) bool) {
	f.mu.Lock()
	keys := slices.Collect(maps.Keys(f.byKey))
	f.mu.Unlock()
	finished := slices.DeleteFunc(keys, func(k Key) bool { return isLive(k.ID) })
	slices.SortFunc(finished, func(a, b Key) int { return cmp.Compare(b.Created, a.Created) })

	f.mu.Lock()
	defer f.mu.Unlock()
	for _, key := range finished[min(len(finished), keptFinished):] {
		if i, ok := f.byKey[key]; ok {
			f.free = append(f.free, i)
			delete(f.byKey, key)
		}
	}
}

// extent is the content of consecutive slots.
type extent struct {
	first int
	data  []byte
}

// Write writes the changed notes without an fsync. After an error, the next call repeats them.
func (f *File) Write() error {
	slots, extents := f.takeChanged()
	for _, e := range extents {
		if err := f.writeExtent(e); err != nil {
			f.markChanged(slots)
			return fmt.Errorf("write %s: %w", FileName, err)
		}
	}
	return nil
}

func (f *File) takeChanged() (slots []int, extents []extent) {
	f.mu.Lock()
	defer f.mu.Unlock()
	slots = slices.Sorted(maps.Keys(f.changed))
	for _, i := range slots {
		if !f.changed[i-1] {
			extents = append(extents, extent{first: i})
		}
		last := &extents[len(extents)-1]
		last.data = appendNote(last.data, f.slots[i])
	}
	clear(f.changed)
	return slots, extents
}

func (f *File) markChanged(slots []int) {
	f.mu.Lock()
	defer f.mu.Unlock()
	for _, i := range slots {
		f.changed[i] = true
	}
}

func (f *File) writeExtent(e extent) error {
	if f.file == nil {
		file, err := f.fs.OpenWrite(FileName)
		if vfs.IsNotExist(err) {
			file, err = f.fs.Create(FileName)
		}
		if err != nil {
			return err
		}
		f.file = file
	}
	f.isUnsynced = true
	_, err := f.file.WriteAt(e.data, int64(e.first)*slotBytes)
	return err
}

// Sync makes all notes durable. It does no I/O if they already are.
func (f *File) Sync() error {
	if err := f.Write(); err != nil || !f.isUnsynced {
		return err
	}
	err := f.file.Sync()
	if err == nil && !f.isNameSynced {
		err = f.fs.SyncDir(".")
	}
	if err != nil {
		return fmt.Errorf("sync %s: %w", FileName, err)
	}
	f.isUnsynced, f.isNameSynced = false, true
	return nil
}

// Close calls Sync, and releases the file.
func (f *File) Close() error {
	err := f.Sync()
	if f.file != nil {
		err = errors.Join(err, f.file.Close())
	}
	return err
}

func appendNote(to []byte, n Note) []byte {
	b := [slotBytes]byte{version, byte(len(n.Holders))}
	copy(b[8:], n.ID.Range.Topic[:])
	binary.LittleEndian.PutUint64(b[24:], uint64(n.ID.Range.Timeline))
	binary.LittleEndian.PutUint32(b[32:], n.ID.Range.Seq)
	binary.LittleEndian.PutUint32(b[36:], n.ID.Seq)
	binary.LittleEndian.PutUint64(b[40:], uint64(n.Created))
	binary.LittleEndian.PutUint64(b[48:], uint64(n.End))
	for i, holder := range n.Holders {
		binary.LittleEndian.PutUint64(b[56+8*i:], uint64(holder))
	}
	binary.LittleEndian.PutUint32(b[crcOffset:], crc32.Checksum(b[:crcOffset], castagnoli))
	return append(to, b[:]...)
}

func decodeNote(b []byte) (n Note, ok bool) {
	isIntact := binary.LittleEndian.Uint32(b[crcOffset:]) == crc32.Checksum(b[:crcOffset], castagnoli)
	if !isIntact || b[0] != version || b[1] > MaxHolders {
		return Note{}, false
	}
	copy(n.ID.Range.Topic[:], b[8:])
	n.ID.Range.Timeline = storage.Timeline(binary.LittleEndian.Uint64(b[24:]))
	n.ID.Range.Seq = binary.LittleEndian.Uint32(b[32:])
	n.ID.Seq = binary.LittleEndian.Uint32(b[36:])
	n.Created = storage.Time(binary.LittleEndian.Uint64(b[40:]))
	n.End = storage.End(binary.LittleEndian.Uint64(b[48:]))
	for i := range int(b[1]) {
		n.Holders = append(n.Holders, storage.BrokerID(binary.LittleEndian.Uint64(b[56+8*i:])))
	}
	return n, true
}
