package audit

import (
	"context"
	"errors"
	"math/rand/v2"
	"slices"
	"time"

	"github.com/malachilog/malachi/internal/jobs"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/tier/topics"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/coldread"
	"github.com/malachilog/malachi/tiering/objectstore"
)

const (
	// scrubPause is the delay between objects.
	scrubPause = 100 * time.Millisecond
	// firstScrubDivisor shortens the interval before the first scrub, because a broker may restart
	// daily.
	firstScrubDivisor = 24 * 12
)

// scrubLoop periodically reads every object's footer. That one request also checks existence and
// size, which detects manual deletions and lifecycle rules.
func (s *Service) scrubLoop(ctx context.Context) {
	for next := s.interval / firstScrubDivisor; ; next = s.interval {
		if pause.For(ctx, next) != nil {
			return
		}
		s.Scrub(ctx)
	}
}

// Scrub checks each page and each unfolded object assigned to this broker once.
func (s *Service) Scrub(ctx context.Context) {
	for _, seg := range s.assignedSegments() {
		jobs.Try(ctx, jobs.Topic(seg.ID.Range.Topic), func() {
			if seg.State != metadata.SegmentFolded {
				s.scrubObject(ctx, seg)
			} else if s.isRetained(seg) {
				_, _ = s.buckets.CheckPage(ctx, seg) // it logs and records a bad page
			}
		})
		if pause.For(ctx, scrubPause) != nil {
			return
		}
	}
}

// assignedSegments returns the entries that this broker audits. The list starts at a random index,
// so that interrupted rounds do not always skip the same objects.
func (s *Service) assignedSegments() (out []*metadata.Segment) {
	for t := range s.topics.All() {
		for seg := range topics.SealedSegments(t) {
			if seg.Location() != nil && seg.DeleteTime() == 0 && s.auditorOf(seg) == s.topics.Self {
				out = append(out, seg)
			}
		}
	}
	if len(out) == 0 {
		return nil
	}
	first := rand.IntN(len(out))
	return slices.Concat(out[first:], out[:first])
}

// auditorOf returns the broker that audits an object: one of its replicas or, without replicas,
// the topic's coordinator. It returns 0 if that broker is down.
func (s *Service) auditorOf(seg *metadata.Segment) storage.BrokerID {
	if len(seg.Replicas) > 0 {
		return s.topics.ChooseWorker(seg.Replicas)
	}
	b, _ := s.topics.CoordinatorOf(seg.ID.Range.Topic)
	return b
}

// scrubObject checks one object, and repairs or reports it if it is missing or corrupt. It ignores
// an unreachable store.
func (s *Service) scrubObject(ctx context.Context, seg *metadata.Segment) {
	b, err := s.buckets.ForSegment(ctx, seg)
	if err == nil {
		err = b.Cold.Check(ctx, s.buckets.Object(seg))
	}
	if err == nil {
		s.findings.setMissing(seg, false)
		return
	}
	if !s.hasSameObject(ctx, seg) {
		return // the metadata has changed
	}
	switch {
	case errors.Is(err, coldread.ErrGone):
		if err := s.repairMissing(ctx, seg.ID); err != nil && ctx.Err() == nil {
			s.log.WarnContext(ctx, "failed to repair a missing object", "segment", seg.ID.String(), "error", err)
		}
	case errors.Is(err, storage.ErrCorrupt):
		s.findings.setMissing(seg, true)
		s.log.ErrorContext(ctx, "an object does not match the metadata", "segment", seg.ID.String(),
			"bucket", seg.Object.Bucket, "object", s.buckets.Key(seg), "copies", len(seg.Replicas), "error", err)
		s.requestReupload(ctx, seg)
	}
}

// hasSameObject reports whether the cached metadata still records seg's object.
func (s *Service) hasSameObject(ctx context.Context, seg *metadata.Segment) bool {
	now := s.lookupTiered(ctx, seg.ID)
	return now != nil && *now.Object == *seg.Object
}

const (
	// A deep scrub runs once per scrubsPerDeepScrub intervals, at deepScrubRate bytes per second.
	scrubsPerDeepScrub = 7
	deepScrubRate      = 16 << 20
)

// deepScrubLoop slowly reads whole objects in stores without checksums, such as a plain disk, where
// nothing else detects bit rot. The first round starts early, because a broker may restart more
// often than the interval.
func (s *Service) deepScrubLoop(ctx context.Context) {
	for next := s.interval / 24; ; next = scrubsPerDeepScrub * s.interval {
		if pause.For(ctx, next) != nil {
			return
		}
		s.deepScrub(ctx)
	}
}

// deepScrub fully verifies each assigned object that has no store checksum.
func (s *Service) deepScrub(ctx context.Context) {
	summed := map[string]bool{} // buckets whose stores keep checksums
	for _, entry := range s.assignedSegments() {
		segs := []*metadata.Segment{entry}
		if summed[entry.Location().Bucket] || ctx.Err() != nil {
			continue
		}
		jobs.Try(ctx, jobs.Topic(entry.ID.Range.Topic), func() {
			if entry.State == metadata.SegmentFolded {
				p, err := s.buckets.Page(ctx, entry)
				if err != nil {
					return
				}
				segs = p.Segments()
			}
			s.deepScrubSegments(ctx, segs, summed)
		})
	}
}

func (s *Service) deepScrubSegments(ctx context.Context, segs []*metadata.Segment, summed map[string]bool) {
	for _, seg := range segs {
		if seg.Object == nil || summed[seg.Object.Bucket] || !s.hasSameObject(ctx, seg) {
			continue // the metadata has changed, or the store has checksums
		}
		b, err := s.buckets.ForSegment(ctx, seg)
		if err != nil {
			continue
		}
		info, err := b.Head(ctx, s.buckets.Key(seg))
		if err != nil || info.Sum.Kind != objectstore.None {
			summed[seg.Object.Bucket] = err == nil
			continue // Scrub handles missing objects
		}
		if err := s.verifyFullyCached(ctx, b, seg); err != nil {
			s.log.DebugContext(ctx, "full verification of an object failed", "segment", seg.ID.String(), "error", err)
		}
		if pause.For(ctx, time.Duration(float64(seg.Object.Bytes)/deepScrubRate*float64(time.Second))) != nil {
			return
		}
	}
}
