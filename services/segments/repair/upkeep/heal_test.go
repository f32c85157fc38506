package upkeep

import (
	"context"
	"log/slog"
	"maps"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/watch"
	"github.com/malachilog/malachi/storage"
)

// disk counts how often it is listed.
type disk struct {
	Store
	ids                           []storage.SegmentID
	walks, topicLists, rangeLists int
}

func (d *disk) Live() []storage.SegmentID { return nil }

func (d *disk) TakeChanged() []storage.SegmentID { return nil }

func (d *disk) IsLive(storage.SegmentID) bool { return false }

func (d *disk) List() ([]storage.SegmentID, error) { d.walks++; return d.ids, nil }

func (d *disk) ListTopic(uid storage.TopicUID) ([]storage.SegmentID, error) {
	d.topicLists++
	return slices.DeleteFunc(slices.Clone(d.ids), func(id storage.SegmentID) bool { return id.Range.Topic != uid }), nil
}

func (d *disk) ListRange(r storage.RangeID) ([]storage.SegmentID, error) {
	d.rangeLists++
	return slices.DeleteFunc(slices.Clone(d.ids), func(id storage.SegmentID) bool { return id.Range != r }), nil
}

// idleBroker has topics with one sealed segment each.
type idleBroker struct {
	ControlPlane
	Healer
	disk
	hub      watch.Hub
	topics   map[storage.TopicUID]*metadata.Topic
	failures int // of the next repairs
}

func newIdleBroker(topics int) (*idleBroker, *Upkeep) {
	b := &idleBroker{topics: map[storage.TopicUID]*metadata.Topic{}}
	for i := range topics {
		id := storage.SegmentID{Range: storage.RangeID{Topic: storage.TopicUID{byte(i), byte(i >> 8)}}}
		seg := &metadata.Segment{ID: id, State: metadata.SegmentSealed, End: 1, Replicas: []storage.BrokerID{7}}
		b.topics[id.Range.Topic] = metadata.Topic{UID: id.Range.Topic, State: metadata.TopicActive}.
			WithRecoveredRanges([]*metadata.Range{
				{ID: id.Range, State: metadata.RangeActive, Sealed: []*metadata.Segment{seg}},
			}, 1)
		b.ids = append(b.ids, id)
	}
	return b, New(Deps{
		Self: 7, ControlPlane: b, Store: b, Healer: b, Topics: maps.Values(b.topics),
		Logger: slog.New(slog.DiscardHandler),
	})
}

func (b *idleBroker) Watch() *watch.Watcher { return b.hub.Watch() }

func (b *idleBroker) CachedTopicByUID(uid storage.TopicUID) (*metadata.Topic, bool) {
	return b.topics[uid], true
}

func (b *idleBroker) Heal(_ context.Context, seg *metadata.Segment) error {
	if b.failures--; b.failures >= 0 {
		return storage.ErrUnavailable
	}
	b.ids = append(b.ids, seg.ID)
	return nil
}

// runFor runs the heal loop, calls change after d, and stops after another d. It returns the
// listings of the second period.
func (b *idleBroker) runFor(t *testing.T, u *Upkeep, d time.Duration, change func()) (walks, topicLists int) {
	ctx, cancel := context.WithCancel(t.Context())
	var loop sync.WaitGroup
	loop.Go(func() { u.healLoop(ctx) })
	<-time.After(d)
	synctest.Wait()
	b.walks, b.topicLists = 0, 0
	change()
	u.suspects.wake <- struct{}{} // orders the change before the next scan, for the race detector
	<-time.After(d)
	cancel()
	loop.Wait()
	return b.walks, b.topicLists
}

func TestIdleBrokerWalksLessOftenWithMoreReplicas(t *testing.T) {
	for replicas, want := range map[int]int{10: 120, 300: 24, 5000: 12} {
		synctest.Test(t, func(t *testing.T) {
			b, u := newIdleBroker(replicas)
			walks, lists := b.runFor(t, u, 2*time.Hour, func() { b.ids = b.ids[1:] })
			if walks != want || lists > 1 || len(b.ids) != replicas {
				t.Errorf("%d replicas: %d walks and %d topics listed in two hours, and %d replicas after a loss; "+
					"want %d walks", replicas, walks, lists, len(b.ids), want)
			}
		})
	}
}

func TestOnlyWhatChangedOrIsDamagedIsListed(t *testing.T) {
	for name, c := range map[string]struct {
		report func(*idleBroker, *Upkeep, storage.SegmentID)
		topics int
	}{
		"topic": {func(b *idleBroker, _ *Upkeep, id storage.SegmentID) {
			b.hub.Publish([]storage.TopicUID{id.Range.Topic}, id)
		}, 1},
		"segment": {func(b *idleBroker, _ *Upkeep, id storage.SegmentID) {
			b.hub.PublishLeaders()
			b.hub.Publish(nil, id, id)
		}, 0},
		"damaged": {func(_ *idleBroker, u *Upkeep, id storage.SegmentID) { u.suspects.retryLater(id) }, 0},
	} {
		synctest.Test(t, func(t *testing.T) {
			const replicas, failures = 1000, 2
			b, u := newIdleBroker(replicas)
			walks, lists := b.runFor(t, u, time.Minute, func() {
				c.report(b, u, b.ids[0])
				b.ids, b.failures = b.ids[1:], failures
			})
			if walks != 0 || lists != c.topics || lists+b.rangeLists != failures+2 || len(b.ids) != replicas {
				t.Errorf("%s: %d walks, %d topics and %d ranges listed, %d replicas",
					name, walks, lists, b.rangeLists, len(b.ids))
			}
		})
	}
}

func TestRangeThatWasNotListedIsNotRepaired(t *testing.T) {
	b, u := newIdleBroker(1)
	listed := b.ids[0]
	topic := b.topics[listed.Range.Topic]
	other := *topic.Segment(listed)
	other.ID.Range.Seq++
	b.topics[topic.UID] = topic.WithRecoveredRanges([]*metadata.Range{
		topic.Ranges()[0], {ID: other.ID.Range, State: metadata.RangeActive, Sealed: []*metadata.Segment{&other}},
	}, 1)
	b.ids = append(b.ids, other.ID)
	if got := u.Heal(t.Context(), describeAsChanges(slices.Values(b.ids[:1]))); got.Listed != 1 || len(b.ids) != 2 {
		t.Errorf("%d replicas were listed, and %d repaired", got.Listed, len(b.ids)-2)
	}
}
