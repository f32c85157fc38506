package transaction

import (
	"context"
	"fmt"
	"slices"

	"github.com/malachilog/malachi/internal/core/partition"
	"github.com/malachilog/malachi/internal/sizes"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/storage/producers"
)

// A publication cuts the staged batches into rounds. A round appends one batch to each destination,
// and ends before the next begins. The batches have the lane as their producer, and the commit's
// number and the round as their sequence, so a range drops those that a successor repeats.
//
// All brokers must cut the same rounds, so the constants are frozen with the feature level.
const (
	roundBytes   = 4 << 20
	roundRecords = 1 << 16
	roundBits    = 24
	maxNumber    = 1<<(64-roundBits) - 1
)

// maxRoundBytes is roundBytes, except in the simulated cluster.
var maxRoundBytes = sizes.Get("transaction.round-bytes", roundBytes)

// Staged is a batch in the staging topic.
type Staged struct {
	Header batch.Header
	Data   []byte
}

// Output is the batch of a round for one destination.
type Output struct {
	*Target
	Partition int32
	Data      []byte
}

// Log is what a Publication needs of its broker.
type Log interface {
	// ReadStaged returns at least one batch, starting with the one at an offset. It fails at a gap.
	ReadStaged(ctx context.Context, id storage.RangeID, from storage.Offset) ([]Staged, error)
	// Reserve accounts for memory until the next Append, or the next error.
	Reserve(bytes int) error
	// Append returns when all batches are stored, except those of deleted topics.
	Append(context.Context, []Output) error
	// StorePositions stores a commit's positions in one topic, unless that was done before.
	StorePositions(ctx context.Context, committing *Record, positions []Position) error
}

// Publication copies the records of a committing transaction to their topics, and then stores its
// positions. It is not safe for concurrent use.
type Publication struct {
	record Record
	// maxBytes is roundBytes, except in tests.
	maxBytes int

	round uint64
	next  storage.Offset // where that round starts

	// A Kafka batch is staged twice if the staging partition has forgotten its producer.
	scanned storage.Offset
	seen    map[Destination][]sequences
	repeats map[storage.Offset]bool
}

// sequences are consecutive Kafka sequences, which can wrap.
type sequences struct{ first, count uint64 }

// NewPublication returns the publication of a committing record, from its start.
func NewPublication(r Record) *Publication {
	return &Publication{
		record: r, maxBytes: maxRoundBytes, next: r.Span.Start,
		seen: map[Destination][]sequences{}, repeats: map[storage.Offset]bool{},
	}
}

func (p *Publication) run(ctx context.Context, log Log) error {
	// A round must be stored completely before the next begins. A range keeps only the highest
	// sequence of a lane, so it would drop a late batch of an earlier round as a duplicate
	// (INV-X2).
	for p.next < p.record.Span.End {
		outputs, next, err := p.cutRound(ctx, log)
		if err == nil {
			err = log.Append(ctx, outputs)
		}
		if err != nil {
			return err
		}
		p.round, p.next = p.round+1, next
	}
	// Store the positions only after all records, so that a group never advances past input whose
	// output is missing. Each call covers one topic.
	for rest := slices.Clone(p.record.Positions); len(rest) > 0; {
		topic := rest[0].Topic
		isOtherTopic := func(o Position) bool { return o.Topic != topic }
		if err := log.StorePositions(ctx, &p.record, slices.DeleteFunc(slices.Clone(rest), isOtherTopic)); err != nil {
			return err
		}
		rest = slices.DeleteFunc(rest, func(o Position) bool { return !isOtherTopic(o) })
	}
	return nil
}

// round collects the records of one round.
type round struct {
	parts          []*part
	byDestination  map[Destination]*part
	bytes, records int
	decoder        batch.Decoder
	record         batch.Record
}

// part is the records of a round for one destination.
type part struct {
	batch.Builder
	// verbatim has the records instead, as long as it has taken every staged batch.
	verbatim batch.VerbatimBuilder
	to       Destination
	codec    batch.Codec
}

func (p *part) build(o batch.Options) ([]byte, error) {
	if p.verbatim.Records() > 0 {
		return p.verbatim.Build(o, o.Slice.First())
	}
	return p.View(new([]byte), o)
}

