package retention

import (
	"cmp"
	"context"
	"errors"
	"math"
	"slices"
	"time"

	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/tier/claim"
	"github.com/malachilog/malachi/services/tier/topics"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering"
)

// evictLoop takes this broker's copies off the record that their evicted segments do not want any more. Each holder does that for itself, and only once it has
// seen the object: who uploaded it may have another idea of the bucket, such as a folder of its own in the place of a shared one.
func (s *Service) evictLoop(ctx context.Context) {
	var told time.Time
	s.topics.Each(ctx, func(ctx context.Context, t *metadata.Topic) {
		for seg := range topics.Closed(t) {
			if i := slices.Index(seg.Replicas, s.topics.Self); i < int(seg.LocalWanted) || seg.Object == nil || seg.Outdated() || seg.DeleteTime() != 0 {
				continue
			}
			err := s.evict(ctx, t, seg)
			if ctx.Err() != nil {
				return
			}
			if now := time.Now(); err != nil && !errors.Is(err, storage.ErrConflict) && !errors.Is(err, claim.ErrWaiting) && now.Sub(told) > pause.WarnInterval {
				told = now
				s.log.WarnContext(ctx, "a local copy stays that need not be here", "topic", t.Name, "segment", seg.ID.String(), "error", err)
			}
		}
	}, nil, nil)
}

// evict takes this broker's copy of an evicted segment off the record; the loop that heals copies then removes it.
func (s *Service) evict(ctx context.Context, t *metadata.Topic, seg *metadata.Segment) error {
	if err := s.deps.Spares(ctx, seg); err != nil {
		return err
	}
	return s.drop(ctx, t, seg)
}

func (s *Service) drop(ctx context.Context, t *metadata.Topic, seg *metadata.Segment) error {
	_, err := s.deps.ControlPlane.UpdateReplicas(ctx, metadata.UpdateReplicas{TopicName: t.Name, Topic: t.UID, Segment: seg.ID, ExpectVersion: uint64(seg.ReplicaVersion),
		Change: metadata.ReplicaDrop, Broker: s.topics.Self, Wanted: metadata.MaxReplicas})
	return err
}

// roomEvery is how often the disk is looked at.
const roomEvery = 5 * time.Second

// roomLoop gives this broker's disk room again, whatever policies keep locally: copies go whose segments have an object, oldest seal first. It asks no clock.
func (s *Service) roomLoop(ctx context.Context) {
	tick := time.NewTicker(roomEvery)
	defer tick.Stop()
	for {
		select {
		case <-ctx.Done():
			return
		case <-tick.C:
			if room := s.deps.Room(); room > 0 {
				s.MakeRoom(ctx, room)
			}
		}
	}
}

// MakeRoom takes own copies off the record until they make up room bytes; the loop that heals copies then removes them.
// While tiering is paused it only says that the disk needs some.
func (s *Service) MakeRoom(ctx context.Context, room uint64) {
	if s.topics.Paused() {
		if now := time.Now(); now.Sub(s.toldFull) > pause.WarnInterval {
			s.toldFull = now
			s.log.WarnContext(ctx, "the disk needs room, and local copies stay on it while tiering is paused", "needed", room, "what_to_do", "malachi tiering resume")
		}
		return
	}
	type job struct {
		topic *metadata.Topic
		seg   *metadata.Segment
	}
	var all []job
	for t := range s.topics.All() {
		for _, a := range s.evictable(t) {
			all = append(all, job{t, t.Segment(a.Segment)})
		}
	}
	slices.SortStableFunc(all, func(a, b job) int { return cmp.Compare(a.seg.SealTime, b.seg.SealTime) })
	count, bytes := 0, uint64(0)
	var why error
	failed := map[string]bool{} // buckets that are asked no more in this round
	for _, j := range all {
		if bytes >= room || ctx.Err() != nil {
			break
		}
		if failed[j.seg.Object.Bucket] {
			continue
		}
		err := s.evictOwn(ctx, j.topic, j.seg)
		switch {
		case err == nil:
			count++
			bytes += j.seg.Object.Bytes
		case !errors.Is(err, storage.ErrConflict):
			why = err
			failed[j.seg.Object.Bucket] = !errors.Is(err, storage.ErrCorrupt) // that one object is missing says nothing of others
		}
	}
	if why != nil && bytes < room {
		s.log.WarnContext(ctx, "copies stay on a disk that needs room", "needed", room, "made", bytes, "error", why)
	}
	if count > 0 {
		s.log.InfoContext(ctx, "local copies make room on the disk: their segments are in the bucket", "copies", count, "bytes", bytes, "needed", room)
	}
}

// evictable are the own copies that may go if the disk needs room.
func (s *Service) evictable(t *metadata.Topic) (out []tiering.Action) {
	here := func(seg *metadata.Segment) int {
		if slices.Contains(seg.Replicas, s.topics.Self) {
			return 1
		}
		return 0
	}
	plan := tiering.Make(tiering.Input{Now: s.topics.Time(), Policy: s.topics.Policy(t), Room: math.MaxUint64, Ranges: topics.Ranges(t, here), Terse: true})
	for _, a := range plan.Actions {
		if a.Kind == tiering.Evict {
			out = append(out, a)
		}
	}
	return out
}

// evictOwn takes this broker's copy of a tiered segment off the record, and one from the number that is wanted.
func (s *Service) evictOwn(ctx context.Context, t *metadata.Topic, seg *metadata.Segment) error {
	if err := s.deps.Spares(ctx, seg); err != nil {
		return err
	}
	now, err := s.deps.ControlPlane.Tier(ctx, &metadata.DropLocal{TopicName: t.Name, Topic: t.UID, Segment: seg.ID, ExpectVersion: uint64(seg.ReplicaVersion), Wanted: len(seg.Replicas) - 1})
	if err != nil {
		return err
	}
	return s.drop(ctx, t, now)
}
