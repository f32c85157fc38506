// Package page defines pages: immutable objects that hold the metadata entries of old tiered
// segments, so that brokers and manifests need only one folded entry for each page.
//
// A page is named by its hash and does not name its bucket, so a bucket move or a restore rewrites
// none. FORMAT.md specifies the layout. The package does no I/O and has no state.
package page

import (
	"crypto/sha256"
	"encoding/binary"
	"fmt"

	"github.com/malachilog/malachi/storage"
)

// Limits of a page.
const (
	MaxEntries = 2048
	MaxBytes   = headBytes + MaxEntries*entryBytes
)

const (
	magic         = 0x3145474150434c4d // "MLCPAGE1"
	formatVersion = 1
	headBytes     = 48
	entryBytes    = 71
)

// Entry is the metadata of a sealed segment with an object, or of an abandoned segment.
type Entry struct {
	Seq       uint32
	Attempt   uint32 // in the object's key; 0 if abandoned
	Base      storage.Offset
	End       storage.End // equals Base if abandoned
	DataBytes uint64      // header and batches
	// ObjectBytes includes the footer.
	ObjectBytes uint64
	Digest      storage.Digest
	// CreateTime and SealTime are those at the time of the fold: see Span.Adjust.
	CreateTime, SealTime storage.Time
	ObjectTime           storage.Time
	// ReplicaVersion is kept so that delayed commands cannot match the entry once it is unfolded.
	ReplicaVersion                        uint32
	SealReason, Quorum, ReplicationFactor uint8
}

// HasData reports whether the segment has records, and so an object.
func (e *Entry) HasData() bool { return e.End > storage.EndBefore(e.Base) }

// Append appends the entry's encoding, which omits Base, to b.
func (e *Entry) Append(b []byte) []byte {
	le := binary.LittleEndian
	b = le.AppendUint32(le.AppendUint32(b, e.Seq), e.Attempt)
	for _, v := range [...]uint64{
		uint64(e.End), e.DataBytes, e.ObjectBytes, uint64(e.Digest),
		uint64(e.CreateTime), uint64(e.SealTime), uint64(e.ObjectTime),
	} {
		b = le.AppendUint64(b, v)
	}
	return append(le.AppendUint32(b, e.ReplicaVersion), e.SealReason, e.Quorum, e.ReplicationFactor)
}

func decodeEntry(b []byte, base storage.Offset) Entry {
	le := binary.LittleEndian
	return Entry{
		Seq:               le.Uint32(b),
		Attempt:           le.Uint32(b[4:]),
		Base:              base,
		End:               storage.End(le.Uint64(b[8:])),
		DataBytes:         le.Uint64(b[16:]),
		ObjectBytes:       le.Uint64(b[24:]),
		Digest:            storage.Digest(le.Uint64(b[32:])),
		CreateTime:        storage.Time(le.Uint64(b[40:])),
		SealTime:          storage.Time(le.Uint64(b[48:])),
		ObjectTime:        storage.Time(le.Uint64(b[56:])),
		ReplicaVersion:    le.Uint32(b[64:]),
		SealReason:        b[68],
		Quorum:            b[69],
		ReplicationFactor: b[70],
	}
}

// Page holds consecutive entries of one range. A decoded page is shared and read-only.
type Page struct {
	Range storage.RangeID
	// Entries are ordered by seq, and each begins where the one before ends. Seqs may have gaps.
	Entries []Entry
}

// findFault returns why the page is invalid, or "".
func (p *Page) findFault() string {
	if n := len(p.Entries); n == 0 || n > MaxEntries {
		return fmt.Sprintf("%d entries: want 1 to %d", n, MaxEntries)
	}
	for i := range p.Entries {
		e := &p.Entries[i]
		followsPrevious := i == 0 || (e.Seq > p.Entries[i-1].Seq && e.Base == p.Entries[i-1].End.Next())
		// An object is the segment's data followed by a footer, so it must be larger than the data.
		hasValidObject := e.Attempt != 0 && e.DataBytes != 0 && e.ObjectBytes > e.DataBytes && e.ObjectBytes <= 1<<50
		switch {
		case !followsPrevious:
			return fmt.Sprintf("segment %d does not follow the one before", e.Seq)
		case e.Base > storage.MaxOffset || e.End > storage.EndAfter(storage.MaxOffset, 1) ||
			e.End < storage.EndBefore(e.Base):
			return fmt.Sprintf("segment %d: offsets from %d to %d", e.Seq, e.Base, e.End)
		case e.HasData() && !hasValidObject:
			return fmt.Sprintf("segment %d has records but no valid object", e.Seq)
		case !e.HasData() && (e.Attempt != 0 || e.DataBytes != 0 || e.ObjectBytes != 0):
			return fmt.Sprintf("segment %d is empty but has an object", e.Seq)
		}
	}
	return ""
}