// cutRound returns the batches of the current round, and where the next one starts. The rounds
// depend on the staged batches alone. In particular, those of a deleted topic count too.
func (p *Publication) cutRound(ctx context.Context, log Log) (_ []Output, next storage.Offset, err error) {
	r, current := &p.record, round{byDestination: map[Destination]*part{}}
	options := batch.Options{
		Producer: producers.LaneID(r.Commit.Generation, r.Commit.Lane), Sequence: r.Commit.Number<<roundBits | p.round,
	}
	if p.round>>roundBits > 0 {
		return nil, 0, fmt.Errorf("the transaction has too many rounds: %w", storage.ErrTooLarge)
	}
	var page []Staged
	for next = p.next; next < r.Span.End; page = page[1:] {
		if len(page) == 0 {
			if page, err = log.ReadStaged(ctx, r.Span.Range, next); err != nil {
				return nil, 0, err
			}
		}
		h := &page[0].Header
		// A gap may have held batches of this transaction, so the publication must not skip it.
		if h.Base != next || h.Kind == batch.KindLost {
			return nil, 0, fmt.Errorf("at offset %d: %w", next, ErrStagingLost)
		}
		// The span also has the batches of other transactions that share the staging partition.
		if to, isOurs := r.findDestination(h); isOurs && !p.isRepeat(to, h) {
			exceedsBytes := current.bytes+int(h.PlainBytes) > p.maxBytes
			exceedsRecords := current.records+int(h.Records) > roundRecords
			// A round always takes its first batch, however large that is.
			if current.records > 0 && (exceedsBytes || exceedsRecords) {
				break
			}
			if err := log.Reserve(3 * int(h.PlainBytes)); err != nil { // decoded, collected and encoded
				return nil, 0, err
			}
			// Records without a key must go to the same range when the round is repeated.
			keyless := batch.KeylessPosition(options.Producer, options.Sequence)
			if err := current.add(to, page[0], keyless); err != nil {
				return nil, 0, fmt.Errorf("staged batch at offset %d: %w", next, err)
			}
		}
		next = h.End().Next()
	}
	outputs, err := current.build(r, options)
	return outputs, next, err
}

// isRepeat reports whether an earlier batch in the span has the same sequence.
func (p *Publication) isRepeat(to Destination, h *batch.Header) bool {
	// A batch is examined again if it starts the next round, or if its round is retried. It must
	// get the same result then, instead of matching its own sequence.
	if !h.Kafka || h.Base < p.scanned {
		return p.repeats[h.Base]
	}
	p.scanned = h.Base + 1
	seen := p.seen[to]
	for i := range seen {
		switch ahead := (h.Sequence - seen[i].first) & sequenceMask; {
		case ahead < seen[i].count:
			p.repeats[h.Base] = true
			return true
		case ahead == seen[i].count && i == len(seen)-1:
			seen[i].count += uint64(h.Records)
			return false
		}
	}
	p.seen[to] = append(seen, sequences{h.Sequence, uint64(h.Records)})
	return false
}

func (c *round) add(to Destination, b Staged, keyless storage.Position) error {
	into := c.byDestination[to]
	if into == nil {
		into = &part{to: to}
		c.byDestination[to], c.parts = into, append(c.parts, into)
	}
	into.codec = max(into.codec, b.Header.Codec)
	c.bytes, c.records = c.bytes+int(b.Header.PlainBytes), c.records+int(b.Header.Records)
	if to.Partition != ByKey && into.Records() == 0 && into.verbatim.AddBatch(b.Data) {
		return nil
	}
	// A round has one batch for each destination, so the earlier records must be rebuilt too.
	if into.verbatim.Records() > 0 {
		earlier, err := into.verbatim.Build(batch.Options{Pinned: true}, keyless)
		if err == nil {
			err = c.addRecords(into, earlier, keyless)
		}
		if err != nil {
			return err
		}
	}
	return c.addRecords(into, b.Data, keyless)
}

func (c *round) addRecords(into *part, data []byte, keyless storage.Position) error {
	h, _ := c.decoder.Open(data) // Err reports a failure
	into.Grow(int(h.PlainBytes))
	for c.decoder.Next(&c.record) {
		if err := into.Add(&c.record, keyless); err != nil {
			return err
		}
	}
	return c.decoder.Err()
}

func (c *round) build(r *Record, options batch.Options) (outputs []Output, _ error) {
	for _, part := range c.parts {
		o := options
		o.Codec = part.codec
		if part.to.Partition != ByKey {
			// The epoch keeps the record IDs of two partitions apart. A lane's range ignores it.
			o.Pinned, o.Slice, o.Epoch = true, partition.WidestSlice(part.to.Partition), uint32(part.to.Partition)
		}
		data, err := part.build(o)
		if err != nil {
			return nil, err
		}
		outputs = append(outputs, Output{r.FindTarget(part.to.Topic), part.to.Partition, data})
	}
	return outputs, nil
}
