package journal

import (
	"encoding/binary"
	"fmt"
	"hash/crc32"

	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/vfs"
)

// The byte layout of FORMAT.md. Everything is little endian.
const (
	fileMagic     = 0x314c414e524a4c4d // "MLJRNAL1"
	groupMagic    = 0x31505552474a4c4d // "MLJGRUP1"
	formatVersion = 1

	blockSize             = vfs.BlockSize
	fileHeaderSize        = 48
	groupHeaderSize       = 64
	entryHeaderSize       = 40
	checkpointHeaderSize  = 16
	checkpointSegmentSize = 64

	// maxEntryData bounds one entry's data: a whole batch with room for a checkpoint of 100,000
	// segments.
	maxEntryData = storage.MaxBatchBytes + 64<<10
	// maxGroupBytes is the largest group on disk, padding included.
	maxGroupBytes = (groupHeaderSize + entryHeaderSize + maxEntryData + blockSize - 1) / blockSize * blockSize
	// minFileBytes and maxFileBytes bound a file's size, which recovery reads from its header.
	minFileBytes = 4 * blockSize
	maxFileBytes = 1 << 30
	// MaxLiveSegments is the number of segments that fit in one checkpoint.
	MaxLiveSegments = (maxEntryData - checkpointHeaderSize) / checkpointSegmentSize
)

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// ID is a journal's random 128-bit identifier. Every commit group contains it and clients never see
// it, so client data cannot be mistaken for a commit group.
type ID [16]byte

// Kind says what an entry records.
type Kind uint8

// The kinds of FORMAT.md.
const (
	KindOpen Kind = 1 // Data: the segment's complete header bytes.
	// Data: one batch that starts at the segment's end. The only kind that an API client causes.
	KindAppend    Kind = 2
	KindRecovered Kind = 3 // Data: one batch, appended to a fenced replica by the seal protocol.
	KindFence     Kind = 4 // No data. After it only KindRecovered extends the segment.
	KindCut       Kind = 5 // Data: the new end. Written before the file is truncated.
	// Data: end and digest. Written after the footer is synced. Ends the replay of this segment.
	KindSealed     Kind = 6
	KindDropped    Kind = 7 // No data. Written before the file is removed. Ends the replay of this segment.
	KindCheckpoint Kind = 8 // Data: a Checkpoint.
	KindPlaced     Kind = 9 // Data: a PlacedAppend. It replaces the entries of a Run.
)

func (k Kind) valid() bool { return k >= KindOpen && k <= KindPlaced }

func (k Kind) hasRecords() bool { return k == KindAppend || k == KindRecovered || k == KindPlaced }

// String is the kind's name in FORMAT.md.
func (k Kind) String() string {
	names := [...]string{
		"?", "open", "append", "recovered", "fence", "cut", "sealed", "dropped", "checkpoint", "placed",
	}
	if int(k) >= len(names) {
		k = 0
	}
	return names[k]
}

// SegmentCheckpoint is the state of a live segment's file at the time of a checkpoint.
type SegmentCheckpoint struct {
	ID     storage.SegmentID
	End    storage.End
	Pos    int64          // length in bytes of the file's header and batches
	Digest storage.Digest // over the batches as received
	Fenced bool
	// Damaged marks a replica as corrupt. It stays set even if the file is readable after a
	// restart.
	Damaged bool
}

const (
	flagFenced  = 1
	flagDamaged = 2
)

// Checkpoint records where replay starts (commit group From) and the state of the live segments at
// that point.
type Checkpoint struct {
	From     uint64
	Segments []SegmentCheckpoint
}

func putSegmentID(b []byte, id storage.SegmentID) {
	copy(b, id.Range.Topic[:])
	binary.LittleEndian.PutUint64(b[16:], uint64(id.Range.Timeline))
	binary.LittleEndian.PutUint32(b[24:], id.Range.Seq)
	binary.LittleEndian.PutUint32(b[28:], id.Seq)
}

func getSegmentID(b []byte) (id storage.SegmentID) {
	copy(id.Range.Topic[:], b)
	id.Range.Timeline = storage.Timeline(binary.LittleEndian.Uint64(b[16:]))
	id.Range.Seq = binary.LittleEndian.Uint32(b[24:])
	id.Seq = binary.LittleEndian.Uint32(b[28:])
	return id
}

// Encode returns the checkpoint as entry data.
func (c Checkpoint) Encode() []byte {
	b := make([]byte, checkpointHeaderSize, checkpointHeaderSize+len(c.Segments)*checkpointSegmentSize)
	binary.LittleEndian.PutUint64(b, c.From)
	binary.LittleEndian.PutUint32(b[8:], uint32(len(c.Segments)))
	for _, s := range c.Segments {
		var e [checkpointSegmentSize]byte
		putSegmentID(e[:], s.ID)
		binary.LittleEndian.PutUint64(e[32:], uint64(s.End))
		binary.LittleEndian.PutUint64(e[40:], uint64(s.Pos))
		binary.LittleEndian.PutUint64(e[48:], uint64(s.Digest))
		if s.Fenced {
			e[56] |= flagFenced
		}
		if s.Damaged {
			e[56] |= flagDamaged
		}
		b = append(b, e[:]...)
	}
	return b
}

