package retrydedup

import (
	"context"
	"errors"
	"maps"
	"slices"
	"time"

	"github.com/malachilog/malachi/internal/core/partition"
	"github.com/malachilog/malachi/internal/jobs"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
)

const (
	catchUpInterval = 100 * time.Millisecond
	// maxCatchUp keeps an unavailable metadata shard from hiding the changes in the others.
	maxCatchUp = 30 * time.Second
)

// placement is what this broker has seen of how a topic places native records.
type placement struct {
	partitions partition.Topic
	version    uint64       // the topic's MetaVersion when partitions was first seen
	restored   storage.Time // a restore starts the versions again
	// The last changes that can have moved a request that names no partition, and one that does.
	// The latter is never the earlier one.
	unnamed, named change
	// converted is the end of the search for attempts from before a conversion, or zero.
	converted time.Time
}

type change struct {
	version uint64    // at which it was seen, or 0 if it was not seen
	until   time.Time // the end of the search for earlier attempts, or zero
}

func (p placement) lastChange(named bool) change {
	if named {
		return p.named
	}
	return p.unnamed
}

// covers reports whether t has no news for p.
func (p placement) covers(t *metadata.Topic) bool {
	hasSameLayout := p.partitions.Layout() == t.Partitions.Layout()
	return p.version != 0 && p.restored == t.RestoreTime && (hasSameLayout || t.MetaVersion <= p.version)
}

// canMove reports whether a request can be placed differently by b than by a, or by a placement
// between them.
func canMove(a, b partition.Topic, named bool) bool {
	a, b = a.Layout(), b.Layout()
	a.Choice = b.Choice                                                 // it places nothing
	if a == b || (a.Count == 0 && b.Count == 0 && a.Epoch == b.Epoch) { // an elastic topic ignores its partitioner
		return false
	}
	followsSlices := a.Partitioner == partition.XXHash && b.Partitioner == partition.XXHash &&
		a.PartitionerChanged == b.PartitionerChanged && a.PartitionerTime == b.PartitionerTime
	return named || !followsSlices
}

// HasMoved reports whether a request that was placed by one version of a topic can have been placed
// differently by any version up to a later one. See Load for named.
func (l *Loader) HasMoved(from, to *metadata.Topic, named bool) bool {
	return from != to &&
		(canMove(from.Partitions, to.Partitions, named) || l.observe(to).lastChange(named).version > from.MetaVersion)
}

func (l *Loader) findPlacement(uid storage.TopicUID) placement {
	l.mu.RLock()
	defer l.mu.RUnlock()
	return l.topics[uid]
}

func (l *Loader) listTopics() []storage.TopicUID {
	l.mu.RLock()
	defer l.mu.RUnlock()
	return slices.Collect(maps.Keys(l.topics))
}

// observe notes a version of a topic, and returns the latest placement.
func (l *Loader) observe(t *metadata.Topic) placement {
	p := l.findPlacement(t.UID)
	if p.covers(t) {
		return p
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	switch p = l.topics[t.UID]; {
	case p.covers(t):
		return p
	case p.version == 0 || l.replaying || p.restored != t.RestoreTime:
		p = l.inferPlacement(t)
		delete(l.loads, t.UID)
	default:
		seen := change{version: t.MetaVersion}
		if t.Segments() > 0 { // otherwise no earlier attempt is stored
			seen.until = l.Now().Add(l.History.Window())
		}
		if canMove(p.partitions, t.Partitions, true) {
			p.named = seen
		}
		if canMove(p.partitions, t.Partitions, false) {
			p.unnamed = seen
		}
	}
	p.converted = l.endWindow(t.LastConversionSeal())
	p.partitions, p.version, p.restored = t.Partitions, t.MetaVersion, t.RestoreTime
	l.topics[t.UID] = p
	return p
}

// inferPlacement dates the changes from before the broker first saw a topic.
func (l *Loader) inferPlacement(t *metadata.Topic) (p placement) {
	date := func(at storage.Time) change {
		if at == 0 || t.Segments() == 0 {
			return change{}
		}
		return change{until: l.endWindow(at)}
	}
	layout := t.Partitions
	p.named = date(max(t.LastResizeSeal(), layout.ResizeTime, layout.PartitionerTime))
	p.unnamed = date(layout.PartitionerTime)
	if layout.Partitioner != partition.XXHash {
		p.unnamed = p.named
	}
	return p
}

// endWindow returns when the history's window after a time ends, or zero for 0.
func (l *Loader) endWindow(after storage.Time) time.Time {
	if after == 0 {
		return time.Time{}
	}
	ago := max(l.Now().Sub(time.Unix(0, int64(after))), 0) // the other clock can be ahead
	return l.Now().Add(l.History.Window() - ago)
}

// Run notes the changes of all topics until ctx ends, because a retry can come to a broker that has
// served no write to its topic.
func (l *Loader) Run(ctx context.Context) {
	l.awaitReplay(ctx)
	w := l.Topics.Watch()
	defer w.Close()
	for {
		select {
		case <-ctx.Done():
			return
		case <-w.C():
		}
		changes := w.Take()
		if changes.All {
			l.observeAll()
			changes.Topics = l.listTopics() // some can be deleted
		}
		for _, uid := range changes.Topics {
			jobs.Guard(ctx, func() { l.refresh(uid) })
		}
	}
}

// awaitReplay keeps old changes, which a starting broker applies again, from passing for new ones.
func (l *Loader) awaitReplay(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, maxCatchUp)
	defer cancel()
	for l.CatchUp(ctx) != nil {
		if pause.For(ctx, catchUpInterval) != nil {
			break
		}
	}
	l.observeAll()
	l.mu.Lock()
	defer l.mu.Unlock()
	l.replaying = false
}

func (l *Loader) observeAll() {
	for t := range l.Topics.CachedTopicsOfAllShards() {
		l.observe(t)
	}
}

func (l *Loader) refresh(uid storage.TopicUID) {
	switch t, err := l.Topics.CachedActiveTopic(uid); {
	case err == nil:
		l.observe(t)
	case errors.Is(err, storage.ErrTopicNotFound):
		l.mu.Lock()
		defer l.mu.Unlock()
		delete(l.topics, uid)
		delete(l.loads, uid)
	}
}
