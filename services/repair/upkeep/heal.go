package upkeep

import (
	"context"
	"encoding/binary"
	"errors"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	"github.com/cespare/xxhash/v2"

	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
)

const (
	healEvery = 5 * time.Second
	// maxHealInterval is how long a broker with very many copies rests between two looks.
	maxHealInterval = time.Minute
	// busyHealInterval is the same after a look that found something to do: more of it may be waiting.
	busyHealInterval = 500 * time.Millisecond
	// healTimeout bounds one copy.
	healTimeout = 10 * time.Minute
	// scrubRate is how many bytes a second are read to find rot.
	scrubRate  = 16 << 20
	scrubPause = time.Minute // between two rounds
)

// suspects are own copies that did not verify when somebody read them.
type suspects struct {
	mu   sync.Mutex
	ids  map[storage.SegmentID]bool
	wake chan struct{}
}

// Damaged tells that the own copy of a sealed segment did not verify. It does not block.
func (u *Upkeep) Damaged(id storage.SegmentID) {
	u.suspects.mu.Lock()
	defer u.suspects.mu.Unlock()
	if len(u.suspects.ids) < 10_000 {
		u.suspects.ids[id] = true
	}
	select {
	case u.suspects.wake <- struct{}{}:
	default:
	}
}

// retryLater has a copy that could not be healed looked at with the next round, which nothing hastens.
func (s *suspects) retryLater(id storage.SegmentID) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.ids[id] = true
}

func (s *suspects) takeAll() map[storage.SegmentID]bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	out := s.ids
	s.ids = map[storage.SegmentID]bool{}
	return out
}

// healLoop gives this broker the copies that the record says it has, or is to get, and removes those that the record gives to others.
func (u *Upkeep) healLoop(ctx context.Context) {
	next := time.NewTimer(healEvery)
	defer next.Stop()
	var looked time.Time
	var seen uint64
	for {
		select {
		case <-ctx.Done():
			return
		case <-next.C:
			if u.healed && u.hashTopicVersions() == seen && time.Since(looked) < maxHealInterval {
				next.Reset(healEvery)
				continue
			}
		case <-u.suspects.wake:
		}
		began := time.Now()
		looked, seen = began, u.hashTopicVersions()
		wait := healEvery
		if u.Heal(ctx) {
			wait = busyHealInterval
		} else if u.healed {
			wait = pause.ScanInterval(time.Since(began), healEvery, maxHealInterval)
		}
		next.Reset(wait)
	}
}

// hashTopicVersions stands for the versions of all topics: as long as it is the same, nothing is recorded that was not when the copies were last looked at.
func (u *Upkeep) hashTopicVersions() (sum uint64) {
	for t := range u.deps.Topics {
		sum += xxhash.Sum64(binary.LittleEndian.AppendUint64(t.UID[:], t.MetaVersion))
	}
	return sum
}

// Heal is one look at the own copies. It reports whether a copy came.
func (u *Upkeep) Heal(ctx context.Context) (came bool) {
	damaged := u.suspects.takeAll()
	u.healed = false
	here, err := u.deps.Store.List()
	if err != nil {
		u.deps.Logger.WarnContext(ctx, "own copies cannot be listed", "error", err)
		for id := range damaged { // nobody tells of them again
			u.suspects.retryLater(id)
		}
		return false
	}
	held := make(map[storage.SegmentID]bool, len(here))
	for _, id := range here {
		held[id] = true
	}
	for _, id := range u.deps.Store.Live() {
		held[id] = true // it is finished, not healed, unless it is damaged
	}
	found := false
	var repairs []repair
	for t, seg := range Sealed(u.deps.Topics) {
		mine, comes := slices.Contains(seg.Replicas, u.deps.Self), slices.Contains(seg.Incoming(), u.deps.Self)
		switch {
		case seg.DeleteTime() != 0: // retention removes it, here and everywhere
		case (mine || comes) && (!held[seg.ID] || damaged[seg.ID]), comes:
			repairs = append(repairs, repair{t, seg, comes})
			found = true
		case !mine && !comes && held[seg.ID] && u.confirmReassigned(ctx, t, seg.ID): // that fact condemns what is here
			found = true
			if err := u.deps.Own.Drop(ctx, seg.ID); err != nil && ctx.Err() == nil {
				u.deps.Logger.WarnContext(ctx, "copy that is recorded elsewhere was not removed", "segment", seg.ID.String(), "error", err)
			}
		}
		if ctx.Err() != nil {
			break
		}
	}
	u.healed = !found && ctx.Err() == nil
	return u.runRepairs(ctx, repairs)
}