// Encode serializes the page deterministically. Errors: storage.ErrInvalid.
func (p *Page) Encode() ([]byte, Ref, error) {
	if fault := p.findFault(); fault != "" {
		return nil, Ref{}, fmt.Errorf("page of range %s: %s: %w", p.Range, fault, storage.ErrInvalid)
	}
	le, n := binary.LittleEndian, len(p.Entries)
	b := le.AppendUint64(make([]byte, 0, headBytes+n*entryBytes), magic)
	b = le.AppendUint16(le.AppendUint16(b, formatVersion), uint16(n))
	b = le.AppendUint32(b, p.Range.Seq)
	b = append(b, p.Range.Topic[:]...)
	b = le.AppendUint64(le.AppendUint64(b, uint64(p.Range.Timeline)), uint64(p.Entries[0].Base))
	for i := range p.Entries {
		b = p.Entries[i].Append(b)
	}
	return b, Ref{First: p.Entries[0].Seq, Last: p.Entries[n-1].Seq, Hash: sha256.Sum256(b)}, nil
}

// Decode verifies that b is the page that ref names, and parses it. Errors: storage.ErrCorrupt,
// storage.ErrNewerFormat.
func Decode(b []byte, ref Ref) (*Page, error) {
	le := binary.LittleEndian
	switch {
	case sha256.Sum256(b) != ref.Hash:
		return nil, corrupt("its content does not match the hash in its name")
	case len(b) < headBytes || le.Uint64(b) != magic || le.Uint16(b[8:]) == 0:
		return nil, corrupt("not a page")
	case le.Uint16(b[8:]) > formatVersion:
		return nil, fmt.Errorf("page format %d, this build supports %d: %w",
			le.Uint16(b[8:]), formatVersion, storage.ErrNewerFormat)
	case len(b) != headBytes+int(le.Uint16(b[10:]))*entryBytes || len(b) > MaxBytes:
		return nil, corrupt("wrong length")
	}
	p := &Page{
		Range: storage.RangeID{
			Topic: storage.TopicUID(b[16:32]), Timeline: storage.Timeline(le.Uint64(b[32:])), Seq: le.Uint32(b[12:]),
		},
		Entries: make([]Entry, le.Uint16(b[10:])),
	}
	base := storage.Offset(le.Uint64(b[40:]))
	for i := range p.Entries {
		p.Entries[i] = decodeEntry(b[headBytes+i*entryBytes:], base)
		base = p.Entries[i].End.Next()
	}
	if fault := p.findFault(); fault != "" {
		return nil, corrupt(fault)
	}
	if p.Entries[0].Seq != ref.First || p.Entries[len(p.Entries)-1].Seq != ref.Last {
		return nil, corrupt("its segments do not match its name")
	}
	return p, nil
}

func corrupt(fault string) error { return fmt.Errorf("%s: %w", fault, storage.ErrCorrupt) }

// Error reports a page that is missing, corrupt or not the one that the metadata names. It matches
// only storage.ErrCorrupt. It never means that the page's segments are absent.
type Error struct {
	Bucket string // URL
	Key    string
	// Cause is nil if the page is missing.
	Cause error
}

func (e *Error) Error() string {
	if e.Cause == nil {
		return fmt.Sprintf("page %q is missing from bucket %s", e.Key, e.Bucket)
	}
	return fmt.Sprintf("page %q in bucket %s is corrupt: %v", e.Key, e.Bucket, e.Cause)
}

// Unwrap returns storage.ErrCorrupt.
func (e *Error) Unwrap() error { return storage.ErrCorrupt }
