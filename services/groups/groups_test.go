package groups

import (
	"context"
	"errors"
	"log/slog"
	"testing"
	"testing/synctest"
	"time"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/group"
	"github.com/malachilog/malachi/internal/core/group/membership"
	"github.com/malachilog/malachi/services/controlplane"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/watch"
	"github.com/malachilog/malachi/services/fetch"
	"github.com/malachilog/malachi/services/segments/replica/wire"
	"github.com/malachilog/malachi/storage"
)

// cluster has the metadata of one topic without records, and changes groups in it as Raft does: a
// command may be applied twice before it is answered.
type cluster struct {
	t       testing.TB
	machine *metadata.Machine
	ids     byte
	twice   bool
	before  func() // is called before the next change is applied
	now     time.Time
	lookups int            // of groups in the cache
	reads   int            // linearizable ones
	recent  *metadata.View // what CachedRecentGroup returns, or nil

	topicChanges, groupChanges, groupTopicChanges, membershipChanges watch.Hub
}

var topic = storage.TopicUID{1}

func newCluster(t testing.TB, ranges int) (*cluster, *Service) {
	c := &cluster{t: t, machine: metadata.New(storage.CurrentLevel), now: time.Now()}
	c.apply(&metadata.InitVnode{
		Cluster: storage.ClusterID{1}, RingVersion: 1, Arcs: []metadata.Arc{{First: 0, Last: ^uint64(0)}},
	})
	c.apply(&metadata.AdoptLevel{Level: storage.CurrentLevel})
	c.apply(&metadata.CreateTopic{Nonce: metadata.Nonce{1}, UID: topic, Name: "orders", InitialRanges: ranges, Time: 1})
	return c, New(Deps{
		Records: c, Fetch: fetch.New(fetch.Deps{Topics: c}), Logger: slog.New(slog.DiscardHandler),
		Now: func() time.Time { return c.now },
	})
}

func (c *cluster) apply(cmd metadata.Command) metadata.Result {
	c.t.Helper()
	b, err := metadata.Encode(cmd)
	if err != nil {
		c.t.Fatal(err)
	}
	r, err := c.machine.Apply(b)
	if err != nil || r.Outcome != metadata.OutcomeOK {
		c.t.Fatalf("%T: got %+v, %v; want OutcomeOK", cmd, r, err)
	}
	if !r.UID.IsZero() {
		c.topicChanges.Publish([]storage.TopicUID{r.UID})
	}
	if _, ok := cmd.(*metadata.PutKafkaGroup); ok {
		c.membershipChanges.PublishAll()
	}
	for _, id := range r.ChangedGroups() {
		c.groupChanges.Publish([]storage.TopicUID{id.Key()})
		c.groupTopicChanges.Publish([]storage.TopicUID{id.Topic})
	}
	return r
}

func (c *cluster) CachedKafkaGroup(name string) membership.Record {
	return c.machine.View().KafkaGroup(name)
}

func (c *cluster) ReadKafkaGroup(_ context.Context, name string) (membership.Record, error) {
	return c.CachedKafkaGroup(name), nil
}

func (c *cluster) ChangeGroup(_ context.Context, change metadata.GroupChange) (*group.Group, error) {
	if before := c.before; before != nil {
		c.before = nil
		before()
	}
	r := c.apply(&metadata.ChangeGroups{Changes: []metadata.GroupChange{change}})
	if c.twice {
		r = c.apply(&metadata.ChangeGroups{Changes: []metadata.GroupChange{change}})
	}
	switch out := r.Groups[0]; out.Outcome {
	case metadata.OutcomeOK:
		return c.CachedGroup(metadata.GroupID{Topic: change.Topic, Name: change.Group}), nil
	case metadata.OutcomeNotOwner:
		return nil, group.ErrNotOwner
	case metadata.OutcomeNoMember:
		return nil, group.ErrNoMember
	case metadata.OutcomeNoGroup:
		return nil, group.ErrNoGroup
	default:
		c.t.Fatalf("%+v: got %+v, want a known outcome", change, out)
		return nil, nil
	}
}

