package groups

import (
	"testing"
	"time"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/frontier"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/fetch"
	"github.com/malachilog/malachi/storage"
)

var firstRange = storage.RangeID{Topic: topic}

// startBacklog returns a member that has yet to read three records, which are
// three, two and one minutes old.
func startBacklog(t *testing.T) (*cluster, *Service, *reader) {
	c, s := newCluster(t, 1)
	w := &written{t: t}
	s.deps.Fetch = fetch.New(fetch.Deps{Topics: c, Replicas: w})
	r := &reader{c: c, s: s}
	r.poll()
	c.openSegment(firstRange, 0, 0)
	for age := 3 * time.Minute; age > 0; age -= time.Minute {
		w.add(c.now.Add(-age))
	}
	return c, s, r
}

func (c *cluster) openSegment(r storage.RangeID, seq uint32, base storage.Offset) {
	name := c.machine.View().TopicByUID(r.Topic).Name
	c.apply(&metadata.OpenSegment{TopicName: name, Topic: r.Topic, Range: r, Seq: seq, Base: base,
		Nonce: metadata.Nonce{2, byte(seq)}, Replicas: []storage.BrokerID{1, 2}, Quorum: 2, ReplicationFactor: 2,
		PrimaryBoot: 1, Header: []byte("h"), Time: 1})
}

func (c *cluster) sealSegment(end storage.End, reason metadata.SealReason, gone ...storage.BrokerID) {
	c.apply(&metadata.SealSegment{TopicName: "orders", Topic: topic, Segment: storage.SegmentID{Range: firstRange},
		Nonce: metadata.Nonce{3}, End: end, DataBytes: 5000, Digest: 1, Holders: []storage.BrokerID{1}, Time: 2,
		Reason: reason, DeclaredLost: gone})
}

func (c *cluster) expireSealed() {
	end := c.machine.View().TopicByUID(topic).Range(firstRange).SealedEnd
	c.apply(&metadata.AdvanceStart{TopicName: "orders", Topic: topic, Range: firstRange, Start: end.Next(), Time: 3})
}

func describeBills(t *testing.T, s *Service) *v1.DescribeGroupResponse {
	t.Helper()
	g, err := s.DescribeGroup(t.Context(), &v1.DescribeGroupRequest{Topic: "orders", Group: "bills"})
	if err != nil {
		t.Fatal(err)
	}
	return g
}

// watchLag returns a check of both the API and the metrics.
func watchLag(t *testing.T, s *Service) func(records uint64, age time.Duration, expired uint64) {
	var seen map[metadata.GroupID]*lagReport
	return func(records uint64, age time.Duration, expired uint64) {
		t.Helper()
		seen = s.measureAllLags(t.Context(), seen)
		g := describeBills(t, s)
		members, apiAge := len(g.GetMembers()), time.Duration(g.GetLagMs())*time.Millisecond
		want := Lag{"orders", "bills", records, age, expired, members, nil}
		api := Lag{"orders", "bills", g.GetLag(), apiAge, g.GetExpired(), members, nil}
		if metrics := s.Lags(); api != want || len(metrics) != 1 || metrics[0] != want {
			t.Errorf("API %+v, metrics %+v, want %+v", api, metrics, want)
		}
	}
}

func TestLagAfterRetention(t *testing.T) {
	c, s, _ := startBacklog(t)
	expect := watchLag(t, s)
	expect(3, 3*time.Minute, 0)
	c.sealSegment(2, metadata.SealSize)
	c.openSegment(firstRange, 1, 2)
	c.expireSealed()
	expect(1, time.Minute, 2)
}

func TestLagExcludesLostOffsets(t *testing.T) {
	c, s, _ := startBacklog(t)
	expect := watchLag(t, s)
	c.sealSegment(3, metadata.SealOperator, 2)
	expect(3, 3*time.Minute, 0)
	c.expireSealed()
	expect(0, 0, 3)
}

func TestLagFromRangeLostInRestore(t *testing.T) {
	c, s, _ := startBacklog(t)
	uid := storage.TopicUID{9}
	cut, next := storage.RangeID{Topic: uid}, storage.RangeID{Topic: uid, Timeline: 7}
	c.apply(&metadata.ImportTopic{
		Topic: &metadata.Topic{UID: uid, Name: "restored", Nonce: metadata.Nonce{1}, InitialRanges: 1},
		Ranges: []*metadata.Range{
			{ID: cut, State: metadata.RangeSealed, Start: 10, SealedEnd: 10, Restored: true},
			{ID: next, State: metadata.RangeActive, Parents: []metadata.Parent{{Range: cut, End: 10}}},
		},
	})
	c.apply(&metadata.FinishImport{TopicName: "restored", Topic: uid, Nonce: metadata.Nonce{1}})
	c.openSegment(next, 0, 0)
	lost := frontier.Frontier{Topic: uid, Positions: []frontier.Position{{Range: storage.RangeID{Topic: uid, Seq: 5}}}}
	restored := c.machine.View().TopicByUID(uid)
	if got := measureLag(
		restored,
		lost,
		s.deps.Fetch.ReadEnds(t.Context(), restored),
	).total; got != (fetch.Backlog{Records: 3}) {
		t.Errorf("%+v, want the 3 records written after the restore", got)
	}
}

func TestStalledMemberIsVisible(t *testing.T) {
	c, s, r := startBacklog(t)
	changes := newSampler(c)
	expect := func(after, want time.Duration) {
		t.Helper()
		c.now = c.now.Add(after)
		if got := describeBills(t, s).GetMembers()[0].GetStalledMs(); got != want.Milliseconds() {
			t.Errorf("stalled for %d ms, want %v", got, want)
		}
		s.sampleProgress(t.Context(), changes)
	}
	commit := func(offset uint64) {
		t.Helper()
		req := &v1.CommitRequest{Topic: "orders", Group: "bills", Member: r.member, Cursor: r.cursor}
		req.Delivered = []*v1.Delivered{{Offset: offset}}
		if _, err := s.Commit(t.Context(), req); err != nil {
			t.Fatal(err)
		}
	}
	expect(0, 0)
	expect(time.Minute, time.Minute)
	commit(0) // only a heartbeat
	expect(time.Minute, 2*time.Minute)
	commit(1)
	expect(0, 0)
	commit(3)
	expect(0, 0)
	expect(time.Minute, 0) // idle is not stalled
}
