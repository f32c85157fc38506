package metadata

import (
	"slices"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/internal/core/mirror"
	"github.com/malachilog/malachi/storage"
)

// ExpireGroups marks a topic's memberless groups as idle since Time, and deletes
// those that were marked at least MaxIdle before it. Every change of a group
// clears its mark, so a group that is used concurrently is never deleted.
type ExpireGroups struct {
	TopicName string
	Topic     storage.TopicUID
	// Policy is where MaxIdle was read. The topic must still be bound to it.
	Policy        string
	Time, MaxIdle storage.Time
	// Abandoned names the Kafka groups that have had no members for MaxIdle. No others are deleted.
	Abandoned []string
}

func (c *ExpireGroups) routingName() (string, bool) { return c.TopicName, true }

func (c *ExpireGroups) encodeTo(p *intrav1.MetadataCommand) {
	p.Body = &intrav1.MetadataCommand_ExpireGroups{ExpireGroups: &intrav1.ExpireGroups{
		TopicName: c.TopicName,
		TopicUid:  c.Topic[:],
		Policy:    c.Policy,
		Time:      int64(c.Time),
		MaxIdle:   int64(c.MaxIdle),
		Abandoned: c.Abandoned,
	}}
}

func (d *decoder) decodeExpireGroups(p *intrav1.ExpireGroups) *ExpireGroups {
	return &ExpireGroups{
		TopicName: p.TopicName,
		Topic:     storage.TopicUID(d.id(p.TopicUid)),
		Policy:    p.Policy,
		Time:      storage.Time(p.Time),
		MaxIdle:   storage.Time(p.MaxIdle),
		Abandoned: p.Abandoned,
	}
}

func (c *ExpireGroups) apply(s *state) Result {
	t, refused := s.findActiveTopic(c.TopicName, c.Topic)
	switch {
	case t == nil:
		return refused
	case c.Time <= 0 || c.MaxIdle <= 0:
		return reject(OutcomeInvalid, "no time or idle limit")
	case t.Policy != c.Policy:
		return reject(OutcomeConflict, "the topic is bound to another policy")
	}
	unmarked, expired, _ := s.findIdleGroups(c)
	for _, e := range unmarked {
		e.idleSince = c.Time
		s.storeGroup(e)
	}
	r := Result{Outcome: OutcomeOK, Already: len(unmarked)+len(expired) == 0}
	for _, e := range expired {
		s.dropGroup(e)
		r.Expired = append(r.Expired, e.GroupID)
	}
	return r
}

// PreviewExpiry counts the groups that c would mark and delete.
func (v *View) PreviewExpiry(c *ExpireGroups) (marked, deleted int) {
	unmarked, expired, _ := v.st.findIdleGroups(c)
	return len(unmarked), len(expired)
}

// ListIdleKafkaGroups returns the groups that c would also delete if they were in c.Abandoned.
func (v *View) ListIdleKafkaGroups(c *ExpireGroups) []string {
	_, _, kept := v.st.findIdleGroups(c)
	return kept
}

func (s *state) findIdleGroups(c *ExpireGroups) (unmarked, expired []groupEntry, kept []string) {
	t := s.topic(c.Topic)
	isMirror := t != nil && t.IsMirror()
	s.eachGroup(c.Topic, "", func(e groupEntry) bool {
		switch {
		case len(e.group.Members) > 0:
		case isMirror && e.group.Copied: // its members are in the source
		case mirror.HoldsLate(e.Name, e.group):
		case e.idleSince == 0:
			unmarked = append(unmarked, e)
		case c.Time-e.idleSince < c.MaxIdle:
		case e.group.IsKafka() && !slices.Contains(c.Abandoned, e.Name):
			kept = append(kept, e.Name)
		default:
			expired = append(expired, e)
		}
		return true
	})
	return unmarked, expired, kept
}
