package metadata

import (
	"slices"
	"time"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/storage"
)

// Drain is the phase after a deletion in which a topic saves its remaining records and its groups
// to the bucket. A draining topic has no name and opens no segment. It accepts seals, uploads
// and repairs, and keeps its groups unchanged. The zero value belongs to a deletion without a
// drain.
type Drain struct {
	Started, Ended bool
	// SavedRecords means that every segment was sealed and uploaded when the drain ended.
	SavedRecords bool
	// SavedGroups means that the bucket has the last position of every group.
	SavedGroups bool
	// Unadopted means that the topic still read another cluster's objects when the drain ended, so
	// an undelete needs that cluster's bucket.
	Unadopted bool
	// NameReused means that another topic may have had the name since the deletion.
	NameReused bool
	// HasAllCommits means that transactions have used the topic, and that none has skipped it since
	// the deletion. It needs storage.LevelTornTopics.
	HasAllCommits bool
	// Bucket is the URL to which the topic was tiered at its deletion, before any bucket move. It
	// is empty if that is unknown, and after the drain.
	Bucket string
}

// IsRunning reports whether the drain has started and not ended.
func (d Drain) IsRunning() bool { return d.Started && !d.Ended }

// IsAbandoned reports whether the drain has ended before the bucket had all records and groups.
func (d Drain) IsAbandoned() bool {
	return d.Ended && (!d.SavedRecords || !d.SavedGroups)
}

// KeepsOffsets reports whether an undelete can use the topic's Kafka offsets again. Its ends are
// then exact, and no client can have seen a later offset under its name.
func (d Drain) KeepsOffsets() bool { return d.SavedRecords && !d.NameReused }

func (d Drain) toProto() *intrav1.DrainRecord {
	if !d.Started {
		return nil
	}
	return &intrav1.DrainRecord{
		Ended: d.Ended, SavedRecords: d.SavedRecords, SavedGroups: d.SavedGroups, NameReused: d.NameReused,
		Bucket: d.Bucket, Unadopted: d.Unadopted, HasAllCommits: d.HasAllCommits,
	}
}

func drainFromProto(p *intrav1.DrainRecord) Drain {
	return Drain{
		Started:       p != nil,
		Ended:         p.GetEnded(),
		SavedRecords:  p.GetSavedRecords(),
		SavedGroups:   p.GetSavedGroups(),
		Unadopted:     p.GetUnadopted(),
		NameReused:    p.GetNameReused(),
		Bucket:        p.GetBucket(),
		HasAllCommits: p.GetHasAllCommits(),
	}
}

// DrainLimit returns how long a topic may drain. The rest of the period is left for the undelete.
func (g Grace) DrainLimit() time.Duration { return min(time.Hour, time.Duration(g.Period)/2) }

// DrainDeadline returns when the drain of a deleted topic is given up.
func (t *Topic) DrainDeadline() storage.Time {
	return t.DeleteTime.Add(storage.Time(t.Grace.DrainLimit()))
}

// IsDraining reports whether the topic is deleted, but is still saving its records and groups.
func (t *Topic) IsDraining() bool { return t.Drain.IsRunning() }

// IsDiscarded reports whether the topic is deleted and not draining. That is never reversed.
func (t *Topic) IsDiscarded() bool { return t.State == TopicDeleting && !t.IsDraining() }

// HasOpenSegment reports whether the end of any range is still unknown.
func (t *Topic) HasOpenSegment() bool {
	return slices.ContainsFunc(t.owners, func(r *Range) bool { return r.Open != nil })
}

// AwaitsUpload reports whether a sealed segment has retained records, and no object.
func (s *Segment) AwaitsUpload() bool {
	return s.HasData() && s.Location() == nil && s.DeleteTime() == 0
}

// Unsaved yields the segments that are open or await their upload.
func (t *Topic) Unsaved(yield func(*Segment) bool) {
	for _, r := range t.ranges {
		for _, seg := range r.Sealed {
			if seg.AwaitsUpload() && !yield(seg) {
				return
			}
		}
		if r.Open != nil && !yield(r.Open) {
			return
		}
	}
}

// IsSaved reports whether every segment is sealed and uploaded.
func (t *Topic) IsSaved() bool {
	for range t.Unsaved {
		return false
	}
	return true
}

// NeedsReplicas reports whether the replicas of a sealed segment are kept, repaired and counted. A
// draining topic deletes them as soon as the segment has an object: see isDrainedReplica.
func (t *Topic) NeedsReplicas(seg *Segment) bool {
	return seg.HasData() && (!t.IsDraining() || seg.AwaitsUpload())
}

// EndDrain ends the drain of a deleted topic, which makes all its files and objects obsolete. It is
// idempotent, and the first command decides what was saved.
type EndDrain struct {
	Name string
	UID  storage.TopicUID
	// SavedGroups means that the proposer has backed up the groups after the deletion.
	SavedGroups bool
}

func (c *EndDrain) routingName() (string, bool) { return c.Name, true }

func (c *EndDrain) encodeTo(p *intrav1.MetadataCommand) {
	p.Body = &intrav1.MetadataCommand_EndDrain{
		EndDrain: &intrav1.EndDrain{Name: c.Name, Uid: c.UID[:], SavedGroups: c.SavedGroups},
	}
}

func (d *decoder) decodeEndDrain(p *intrav1.EndDrain) *EndDrain {
	return &EndDrain{Name: p.Name, UID: storage.TopicUID(d.id(p.Uid)), SavedGroups: p.SavedGroups}
}

