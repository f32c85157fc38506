package kafka

import (
	"context"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/internal/tasks"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/fetch"
	"github.com/malachilog/malachi/services/internal/fakecluster"
	"github.com/malachilog/malachi/storage"
)

// staleCache has an old version of a topic. It cannot be read if fresh is nil.
type staleCache struct {
	noQuorum
	cached, fresh *metadata.Topic
}

func (c staleCache) CachedTopic(string) (*metadata.Topic, bool) { return c.cached, true }
func (c staleCache) CachedActiveTopic(storage.TopicUID) (*metadata.Topic, error) {
	return c.cached, nil
}
func (staleCache) WatchTopic(storage.TopicUID, tasks.Waker) func() { return func() {} }
func (c staleCache) ReadTopic(context.Context, string) (*metadata.Topic, error) {
	if c.fresh == nil {
		return nil, storage.ErrUnavailable
	}
	return c.fresh, nil
}

// deposed is a primary that has an empty segment, and no quorum.
type deposed struct{ fetch.Replicas }

func (deposed) Watch(*metadata.Segment, storage.End, tasks.Waker) func() { return func() {} }
func (deposed) Latest(context.Context, *metadata.Segment) (storage.End, error) {
	return 0, storage.ErrFenced
}
func (deposed) Committed(_ context.Context, seg *metadata.Segment) (storage.End, error) {
	return storage.EndBefore(seg.Base), nil
}

// afterFetch calls check with each Fetch response, before it is sent.
func afterFetch(s *Server, check func(*kmsg.FetchResponse)) {
	Register(s, *s.apis[kmsg.Fetch],
		func(ctx context.Context, c *Call, req *kmsg.FetchRequest, res *kmsg.FetchResponse) error {
			defer check(res)
			return s.fetch(ctx, c, req, res)
		})
}

func TestOnlyConfirmedStateRefusesAFetch(t *testing.T) {
	inv.Covers(t, "INV-W4")
	brokers := []storage.BrokerID{fakecluster.BrokerA, fakecluster.BrokerB, fakecluster.BrokerC}
	w := fakecluster.New(t, brokers...)
	elastic := w.AddTopic("t")
	w.AddSealed(elastic, brokers...)
	w.MustApply(&metadata.ReplaceRanges{
		TopicName:  "t",
		Topic:      elastic.UID,
		Ranges:     []storage.RangeID{elastic.Owners()[0].ID},
		Partitions: new(uint32(1)),
	})
	ten := w.Topic(elastic.UID)
	w.AddSealed(ten, brokers...)
	twenty := w.Topic(elastic.UID)
	w.AddOpen(twenty, 2, brokers...)
	open := w.Topic(elastic.UID)
	for i, c := range []struct {
		cached, fresh *metadata.Topic
		offset        int64
		want          string
	}{
		{elastic, ten, 10, "NONE"},
		{ten, twenty, 20, "NONE"},
		{ten, nil, 20, "NOT_LEADER_FOR_PARTITION"},
		{open, open, 21, "NOT_LEADER_FOR_PARTITION"},
		{ten, twenty, 21, "OFFSET_OUT_OF_RANGE"},
		{ten, ten, -1, "OFFSET_OUT_OF_RANGE"},
		{elastic, elastic, 0, "INVALID_TOPIC_EXCEPTION"},
	} {
		s, got := newServer(), ""
		s.deps.ControlPlane, s.deps.Replicas = staleCache{cached: c.cached, fresh: c.fresh}, deposed{}
		s.deps.Observe = func(_, code string, _ time.Duration) { got = code }
		afterFetch(s, func(res *kmsg.FetchResponse) {
			p, want := res.Topics[0].Partitions[0], c.offset
			if p.ErrorCode != 0 {
				want = -1
			}
			if p.HighWatermark != want || p.LastStableOffset != want {
				t.Errorf("case %d: got %+v, want the end offset %d", i, p, want)
			}
		})
		play(t, s, format(&kmsg.FetchRequest{Topics: []kmsg.FetchRequestTopic{
			{Topic: "t", Partitions: []kmsg.FetchRequestTopicPartition{{FetchOffset: c.offset}}},
		}}, 11))
		if got != c.want {
			t.Errorf("case %d: got %s, want %s", i, got, c.want)
		}
	}
}

func TestFetchReleasesTheMemoryForDecoding(t *testing.T) {
	s, held := newServer(), int64(0)
	afterFetch(s, func(*kmsg.FetchResponse) { held = s.deps.Admission.Reserved()["requests"] })
	play(t, s, format(&kmsg.FetchRequest{Topics: []kmsg.FetchRequestTopic{
		{Topic: "t", Partitions: make([]kmsg.FetchRequestTopicPartition, 1000)},
	}}, 11))
	if held == 0 || held > 1<<20 {
		t.Errorf("a fetch of 1,000 partitions holds %d bytes", held)
	}
}

// unreadable is a primary that has reported new records, and then fails each call.
type unreadable struct {
	fetch.Replicas
	calls int
}

func (*unreadable) Watch(_ *metadata.Segment, _ storage.End, c tasks.Waker) func() {
	c.Wake()
	return func() {}
}

func (u *unreadable) Committed(context.Context, *metadata.Segment) (storage.End, error) {
	u.calls++
	return 0, storage.ErrUnavailable
}

func TestBlockedFetchDoesNotSpin(t *testing.T) {
	const waitMillis = 100
	brokers := []storage.BrokerID{fakecluster.BrokerA, fakecluster.BrokerB, fakecluster.BrokerC}
	w := fakecluster.New(t, brokers...)
	topic := w.AddTopic("t")
	w.MustApply(&metadata.ReplaceRanges{
		TopicName: "t", Topic: topic.UID, Ranges: []storage.RangeID{topic.Owners()[0].ID}, Partitions: new(uint32(1)),
	})
	w.AddOpen(w.Topic(topic.UID), 2, brokers...)
	s, primary := newServer(), &unreadable{}
	s.deps.ControlPlane, s.deps.Replicas = staleCache{cached: w.Topic(topic.UID)}, primary
	afterFetch(s, func(*kmsg.FetchResponse) {})
	play(t, s, format(&kmsg.FetchRequest{MaxWaitMillis: waitMillis, MinBytes: 1, Topics: []kmsg.FetchRequestTopic{
		{Topic: "t", Partitions: make([]kmsg.FetchRequestTopicPartition, 1)},
	}}, 11))
	if primary.calls == 0 || primary.calls > waitMillis { // a slow machine only makes fewer calls
		t.Errorf("%d calls in %d ms", primary.calls, waitMillis)
	}
}
