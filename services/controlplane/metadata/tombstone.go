package metadata

import (
	"bytes"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/storage"
)

// Tombstone identifies delayed commands for a deleted topic. It is eventually compacted to just the
// UID, which is kept forever so that stray objects and replicas can be deleted and no import
// revives the topic.
type Tombstone struct {
	UID         storage.TopicUID
	Name        string
	Nonce       Nonce
	DeleteNonce Nonce
	DeleteTime  storage.Time
	Grace       Grace
	Drain       Drain
	MetaVersion uint64
	// Sources are this cluster's topics whose objects the topic read. An undelete needs those too.
	// It is empty below storage.LevelDeletedSources.
	Sources []storage.TopicUID
}

func (t *Tombstone) toProto() *intrav1.TombstoneRecord {
	p := &intrav1.TombstoneRecord{
		Uid: t.UID[:], Name: t.Name, Nonce: t.Nonce[:], DeleteNonce: t.DeleteNonce[:],
		DeleteTime: int64(t.DeleteTime), MetaVersion: t.MetaVersion,
		DeleteGrace: int64(t.Grace.Period), Purged: t.Grace.Purged, Drain: t.Drain.toProto(),
	}
	for _, uid := range t.Sources {
		p.Sources = append(p.Sources, uid[:])
	}
	return p
}

type tombEntry struct {
	uid  storage.TopicUID
	tomb *Tombstone
}

func deletedBefore(a, b *Tombstone) bool {
	if a.DeleteTime != b.DeleteTime {
		return a.DeleteTime < b.DeleteTime
	}
	return bytes.Compare(a.UID[:], b.UID[:]) < 0
}

// hasTombstone reports whether the UID has a tombstone, compacted or not.
func (s *state) hasTombstone(uid storage.TopicUID) bool {
	return s.tombs.Has(tombEntry{uid: uid}) || s.compacted.Has(uid)
}

func (s *state) addTombstone(t *Tombstone) {
	s.tombs.ReplaceOrInsert(tombEntry{t.UID, t})
	s.tombstonesByAge.ReplaceOrInsert(t)
}

// ForgetTopic replaces a deleting topic with a tombstone once all its replicas are deleted. From
// level 2 it also compacts old tombstones. It is idempotent.
type ForgetTopic struct {
	Name string
	UID  storage.TopicUID
}

func (c *ForgetTopic) routingName() (string, bool) { return c.Name, true }

func (c *ForgetTopic) encodeTo(p *intrav1.MetadataCommand) {
	p.Body = &intrav1.MetadataCommand_ForgetTopic{ForgetTopic: &intrav1.ForgetTopic{Name: c.Name, Uid: c.UID[:]}}
}

func (d *decoder) decodeForgetTopic(p *intrav1.ForgetTopic) *ForgetTopic {
	return &ForgetTopic{Name: p.Name, UID: storage.TopicUID(d.id(p.Uid))}
}

func (c *ForgetTopic) apply(s *state) Result {
	t := s.topic(c.UID)
	if t == nil && s.compacted.Has(c.UID) {
		return Result{Outcome: OutcomeOK, Already: true, UID: c.UID}
	}
	if t == nil {
		e, ok := s.tombs.Get(tombEntry{uid: c.UID})
		switch {
		case !ok:
			return reject(OutcomeNotFound, "no topic has this uid")
		case e.tomb.Name != c.Name:
			return reject(OutcomeTopicMismatch, "the uid belongs to a topic with a different name")
		}
		return Result{Outcome: OutcomeOK, Already: true, UID: c.UID, MetaVersion: e.tomb.MetaVersion}
	}
	switch {
	case t.Name != c.Name:
		return reject(OutcomeTopicMismatch, "the uid belongs to a topic with a different name")
	case t.State != TopicDeleting:
		return Result{
			Outcome: OutcomeConflict, UID: t.UID, MetaVersion: t.MetaVersion, Detail: "the topic is not deleted",
		}
	case t.IsDraining():
		return Result{Outcome: OutcomeConflict, UID: t.UID, MetaVersion: t.MetaVersion, Detail: "the topic is draining"}
	}
	tomb := &Tombstone{UID: t.UID, Name: t.Name, Nonce: t.Nonce, DeleteNonce: t.DeleteNonce, DeleteTime: t.DeleteTime,
		MetaVersion: t.MetaVersion + 1, Grace: t.Grace, Drain: t.Drain}
	if s.level >= storage.LevelDeletedSources {
		tomb.Sources = t.listSources(s.cluster)
	}
	s.byUID.Delete(uidEntry{uid: t.UID})
	s.deleting.Delete(uidEntry{uid: t.UID})
	s.addTombstone(tomb)
	s.compactTombstones(tomb.DeleteTime)
	return Result{Outcome: OutcomeOK, UID: t.UID, MetaVersion: tomb.MetaVersion}
}