func parseCheckpoint(b []byte) (Checkpoint, error) {
	if len(b) < checkpointHeaderSize {
		return Checkpoint{}, fmt.Errorf("checkpoint of %d bytes: %w", len(b), storage.ErrCorrupt)
	}
	c := Checkpoint{From: binary.LittleEndian.Uint64(b)}
	count := int(binary.LittleEndian.Uint32(b[8:]))
	if len(b) != checkpointHeaderSize+count*checkpointSegmentSize || binary.LittleEndian.Uint32(b[12:]) != 0 ||
		c.From == 0 {
		return Checkpoint{}, fmt.Errorf("checkpoint of %d bytes for %d segments: %w", len(b), count, storage.ErrCorrupt)
	}
	c.Segments = make([]SegmentCheckpoint, count)
	for i := range c.Segments {
		e := b[checkpointHeaderSize+i*checkpointSegmentSize:][:checkpointSegmentSize]
		c.Segments[i] = SegmentCheckpoint{
			ID:      getSegmentID(e),
			End:     storage.End(binary.LittleEndian.Uint64(e[32:])),
			Pos:     int64(binary.LittleEndian.Uint64(e[40:])),
			Digest:  storage.Digest(binary.LittleEndian.Uint64(e[48:])),
			Fenced:  e[56]&flagFenced != 0,
			Damaged: e[56]&flagDamaged != 0,
		}
		if binary.LittleEndian.Uint64(e[56:]) > flagFenced|flagDamaged || c.Segments[i].Pos < 0 {
			return Checkpoint{}, fmt.Errorf("checkpoint of segment %s: %w", c.Segments[i].ID, storage.ErrCorrupt)
		}
	}
	return c, nil
}

// EncodeCut is the data of KindCut.
func EncodeCut(end storage.End) []byte {
	return binary.LittleEndian.AppendUint64(nil, uint64(end))
}

// ParseCut reads the data of KindCut.
func ParseCut(b []byte) (storage.End, error) {
	if len(b) != 8 {
		return 0, fmt.Errorf("cut entry of %d bytes: %w", len(b), storage.ErrCorrupt)
	}
	return storage.End(binary.LittleEndian.Uint64(b)), nil
}

// EncodeSealed is the data of KindSealed.
func EncodeSealed(end storage.End, d storage.Digest) []byte {
	return binary.LittleEndian.AppendUint64(binary.LittleEndian.AppendUint64(nil, uint64(end)), uint64(d))
}

// ParseSealed reads the data of KindSealed.
func ParseSealed(b []byte) (storage.End, storage.Digest, error) {
	if len(b) != 16 {
		return 0, 0, fmt.Errorf("sealed entry of %d bytes: %w", len(b), storage.ErrCorrupt)
	}
	return storage.End(binary.LittleEndian.Uint64(b)), storage.Digest(binary.LittleEndian.Uint64(b[8:])), nil
}

func validFileBytes(n int64) bool { return n%blockSize == 0 && n >= minFileBytes && n <= maxFileBytes }

// encodeFileHeader fills a file's first block.
func encodeFileHeader(block []byte, id ID, size int64) {
	clear(block)
	binary.LittleEndian.PutUint64(block, fileMagic)
	binary.LittleEndian.PutUint16(block[8:], formatVersion)
	copy(block[16:], id[:])
	binary.LittleEndian.PutUint64(block[32:], uint64(size))
	binary.LittleEndian.PutUint32(block[44:], crc32.Checksum(block[:44], castagnoli))
}

func parseFileHeader(b []byte) (id ID, size int64, err error) {
	if len(b) < fileHeaderSize || binary.LittleEndian.Uint64(b) != fileMagic {
		return id, 0, fmt.Errorf("not a journal file: %w", storage.ErrCorrupt)
	}
	// Check the CRC first, so that a bit flip is reported as corruption. Later versions keep the
	// magic, version and CRC in place.
	if binary.LittleEndian.Uint32(b[44:]) != crc32.Checksum(b[:44], castagnoli) {
		return id, 0, fmt.Errorf("journal file header: CRC: %w", storage.ErrCorrupt)
	}
	if v := binary.LittleEndian.Uint16(b[8:]); v > formatVersion {
		return id, 0, fmt.Errorf("journal format %d, this build supports %d: %w",
			v, formatVersion, storage.ErrNewerFormat)
	}
	copy(id[:], b[16:])
	size = int64(binary.LittleEndian.Uint64(b[32:]))
	hasVersion := binary.LittleEndian.Uint16(b[8:]) != 0
	areReservedBytesZero := b[10]|b[11]|b[12]|b[13]|b[14]|b[15]|b[40]|b[41]|b[42]|b[43] == 0
	if !validFileBytes(size) || !hasVersion || !areReservedBytesZero {
		return ID{}, 0, fmt.Errorf("journal file header: inconsistent fields: %w", storage.ErrCorrupt)
	}
	return id, size, nil
}

