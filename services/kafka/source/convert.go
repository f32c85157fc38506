package source

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"runtime"
	"slices"

	"github.com/cespare/xxhash/v2"
	"github.com/klauspost/compress/zstd"
	"github.com/twmb/franz-go/pkg/kbin"

	"github.com/malachilog/malachi/internal/core/mirror/copier"
	"github.com/malachilog/malachi/services/api/rpc/decompress"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
)

const (
	// targetBytes is the size at which a sparse batch ends, before compression.
	targetBytes = 512 << 10
	// MaxConverters bounds the pages that are converted at a time, and so the memory of that work.
	MaxConverters = 4
	// maxGrowth and spareBytes bound the batches that are made of a page, which can compress less
	// well than the source's. The rest of the page is fetched again.
	maxGrowth, spareBytes = 2, 4 << 10
)

// Batch is a sparse batch for a mirror.
type Batch struct {
	Data []byte
	// PlainBytes is its size before compression.
	PlainBytes int
	// From is its first offset.
	From int64
}

// Converted is a page in the mirror's format.
type Converted struct {
	// Fetched lacks only Sent.
	Fetched copier.Fetched
	// Batches cover the offsets from the step's From to Fetched.End.
	Batches []Batch
	Records int
	// Clamped counts the records whose timestamps were outside the years 1970 to 2262.
	Clamped int
	// Refusal is the cause of Fetched.IsRefused. It has no record data.
	Refusal error
	// Skipped are the offsets that were left out as the step allows.
	Skipped []copier.Span
}

// Converters decodes pages. It is safe for concurrent use.
type Converters struct {
	idle     chan *converter
	large    chan struct{}
	decoders decompress.Pool
}

// NewConverters allocates no buffer until one is needed.
func NewConverters() *Converters {
	n := min(runtime.GOMAXPROCS(0), MaxConverters)
	pool := &Converters{idle: make(chan *converter, n), large: make(chan struct{}, 1)}
	// Each decoder keeps its window, so there are no more than can be in use.
	all := decompress.NewPool()
	pool.decoders = make(decompress.Pool, n)
	for range min(n, cap(all)) {
		pool.decoders <- <-all
	}
	for range n {
		pool.idle <- &converter{pool: pool}
	}
	return pool
}

// converter decodes one page at a time.
type converter struct {
	pool    *Converters
	buffer  []byte
	builder batch.SparseBuilder
	built   []byte        // for the builder's output
	wide    *zstd.Decoder // for decodeWide; nil until it is needed
}

// forEachRecord visits the records of a batch while visit returns true. Each is valid only during
// its visit.
func (c *converter) forEachRecord(b *kafkaBatch, now storage.Time, visit func(r *record, isLast bool) bool) error {
	if b.err != nil || b.isUnused {
		return b.err
	}
	plain, release, err := c.decompress(b)
	defer release()
	if err != nil {
		return err
	}
	if b.Magic < currentMagic {
		return forEachMessage(b, plain, now, visit)
	}
	in, previous := kbin.Reader{Src: plain}, int64(-1)
	var r record
	for i := range b.NumRecords {
		if err := r.decode(&in, b, now); err != nil {
			return err
		}
		if r.offset <= previous {
			return errMalformed
		}
		previous = r.offset
		if !visit(&r, i == b.NumRecords-1) {
			break
		}
	}
	return nil
}

// Convert makes sparse batches of a page that was fetched for a step. Markers, and aborted and
// compacted records, become unused offsets. The result shares no memory with the page.
func (pool *Converters) Convert(page *Page, partition int32, step copier.Step, now storage.Time) Converted {
	out := Converted{Fetched: copier.Fetched{
		IsReconnected: page.IsReconnected, Bounds: page.Bounds, End: step.Offset(),
		Found: copier.NoMark, Last: copier.NoMark,
	}}
	if page.Bytes() == 0 {
		return out
	}
	c := <-pool.idle // it is held only for CPU work
	defer func() { pool.idle <- c }()
	c.builder.Reset()
	w := &writer{
		Converted: out, builder: &c.builder, built: c.built, partition: partition, step: step, base: step.From,
		maxBytes: maxGrowth*page.Bytes() + spareBytes,
		verbatim: batch.VerbatimBuilder{RefusesLarge: true}, // such a record gets a batch of its own
	}
	page.forEachBatch(func(b *kafkaBatch) bool {
		if b.end <= w.Fetched.End {
			return true
		}
		if checked := step.Check.Offset; b.hadNoRecord && b.FirstOffset <= checked && checked < b.end {
			w.Fetched.Found = copier.Mark{Offset: checked} // no compaction or erasure explains this
		}
		err := c.forEachRecord(b, now, func(r *record, isLast bool) bool { return w.add(r, b, isLast) })
		if err != nil && b.end > step.From {
			w.refuse(copier.Span{From: max(b.FirstOffset, w.Fetched.End, step.From), To: b.end}, err)
		}
		if w.Refusal != nil || w.isCut {
			return false
		}
		w.Fetched.End = b.end
		return w.bytes+w.builder.Bytes()/storedShare(w.codec) <= w.maxBytes
	})
	w.flush(w.Fetched.End)
	c.built = w.built
	if w.hasLarge {
		c.builder, c.built = batch.SparseBuilder{}, nil // frees the buffers
	}
	return w.Converted
}

