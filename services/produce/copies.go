package produce

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/malachilog/malachi/internal/core/partition"
	"github.com/malachilog/malachi/internal/core/space"
	parts "github.com/malachilog/malachi/internal/each"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
)

// copyBlockedTimeout is how long a copy waits for a blocked range. The copier's other partitions
// wait for the same response, and it retries this one by itself.
const copyBlockedTimeout = 2 * time.Second

// Copy is a batch for a partition of a mirror. The primary can keep and change Data.
type Copy struct {
	Topic     *metadata.Topic
	Partition int32
	// Data has passed batch.CheckCopied, which has returned Header.
	Data   []byte
	Header batch.Header
}

// AppendCopies stores batches in mirrors, and returns the error of each. Those of one partition are
// appended in order, and each only at the partition's next offset.
func (s *Service) AppendCopies(ctx context.Context, copies []Copy) []error {
	ctx, cancel := context.WithTimeout(ctx, defaultDeadline)
	defer cancel()
	began, errs := time.Now(), make([]error, len(copies))
	writes, calls := make([]*write, len(copies)), []*call(nil)
	byRange := map[storage.RangeID][]*write{}
	for i := range copies {
		writes[i], errs[i] = placeCopy(i, &copies[i])
		if errs[i] == nil {
			byRange[writes[i].rangeID] = append(byRange[writes[i].rangeID], writes[i])
		}
	}
	for i, w := range writes {
		if w == nil || byRange[w.rangeID][0] != w {
			continue
		}
		c := newCall(s, copies[i].Topic, byRange[w.rangeID], true)
		c.claim, c.waitUntil, c.checkRange = space.Copied, began.Add(copyBlockedTimeout), requireRange(w.rangeID)
		calls = append(calls, c)
		// Only the first batch of each range is sent now, so that no range waits for another.
		c.sharesGoroutine = true
		c.sendWrite(ctx, w)
		c.sharesGoroutine = false
	}
	s.deps.Flush()
	parts.Run(len(calls), maxDetached, func(i int) {
		calls[i].sendRound(ctx, calls[i].firstRound[1:])
		calls[i].finish(ctx)
	})
	for i, w := range writes {
		if w == nil {
			continue
		}
		errs[i] = w.err
		if s.deps.Observe != nil {
			records := int(w.header.Stored())
			s.deps.Observe(copies[i].Topic.UID, records, len(w.data), nameOutcome(w.err), time.Since(began))
		}
	}
	return errs
}

// placeCopy converts the Kafka offsets of a batch to those of its partition's last range.
func placeCopy(index int, c *Copy) (*write, error) {
	r := c.Topic.RangeAt(partition.PositionOf(c.Partition))
	if r == nil || !r.Partition.Copied || r.Partition.Number != c.Partition {
		return nil, fmt.Errorf("topic %s copies no partition %d: %w", c.Topic.Name, c.Partition, storage.ErrConflict)
	}
	if int64(c.Header.Base) < r.Partition.Base || int64(c.Header.End()) >= partition.MaxOffset/2 {
		return nil, fmt.Errorf("the batch does not begin at the partition's next offset, or ends past 2^61: %w",
			storage.ErrConflict)
	}
	w := &write{index: index, header: c.Header, data: c.Data, rangeID: r.ID}
	batch.Relocate(w.data, &w.header, c.Header.Base-storage.Offset(r.Partition.Base), r.Slice)
	return w, nil
}

// requireRange keeps a batch in the range whose offsets it has.
func requireRange(id storage.RangeID) func(*metadata.Topic, *metadata.Range) error {
	return func(t *metadata.Topic, r *metadata.Range) error {
		if r.ID != id {
			return fmt.Errorf("the ranges of topic %s have changed: %w", t.Name, storage.ErrStaleRoute)
		}
		return nil
	}
}

// lateProducer names the producer of a partition's late records. It is not UTF-8, unlike the name
// of a client's producer.
const lateProducer = "\xfflate/%d"

// AppendLate appends the records of a copy that are before end to their partition of a promoted
// topic, and counts them. Like copied records, they are not validated. A repeated call stores
// nothing twice, within the limits of an idempotent producer.
func (s *Service) AppendLate(ctx context.Context, c Copy, end int64) (records int, _ error) {
	ctx, cancel := context.WithTimeout(ctx, defaultDeadline)
	defer cancel()
	options := batch.Options{
		Codec: c.Header.Codec, Pinned: true, Slice: partition.WidestSlice(c.Partition),
		Producer: deriveID(fmt.Sprintf(lateProducer, c.Partition)), Sequence: uint64(end),
	}
	var b batch.Builder
	var d batch.Decoder
	_, _ = d.Open(c.Data) // it has been checked
	for r := new(batch.Record); d.Next(r) && int64(d.Offset()) < end; {
		if err := b.Add(r, batch.KeylessPosition(options.Producer, options.Sequence)); err != nil {
			return 0, err
		}
	}
	if b.Records() == 0 {
		return 0, nil
	}
	w, err := buildWrite(&b, options)
	if err != nil {
		return 0, err
	}
	call := newCall(s, c.Topic, []*write{w}, true)
	call.claim = space.Plain
	call.run(ctx)
	// A batch with a higher end is stored, and no batch begins past a record that is missing.
	if _, isSuperseded := errors.AsType[*storage.SupersededError](w.err); isSuperseded {
		return b.Records(), nil
	}
	return b.Records(), requireAllStored([]*write{w}, w.state != rejected)
}

// findWritable is findTopic for a write. It refuses a mirror, unless that has just been promoted.
func (s *Service) findWritable(ctx context.Context, name string) (*metadata.Topic, error) {
	t, err := s.findTopic(ctx, name)
	if err != nil || !t.IsMirror() {
		return t, err
	}
	t, err = s.deps.Topics.ReadTopic(ctx, name)
	if err != nil {
		return nil, err
	}
	return t, t.CheckNotMirror()
}
