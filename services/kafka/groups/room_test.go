package groups

import (
	"context"
	"encoding/binary"
	"errors"
	"io"
	"log/slog"
	"net"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/internal/core/group/classic"
	"github.com/malachilog/malachi/internal/core/group/membership"
	"github.com/malachilog/malachi/internal/core/placement"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/kafka"
	"github.com/malachilog/malachi/storage"
)

// ledger is what a coordinator has stored and charged for the group "g".
type ledger struct {
	record          membership.Record
	partitions      int // of the only topic, "t"
	writes, charged int
	isInDebt        bool
}

// cramped is a control plane that has no room for more than 100 partitions, and a gate that permits
// everything.
type cramped struct {
	deposed
	admission.Pass
	t    *testing.T
	conn net.Conn

	mu     sync.Mutex
	ledger ledger
}

// edit returns the ledger after a change, which may be nil.
func (c *cramped) edit(change func(*ledger)) ledger {
	c.mu.Lock()
	defer c.mu.Unlock()
	if change != nil {
		change(&c.ledger)
	}
	return c.ledger
}

func (c *cramped) CachedKafkaGroup(string) membership.Record { return c.edit(nil).record }

func (c *cramped) ReadKafkaGroup(context.Context, string) (membership.Record, error) {
	return c.edit(nil).record, nil
}

func (c *cramped) CachedTopic(name string) (*metadata.Topic, bool) {
	if name != "t" {
		return nil, false
	}
	t := new(metadata.Topic)
	t.Name, t.Partitions.Count = name, c.edit(nil).partitions
	return t, true
}

func (c *cramped) PutKafkaGroup(_ context.Context, put metadata.PutKafkaGroup) error {
	table, err := c.edit(nil).record.Table.Apply(put.Table)
	if err != nil {
		return err
	}
	if table.MapTopics()["t"].Partitions > 100 {
		return storage.ErrTooLarge
	}
	c.edit(func(l *ledger) { l.record, l.writes = membership.Record{Record: put.Record, Table: table}, l.writes+1 })
	return nil
}

func (c *cramped) Admit(ctx context.Context, _ admission.Call) (context.Context, admission.Pass, error) {
	return ctx, c, nil
}

func (*cramped) Terms() admission.Terms                       { return admission.Terms{} }
func (*cramped) Received(context.Context, any) error          { return nil }
func (*cramped) Authorize(context.Context, access.Need) error { return nil }
func (*cramped) Deny(context.Context, *access.Denial) error   { return nil }
func (*cramped) WeighFeed(int64) error                        { return nil }
func (*cramped) Permits(access.Need) bool                     { return true }
func (*cramped) Sending(context.Context) error                { return nil }
func (*cramped) Allowance() (int, time.Duration)              { return 1 << 30, 0 }
func (*cramped) Charge(int)                                   {}
func (*cramped) End(_ context.Context, err error) error       { return err }

func (c *cramped) ChargeStored(bytes int) error {
	if c.edit(nil).isInDebt {
		return errors.New("in debt")
	}
	c.edit(func(l *ledger) { l.charged += bytes })
	return nil
}

func startCramped(t *testing.T) *cramped {
	c, log := &cramped{t: t, ledger: ledger{partitions: 2}}, slog.New(slog.DiscardHandler)
	server := kafka.New(kafka.Config{Self: 1, Advertise: "localhost:1"}, kafka.Deps{
		Admission: admission.New(admission.Config{}, admission.Deps{Gate: c}), ControlPlane: alone{}, Logger: log,
		Brokers: func() []placement.Broker { return []placement.Broker{{ID: 1}} },
		Observe: func(string, string, time.Duration) {},
	})
	New(Config{Self: 1}, Deps{Server: server, ControlPlane: c, Logger: log})
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	go server.Run(t.Context(), map[string]net.Listener{"": l})
	c.conn, err = net.Dial("tcp", l.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { c.conn.Close() })
	return c
}

func (c *cramped) call(req kmsg.Request) kmsg.Response {
	c.t.Helper()
	c.conn.Write(new(kmsg.RequestFormatter).AppendRequest(nil, req, 1))
	var size uint32
	err := binary.Read(c.conn, binary.BigEndian, &size)
	if err != nil {
		c.t.Fatal(err)
	}
	body, res, header := make([]byte, size), req.ResponseKind(), 4
	if res.IsFlexible() {
		header++ // its tags
	}
	_, err = io.ReadFull(c.conn, body)
	if err != nil || res.ReadFrom(body[header:]) != nil {
		c.t.Fatalf("got %x, %v", body, err)
	}
	return res
}

