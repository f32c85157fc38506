// Package workqueue tells a background loop which topics to visit, so that an idle topic costs
// nothing.
//
// A topic is due when its metadata has changed, or when the time that the loop scheduled for it has
// come. All topics are due at the start, after a change of the conditions on which the loop's
// decisions depend, and periodically. That full scan bounds the delay of work that was not
// announced or scheduled.
//
// A Queue holds only UIDs. A visit reads the current metadata, so no decision rests on the queue.
// The package has no goroutines, and stores nothing.
package workqueue

import (
	"bytes"
	"iter"
	"reflect"
	"slices"
	"sync"
	"time"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/controlplane/watch"
	"github.com/malachilog/malachi/storage"
)

// FullScanInterval is the default time between two full scans.
const FullScanInterval = 10 * time.Minute

// Again schedules a topic for the next round.
const Again storage.Time = 0

// Queue holds the topics that one loop has to visit. Only that loop may call Take, and set
// FullScanInterval. Schedule is safe for concurrent use.
type Queue struct {
	FullScanInterval time.Duration

	watcher             *watch.Watcher
	roundInterval       time.Duration
	conditions          any
	lastRound, lastFull storage.Time

	mu        sync.Mutex
	scheduled map[storage.TopicUID]storage.Time
}

// NewQueue takes ownership of w. Scheduled topics become due in rounds, which are at least
// roundInterval apart. The caller must close the queue.
func NewQueue(w *watch.Watcher, roundInterval time.Duration) *Queue {
	return &Queue{
		FullScanInterval: FullScanInterval, watcher: w, roundInterval: roundInterval,
		scheduled: map[storage.TopicUID]storage.Time{},
	}
}

// Close ends the watch.
func (q *Queue) Close() { q.watcher.Close() }

// Schedule makes a topic due in the first round at or after a time, which may be Again or
// storage.Never. An earlier time takes precedence. Each visit must schedule its topic again,
// because a full scan empties the queue.
func (q *Queue) Schedule(uid storage.TopicUID, at storage.Time) {
	if at > readClock().Add(storage.Time(maxFullScanInterval)) { // a full scan comes first
		return
	}
	q.mu.Lock()
	defer q.mu.Unlock()
	if earlier, ok := q.scheduled[uid]; !ok || at < earlier {
		q.scheduled[uid] = at
	}
}

// Take returns the topics that are due, which include deleted ones. All are due if the conditions
// differ from those of the last call. They may be nil, are compared deeply, and must not be
// modified later.
func (q *Queue) Take(conditions any) watch.Changes {
	now, out := readClock(), q.watcher.Take()
	hasElapsed := func(since storage.Time, d time.Duration) bool { return now < since || now-since >= storage.Time(d) }
	q.mu.Lock()
	defer q.mu.Unlock()
	if out.All || hasElapsed(q.lastFull, min(q.FullScanInterval, maxFullScanInterval)) ||
		!reflect.DeepEqual(conditions, q.conditions) {
		q.conditions, q.lastFull, q.lastRound = conditions, now, now
		q.scheduled = map[storage.TopicUID]storage.Time{}
		return watch.Changes{All: true}
	}
	if !hasElapsed(q.lastRound, q.roundInterval) {
		return out
	}
	q.lastRound = now
	for _, uid := range out.Topics {
		delete(q.scheduled, uid)
	}
	for uid, at := range q.scheduled {
		if at <= now {
			out.Topics = append(out.Topics, uid)
			delete(q.scheduled, uid)
		}
	}
	return out
}

// readClock returns the wall clock, on which retention depends. A jump thus causes a full scan.
func readClock() storage.Time { return storage.Time(time.Now().UnixNano()) }

// Shards tells which metadata shards this broker leads.
type Shards interface {
	Vnodes() []uint32
	Leader(vnode uint32) bool
	CachedState() *root.State
}

// ReadConditions returns, for Queue.Take, the parts of the cluster's state that affect unchanged
// topics. It omits what changes routinely, such as journal positions and bucket claims.
func ReadConditions(cp Shards) any {
	st := cp.CachedState()
	out := struct {
		level                         storage.Level
		policyVersion, tieringVersion uint64
		led                           []uint32
		brokers                       []storage.BrokerID
		states                        []root.BrokerState
		buckets                       []string
	}{level: st.Level, policyVersion: st.PolicyVersion, tieringVersion: st.TieringVersion}
	for _, v := range cp.Vnodes() {
		if cp.Leader(v) {
			out.led = append(out.led, v)
		}
	}
	for _, b := range st.Brokers {
		out.brokers, out.states = append(out.brokers, b.ID), append(out.states, b.State)
	}
	for _, b := range st.Buckets {
		out.buckets = append(out.buckets, b.URL)
	}
	slices.Sort(out.led)
	return out
}

// Join returns the changes that are in a or b. Of the segments of one range, it keeps only one.
func Join(a, b watch.Changes) watch.Changes {
	if a.All || b.All {
		return watch.Changes{All: true}
	}
	uids := slices.Concat(a.Topics, b.Topics)
	slices.SortFunc(uids, func(a, b storage.TopicUID) int { return bytes.Compare(a[:], b[:]) })
	out := watch.Changes{Topics: slices.Compact(uids), Segments: map[storage.TopicUID][]storage.SegmentID{}}
	seen := map[storage.RangeID]bool{}
	for _, uid := range out.Topics {
		for _, id := range slices.Concat(a.Segments[uid], b.Segments[uid]) {
			if !seen[id.Range] {
				seen[id.Range] = true
				out.Segments[uid] = append(out.Segments[uid], id)
			}
		}
	}
	for _, side := range []watch.Changes{a, b} {
		for _, uid := range side.Topics {
			if side.Segments[uid] == nil {
				delete(out.Segments, uid)
			}
		}
	}
	return out
}

// Ranges iterates over the ranges of a due topic that may have changed. due must come from Join.
func Ranges(due watch.Changes, t *metadata.Topic) iter.Seq[*metadata.Range] {
	if due.Segments[t.UID] == nil {
		return slices.Values(t.Ranges())
	}
	return func(yield func(*metadata.Range) bool) {
		for _, id := range due.Segments[t.UID] {
			if r := t.Range(id.Range); r != nil && !yield(r) {
				return
			}
		}
	}
}

// Cache looks up topics, including those that are being deleted.
type Cache interface {
	CachedTopicByUID(storage.TopicUID) (*metadata.Topic, bool)
}

// Topics iterates over the active topics among those that are due. all yields every active topic.
func Topics(due watch.Changes, cache Cache, all iter.Seq[*metadata.Topic]) iter.Seq[*metadata.Topic] {
	return selectDue(due, cache, all, func(t *metadata.Topic) bool { return t.State == metadata.TopicActive })
}

// TopicsWithDrains is like Topics, and also yields the draining ones. A loop that maintains
// replicas needs those too.
func TopicsWithDrains(due watch.Changes, cache Cache, all iter.Seq[*metadata.Topic]) iter.Seq[*metadata.Topic] {
	return selectDue(due, cache, all, func(t *metadata.Topic) bool {
		return t.State == metadata.TopicActive || t.IsDraining()
	})
}

func selectDue(
	due watch.Changes, cache Cache, all iter.Seq[*metadata.Topic], isSelected func(*metadata.Topic) bool,
) iter.Seq[*metadata.Topic] {
	if due.All {
		return all
	}
	return func(yield func(*metadata.Topic) bool) {
		for _, uid := range due.Topics {
			if t, ok := cache.CachedTopicByUID(uid); ok && isSelected(t) && !yield(t) {
				return
			}
		}
	}
}