// storedShare guesses by how much a codec shrinks records that are not yet compressed.
func storedShare(codec batch.Codec) int {
	if codec == batch.CodecS2 || codec == batch.CodecZstd {
		return 16
	}
	return 1
}

// writer builds the batches of one page.
type writer struct {
	Converted
	builder   *batch.SparseBuilder
	built     []byte
	partition int32
	step      copier.Step
	maxBytes  int

	// The open batch is either in builder or in verbatim.
	verbatim    batch.VerbatimBuilder
	verbatimEnd int64 // the offset after the last Kafka batch that verbatim has taken

	base     int64 // of the open batch
	codec    batch.Codec
	bytes    int
	hasLarge bool
	isCut    bool // the conversion has ended within a Kafka batch
}

// add reports whether the conversion goes on.
func (w *writer) add(r *record, from *kafkaBatch, isLast bool) bool {
	if r.offset == w.step.Check.Offset {
		w.Fetched.Found = MarkRecord(&r.Record, r.offset, r.millis)
	}
	if r.offset < max(w.step.From, w.Fetched.End) {
		return true
	}
	if r.offset == from.FirstOffset {
		w.storeVerbatim(from)
	}
	isStored := r.offset < w.verbatimEnd
	err := r.err
	if err == nil && !isStored {
		err = w.store(r, from)
	}
	if err != nil {
		w.refuse(copier.Span{From: r.offset, To: r.offset + 1}, err)
		return w.Refusal == nil
	}
	w.Records++
	if r.isClamped {
		w.Clamped++
		w.Fetched.HasClamped = true
	}
	w.Fetched.End = r.offset + 1
	// One Kafka batch alone can exceed the limit by far. The next fetch returns it again.
	w.isCut = !isLast && !isStored && w.bytes > w.maxBytes
	if isLast || w.isCut { // a digest of every record would slow the copy; an earlier mark is valid too
		w.Fetched.Last = MarkRecord(&r.Record, r.offset, r.millis)
	}
	return !w.isCut
}

// storeVerbatim stores a whole Kafka batch unchanged, if it can.
func (w *writer) storeVerbatim(b *kafkaBatch) {
	hasOwnTimes, hasAllOffsets := b.Attributes&flagAppendTime == 0, int64(b.NumRecords) == b.end-b.FirstOffset
	if b.plain == nil || b.Magic != currentMagic || !hasOwnTimes || !hasAllOffsets {
		return
	}
	isFull := w.verbatim.Records() > 0 && w.verbatim.Bytes()+len(b.plain) > targetBytes
	if isFull || b.end-w.base > batch.MaxSpan {
		w.flush(b.FirstOffset)
	}
	base := w.base
	if w.builder.Records() > 0 { // their batch ends here, but only if this one is taken
		base = b.FirstOffset
	}
	section := batch.Section{
		Offset: uint32(b.FirstOffset - base), Records: uint32(b.NumRecords), BaseMillis: b.FirstTimestamp,
		Codec: b.codec(), Data: b.Records,
	}
	if w.verbatim.Add(section, b.plain) {
		w.flush(base)
		w.verbatimEnd = b.end
	}
}

func (w *writer) store(r *record, from *kafkaBatch) error {
	isFull := w.builder.Records() > 0 && w.builder.Bytes()+r.Bytes() > targetBytes
	if isFull || w.verbatim.Records() > 0 || r.IsLarge() || r.offset-w.base >= batch.MaxSpan {
		w.flush(r.offset)
	}
	err := w.builder.AddCopied(&r.Record, w.partition, storage.Offset(r.offset))
	if errors.Is(err, batch.ErrFull) {
		w.flush(r.offset)
		err = w.builder.AddCopied(&r.Record, w.partition, storage.Offset(r.offset))
	}
	if err != nil {
		return err
	}
	if codec := batch.CodecLike(from.codec()); codec != batch.CodecNone {
		w.codec = codec
	}
	w.hasLarge = w.hasLarge || r.Bytes() > targetBytes
	if r.IsLarge() { // older clients cannot read its batch
		w.flush(r.offset + 1)
	}
	return nil
}

