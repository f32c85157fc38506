package segment

import (
	"encoding/binary"
	"fmt"
	"hash/crc32"

	"github.com/cespare/xxhash/v2"

	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/storage/producers"
	"github.com/malachilog/malachi/storage/timeindex"
)

// indexStep is the distance in bytes between sparse index entries: the first batch at or after each
// multiple is noted.
const indexStep = 64 << 10

const (
	footerFixed  = 96
	indexEntry   = 24
	timeEntry    = 8
	timesPadding = 4 // see IndexesTimes
	trailerBytes = 16
	footerProof  = 40 // up to the digest
	// maxIndex bounds what a footer may claim: a segment of 16 GiB.
	maxIndex = 16 << 30 / indexStep
	// maxMarks bounds the result of Times, which is sent between brokers.
	maxMarks = 1024
)

// IndexEntry says where a batch begins.
type IndexEntry struct {
	Pos    int64 // in the file
	Offset storage.Offset
	Time   storage.Time // append time
	// previousMax is the highest timestamp between the previous entry and this one. An entry cannot
	// hold its own, because it must not change once a copy of the Summary shares it.
	previousMax storage.Time
}

// Chain continues a data digest by one batch: xxhash64 over the digest so far and the batch's
// header, which holds the payload's CRC. The digest of no batch is 0.
func Chain(d storage.Digest, header []byte) storage.Digest {
	var b [8 + batch.HeaderSize]byte
	binary.LittleEndian.PutUint64(b[:], uint64(d))
	copy(b[8:], header[:batch.HeaderSize])
	return storage.Digest(xxhash.Sum64(b[:]))
}

// Summary accumulates a segment's footer as batches are added. It depends only on the header and
// the batches. Index is append-only, so a copy stays valid while the original grows.
type Summary struct {
	Base        storage.Offset
	End         storage.End
	Pos         int64 // length of header and batches
	Digest      storage.Digest
	Batches     uint64
	DataRecords uint64 // without control batches
	FirstAppend storage.Time
	LastAppend  storage.Time
	MinTime     storage.Time // of the batches' first producer times
	MaxTime     storage.Time
	Index       []IndexEntry
	HeaderBytes int64
	// Sparse means that there are sparse batches, whose records can be older than the index says.
	Sparse bool
	// Transactional means that a transaction has published one of the batches. It is never set in
	// format version 1.
	Transactional bool

	indexesTimes bool
	lastMax      storage.Time // the highest timestamp since the last index entry
}

// NewSummary returns the summary of a segment without batches.
func NewSummary(h Header, headerBytes int) Summary {
	return Summary{
		Base: h.Base, End: storage.EndBefore(h.Base), Pos: int64(headerBytes), HeaderBytes: int64(headerBytes),
		indexesTimes: h.IndexesTimes,
	}
}

// Add counts the batch whose decoded header is h and whose encoded header begins raw. It fails with
// storage.ErrGap if the batch does not begin at the end.
func (t *Summary) Add(h *batch.Header, raw []byte) error {
	if h.Base != t.End.Next() {
		return fmt.Errorf("batch at offset %d, end is %d: %w", h.Base, t.End, storage.ErrGap)
	}
	// The first batch that starts in each step of the file gets an index entry. This depends only
	// on the batches, so all replicas compute the same footer.
	if t.Batches == 0 || t.Index[len(t.Index)-1].Pos/indexStep != t.Pos/indexStep {
		t.Index = append(t.Index, IndexEntry{Pos: t.Pos, Offset: h.Base, Time: h.AppendTime, previousMax: t.lastMax})
		if t.indexesTimes {
			t.lastMax = timeindex.None
		}
	}
	hasRecords := (h.HasData() && h.Stored() > 0) || h.IsShadow()
	if t.indexesTimes && hasRecords {
		t.lastMax = max(t.lastMax, h.MaxTime)
	}
	if t.Batches == 0 {
		t.FirstAppend = h.AppendTime
		t.MinTime = h.FirstTime
		t.MaxTime = h.MaxTime
	}
	t.LastAppend = h.AppendTime
	t.MinTime, t.MaxTime = min(t.MinTime, h.FirstTime), max(t.MaxTime, h.MaxTime)
	t.Batches++
	if h.HasData() {
		t.DataRecords += uint64(h.Stored())
	}
	t.Sparse = t.Sparse || h.Kind == batch.KindSparse
	t.Transactional = t.Transactional || (t.indexesTimes && producers.IsLane(h.Producer))
	t.End = h.End()
	t.Pos += int64(h.Size())
	t.Digest = Chain(t.Digest, raw)
	return nil
}

