package metadata

import (
	"bytes"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/storage"
)

// Tombstone identifies delayed commands for a deleted topic. It is eventually compacted to just the UID, which is kept forever so that stray objects and replicas can be deleted and no import revives the topic.
type Tombstone struct {
	UID         storage.TopicUID
	Name        string
	Nonce       Nonce
	DeleteNonce Nonce
	DeleteTime  storage.Time
	MetaVersion uint64
}

type tombEntry struct {
	uid  storage.TopicUID
	tomb *Tombstone
}

func diedBefore(a, b *Tombstone) bool {
	if a.DeleteTime != b.DeleteTime {
		return a.DeleteTime < b.DeleteTime
	}
	return bytes.Compare(a.UID[:], b.UID[:]) < 0
}

// dead reports whether the UID has a tombstone, compacted or not.
func (s *state) dead(uid storage.TopicUID) bool {
	return s.tombs.Has(tombEntry{uid: uid}) || s.buried.Has(uid)
}

func (s *state) entomb(t *Tombstone) {
	s.tombs.ReplaceOrInsert(tombEntry{t.UID, t})
	s.aging.ReplaceOrInsert(t)
}

func (s *state) forgetTopic(c *ForgetTopic) Result {
	t := s.topic(c.UID)
	if t == nil && s.buried.Has(c.UID) {
		return Result{Outcome: OutcomeOK, Already: true, UID: c.UID}
	}
	if t == nil {
		e, ok := s.tombs.Get(tombEntry{uid: c.UID})
		switch {
		case !ok:
			return refuse(OutcomeNotFound, "no topic of this uid")
		case e.tomb.Name != c.Name:
			return refuse(OutcomeTopicMismatch, "the uid belongs to a topic of another name")
		}
		return Result{Outcome: OutcomeOK, Already: true, UID: c.UID, MetaVersion: e.tomb.MetaVersion}
	}
	switch {
	case t.Name != c.Name:
		return refuse(OutcomeTopicMismatch, "the uid belongs to a topic of another name")
	case t.State != TopicDeleting:
		return Result{Outcome: OutcomeConflict, UID: t.UID, MetaVersion: t.MetaVersion, Detail: "the topic is not deleted"}
	}
	tomb := &Tombstone{UID: t.UID, Name: t.Name, Nonce: t.Nonce, DeleteNonce: t.DeleteNonce, DeleteTime: t.DeleteTime,
		MetaVersion: t.MetaVersion + 1}
	s.byUID.Delete(uidEntry{uid: t.UID})
	s.deleting.Delete(uidEntry{uid: t.UID})
	s.entomb(tomb)
	s.bury(tomb.DeleteTime)
	return Result{Outcome: OutcomeOK, UID: t.UID, MetaVersion: tomb.MetaVersion}
}

// bury reduces tombstones that are old relative to the given time to their UIDs.
func (s *state) bury(now storage.Time) {
	r := s.rules()
	for range r.buriedAtOnce {
		oldest, ok := s.aging.Min()
		// Nonces identify delayed duplicates. Without them, a delete that names no UID would hit a new topic of the same name. No duplicate is delayed for a month, but clocks can jump, so the newest tombstones are always kept.
		if !ok || s.aging.Len() <= r.wholeTombstones || oldest.DeleteTime > now-r.tombstoneAge {
			return
		}
		s.aging.DeleteMin()
		s.tombs.Delete(tombEntry{uid: oldest.UID})
		for _, n := range []nonceEntry{{name: oldest.Name, nonce: oldest.Nonce}, {name: oldest.Name, nonce: oldest.DeleteNonce, delete: true}} {
			if e, ok := s.nonces.Get(n); ok && e.uid == oldest.UID {
				s.nonces.Delete(n)
			}
		}
		s.buried.ReplaceOrInsert(oldest.UID)
	}
}

// buriedInFrame is the number of compacted tombstones per snapshot frame.
const buriedInFrame = 16 << 10

func (w *frameWriter) buried(st *state) {
	frame := &intrav1.BuriedTopics{}
	flush := func() {
		if len(frame.Uids) > 0 {
			w.frame(frameBuried, frame)
		}
		frame.Uids = frame.Uids[:0]
	}
	st.buried.Ascend(func(uid storage.TopicUID) bool {
		if frame.Uids = append(frame.Uids, uid[:]...); len(frame.Uids) == buriedInFrame*len(uid) {
			flush()
		}
		return w.err == nil
	})
	flush()
}

// buried reads n distinct UIDs.
func (r *frameReader) buried(st *state, n uint64) error {
	for uint64(st.buried.Len()) < n {
		var p intrav1.BuriedTopics
		if err := r.take(frameBuried, &p); err != nil {
			return err
		}
		before := st.buried.Len()
		for b := p.Uids; len(b) >= len(storage.TopicUID{}); b = b[len(storage.TopicUID{}):] {
			uid := storage.TopicUID(b[:len(storage.TopicUID{})])
			if st.dead(uid) || st.topic(uid) != nil {
				return corrupt("duplicate compacted tombstone")
			}
			st.buried.ReplaceOrInsert(uid)
		}
		if have := st.buried.Len(); have == before || (have-before)*len(storage.TopicUID{}) != len(p.Uids) || uint64(have) > n {
			return corrupt("malformed frame of compacted tombstones")
		}
	}
	return nil
}
