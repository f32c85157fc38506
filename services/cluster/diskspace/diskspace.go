// Package diskspace runs the rules of package internal/core/space in a broker. It measures the
// local disk, and gets the reports of other brokers with their health probes.
//
// Run is its only goroutine, and no other method does I/O. Nothing is stored.
package diskspace

import (
	"context"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"time"

	"github.com/malachilog/malachi/internal/core/placement"
	"github.com/malachilog/malachi/internal/core/space"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/services/controlplane"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/rangelog"
	"github.com/malachilog/malachi/tiering"
)

const (
	// The disk is measured every interval, or every shortInterval while it is nearly short.
	interval, shortInterval = time.Second, 100 * time.Millisecond
	// preallocationShare is the part of the room by which a segment's file may grow at once, so
	// that the unused ends of many files do not take what is promised.
	preallocationShare = 256
)

// Deps are the collaborators of a Service. All are required, and no function may block.
type Deps struct {
	Self         storage.BrokerID
	ControlPlane *controlplane.ControlPlane
	Store        *rangelog.Store
	// Peers returns the other brokers of the cluster.
	Peers func() []storage.BrokerID
	// Policy returns the tiering policy of a topic, with its bucket.
	Policy func(*metadata.Topic) tiering.Policy
	// Paused reports whether uploads, eviction and retention are paused.
	Paused func() bool
	// FailingBuckets returns the URLs of the buckets whose requests fail on this broker.
	FailingBuckets func() []string
	// ListIncomplete returns the value of space.Report.Incomplete.
	ListIncomplete func() map[storage.SegmentID]bool
	// RequestSeal asks the coordinator to seal a segment.
	RequestSeal func(storage.SegmentID)
	Logger      *slog.Logger
}

// Service admits writes by the disk space of their replicas. It is safe for concurrent use.
type Service struct {
	deps Deps
	// allowedStaging is when the disk last had room for staging. Only Run uses it.
	allowedStaging time.Time

	mu      sync.Mutex
	ledger  space.Ledger
	own     *space.Report // replaced, never modified
	uploads map[storage.TopicUID]space.Uploads
}

// New returns a service that admits every write until it has reports.
func New(deps Deps) *Service { return &Service{deps: deps} }

// Admit counts a batch for an open segment, or refuses it. Errors: storage.ErrDiskFull.
func (s *Service) Admit(kind space.Kind, seg *metadata.Segment, bytes int) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	topic := seg.ID.Range.Topic
	return s.ledger.Admit(space.Write{
		Kind: kind, Bytes: int64(bytes), Topic: topic, Replicas: seg.Replicas, Quorum: int(seg.Quorum),
		Uploads: s.uploads[topic],
	})
}

// CheckStaging returns nil if ranges of a topic have the room for more records of transactions.
// Errors: storage.ErrDiskFull.
func (s *Service) CheckStaging(t *metadata.Topic, ranges []*metadata.Range) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, r := range ranges {
		w := space.Write{Kind: space.Staged, Topic: t.UID}
		if r.Open != nil {
			w.Replicas, w.Quorum = r.Open.Replicas, int(r.Open.Quorum)
		}
		if err := s.ledger.Check(w); err != nil {
			return fmt.Errorf("topic %s: %w", t.Name, err)
		}
	}
	return nil
}

// Report returns this broker's last report, or nil. The caller must not modify it.
func (s *Service) Report() *space.Report {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.own
}

// Observe takes the result of a probe. The report of a starting broker is nil.
func (s *Service) Observe(id storage.BrokerID, r *space.Report, failure error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if r == nil {
		const ample = 1 << 60
		r = &space.Report{Free: ample, Unwritable: failure != nil}
	}
	s.ledger.Observe(id, *r)
}

// AddReports sets Disk and Incomplete of each broker, and returns the same slice.
func (s *Service) AddReports(brokers []placement.Broker) []placement.Broker {
	s.mu.Lock()
	defer s.mu.Unlock()
	for i := range brokers {
		brokers[i].Disk = s.ledger.FindWritable(brokers[i].ID)
		brokers[i].Incomplete = s.ledger.FindIncomplete(brokers[i].ID)
	}
	return brokers
}

// Describe returns the current refusals of all brokers.
func (s *Service) Describe() space.Shortage {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.ledger.Describe(s.deps.ControlPlane.CachedNameOf)
}

// Run measures until ctx ends.
func (s *Service) Run(ctx context.Context) {
	var reviewed, reclaimed time.Time
	var refused []string
	for wait := time.Duration(0); pause.For(ctx, wait) == nil; {
		report := s.measure()
		s.publish(report)
		s.limitStore(&report)
		wait = interval
		if report.IsNearlyShort() {
			wait = shortInterval
		}
		if time.Since(reviewed) < interval {
			continue
		}
		reviewed = time.Now()
		s.reviewUploads()
		if report.MayRefuseStaging() {
			s.sealFinishedStaging()
		}
		if (report.IsShort() || s.deps.Store.DiskFull()) && time.Since(reclaimed) >= reclaimInterval {
			reclaimed = time.Now()
			s.sealReclaimable(ctx, &report)
		}
		refused = s.logRefused(ctx, refused)
	}
}

func (s *Service) publish(r space.Report) {
	s.mu.Lock()
	defer s.mu.Unlock()
	r.Filling = s.ledger.ListFilling()
	s.own = &r
	s.ledger.Observe(s.deps.Self, r)
}

// limitStore keeps the store's own allocations out of the room that writes must leave.
func (s *Service) limitStore(r *space.Report) {
	s.deps.Store.LimitPreallocation(r.Room() / preallocationShare)
	keepFree := r.Promised
	switch {
	case len(s.uploads) > 0: // only Run replaces it
		keepFree += r.ShortRoom()
	case r.Promised > 0:
		keepFree += r.Reserve / 2
	}
	s.deps.Store.LimitJournal(uint64(keepFree))
	s.deps.Store.LimitRepairs(r.KeptFromRepairs())
}

func (s *Service) isAnyNearlyShort() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.ledger.IsAnyNearlyShort()
}

// reviewUploads updates the state of uploads. It visits no topic while all disks have ample room.
func (s *Service) reviewUploads() {
	var uploads map[storage.TopicUID]space.Uploads
	if s.isAnyNearlyShort() {
		uploads = s.judgeUploads()
	}
	brokers := append(s.deps.Peers(), s.deps.Self)
	s.mu.Lock()
	defer s.mu.Unlock()
	s.uploads = uploads
	s.ledger.Retain(brokers, func(topic storage.TopicUID) bool { return uploads[topic] != space.Current })
}

// logRefused returns the names of the refused topics, and logs them if they have changed.
func (s *Service) logRefused(ctx context.Context, before []string) []string {
	now := s.Describe().Filling
	switch {
	case slices.Equal(now, before):
	case len(now) == 0:
		s.deps.Logger.InfoContext(ctx, "the topics that were filling the disks accept writes again")
	default:
		s.deps.Logger.WarnContext(ctx, "refusing writes to the topics that fill the disks while uploads are behind",
			"topics", now)
	}
	return now
}