// repair is a replica that this broker has to fetch.
type repair struct {
	topic    *metadata.Topic
	seg      *metadata.Segment
	incoming bool
}

// runRepairs reports whether a replica arrived. Segments without an object come
// first, and the others only get a time slice: they are safe already, and may
// have to wait for a bucket that hangs.
func (u *Upkeep) runRepairs(ctx context.Context, repairs []repair) (came bool) {
	var tiered []repair
	for _, r := range repairs {
		if r.seg.Object != nil {
			tiered = append(tiered, r)
		} else if ctx.Err() == nil {
			came = u.healReplica(ctx, r.topic, r.seg, r.incoming) || came
		}
	}
	began := time.Now()
	for _, i := range rand.Perm(len(tiered)) { // one that always fails must not starve the rest
		if r := tiered[i]; time.Since(began) < healEvery && ctx.Err() == nil {
			came = u.healReplica(ctx, r.topic, r.seg, r.incoming) || came
		} else {
			u.suspects.retryLater(r.seg.ID)
		}
	}
	return came
}

// confirmReassigned reports whether the record of a sealed segment, read anew, names other brokers than this one. What this broker has applied may be of
// before the record named it: after a restart it can be older than what it acted on then.
func (u *Upkeep) confirmReassigned(ctx context.Context, t *metadata.Topic, id storage.SegmentID) bool {
	now, err := u.deps.ControlPlane.ReadTopic(ctx, t.Name)
	if err != nil || now.UID != t.UID {
		return false
	}
	seg := now.Segment(id)
	return seg != nil && seg.State == metadata.SegmentSealed && !slices.Contains(seg.Replicas, u.deps.Self) && !slices.Contains(seg.Incoming(), u.deps.Self)
}

// healReplica puts a proved copy of one segment here, and has it recorded if it was to come. It reports whether it did.
func (u *Upkeep) healReplica(ctx context.Context, t *metadata.Topic, seg *metadata.Segment, comes bool) bool {
	work, cancel := context.WithTimeout(ctx, healTimeout)
	defer cancel()
	if err := u.deps.Copies.Heal(work, seg); err != nil {
		if ctx.Err() == nil {
			u.deps.Logger.WarnContext(ctx, "copy is not healed yet", "topic", t.Name, "segment", seg.ID.String(), "error", err)
		}
		u.suspects.retryLater(seg.ID)
		return false
	}
	if !comes {
		return true
	}
	_, err := u.deps.ControlPlane.UpdateReplicas(ctx, metadata.UpdateReplicas{
		TopicName: t.Name, Topic: t.UID, Segment: seg.ID, ExpectVersion: uint64(seg.ReplicaVersion), Change: metadata.ReplicaConfirm, Broker: u.deps.Self, Boot: u.deps.Boot,
	})
	if err != nil && ctx.Err() == nil && !errors.Is(err, storage.ErrConflict) {
		u.deps.Logger.WarnContext(ctx, "proved copy is not recorded yet", "segment", seg.ID.String(), "error", err)
	}
	return err == nil
}

// scrubLoop reads the own copies of sealed segments again and again, slowly, and heals what has rotted.
func (u *Upkeep) scrubLoop(ctx context.Context) {
	for ctx.Err() == nil {
		for _, seg := range Sealed(u.deps.Topics) {
			if slices.Contains(seg.Replicas, u.deps.Self) && !slices.Contains(u.deps.Store.Live(), seg.ID) {
				u.scrubReplica(ctx, seg)
			}
			if ctx.Err() != nil {
				break
			}
		}
		_ = pause.For(ctx, scrubPause)
	}
}

func (u *Upkeep) scrubReplica(ctx context.Context, seg *metadata.Segment) {
	err := u.deps.Copies.CheckCopy(seg, func(n int) error {
		_ = pause.For(ctx, time.Duration(n)*time.Second/scrubRate)
		return ctx.Err()
	})
	switch {
	case err == nil, ctx.Err() != nil, errors.Is(err, storage.ErrUnknownSegment):
	case errors.Is(err, storage.ErrCorrupt):
		u.deps.Logger.WarnContext(ctx, "own copy has rotted: it is healed from another one", "segment", seg.ID.String(), "error", err)
		u.Damaged(seg.ID)
	default:
		u.deps.Logger.WarnContext(ctx, "own copy cannot be read", "segment", seg.ID.String(), "error", err)
	}
}