// markAt returns the bound of the batches from an index entry to the next.
func (t *Summary) markAt(i int) timeindex.Mark {
	if i+1 == len(t.Index) {
		return timeindex.Mark{End: t.End, Max: t.lastMax}
	}
	return timeindex.Mark{End: storage.EndBefore(t.Index[i+1].Offset), Max: t.Index[i+1].previousMax}
}

// Times returns the timestamp index. In format version 1, it has one mark for the whole segment.
func (t *Summary) Times() (marks timeindex.Marks) {
	if !t.indexesTimes {
		return timeindex.Marks{{End: t.End, Max: t.MaxTime}}
	}
	entriesPerMark := len(t.Index)/maxMarks + 1
	for i := range t.Index {
		next := t.markAt(i)
		if i%entriesPerMark == 0 {
			marks = append(marks, next)
		}
		last := &marks[len(marks)-1]
		*last = timeindex.Mark{End: next.End, Max: max(last.Max, next.Max)}
	}
	return marks
}

// IndexesTimes returns Header.IndexesTimes for a footer's length. The metadata has that length, so
// an object with a corrupt header and footer can still be rebuilt exactly.
func IndexesTimes(footerBytes int64) bool { return footerBytes%8 == timesPadding }

func measureFooter(entries int, indexesTimes bool) int {
	n := footerFixed + entries*indexEntry + trailerBytes
	if indexesTimes {
		n += entries*timeEntry + timesPadding
	}
	return n
}

// Footer returns the footer of the segment as it stands.
func (t *Summary) Footer() []byte {
	total := measureFooter(len(t.Index), t.indexesTimes)
	le := binary.LittleEndian
	b := make([]byte, footerFixed, total)
	le.PutUint64(b, footerMagic)
	le.PutUint16(b[8:], chooseVersion(t.indexesTimes))
	if t.Sparse {
		b[10] = 1
	}
	if t.Transactional {
		b[11] = 1
	}
	le.PutUint32(b[12:], uint32(len(t.Index)))
	le.PutUint64(b[16:], uint64(t.End))
	le.PutUint64(b[24:], uint64(t.Pos))
	le.PutUint64(b[32:], uint64(t.Digest))
	le.PutUint64(b[40:], t.Batches)
	le.PutUint64(b[48:], t.DataRecords)
	le.PutUint64(b[56:], uint64(t.FirstAppend))
	le.PutUint64(b[64:], uint64(t.LastAppend))
	le.PutUint64(b[72:], uint64(t.MinTime))
	le.PutUint64(b[80:], uint64(t.MaxTime))
	le.PutUint64(b[88:], uint64(t.Base))
	for _, e := range t.Index {
		b = le.AppendUint64(b, uint64(e.Pos))
		b = le.AppendUint64(b, uint64(e.Offset))
		b = le.AppendUint64(b, uint64(e.Time))
	}
	if t.indexesTimes {
		for i := range t.Index {
			b = le.AppendUint64(b, uint64(t.markAt(i).Max))
		}
		b = le.AppendUint32(b, 0)
	}
	b = le.AppendUint32(b, uint32(total))
	b = le.AppendUint32(b, crc32.Checksum(b, castagnoli))
	return le.AppendUint64(b, trailerMagic)
}

// FooterLength reads the length of the footer from the last 16 bytes of a file.
func FooterLength(trailer []byte) (int, error) {
	le := binary.LittleEndian
	if len(trailer) != trailerBytes || le.Uint64(trailer[8:]) != trailerMagic {
		return 0, fmt.Errorf("no segment footer: %w", storage.ErrCorrupt)
	}
	n := int(le.Uint32(trailer))
	if n < footerFixed+trailerBytes || n > measureFooter(maxIndex, true) {
		return 0, fmt.Errorf("segment footer of %d bytes: %w", n, storage.ErrCorrupt)
	}
	return n, nil
}

