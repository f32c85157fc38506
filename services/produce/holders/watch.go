package holders

import (
	"context"
	"math/rand/v2"
	"time"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/storage/partition"
)

const (
	// A broker looks at one Kafka batch of a topic in each checkInterval. Those that other brokers
	// took are found by reading sampledPartitions in each sampleInterval, for up to sampleTimeout.
	// A primary that does not respond delays that until Scan gives up on it.
	checkInterval     = time.Second
	sampleInterval    = time.Minute
	sampledPartitions = 4
	sampleTimeout     = 100 * time.Millisecond
	// scatteredMemory is how long a key outside its home causes warnings.
	scatteredMemory = 10 * time.Minute
	// checkBudget is how long a broker checks the values of a topic in each sampleInterval.
	// Writers that share a topic but no keys are correct, and must stay fast.
	checkBudget = time.Second
)

type topicLayout struct {
	uid    storage.TopicUID
	layout partition.Topic
}

// watched holds the last time of each event in a topic.
type watched struct {
	checked, sampled, scattered, logged, gaveUp, budgeted time.Time
	spent                                                 time.Duration // of checkBudget
}

// update calls change under the lock, and returns its result.
func (f *Finder) update(t *metadata.Topic, change func(*watched) bool) bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	id := topicLayout{t.UID, t.Partitions}
	if f.watched[id] == nil {
		if len(f.watched) >= maxCached {
			clear(f.watched)
		}
		f.watched[id] = &watched{}
	}
	return change(f.watched[id])
}

// renew sets an event's time to now if it is older than an interval, and reports whether it has.
func renew(last *time.Time, interval time.Duration) bool {
	due := time.Since(*last) >= interval
	if due {
		*last = time.Now()
	}
	return due
}

func (f *Finder) noteScattered(t *metadata.Topic) {
	f.update(t, func(w *watched) bool { return renew(&w.scattered, 0) })
}

// checkBatch notes whether a batch of a partition has a key of another one.
func (f *Finder) checkBatch(t *metadata.Topic, number int32, data []byte) (scattered bool) {
	var d batch.Decoder
	h, _ := d.Open(data) // a damaged batch has no records
	for r := new(batch.Record); h.HasData() && d.Next(r); {
		if r.Key != nil && t.Partitions.HomeOf(r.Key) != number {
			f.noteScattered(t)
			return true
		}
	}
	return false
}

// WatchKafkaWrite looks at some of the batches of Kafka producers. It returns true if it finds a
// key outside its home, and if that matters: the topic names a Kafka partitioner, or has native
// writers.
func (f *Finder) WatchKafkaWrite(t *metadata.Topic, number int32, data []byte) (disagrees bool) {
	return f.update(t, func(w *watched) bool { return renew(&w.checked, checkInterval) }) &&
		f.checkBatch(t, number, data) && f.update(t, func(w *watched) bool {
		return t.Partitions.Partitioner != partition.XXHash || time.Since(w.sampled) < scatteredMemory
	})
}

// WatchNativeWrite reports whether a key of the topic was recently seen outside its home.
func (f *Finder) WatchNativeWrite(ctx context.Context, t *metadata.Topic) (disagrees bool) {
	if f.update(t, func(w *watched) bool { return renew(&w.sampled, sampleInterval) }) {
		f.sampleRanges(ctx, t)
	}
	return f.isScattered(t)
}

func (f *Finder) isScattered(t *metadata.Topic) bool {
	return f.update(t, func(w *watched) bool { return time.Since(w.scattered) < scatteredMemory })
}

// SpendOnCheck calls check with a time limit, unless the topic's checks have used up their time.
func (f *Finder) SpendOnCheck(t *metadata.Topic, check func(Query)) {
	if f.update(t, func(w *watched) bool {
		if renew(&w.budgeted, sampleInterval) {
			w.spent = 0
		}
		return w.spent < checkBudget
	}) {
		began := time.Now()
		check(Query{Limit: checkBudget})
		f.update(t, func(w *watched) bool { w.spent += time.Since(began); return true })
	}
}

// RefundChecks gives the topic's checks all their time again.
func (f *Finder) RefundChecks(t *metadata.Topic) {
	f.update(t, func(w *watched) bool { w.spent = 0; return true })
}

// sampleRanges checks the first batch in the newest segment of some partitions.
func (f *Finder) sampleRanges(ctx context.Context, t *metadata.Topic) {
	ctx, cancel := context.WithTimeout(ctx, sampleTimeout)
	defer cancel()
	left := sampledPartitions
	for _, i := range rand.Perm(len(t.Owners())) {
		r := t.Owners()[i]
		newest := r.Open
		if newest == nil && len(r.Closed) > 0 {
			newest = r.Closed[len(r.Closed)-1]
		}
		if newest == nil {
			continue
		}
		err := f.scan(ctx, t, r, newest.Base, nil, func(data []byte, _ storage.End, _ bool) bool {
			f.checkBatch(t, r.Partition.Number, data)
			return false
		})
		if left--; err != nil || left == 0 { // a missing warning must not fail the write
			return
		}
	}
}

// ShouldLog limits the warnings about a topic in the broker's log.
func (f *Finder) ShouldLog(t *metadata.Topic) bool {
	return f.update(t, func(w *watched) bool { return renew(&w.logged, scatteredMemory) })
}
