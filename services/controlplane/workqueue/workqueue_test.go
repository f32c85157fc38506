package workqueue

import (
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/controlplane/watch"
	"github.com/malachilog/malachi/storage"
)

func TestTopicIsDueWhenChangedScheduledOrInAFullScan(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const round = 30 * time.Second
		var hub watch.Hub
		q := NewQueue(hub.Watch(), round)
		defer q.Close()
		a, b, conditions := storage.TopicUID{1}, storage.TopicUID{2}, []int{1}
		expect := func(when string, after time.Duration, all bool, want ...storage.TopicUID) {
			t.Helper()
			<-time.After(after)
			if got := q.Take(slices.Clone(conditions)); got.All != all || !slices.Equal(got.Topics, want) {
				t.Errorf("%s: %+v is due", when, got)
			}
		}
		expect("at the start", 0, true)
		expect("idle", round, false)
		hub.Publish([]storage.TopicUID{a})
		expect("after a change", 0, false, a)
		q.Schedule(a, Again)
		q.Schedule(a, storage.Never)
		q.Schedule(b, readClock().Add(storage.Time(3*round)))
		q.Schedule(b, readClock().Add(storage.Time(4*round)))
		expect("before the next round", time.Second, false)
		expect("in the next round", round, false, a)
		expect("before its time", round, false)
		expect("at its time", round, false, b)
		expect("after the visit", round, false)
		conditions[0]++
		expect("under other conditions", 0, true)
		hub.PublishAll()
		expect("after a leader change", 0, true)
		expect("before the full scan", FullScanInterval-time.Second, false)
		expect("without any announcement", time.Second, true)
		q.lastFull = readClock().Add(storage.Time(time.Hour))
		expect("after the clock was set back", 0, true)
	})
}

type shards struct {
	root.State
	leader bool
}

func (*shards) Vnodes() []uint32           { return []uint32{0} }
func (s *shards) Leader(uint32) bool       { return s.leader }
func (s *shards) CachedState() *root.State { return &s.State }

func TestConditionsOmitOnlyRoutineChanges(t *testing.T) {
	for name, c := range map[string]struct {
		change func(*shards)
		all    bool
	}{
		"level":        {func(s *shards) { s.Level++ }, true},
		"policy":       {func(s *shards) { s.PolicyVersion++ }, true},
		"pause":        {func(s *shards) { s.TieringVersion++ }, true},
		"leader":       {func(s *shards) { s.leader = true }, true},
		"new broker":   {func(s *shards) { s.Brokers = append(s.Brokers, root.Broker{ID: 2}) }, true},
		"decommission": {func(s *shards) { s.Brokers[0].State = root.BrokerDecommissioning }, true},
		"new bucket":   {func(s *shards) { s.Buckets = append(s.Buckets, root.Bucket{URL: "mem:/b"}) }, true},
		"claim":        {func(s *shards) { s.Buckets[0].Claim.Epoch++ }, false},
	} {
		s := &shards{State: root.State{Brokers: []root.Broker{{ID: 1}}, Buckets: []root.Bucket{{URL: "mem:/a"}}}}
		q := NewQueue(new(watch.Hub).Watch(), 0)
		q.Take(ReadConditions(s))
		c.change(s)
		if q.Take(ReadConditions(s)).All != c.all {
			t.Errorf("%s: a full scan is due: %t", name, !c.all)
		}
	}
}
