package metadata

import (
	"bytes"
	"cmp"
	"slices"

	"github.com/malachilog/malachi/storage"
)

// Deletion describes a deleted topic, until its tombstone is compacted.
type Deletion struct {
	UID  storage.TopicUID
	Name string
	Time storage.Time
	// FinalVersion is the MetaVersion of the topic's last state. Its last manifest can have a lower
	// one, because a seal, upload or fold that was under way still applies to a deleted topic.
	FinalVersion uint64
	// Topic is that state until the replicas are removed, and nil afterwards.
	Topic *Topic
	// Recovered means that a cluster recovery has found the deletion in a bucket, and has applied
	// it to an older state. A recovery marks that by reusing the nonce of the creation.
	Recovered bool
	Saved     Saved
	Grace     Grace
	Drain     Drain
	// Sources is as in Tombstone.
	Sources []storage.TopicUID
}

// Saved says which of a topic's records were in a bucket when its replicas were discarded.
//
// Without a drain, it is the second half of the deletion's nonce, which all versions keep in the
// tombstone. So it is recorded atomically with the deletion, even while the bucket is failing.
type Saved string

// The values of Saved. SavedUnknown is also that of a deletion by an older version.
const (
	SavedUnknown Saved = ""
	SavedAll     Saved = "uploaded"
	SavedPart    Saved = "unproven" // possibly all
	SavedNothing Saved = "untiered"
)

const halfNonce = len(Nonce{}) / 2

// Mark returns the nonce of a deletion that has saved s.
func (s Saved) Mark(random Nonce) Nonce {
	copy(random[halfNonce:], s)
	return random
}

func findSaved(deletion Nonce, d Drain) Saved {
	switch {
	case d.SavedRecords:
		return SavedAll
	case d.Started:
		return SavedPart
	}
	return parseSaved(deletion)
}

func parseSaved(n Nonce) Saved {
	if s := Saved(n[halfNonce:]); s == SavedAll || s == SavedPart || s == SavedNothing {
		return s
	}
	return SavedUnknown
}

// ListDeletions returns the deleted topics by name, then by time, and then by UID.
func (c *Catalog) ListDeletions() (all []Deletion) {
	for i, v := range c.views {
		for t := range v.Deleting {
			if c.owns(i, t.Name) {
				all = append(all, Deletion{
					UID: t.UID, Name: t.Name, Time: t.DeleteTime, FinalVersion: t.MetaVersion, Topic: t,
					Recovered: t.DeleteNonce == t.Nonce, Saved: findSaved(t.DeleteNonce, t.Drain),
					Grace: t.Grace, Drain: t.Drain, Sources: t.listSources(v.st.cluster),
				})
			}
		}
		v.st.tombstonesByAge.Ascend(func(t *Tombstone) bool {
			if c.owns(i, t.Name) {
				all = append(all, Deletion{
					UID: t.UID, Name: t.Name, Time: t.DeleteTime, FinalVersion: t.MetaVersion - 1,
					Recovered: t.DeleteNonce == t.Nonce, Saved: findSaved(t.DeleteNonce, t.Drain),
					Grace: t.Grace, Drain: t.Drain, Sources: t.Sources,
				})
			}
			return true
		})
	}
	slices.SortFunc(all, func(a, b Deletion) int {
		return cmp.Or(cmp.Compare(a.Name, b.Name), cmp.Compare(a.Time, b.Time), bytes.Compare(a.UID[:], b.UID[:]))
	})
	return all
}

const halfUID = len(storage.TopicUID{}) / 2

// UndeletedUID returns the UID for a topic that an undelete makes of source: the first half of a
// random UID, followed by the first half of source. The link thus survives the adoption of the
// objects, a new name and a cluster recovery, and is still in the topic's tombstone.
func UndeletedUID(random, source storage.TopicUID) storage.TopicUID {
	copy(random[halfUID:], source[:halfUID])
	return random
}

// IsUndeletedFrom reports whether uid is an UndeletedUID of source.
func IsUndeletedFrom(uid, source storage.TopicUID) bool {
	return [halfUID]byte(uid[halfUID:]) == [halfUID]byte(source[:halfUID])
}

// SelectCopies returns the deleted topics that share records with a topic, because a series of
// undeletes or restores links them in either direction.
func SelectCopies(all []Deletion, uid storage.TopicUID) (copies []Deletion) {
	sources := map[storage.TopicUID][]storage.TopicUID{}
	for _, d := range all {
		sources[d.UID] = d.Sources
	}
	comesFrom := func(later, earlier storage.TopicUID) bool {
		return IsUndeletedFrom(later, earlier) || slices.Contains(sources[later], earlier)
	}
	seen := map[storage.TopicUID]bool{uid: true}
	for queue := []storage.TopicUID{uid}; len(queue) > 0; queue = queue[1:] {
		for _, d := range all {
			isLinked := comesFrom(queue[0], d.UID) || comesFrom(d.UID, queue[0])
			if isLinked && !seen[d.UID] {
				seen[d.UID] = true
				queue = append(queue, d.UID)
				copies = append(copies, d)
			}
		}
	}
	return copies
}

// LaterDeletions holds, for each topic whose objects a deleted topic may read, the one of those
// whose grace period ends last. The key is the first half of the source's UID, which an undeleted
// UID shows even if the source's tombstone is gone.
type LaterDeletions map[[halfUID]byte]LaterDeletion

// LaterDeletion is a deleted topic that keeps the objects of another until End.
type LaterDeletion struct {
	UID  storage.TopicUID
	Name string
	End  storage.Time
}

// FindLaterDeletions finds the Sources of each deletion. It also follows each series of undeletes
// back to its first topic, because older tombstones have no Sources. fallback is as in Grace.End.
func FindLaterDeletions(all []Deletion, fallback storage.Time) LaterDeletions {
	sourceOf := map[[halfUID]byte][halfUID]byte{}
	for _, d := range all {
		sourceOf[[halfUID]byte(d.UID[:halfUID])] = [halfUID]byte(d.UID[halfUID:])
	}
	later := LaterDeletions{}
	for _, d := range all {
		source, found := [halfUID]byte(d.UID[halfUID:]), true
		reader := LaterDeletion{d.UID, d.Name, d.Grace.End(d.Time, fallback)}
		for found && later[source].End < reader.End {
			later[source] = reader
			source, found = sourceOf[source]
		}
	}
	for _, d := range all { // afterwards, because the loop above stops at a source that is kept
		reader := LaterDeletion{d.UID, d.Name, d.Grace.End(d.Time, fallback)}
		for _, uid := range d.Sources {
			if later.Find(uid).End < reader.End {
				later[[halfUID]byte(uid[:halfUID])] = reader
			}
		}
	}
	return later
}

// Find returns the entry of a topic, or the zero value.
func (l LaterDeletions) Find(source storage.TopicUID) LaterDeletion {
	return l[[halfUID]byte(source[:halfUID])]
}
