package metadata

import (
	"cmp"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/storage"
)

// Grace says how long the objects of a deleted topic stay. It is zero for a deletion below
// feature level 22.
type Grace struct {
	// Period is the delete_grace of the broker that has promised the undelete.
	Period storage.Time
	// Purged means that an admin has ended the period. It is never reversed.
	Purged bool
}

// Length returns the period that applies. fallback is for a deletion that has stored none.
func (g Grace) Length(fallback storage.Time) storage.Time {
	if g.Purged {
		return 0
	}
	return cmp.Or(g.Period, fallback)
}

// End returns when the period of a deletion ends. After a purge it is 0, which precedes the time
// of any clock.
func (g Grace) End(deleted, fallback storage.Time) storage.Time {
	if g.Purged {
		return 0
	}
	return deleted.Add(g.Length(fallback))
}

// PurgeTopic ends the grace period of a deleted topic, and its drain. It is idempotent.
type PurgeTopic struct {
	Name string
	UID  storage.TopicUID
}

func (c *PurgeTopic) routingName() (string, bool) { return c.Name, true }

func (c *PurgeTopic) encodeTo(p *intrav1.MetadataCommand) {
	p.Body = &intrav1.MetadataCommand_PurgeTopic{PurgeTopic: &intrav1.PurgeTopic{Name: c.Name, Uid: c.UID[:]}}
}

func (d *decoder) decodePurgeTopic(p *intrav1.PurgeTopic) *PurgeTopic {
	return &PurgeTopic{Name: p.Name, UID: storage.TopicUID(d.id(p.Uid))}
}

// apply changes MetaVersion only to end a drain, because it names the topic's last manifest.
func (c *PurgeTopic) apply(s *state) Result {
	if t := s.topic(c.UID); t != nil && t.Name == c.Name && t.State == TopicDeleting {
		if t.IsDraining() {
			t = s.endDrain(t, false)
		}
		next := *t
		next.Grace.Purged = true
		s.put(&next)
		return topicResult(t, t.Grace.Purged)
	}
	if e, ok := s.tombs.Get(tombEntry{uid: c.UID}); ok && e.tomb.Name == c.Name {
		next := *e.tomb
		next.Grace.Purged = true
		s.addTombstone(&next)
		return Result{Outcome: OutcomeOK, Already: e.tomb.Grace.Purged, UID: c.UID, MetaVersion: next.MetaVersion}
	}
	return reject(OutcomeNotFound, "no deleted topic has this name and uid")
}