// compactTombstones reduces tombstones that are old relative to the given time to their UIDs.
func (s *state) compactTombstones(now storage.Time) {
	r := s.rules()
	for range r.buriedAtOnce {
		oldest, ok := s.tombstonesByAge.Min()
		// Nonces identify delayed duplicates. Without them, a delete that names no UID would hit a
		// new topic of the same name. No duplicate is delayed for a month, but clocks can jump, so
		// the newest tombstones are always kept.
		if !ok || s.tombstonesByAge.Len() <= r.wholeTombstones || oldest.DeleteTime > now-r.tombstoneAge {
			return
		}
		if oldest.Grace.End(oldest.DeleteTime, 0) > now { // a compacted tombstone has no grace period
			return
		}
		s.tombstonesByAge.DeleteMin()
		s.tombs.Delete(tombEntry{uid: oldest.UID})
		for _, n := range []nonceEntry{
			{name: oldest.Name, nonce: oldest.Nonce}, {name: oldest.Name, nonce: oldest.DeleteNonce, delete: true},
		} {
			if e, ok := s.nonces.Get(n); ok && e.uid == oldest.UID {
				s.nonces.Delete(n)
			}
		}
		s.compacted.ReplaceOrInsert(oldest.UID)
	}
}

// compactedPerFrame is the number of compacted tombstones per snapshot frame.
const compactedPerFrame = 16 << 10

func (w *frameWriter) writeCompacted(st *state) {
	frame := &intrav1.BuriedTopics{}
	flush := func() {
		if len(frame.Uids) > 0 {
			w.writeFrame(frameCompactedTombstones, frame)
		}
		frame.Uids = frame.Uids[:0]
	}
	st.compacted.Ascend(func(uid storage.TopicUID) bool {
		if frame.Uids = append(frame.Uids, uid[:]...); len(frame.Uids) == compactedPerFrame*len(uid) {
			flush()
		}
		return w.err == nil
	})
	flush()
}

// readCompacted reads n distinct UIDs.
func (r *frameReader) readCompacted(st *state, n uint64) error {
	for uint64(st.compacted.Len()) < n {
		var p intrav1.BuriedTopics
		if err := r.readFrame(frameCompactedTombstones, &p); err != nil {
			return err
		}
		before := st.compacted.Len()
		for b := p.Uids; len(b) >= len(storage.TopicUID{}); b = b[len(storage.TopicUID{}):] {
			uid := storage.TopicUID(b[:len(storage.TopicUID{})])
			if st.hasTombstone(uid) || st.topic(uid) != nil {
				return corrupt("duplicate compacted tombstone")
			}
			st.compacted.ReplaceOrInsert(uid)
		}
		if have := st.compacted.Len(); have == before || (have-before)*len(storage.TopicUID{}) != len(p.Uids) ||
			uint64(have) > n {
			return corrupt("malformed frame of compacted tombstones")
		}
	}
	return nil
}
