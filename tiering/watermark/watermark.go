// Package watermark decides until when a backup is complete.
//
// A watermark records where all ranges ended, and where all consumer groups stood, at one time. It
// is stored immediately, and promises nothing about uploads. A backup reaches a watermark if it has
// everything below those ends. The reader checks that, so objects may arrive in any order.
//
// A backup that reaches a watermark has:
//
//   - every retained record that was acknowledged before its time (INV-B1);
//   - all output that a group wrote before it committed its position in the watermark (INV-B2);
//   - the whole transaction of every record below the watermark's floors (INV-B3).
//
// The package does no I/O and has no goroutines.
package watermark

import (
	"bytes"
	"context"
	"slices"

	"github.com/malachilog/malachi/storage"
)

// Watermark is immutable once it is taken.
type Watermark struct {
	Time   storage.Time
	Topics []Topic // by UID
}

// Topic is one topic of a watermark.
type Topic struct {
	UID  storage.TopicUID
	Name string
	// Transactions holds its topicconfig.Roles.
	Transactions uint32
	// Elsewhere means that it is not uploaded to the watermark's bucket. It then has no name,
	// ranges or groups.
	Elsewhere bool
	// Pending means that some of its records may not have been uploaded at the time.
	Pending bool
	// Ranges omits those that have never had a record.
	Ranges []Range
	// Groups is the encoded backup of its consumer groups, or empty.
	Groups []byte
}

// Range is one range of a watermark.
type Range struct {
	ID  storage.RangeID
	End storage.End
	// Floor is an earlier end, below which all transactions are whole.
	Floor storage.End
}

// Find returns a topic, or an empty one if it did not exist.
func (w *Watermark) Find(uid storage.TopicUID) Topic {
	if i, ok := slices.BinarySearchFunc(w.Topics, Topic{UID: uid}, CompareTopics); ok {
		return w.Topics[i]
	}
	return Topic{UID: uid}
}

// CompareTopics orders topics by UID.
func CompareTopics(a, b Topic) int { return bytes.Compare(a.UID[:], b.UID[:]) }

// Cluster is what a watermark is taken of. Each result must include all that was acknowledged
// before the call, but need not be a snapshot.
type Cluster interface {
	Now() storage.Time
	// ReadEnds returns the topics without floors and groups. It must fail rather than guess an end.
	ReadEnds(ctx context.Context, onlyTransactional bool) ([]Topic, error)
	// AwaitPublished waits for the records and positions of the transactions that have committed.
	AwaitPublished(context.Context) error
	ReadGroups(context.Context) (map[storage.TopicUID][]byte, error)
}

// Take returns a new watermark. No writer waits for it: its guarantees follow from the order of its
// reads.
func Take(ctx context.Context, c Cluster) (*Watermark, error) {
	w := &Watermark{Time: c.Now()}
	earlier, err := c.ReadEnds(ctx, true)
	if err != nil {
		return nil, err
	}
	// A record below a floor belongs to a transaction that has committed by now. After the wait,
	// the reads below see the rest of that transaction.
	if err := c.AwaitPublished(ctx); err != nil {
		return nil, err
	}
	groups, err := c.ReadGroups(ctx)
	if err != nil {
		return nil, err
	}
	// Output is appended before its position is stored, so ends that are read later include it.
	if w.Topics, err = c.ReadEnds(ctx, false); err != nil {
		return nil, err
	}
	floors := map[storage.RangeID]storage.End{}
	for _, t := range earlier {
		for _, r := range t.Ranges {
			floors[r.ID] = r.End
		}
	}
	for i, t := range w.Topics {
		w.Topics[i].Groups = groups[t.UID]
		for k, r := range t.Ranges {
			t.Ranges[k].Floor = min(floors[r.ID], r.End)
		}
	}
	slices.SortFunc(w.Topics, CompareTopics)
	return w, nil
}

// Extent is what a backup has of one range.
type Extent struct {
	// Start is the first offset that was not deleted on purpose. It can be past End.
	Start storage.Offset
	// Intact is where the first hole begins, or else End.
	Intact storage.End
	End    storage.End
}

// Extents is what a backup has of one topic.
type Extents map[storage.RangeID]Extent

// Reach reports whether the backup has every retained record that t covers.
func (have Extents) Reach(t Topic) bool {
	return !t.Elsewhere && !slices.ContainsFunc(t.Ranges, func(r Range) bool {
		e := have[r.ID]
		return max(e.Intact, storage.EndBefore(e.Start)) < r.End
	})
}

// EndAtFlush reports whether the backup ends where a flush left the topic, and the newest watermark
// shows no later write. Otherwise records past its end may be lost.
func (have Extents) EndAtFlush(flushed, newest Topic) bool {
	ends := map[storage.RangeID]storage.End{}
	for _, r := range flushed.Ranges {
		ends[r.ID] = r.End
	}
	for id, e := range have {
		if e.End > ends[id] {
			return false
		}
	}
	isLacking := func(r Range) bool {
		return max(have[r.ID].End, storage.EndBefore(have[r.ID].Start)) < r.End
	}
	return !(newest.Elsewhere && newest.Pending) &&
		!slices.ContainsFunc(flushed.Ranges, isLacking) && !slices.ContainsFunc(newest.Ranges, isLacking)
}

// FindTorn returns, for each range of a topic that has any, where the records begin whose
// transactions may be torn. All topics of the bucket that transactions use must reach w.
func (w *Watermark) FindTorn(uid storage.TopicUID, have Extents) map[storage.RangeID]storage.Offset {
	floors := map[storage.RangeID]storage.End{}
	if !w.HasTransactionsElsewhere() {
		for _, r := range w.Find(uid).Ranges {
			floors[r.ID] = r.Floor
		}
	}
	torn := map[storage.RangeID]storage.Offset{}
	for id, e := range have {
		if from := max(floors[id].Next(), e.Start); e.End.Holds(from) {
			torn[id] = from
		}
	}
	return torn
}

// ForCopy returns the watermark as it applies to a copy of its bucket. What was uploaded to the
// other buckets may not have reached their copies.
func (w *Watermark) ForCopy() *Watermark {
	if !slices.ContainsFunc(w.Topics, func(t Topic) bool { return t.Elsewhere && !t.Pending }) {
		return w
	}
	copied := &Watermark{Time: w.Time, Topics: slices.Clone(w.Topics)}
	for i, t := range copied.Topics {
		copied.Topics[i].Pending = t.Pending || t.Elsewhere
	}
	return copied
}

// HasTransactionsElsewhere reports whether any transaction may have a part that was in no bucket,
// and that this bucket cannot account for.
func (w *Watermark) HasTransactionsElsewhere() bool {
	return slices.ContainsFunc(w.Topics, func(t Topic) bool { return t.Elsewhere && t.Pending && t.Transactions != 0 })
}

// HasRecordsElsewhere is HasTransactionsElsewhere for all records.
func (w *Watermark) HasRecordsElsewhere() bool {
	return slices.ContainsFunc(w.Topics, func(t Topic) bool { return t.Elsewhere && t.Pending })
}