func (c *cluster) ReadTopic(context.Context, string) (*metadata.Topic, error) {
	return c.machine.View().TopicByUID(topic), nil
}

func (c *cluster) CachedTopic(name string) (*metadata.Topic, bool) {
	t, outcome := c.machine.View().Topic(name)
	return t, outcome == metadata.OutcomeOK
}

func (c *cluster) CheckContact(string) error { return nil }

func (c *cluster) CachedActiveTopic(uid storage.TopicUID) (*metadata.Topic, error) {
	if t, ok := c.CachedTopicByUID(uid); ok {
		return t, nil
	}
	return nil, metadata.ErrNotApplied
}

func (c *cluster) CachedTopicByUID(uid storage.TopicUID) (*metadata.Topic, bool) {
	return c.machine.View().TopicByUID(uid), true
}

func (c *cluster) CachedGroup(id metadata.GroupID) *group.Group {
	c.lookups++
	return c.machine.View().Group(id)
}

func (c *cluster) CachedGroupsOf(uid storage.TopicUID) (out []controlplane.NamedGroup) {
	c.CachedGroups(0, func(g controlplane.NamedGroup) bool {
		if g.Topic.UID == uid {
			out = append(out, g)
		}
		return true
	})
	return out
}

func (c *cluster) Watch() *watch.Watcher              { return c.topicChanges.Watch() }
func (c *cluster) WatchGroups() *watch.Watcher        { return c.groupChanges.Watch() }
func (c *cluster) WatchGroupsByTopic() *watch.Watcher { return c.groupTopicChanges.Watch() }
func (c *cluster) WatchKafkaGroups() *watch.Watcher   { return c.membershipChanges.Watch() }

func (c *cluster) ReadGroup(_ context.Context, _, name string) (*metadata.Topic, *group.Group, error) {
	c.reads++
	return c.machine.View().TopicByUID(topic), c.CachedGroup(metadata.GroupID{Topic: topic, Name: name}), nil
}

func (c *cluster) CachedRecentGroup(string, string, time.Duration) (*metadata.Topic, *group.Group) {
	if c.recent == nil {
		return nil, nil
	}
	return c.recent.TopicByUID(topic), c.recent.Group(metadata.GroupID{Topic: topic, Name: "bills"})
}

func (c *cluster) NewNonce() (metadata.Nonce, error) {
	c.ids++
	return metadata.Nonce{c.ids}, nil
}

func (c *cluster) ReadGroups(context.Context, string, string, string, int) ([]controlplane.NamedGroup, bool, error) {
	return nil, false, nil
}

func (c *cluster) ReadAll(context.Context) (*metadata.Catalog, error) {
	return metadata.NewCatalog(c.machine.View())
}

func (c *cluster) GroupChanged(metadata.GroupID) (<-chan struct{}, func()) { return nil, func() {} }
func (c *cluster) Changed(storage.TopicUID) (<-chan struct{}, func())      { return nil, func() {} }
func (c *cluster) Vnodes() []uint32                                        { return []uint32{1} }
func (c *cluster) Leader(uint32) bool                                      { return true }
func (c *cluster) CachedGroups(_ uint32, yield func(controlplane.NamedGroup) bool) {
	v := c.machine.View()
	v.Groups(func(id metadata.GroupID, g *group.Group) bool {
		c.lookups++
		return yield(controlplane.NamedGroup{Name: id.Name, Topic: v.TopicByUID(id.Topic), Group: g})
	})
}

// reader polls as a program does that works every page off.
type reader struct {
	c              *cluster
	s              *Service
	member, cursor string
}

func (r *reader) poll() *v1.PollResponse {
	r.c.t.Helper()
	out, err := r.s.Poll(r.c.t.Context(), &v1.PollRequest{
		Topic: "orders", Group: "bills", Member: r.member, Cursor: r.cursor,
	})
	if err != nil {
		r.c.t.Fatalf("poll: %v", err)
	}
	r.member, r.cursor = out.GetMember(), out.GetPage().GetCursor()
	return out
}