// sealGroup writes the header of the commit group in buf[:n]. It zeroes the padding, so that
// stale buffer contents never reach the disk.
func sealGroup(buf []byte, n int, id ID, number uint64, entries int, entriesCRC uint32) {
	h := buf[:groupHeaderSize]
	clear(h)
	binary.LittleEndian.PutUint64(h, groupMagic)
	binary.LittleEndian.PutUint16(h[8:], formatVersion)
	binary.LittleEndian.PutUint32(h[12:], uint32(entries))
	copy(h[16:], id[:])
	binary.LittleEndian.PutUint64(h[32:], number)
	binary.LittleEndian.PutUint32(h[40:], uint32(n-groupHeaderSize))
	c := crc32.Checksum(h[:60], castagnoli)
	binary.LittleEndian.PutUint32(h[60:], combineCRCs(c, entriesCRC, n-groupHeaderSize))
	clear(buf[n:roundUp(n)])
}

func roundUp(n int) int { return (n + blockSize - 1) / blockSize * blockSize }

// claimedSize returns the unverified on-disk size of the commit group at the start of b, capped at
// maxGroupBytes, or blockSize if there is no group header.
func claimedSize(b []byte) int {
	if len(b) < groupHeaderSize || binary.LittleEndian.Uint64(b) != groupMagic {
		return blockSize
	}
	return int(min(int64(roundUp(groupHeaderSize+int(binary.LittleEndian.Uint32(b[40:])))), maxGroupBytes))
}

// parsedGroup is a group found on disk.
type parsedGroup struct {
	number  uint64
	entries int
	payload []byte // aliases the buffer it was parsed from
	size    int    // on disk, padding included
}

// parseGroup reads the group that starts at b[0]. ok is false for anything that does not verify; a
// group of another journal or format version does not.
func parseGroup(b []byte, id ID) (g parsedGroup, ok bool) {
	if len(b) < groupHeaderSize || binary.LittleEndian.Uint64(b) != groupMagic {
		return g, false
	}
	// Recovery tries to parse every block, including old record data in a recycled file. Clients
	// never see the journal's ID, so their data cannot pass for a group (INV-R10).
	if ID(b[16:32]) != id {
		return g, false
	}
	areReservedBytesZero := binary.LittleEndian.Uint16(b[10:]) == 0 &&
		binary.LittleEndian.Uint64(b[44:]) == 0 && binary.LittleEndian.Uint64(b[52:]) == 0
	if binary.LittleEndian.Uint16(b[8:]) != formatVersion || !areReservedBytesZero {
		return g, false
	}
	n := int(binary.LittleEndian.Uint32(b[40:]))
	if n > len(b)-groupHeaderSize || n > maxGroupBytes {
		return g, false
	}
	g.payload = b[groupHeaderSize : groupHeaderSize+n]
	c := crc32.Checksum(b[:60], castagnoli)
	if crc32.Update(c, castagnoli, g.payload) != binary.LittleEndian.Uint32(b[60:]) {
		return g, false
	}
	g.number = binary.LittleEndian.Uint64(b[32:])
	g.entries = int(binary.LittleEndian.Uint32(b[12:]))
	g.size = roundUp(groupHeaderSize + n)
	return g, g.number > 0
}

// putEntryHeader writes an entry's header.
func putEntryHeader(b []byte, k Kind, id storage.SegmentID, n int) {
	b[0], b[1], b[2], b[3] = byte(k), 0, 0, 0
	binary.LittleEndian.PutUint32(b[4:], uint32(n))
	putSegmentID(b[8:], id)
}

// forEachEntry calls fn for every entry of a verified group. The group's CRC is valid, so an entry
// that does not parse is not a torn write, and is reported as storage.ErrCorrupt.
func (g parsedGroup) forEachEntry(fn func(Kind, storage.SegmentID, []byte) error) error {
	b, n := g.payload, 0
	for len(b) > 0 {
		if len(b) < entryHeaderSize {
			return fmt.Errorf("group %d: truncated entry header: %w", g.number, storage.ErrCorrupt)
		}
		k, size := Kind(b[0]), int(binary.LittleEndian.Uint32(b[4:]))
		if !k.valid() || size > len(b)-entryHeaderSize {
			return fmt.Errorf("group %d: entry %d of kind %d and %d bytes: %w",
				g.number, n, k, size, storage.ErrCorrupt)
		}
		if err := fn(k, getSegmentID(b[8:]), b[entryHeaderSize:entryHeaderSize+size]); err != nil {
			return err
		}
		b = b[entryHeaderSize+size:]
		n++
	}
	if n != g.entries {
		return fmt.Errorf("group %d holds %d entries, its header says %d: %w",
			g.number, n, g.entries, storage.ErrCorrupt)
	}
	return nil
}
