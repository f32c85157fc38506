package sweep

import (
	"context"
	"fmt"
	"time"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering"
)

// gracePeriods says how long the objects of deleted topics stay, whichever broker sweeps (INV-B7).
type gracePeriods struct {
	deletions map[storage.TopicUID]metadata.Deletion
	fallback  storage.Time // this broker's setting
}

// readGracePeriods must precede readBorrowed. An undelete that has not seen a purge then has
// recorded what it borrows.
func (s *Service) readGracePeriods(ctx context.Context) (*gracePeriods, error) {
	all, err := s.deps.ControlPlane.ReadAll(ctx)
	if err != nil {
		return nil, fmt.Errorf("find the grace periods of deleted topics: %w", err)
	}
	deletions := all.ListDeletions()
	g := &gracePeriods{deletions: map[storage.TopicUID]metadata.Deletion{}, fallback: storage.Time(s.cfg.Grace)}
	for _, d := range deletions {
		g.deletions[d.UID] = d
	}
	return g, nil
}

// apply sets the end of the grace period in a verdict on an object of a deleted topic. topic is the
// verdict on the topic, which must not be older than v. keptUntil is when the last deleted topic
// that reads its objects can no longer be undeleted, or 0.
func (g *gracePeriods) apply(uid storage.TopicUID, v, topic verdict, keptUntil storage.Time) verdict {
	if topic.DeleteReason == "" {
		return v
	}
	end := keptUntil
	if d, isListed := g.deletions[uid]; isListed {
		end = max(end, d.Grace.End(d.Time, g.fallback))
	} else if !topic.Since.IsZero() { // it was deleted during this sweep
		end = storage.Never
	}
	v.GraceEnd = time.Unix(0, int64(end))
	return v
}

// applyToRun ends the wait for the key index of a purged topic. An undelete does not need the
// index, so no stored period prolongs that wait.
func (g *gracePeriods) applyToRun(n tiering.RunName, v verdict) verdict {
	if g.deletions[n.Range.Topic].Grace.Purged {
		v.GraceEnd = time.Unix(0, 0)
	}
	return v
}