func TestDuplicateReleaseIsHarmless(t *testing.T) {
	c, s := newCluster(t, 2)
	a, b := &reader{c: c, s: s}, &reader{c: c, s: s}
	a.poll()
	b.poll()
	a.poll() // learns of the rebalance
	c.twice = true
	if got := a.poll().GetAssignment(); len(got.GetRanges()) != 1 {
		t.Errorf("after a range was given up: %v", got)
	}
	if got := b.poll().GetAssignment(); len(got.GetRanges()) != 1 {
		t.Errorf("who was to get it: %v", got)
	}
}

// The call returns without waiting, and the next one releases the range.
func TestJoinDuringHeartbeatEndsPoll(t *testing.T) {
	c, s := newCluster(t, 2)
	a, b := &reader{c: c, s: s}, &reader{c: c, s: s}
	a.poll()
	a.poll()
	c.now = c.now.Add(10 * time.Second) // a heartbeat is due
	c.before = func() { b.poll() }
	a.poll()
	if got := a.poll().GetAssignment(); len(got.GetRanges()) != 1 || got.GetRanges()[0].GetLeaving() {
		t.Errorf("got %v, want 1 range and not Leaving", got)
	}
}

func TestDuplicateDeleteSucceeds(t *testing.T) {
	c, s := newCluster(t, 1)
	(&reader{c: c, s: s}).poll()
	c.twice = true
	bills := &v1.DeleteGroupRequest{Topic: "orders", Group: "bills", Force: true}
	if _, err := s.DeleteGroup(t.Context(), bills); err != nil {
		t.Error(err)
	}
	if _, err := s.DeleteGroup(t.Context(), bills); !errors.Is(err, group.ErrNoGroup) {
		t.Errorf("a group that is not there: %v", err)
	}
}

func TestSessionChecksSkipGroupsWithoutMembers(t *testing.T) {
	c, s := newCluster(t, 1)
	seen, now := coordinatorState{groups: newOccupancy(c)}, storage.Time(0)
	check := func() []metadata.GroupChange {
		now = now.Add(storage.Time(time.Hour))
		return s.dueChanges(t.Context(), &seen, now)
	}
	check()
	for _, which := range []string{"new", "known"} {
		(&reader{c: c, s: s}).poll()
		check()
		due := check()
		if len(due) != 1 || due[0].Kind != group.Evict {
			t.Fatalf("after a member of a %s group fell silent: %+v", which, due)
		}
		if _, err := c.ChangeGroup(t.Context(), due[0]); err != nil {
			t.Fatal(err)
		}
		check()
		c.lookups = 0
		check()
		if c.lookups > 0 {
			t.Errorf("%d lookups of a group without members", c.lookups)
		}
	}
}

// The group is checked again only after it or its topic changes.
func TestSplitTriggersOneRebalance(t *testing.T) {
	c, s := newCluster(t, 1)
	(&reader{c: c, s: s}).poll()
	first := storage.RangeID{Topic: topic}
	c.apply(&metadata.OpenSegment{
		TopicName: "orders", Topic: topic, Range: first, Nonce: metadata.Nonce{2}, Replicas: []storage.BrokerID{1},
		Quorum: 1, ReplicationFactor: 1, PrimaryBoot: 1, Header: []byte("h"), Time: 1,
	})
	seen := coordinatorState{groups: newOccupancy(c)}
	for range 2 {
		if due := s.dueChanges(t.Context(), &seen, 1); len(due) != 0 {
			t.Fatalf("before the split: %+v", due)
		}
	}
	c.apply(&metadata.ReplaceRanges{
		TopicName: "orders", Topic: topic, Ranges: []storage.RangeID{first},
		Seals: []*metadata.SealSegment{{TopicName: "orders", Topic: topic,
			Segment: storage.SegmentID{Range: first}, Nonce: metadata.Nonce{2}, End: storage.EndBefore(0),
			Holders: []storage.BrokerID{1}, Time: 2, Reason: metadata.SealSize}},
	})
	for range 2 { // the first command was lost
		if due := s.dueChanges(t.Context(), &seen, 2); len(due) != 1 || due[0].Kind != group.Rebalance {
			t.Fatalf("after the split: %+v", due)
		}
	}
	if _, err := s.deps.Records.ChangeGroup(t.Context(), s.dueChanges(t.Context(), &seen, 3)[0]); err != nil {
		t.Fatal(err)
	}
	if due := s.dueChanges(t.Context(), &seen, 4); len(due) != 0 {
		t.Errorf("after the group was arranged: %+v", due)
	}
}