// ParseFooter reads a complete footer. Errors: storage.ErrCorrupt, storage.ErrNewerFormat.
func ParseFooter(b []byte, headerBytes int64) (Summary, error) {
	corrupt := func(reason string) (Summary, error) {
		return Summary{}, fmt.Errorf("segment footer: %s: %w", reason, storage.ErrCorrupt)
	}
	if len(b) < footerFixed+trailerBytes {
		return corrupt("truncated")
	}
	le := binary.LittleEndian
	n, err := FooterLength(b[len(b)-trailerBytes:])
	if err != nil {
		return Summary{}, err
	}
	if n != len(b) || le.Uint32(b[n-12:]) != crc32.Checksum(b[:n-12], castagnoli) || le.Uint64(b) != footerMagic {
		return corrupt("CRC")
	}
	// The version is checked after the CRC, so that a bit flip is reported as corruption and not as
	// a newer format.
	version := le.Uint16(b[8:])
	if version > formatVersion {
		return Summary{}, fmt.Errorf("segment footer format %d, this build supports %d: %w",
			version, formatVersion, storage.ErrNewerFormat)
	}
	count := int(le.Uint32(b[12:]))
	indexesTimes := version == timesVersion
	sparseFlag, transactionalFlag := b[10], b[11]
	// Version 1 has neither the transactional flag nor the padding.
	areFlagsValid := sparseFlag <= 1 && (transactionalFlag == 0 || (transactionalFlag == 1 && indexesTimes))
	isPadded := le.Uint32(b[n-trailerBytes-timesPadding:]) == 0
	if version == 0 || !areFlagsValid || (indexesTimes && !isPadded) {
		return corrupt("reserved bytes")
	}
	if n != measureFooter(count, indexesTimes) {
		return corrupt("index length")
	}
	t := Summary{
		End: storage.End(le.Uint64(b[16:])), Pos: int64(le.Uint64(b[24:])), Digest: storage.Digest(le.Uint64(b[32:])),
		Batches: le.Uint64(b[40:]), DataRecords: le.Uint64(b[48:]),
		FirstAppend: storage.Time(le.Uint64(b[56:])), LastAppend: storage.Time(le.Uint64(b[64:])),
		MinTime: storage.Time(le.Uint64(b[72:])), MaxTime: storage.Time(le.Uint64(b[80:])),
		Base: storage.Offset(le.Uint64(b[88:])), HeaderBytes: headerBytes,
		Index: make([]IndexEntry, count), indexesTimes: indexesTimes,
		Sparse: sparseFlag == 1, Transactional: transactionalFlag == 1,
	}
	for i := range t.Index {
		e := b[footerFixed+i*indexEntry:]
		t.Index[i] = IndexEntry{
			int64(le.Uint64(e)), storage.Offset(le.Uint64(e[8:])), storage.Time(le.Uint64(e[16:])), t.lastMax,
		}
		if indexesTimes {
			t.lastMax = storage.Time(le.Uint64(b[footerFixed+count*indexEntry+i*timeEntry:]))
		}
		// Seek relies on a sorted index whose entries point at batches.
		entry := t.Index[i]
		isWithinData := entry.Pos >= headerBytes && entry.Pos < t.Pos
		isAscending := i == 0 || (entry.Pos > t.Index[i-1].Pos && entry.Offset > t.Index[i-1].Offset)
		if !isWithinData || !isAscending {
			return corrupt("index order")
		}
	}
	if t.End < storage.EndBefore(t.Base) || t.Pos < headerBytes || (count == 0) != (t.Batches == 0) {
		return corrupt("counts")
	}
	return t, nil
}

// Seek returns where to begin reading for the record at o: the last indexed batch that begins at or
// before it, or the first batch.
func (t *Summary) Seek(o storage.Offset) IndexEntry {
	lo, hi := 0, len(t.Index)
	for lo < hi {
		if m := (lo + hi) / 2; t.Index[m].Offset <= o {
			lo = m + 1
		} else {
			hi = m
		}
	}
	if lo == 0 {
		return IndexEntry{Pos: t.HeaderBytes, Offset: t.Base, Time: t.FirstAppend}
	}
	return t.Index[lo-1]
}

// SeekTime returns where to begin reading for the first batch appended at or after at: append times
// never fall within a segment.
func (t *Summary) SeekTime(at storage.Time) IndexEntry {
	lo, hi := 0, len(t.Index)
	for lo < hi {
		if m := (lo + hi) / 2; t.Index[m].Time < at {
			lo = m + 1
		} else {
			hi = m
		}
	}
	if lo == 0 {
		return IndexEntry{Pos: t.HeaderBytes, Offset: t.Base, Time: t.FirstAppend}
	}
	return t.Index[lo-1]
}
