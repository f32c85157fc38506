package upkeep

import (
	"context"
	"maps"
	"slices"
	"sync"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
)

// maxIncomplete limits the replicas that each health probe names. Any others are retried, and take
// the place of those that have been replaced.
const maxIncomplete = 1024

// incomplete is the set of local replicas that can be neither completed nor given up.
type incomplete struct {
	mu  sync.Mutex
	ids map[storage.SegmentID]bool
}

func (s *incomplete) add(id storage.SegmentID) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if len(s.ids) < maxIncomplete {
		s.ids[id] = true
	}
}

func (s *incomplete) remove(id storage.SegmentID) {
	s.mu.Lock()
	defer s.mu.Unlock()
	delete(s.ids, id)
}

// withdraw calls Deps.Withdraw, and adds a replica that has to stay to ListIncomplete.
func (u *Upkeep) withdraw(ctx context.Context, t *metadata.Topic, seg *metadata.Segment, held storage.End) error {
	err := u.deps.Withdraw(ctx, t, seg, held)
	if err != nil {
		u.incomplete.add(seg.ID)
	}
	return err
}

// ListIncomplete returns the segments that list this broker, although its replica is unusable, or
// it has no room to complete it. All brokers count those copies as missing (INV-N2).
func (u *Upkeep) ListIncomplete() map[storage.SegmentID]bool {
	u.incomplete.mu.Lock()
	defer u.incomplete.mu.Unlock()
	maps.DeleteFunc(u.incomplete.ids, func(id storage.SegmentID, _ bool) bool {
		seg := u.findRetained(id)
		return seg == nil || !slices.Contains(seg.Replicas, u.deps.Self)
	})
	ids := maps.Clone(u.incomplete.ids)
	for id := range u.unusable.list() {
		if len(ids) < maxIncomplete {
			ids[id] = true
		}
	}
	return ids
}

// findRetained returns a segment from the cache, or nil if it is expired, discarded or folded.
func (u *Upkeep) findRetained(id storage.SegmentID) *metadata.Segment {
	t, ok := u.deps.ControlPlane.CachedTopicByUID(id.Range.Topic)
	if !ok || t.IsDiscarded() {
		return nil
	}
	if seg := t.Segment(id); seg != nil && seg.DeleteTime() == 0 && (!t.IsDraining() || seg.Object == nil) {
		return seg
	}
	return nil
}
