package metadata

import (
	"slices"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/storage"
)

// IsForeign reports whether an unexpired entry's object or page belongs to the source of a restore.
func (s *Segment) IsForeign() bool {
	at := s.Location()
	return at != nil && at.Origin != nil && s.DeleteTime() == 0
}

// Foreign yields the entries that the topic borrows from the source of its restore.
func (t *Topic) Foreign(yield func(*Segment) bool) {
	if t.RestoreTime == 0 {
		return
	}
	for _, r := range t.ranges {
		for _, seg := range r.Sealed {
			if seg.IsForeign() && !yield(seg) {
				return
			}
		}
	}
}

// Borrows reports whether the topic still reads objects of the source of its restore.
func (t *Topic) Borrows() bool {
	for range t.Foreign {
		return true
	}
	return false
}

// BorrowsOutside reports whether the topic reads objects that a cluster does not control.
func (t *Topic) BorrowsOutside(cluster storage.ClusterID) bool {
	for seg := range t.Foreign {
		if seg.Location().Origin.Cluster != cluster {
			return true
		}
	}
	return false
}

// listSources returns the topics of a cluster whose objects t reads.
func (t *Topic) listSources(cluster storage.ClusterID) (uids []storage.TopicUID) {
	for seg := range t.Foreign {
		if from := seg.Location().Origin; from.Cluster == cluster && !slices.Contains(uids, from.Topic) {
			uids = append(uids, from.Topic)
		}
	}
	return uids
}

// EndAdoption clears Topic.Adopts once the topic owns all its objects. It is idempotent.
type EndAdoption struct {
	Name string
	UID  storage.TopicUID
}

func (c *EndAdoption) routingName() (string, bool) { return c.Name, true }

// Of implements TierCommand.
func (c *EndAdoption) Of() (string, storage.RangeID) { return c.Name, storage.RangeID{Topic: c.UID} }

func (c *EndAdoption) encodeTo(p *intrav1.MetadataCommand) {
	p.Body = &intrav1.MetadataCommand_EndAdoption{EndAdoption: &intrav1.EndAdoption{Name: c.Name, Uid: c.UID[:]}}
}

func (d *decoder) decodeEndAdoption(p *intrav1.EndAdoption) *EndAdoption {
	return &EndAdoption{Name: p.Name, UID: storage.TopicUID(d.id(p.Uid))}
}

// apply leaves MetaVersion as it is, because no manifest has the mark.
func (c *EndAdoption) apply(s *state) Result {
	t := s.topic(c.UID)
	switch {
	case t == nil || t.Name != c.Name || t.State == TopicImporting:
		return reject(OutcomeNotFound, "no topic has this name and uid")
	case !t.Adopts:
		return topicResult(t, true)
	case t.Borrows():
		return reject(OutcomeConflict, "the topic still reads objects of its source")
	}
	next := *t
	next.Adopts = false
	s.put(&next)
	return topicResult(&next, false)
}