// beat sends a heartbeat, and makes req the member's next one.
func (c *cramped) beat(req *kmsg.ConsumerGroupHeartbeatRequest, want error) {
	c.t.Helper()
	res := c.call(req).(*kmsg.ConsumerGroupHeartbeatResponse)
	got := kerr.ErrorForCode(res.ErrorCode)
	if !errors.Is(got, want) {
		c.t.Fatalf("got %v, want %v", got, want)
	}
	if got == nil {
		req.MemberEpoch = res.MemberEpoch
	}
}

func (c *cramped) join(id string, want error, names ...string) *kmsg.ConsumerGroupHeartbeatRequest {
	c.t.Helper()
	req := &kmsg.ConsumerGroupHeartbeatRequest{
		Version: 1, Group: "g", MemberID: id, RebalanceTimeoutMillis: 1000, SubscribedTopicNames: names,
	}
	c.beat(req, want)
	return req
}

func (c *cramped) joinClassic(id string, want error) *kmsg.JoinGroupResponse {
	c.t.Helper()
	res := c.call(&kmsg.JoinGroupRequest{
		Group: "g", MemberID: id, SessionTimeoutMillis: 10_000, ProtocolType: classic.ConsumerType,
		Protocols: []kmsg.JoinGroupRequestProtocol{
			{Name: "range", Metadata: []byte(classic.EncodeSubscription([]string{"t"}))},
		},
	}).(*kmsg.JoinGroupResponse)
	got := kerr.ErrorForCode(res.ErrorCode)
	if !errors.Is(got, want) {
		c.t.Fatalf("got %v, want %v", got, want)
	}
	return res
}

func TestEveryChangeOfAMemberIsChargedAndWaitsForADebt(t *testing.T) {
	type request = kmsg.ConsumerGroupHeartbeatRequest
	c := startCramped(t)
	member := c.join("m", nil, strings.Repeat("a", 5000))
	for _, change := range []func(*request){
		func(r *request) { r.SubscribedTopicNames = []string{strings.Repeat("b", 5000)} },
		func(r *request) { r.RackID = new("rack") },
		func(r *request) { r.RebalanceTimeoutMillis++ },
		func(r *request) { r.MemberEpoch = 0 },
	} {
		before := c.edit(func(l *ledger) { l.isInDebt = true })
		c.beat(member, nil)
		change(member)
		c.beat(member, kerr.CoordinatorLoadInProgress)
		if c.edit(func(l *ledger) { l.isInDebt = false }).writes != before.writes {
			t.Error("a user in debt has written")
		}
		c.beat(member, nil)
		if after := c.edit(nil); after.writes != before.writes+1 || after.charged < before.charged+5000 {
			t.Errorf("%d writes count as %d bytes", after.writes-before.writes, after.charged-before.charged)
		}
	}
	id := c.joinClassic("", nil).MemberID
	c.edit(func(l *ledger) { l.isInDebt = true })
	c.joinClassic(id, kerr.CoordinatorLoadInProgress)
}

func TestMembersFailIfTheirTopicsOutgrowTheGroup(t *testing.T) {
	c := startCramped(t)
	member, other := c.join("m", nil, "t"), c.join("other", nil, "u")
	joined := c.joinClassic("", nil)
	c.edit(func(l *ledger) { l.partitions = 200 })
	c.beat(member, kerr.GroupMaxSizeReached)
	c.join("new", kerr.GroupMaxSizeReached, "t")
	c.beat(other, nil)

	res := c.call(&kmsg.HeartbeatRequest{Group: "g", MemberID: joined.MemberID, Generation: joined.Generation})
	if got := kerr.ErrorForCode(res.(*kmsg.HeartbeatResponse).ErrorCode); !errors.Is(got, kerr.RebalanceInProgress) {
		t.Errorf("a classic member gets %v, want a request to join", got)
	}
	c.joinClassic(joined.MemberID, kerr.GroupMaxSizeReached)

	c.edit(func(l *ledger) { l.partitions = 100 })
	c.beat(member, nil)
	if got := c.edit(nil).record.Table.MapTopics()["t"].Partitions; got != 100 {
		t.Errorf("the group has %d partitions, want 100", got)
	}
}