// refuse ends the conversion before a span, unless the step skips it.
func (w *writer) refuse(span copier.Span, cause error) {
	if slices.Contains(w.step.Skips, span.From) {
		w.Skipped, w.Fetched.End = append(w.Skipped, span), span.To
		return
	}
	w.Refusal, w.Fetched.IsRefused, w.Fetched.End = cause, true, span.From
}

// flush builds the batches up to end. All records in the builder are within MaxSpan of the base.
func (w *writer) flush(end int64) {
	for w.base < end {
		next := w.base + min(end-w.base, batch.MaxSpan)
		built, err := w.build(next)
		if err != nil {
			panic(fmt.Sprintf("source: the span %d to %d of checked records is invalid: %v", w.base, next, err))
		}
		w.Batches = append(w.Batches, built)
		w.bytes += len(built.Data)
		w.builder.Reset()
		w.base, w.codec = next, batch.CodecNone
	}
}

// build returns the open batch. The builders have spare room, which a waiting batch must not keep.
func (w *writer) build(end int64) (_ Batch, err error) {
	base := storage.Offset(w.base)
	if w.verbatimEnd > w.base {
		plain := w.verbatim.Bytes()
		data, err := w.verbatim.BuildCopied(w.partition, base, uint32(end-w.base))
		return Batch{bytes.Clone(data), plain, w.base}, err
	}
	w.built, err = w.builder.Build(w.built[:0], batch.SparseOptions{Base: base, End: storage.End(end), Codec: w.codec})
	return Batch{bytes.Clone(w.built), w.builder.Bytes(), w.base}, err
}

// BuildUnused returns the empty batches that cover a span.
func BuildUnused(span copier.Span) []Batch {
	w := writer{builder: new(batch.SparseBuilder), base: span.From}
	w.flush(span.To)
	return w.Batches
}

// Join returns one batch for a span that consecutive batches cover. It fails if the records do not
// fit in one.
func Join(batches []Batch, partition int32, span copier.Span) (Batch, error) {
	w := writer{builder: new(batch.SparseBuilder), base: span.From}
	var d batch.Decoder
	for _, b := range batches {
		h, err := d.Open(b.Data)
		for r := new(batch.Record); err == nil && d.Next(r) && int64(d.Offset()) < span.To; {
			err = w.builder.AddCopied(r, partition, d.Offset())
		}
		if err = cmp.Or(err, d.Err()); err != nil {
			return Batch{}, fmt.Errorf("join the offsets %d to %d: %w", span.From, span.To-1, err)
		}
		w.codec = cmp.Or(w.codec, h.Codec)
	}
	return w.build(span.To)
}

// Entry describes a record for a comparison.
type Entry struct {
	copier.Mark
	// Key is a digest of the key.
	Key         uint64
	IsTombstone bool
}

// DescribeRecord returns the entry of a record of either side.
func DescribeRecord(r *batch.Record, offset, millis int64) Entry {
	return Entry{MarkRecord(r, offset, millis), xxhash.Sum64(r.Key), r.Tombstone}
}

// maxEntries ends List early.
const maxEntries = 1 << 16

// List returns the committed records of a page from an offset on, and the offset at which to go on.
// It stops before a batch that cannot be read, and fails if that is the first.
func (pool *Converters) List(page *Page, from int64) (entries []Entry, next int64, failure error) {
	c := <-pool.idle
	defer func() { pool.idle <- c }()
	next = from
	page.forEachBatch(func(b *kafkaBatch) bool {
		if b.end <= next {
			return true
		}
		before, end := len(entries), b.end
		err := c.forEachRecord(b, 0, func(r *record, _ bool) bool {
			if r.offset >= from {
				entries = append(entries, DescribeRecord(&r.Record, r.offset, r.millis))
			}
			if len(entries) == maxEntries {
				end = r.offset + 1
			}
			return len(entries) < maxEntries
		})
		if err != nil {
			entries = entries[:before]
			if next == from {
				failure = fmt.Errorf("the source's batch at offset %d cannot be read: %w",
					max(b.FirstOffset, from), err)
			}
			return false
		}
		next = end
		return len(entries) < maxEntries
	})
	return entries, next, failure
}
