package holders

import (
	"context"
	"math/rand/v2"
	"time"

	"github.com/malachilog/malachi/internal/core/partition"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
)

const (
	// A broker looks at one Kafka batch of a topic in each checkInterval. Those that other brokers
	// took are found by reading sampledPartitions in each sampleInterval, for up to sampleTimeout.
	// A primary that does not respond delays that until Scan gives up on it.
	checkInterval     = time.Second
	sampleInterval    = time.Minute
	sampledPartitions = 4
	sampleTimeout     = 100 * time.Millisecond
	// sampleBytes is how much of each partition is read. Its first batches can be native ones.
	sampleBytes = 64 << 10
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

	pause    time.Duration // from the last sample to the next
	sampling chan struct{} // closed when the current sample ends; nil if there is none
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
	var sampling chan struct{}
	isDue := f.update(t, func(w *watched) bool {
		due := w.sampling == nil && renew(&w.sampled, w.pause)
		if due { // the first pauses are short, because the writers of a new topic start one by one
			w.pause = min(max(2*w.pause, checkInterval), sampleInterval)
			w.sampling = make(chan struct{})
		}
		if time.Since(w.sampled) < sampleTimeout {
			sampling = w.sampling
		}
		return due
	})
	switch {
	case isDue:
		defer f.update(t, (*watched).endSample)
		f.sampleRanges(ctx, t)
	case sampling != nil && t.Partitions.IsGuessed(): // the result can refuse this write too
		select {
		case <-sampling:
		case <-time.After(sampleTimeout):
		case <-ctx.Done():
		}
	}
	return f.isScattered(t)
}

// endSample wakes the writes that wait for the sample. There is none if the cache was cleared.
func (w *watched) endSample() bool {
	if w.sampling != nil {
		close(w.sampling)
		w.sampling = nil
	}
	return true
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

// sampleRanges checks the first batches in the newest segments of some partitions.
func (f *Finder) sampleRanges(ctx context.Context, t *metadata.Topic) {
	ctx, cancel := context.WithTimeout(ctx, sampleTimeout)
	defer cancel()
	left := sampledPartitions
	for _, i := range rand.Perm(len(t.Owners())) {
		r := t.Owners()[i]
		if r.Len() == 0 {
			continue
		}
		err := f.sampleRange(ctx, t, r)
		left--
		if err != nil || left == 0 { // a missing warning must not fail the write
			return
		}
	}
}

func (f *Finder) sampleRange(ctx context.Context, t *metadata.Topic, r *metadata.Range) error {
	var starts []storage.Offset
	if r.Open != nil {
		starts = append(starts, r.Open.Base)
	}
	// The open segment is empty after a roll or a restart. A sealed one can be in the bucket, which
	// is too slow for a mere warning.
	if len(r.Sealed) > 0 && (r.Open == nil || t.Partitions.IsGuessed()) {
		starts = append(starts, listStarts(r)[0])
	}
	read := 0
	for _, from := range starts {
		err := f.scan(ctx, t, r, from, nil, func(data []byte, _ storage.End, _ bool) bool {
			read += len(data)
			return !f.checkBatch(t, r.Partition.Number, data) && read < sampleBytes
		})
		if err != nil || read >= sampleBytes {
			return err
		}
	}
	return nil
}

// ShouldLog limits the warnings about a topic in the broker's log.
func (f *Finder) ShouldLog(t *metadata.Topic) bool {
	return f.update(t, func(w *watched) bool { return renew(&w.logged, scatteredMemory) })
}
