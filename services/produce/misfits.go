package produce

import (
	"context"
	"math"
	"slices"
	"sync/atomic"
	"time"

	"github.com/malachilog/malachi/internal/core/partition"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/produce/holders"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
)

const (
	// markTimeout limits the delay of the write that marks a topic. If that fails, a write repeats
	// it after markBackoff.
	markTimeout = time.Second
	markBackoff = time.Minute
	// examineTimeout limits the delay of the write that examines a topic's earlier keys.
	examineTimeout = 250 * time.Millisecond
	// maxObserved bounds Service.observed. A full map is emptied, which also drops deleted topics.
	maxObserved = 1 << 16
)

// observation is what this broker knows about a topic's keys in addition to the metadata.
type observation struct {
	layout partition.Topic
	// unstored has the partition.Misfits that could not be recorded yet.
	unstored atomic.Uint32
	// nextMark and nextExam are the times from which those steps may run again.
	nextMark, nextExam atomic.Int64
}

// findObservation returns nil if there is none for the topic's present layout.
func (s *Service) findObservation(t *metadata.Topic) *observation {
	if known, ok := s.observed.Load(t.UID); ok && known.(*observation).layout == t.Partitions.Layout() {
		return known.(*observation)
	}
	return nil
}

func (s *Service) ensureObservation(t *metadata.Topic) *observation {
	if o := s.findObservation(t); o != nil {
		return o
	}
	if s.observedCount.Add(1)%maxObserved == 0 {
		s.observed.Clear()
	}
	o := &observation{layout: t.Partitions.Layout()}
	s.observed.Store(t.UID, o) // a concurrent call can replace it, which only repeats a step
	return o
}

// claimStep reports whether a step is due, and then keeps other calls from it for markBackoff.
func (s *Service) claimStep(next *atomic.Int64) bool {
	due, now := next.Load(), s.deps.Now().UnixNano()
	return now >= due && next.CompareAndSwap(due, now+int64(markBackoff))
}

// observe returns a topic's partitioning with all misfits that this broker knows.
func (s *Service) observe(t *metadata.Topic) partition.Topic {
	p := t.Partitions
	if o := s.findObservation(t); o != nil {
		p.Misfits |= partition.Misfits(o.unstored.Load())
	}
	return p
}

func (s *Service) describeMisplaced(t *metadata.Topic) string {
	return s.observe(t).DescribeMisplaced(t.Name)
}

// NewKeyCheck returns the check for keys whose writer has chosen their partition. Pass its result
// to NoteMisfits.
func (s *Service) NewKeyCheck(t *metadata.Topic, now storage.Time) partition.Check {
	return s.observe(t).NewCheck(t.FewestInUse(now))
}

// NoteMisfits marks a topic with the partitioners that its keys contradict, which may be none. It
// never fails: during an outage, only this broker remembers them.
func (s *Service) NoteMisfits(ctx context.Context, t *metadata.Topic, found partition.Misfits) {
	found |= s.observe(t).Misfits
	if found == t.Partitions.Misfits {
		return
	}
	o := s.ensureObservation(t)
	isNew := found&^partition.Misfits(o.unstored.Or(uint32(found))) != 0
	if isNew && s.observe(t).HasMisplacedKeys() {
		s.warn(ctx, t, s.describeMisplaced(t))
	}
	if !s.claimStep(&o.nextMark) {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, markTimeout)
	defer cancel()
	if s.deps.AddMisfits(ctx, t, found) == nil {
		// The metadata now decides, so that naming a partitioner clears the mark everywhere.
		o.unstored.And(^uint32(found))
		o.nextMark.Store(0)
	}
}

// checkNamedKeys notes the misfits of native records that name their partition.
func (s *Service) checkNamedKeys(ctx context.Context, t *metadata.Topic, req *Request, writes []*write) {
	isPinned := func(w *write) bool { return w.header.Pinned }
	if req.named == nil && !slices.ContainsFunc(writes, isPinned) {
		return
	}
	check := s.NewKeyCheck(t, storage.Time(s.deps.Now().UnixNano()))
	if check == (partition.Check{}) {
		return
	}
	var d batch.Decoder
	for _, w := range writes {
		_, _ = d.Open(w.data) // parseRequest has checked it
		for i, r := int32(0), new(batch.Record); d.Next(r); i++ {
			switch named := req.namedPartition(w, i); {
			case r.Tombstone:
			case named != nil:
				check.Add(r.Key, *named)
			case w.header.Pinned:
				check.Add(r.Key, numberOf(&w.header))
			}
		}
	}
	s.NoteMisfits(ctx, t, check.Found)
}

// isExamDue reports whether examineEarlierKeys would read the topic.
func (s *Service) isExamDue(t *metadata.Topic) bool {
	if !t.Partitions.IsGuessed() || t.Partitions.Misfits != 0 {
		return false
	}
	o := s.findObservation(t)
	return o == nil || s.deps.Now().UnixNano() >= o.nextExam.Load()
}

// examineEarlierKeys applies the fit to stored keys, which have left no mark if a version before
// 0.7.0 wrote them. One success is enough. It returns t, or a copy with the misfits that it has
// found.
func (s *Service) examineEarlierKeys(ctx context.Context, ticket *admission.Ticket, t *metadata.Topic) *metadata.Topic {
	if !s.isExamDue(t) {
		return t
	}
	o := s.ensureObservation(t)
	if !s.claimStep(&o.nextExam) {
		return t
	}
	fit, err := s.holders.FindPartitioner(ctx, t, holders.Query{Owner: ticket.Owner(), Limit: examineTimeout})
	var found partition.Misfits
	// Keys that fit may be native ones, which say nothing about the topic's Kafka producers.
	if fit.ListMisfits().Has(t.Partitions.Partitioner) {
		found = fit.ListMisfits()
	}
	s.NoteMisfits(ctx, t, found)
	if err == nil {
		o.nextExam.Store(math.MaxInt64)
	}
	marked := *t
	marked.Partitions.Misfits = found
	return &marked
}