func (c *EndDrain) apply(s *state) Result {
	t := s.topic(c.UID)
	switch {
	case s.hasTombstone(c.UID):
		return Result{Outcome: OutcomeOK, Already: true, UID: c.UID}
	case t == nil || t.Name != c.Name || t.State != TopicDeleting:
		return reject(OutcomeNotFound, "no deleted topic has this name and uid")
	case !t.IsDraining():
		return topicResult(t, true)
	}
	return topicResult(s.endDrain(t, c.SavedGroups), false)
}

// endDrain returns the updated topic.
func (s *state) endDrain(t *Topic, savedGroups bool) *Topic {
	hasGroups := false
	s.eachGroup(t.UID, "", func(groupEntry) bool {
		hasGroups = true
		return false
	})
	next := *t
	next.Drain.Bucket = "" // the tombstone does not need it
	next.MetaVersion++
	next.Drain.Ended = true
	next.Drain.SavedRecords = t.IsSaved()
	next.Drain.SavedGroups = savedGroups || !hasGroups
	next.Drain.Unadopted = s.level >= storage.LevelAdoptionJob && t.BorrowsOutside(s.cluster)
	next.Adopts = false
	s.put(&next)
	s.discardTopic(&next)
	return &next
}

// TearTopic records that a committed transaction skips a deleted topic. It is idempotent.
type TearTopic struct {
	Name string
	UID  storage.TopicUID
}

func (*TearTopic) requiredLevel() storage.Level { return storage.LevelTornTopics }

func (c *TearTopic) routingName() (string, bool) { return c.Name, true }

func (c *TearTopic) encodeTo(p *intrav1.MetadataCommand) {
	p.Body = &intrav1.MetadataCommand_TearTopic{TearTopic: &intrav1.TearTopic{Name: c.Name, Uid: c.UID[:]}}
}

func (d *decoder) decodeTearTopic(p *intrav1.TearTopic) *TearTopic {
	return &TearTopic{Name: p.Name, UID: storage.TopicUID(d.id(p.Uid))}
}

func (c *TearTopic) apply(s *state) Result {
	changed := s.editDrain(c.UID, func(d *Drain) { d.HasAllCommits = false })
	return Result{Outcome: OutcomeOK, Already: !changed, UID: c.UID}
}

// discardTopic forgets the groups of a deleted topic, and fixes its floor. A later seal must not
// lower that floor, because it can find replicas that were already dropped.
func (s *state) discardTopic(t *Topic) {
	s.forgetGroups(t.UID)
	s.leaveFloor(t, false)
}

// listDrains returns the running and ended drains of the deleted topics with a name.
func (s *state) listDrains(name string) map[storage.TopicUID]Drain {
	drains := map[storage.TopicUID]Drain{}
	s.nonces.AscendGreaterOrEqual(nonceEntry{name: name}, func(e nonceEntry) bool {
		if e.name == name && e.delete {
			if d := s.drainOf(e.uid); d.Started {
				drains[e.uid] = d
			}
		}
		return e.name == name
	})
	return drains
}

// DrainOf returns the drain of a deleted topic, or the zero value.
func (v *View) DrainOf(uid storage.TopicUID) Drain { return v.st.drainOf(uid) }

func (s *state) drainOf(uid storage.TopicUID) Drain {
	if t := s.topic(uid); t != nil {
		return t.Drain
	}
	if e, ok := s.tombs.Get(tombEntry{uid: uid}); ok {
		return e.tomb.Drain
	}
	return Drain{}
}

// resumesOffsets reports whether t is the undelete of the last topic with its name, and can have
// that topic's Kafka offsets. They then still identify the same records (INV-W1).
func (s *state) resumesOffsets(t *Topic) bool {
	for source, d := range s.listDrains(t.Name) {
		if IsUndeletedFrom(t.UID, source) && d.KeepsOffsets() {
			return true
		}
	}
	return false
}

// reuseName records that a topic takes a name.
func (s *state) reuseName(name string) {
	for uid := range s.listDrains(name) {
		s.editDrain(uid, func(d *Drain) { d.NameReused = true })
	}
}

// editDrain changes the drain of a deleted topic, if it has one. It leaves MetaVersion as it is,
// because that names the topic's last manifest.
func (s *state) editDrain(uid storage.TopicUID, edit func(*Drain)) (changed bool) {
	before := s.drainOf(uid)
	after := before
	edit(&after)
	if !before.Started || after == before {
		return false
	}
	if t := s.topic(uid); t != nil {
		next := *t
		next.Drain = after
		s.put(&next)
		return true
	}
	e, _ := s.tombs.Get(tombEntry{uid: uid})
	next := *e.tomb
	next.Drain = after
	s.addTombstone(&next)
	return true
}

// recoverDrains ends the drains of v in a cluster recovery. The lost history may have ended them
// and dropped their replicas, which a seal would take for empty. It may also have reused any name,
// and skipped any of these topics in a commit.
func (s *state) recoverDrains(v *View) {
	distrust := func(d *Drain) { d.NameReused, d.HasAllCommits = true, false }
	for t := range v.Deleting {
		if t.IsDraining() {
			s.endDrain(t, false)
		}
		s.editDrain(t.UID, distrust)
	}
	v.st.tombs.Ascend(func(e tombEntry) bool {
		s.editDrain(e.uid, distrust)
		return true
	})
}