// Only the member's next call can release the range.
func TestPendingRevocationShortensPoll(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, s := newCluster(t, 2)
		a, b := &reader{c: c, s: s}, &reader{c: c, s: s}
		a.poll()
		b.poll()
		f, err := group.ParseCursor(a.cursor, topic)
		if err != nil {
			t.Fatal(err)
		}
		f.Positions[1].Offset = 5
		read, err := f.Encode()
		if err != nil {
			t.Fatal(err)
		}
		heartbeat := &v1.HeartbeatRequest{Topic: "orders", Group: "bills", Member: a.member}
		if _, err := s.Heartbeat(t.Context(), heartbeat); err != nil { // the first call waits for the leases
			t.Fatal(err)
		}
		began := time.Now()
		out, err := s.Poll(t.Context(), &v1.PollRequest{
			Topic: "orders", Group: "bills", Member: a.member, Cursor: read, Worked: a.cursor, WaitMs: 10_000,
		})
		if err != nil || !out.GetAssignment().GetRanges()[1].GetLeaving() {
			t.Fatalf("got %v, %v; want Leaving", out, err)
		}
		if took := time.Since(began); took != time.Second {
			t.Errorf("it has waited for %v", took)
		}
	})
}

// stuck are the segments of a broker that takes five seconds to answer nothing.
type stuck struct{ fetch.Replicas }

func (stuck) Committed(ctx context.Context, _ *metadata.Segment) (storage.End, error) {
	ctx, cancel := context.WithTimeout(ctx, 5*time.Second)
	defer cancel()
	<-ctx.Done()
	return 0, storage.ErrUnavailable
}

func (s stuck) ReadEnds(ctx context.Context, open []*metadata.Segment) wire.Ends {
	end, err := s.Committed(ctx, open[0])
	ends := wire.Ends{}
	for _, seg := range open {
		ends[seg.ID] = wire.End{Committed: end, Err: err}
	}
	return ends
}

// TestStuckBrokerIsAskedOnce: a broker hangs that is the primary of many ranges. A group is
// described all the same, without its lag.
func TestStuckBrokerIsAskedOnce(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, s := newCluster(t, 64)
		s.deps.Fetch = fetch.New(fetch.Deps{Topics: c, Replicas: stuck{}})
		(&reader{c: c, s: s}).poll()
		for i := range uint32(64) {
			c.apply(&metadata.OpenSegment{
				TopicName: "orders", Topic: topic, Range: storage.RangeID{Topic: topic, Seq: i},
				Nonce: metadata.Nonce{2, byte(i)}, Replicas: []storage.BrokerID{1}, Quorum: 1, ReplicationFactor: 1,
				PrimaryBoot: 1, Header: []byte("h"), Time: 1,
			})
		}
		began := time.Now()
		out, err := s.DescribeGroup(t.Context(), &v1.DescribeGroupRequest{Topic: "orders", Group: "bills"})
		if took := time.Since(began); err != nil || out.Lag != nil || took > 5*time.Second {
			t.Errorf("%v after %v, lag %v", err, took, out.GetLag())
		}
	})
}

func (c *cluster) CachedKafkaGroups(yield func(string, membership.Record) bool) {
	c.lookups++
	c.machine.View().KafkaGroups(yield)
}

func (*cluster) VnodeOfTopic(storage.TopicUID) (uint32, bool) { return 0, true }
