package groups

import (
	"context"
	"io"
	"log/slog"
	"net"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/internal/core/group"
	"github.com/malachilog/malachi/internal/core/group/classic"
	"github.com/malachilog/malachi/internal/core/group/membership"
	"github.com/malachilog/malachi/internal/core/placement"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/kafka"
	"github.com/malachilog/malachi/storage"
)

// deposed is the control plane of a coordinator that has missed a rebalance of the group "g".
type deposed struct {
	ControlPlane
	cached, current classic.Record
	stored          *group.Group
	// beforeCommand runs between the coordinator's checks and its command.
	beforeCommand func()
}

func (*deposed) CachedState() *root.State                     { return &root.State{Level: storage.CurrentLevel} }
func (*deposed) CheckContact(string) error                    { return nil }
func (*deposed) LeaderOfName(string) (storage.BrokerID, bool) { return 1, true }
func (d *deposed) CachedKafkaGroup(string) membership.Record {
	return membership.Record{Record: d.cached}
}
func (d *deposed) CachedGroup(metadata.GroupID) *group.Group { return d.stored }

func (d *deposed) ReadKafkaGroup(context.Context, string) (membership.Record, error) {
	d.cached = d.current
	return membership.Record{Record: d.current}, nil
}

func (d *deposed) ReadGroup(context.Context, string, string) (*metadata.Topic, *group.Group, error) {
	t := new(metadata.Topic)
	t.Partitions.Count = 1
	return t, d.stored, nil
}

func (d *deposed) ChangeGroup(_ context.Context, c metadata.GroupChange) (*group.Group, error) {
	d.beforeCommand()
	next, err := group.Apply(d.stored, &c.Change, nil)
	if err != nil {
		return nil, storage.ErrConflict
	}
	d.stored = next
	return next, nil
}

// alone is what the listener needs of the control plane.
type alone struct{ kafka.ControlPlane }

func (alone) CachedState() *root.State        { return new(root.State) }
func (alone) CountContacts() (kept, lost int) { return 1, 0 }

func TestCommitOfAnEarlierGenerationNeverReplacesALaterOne(t *testing.T) {
	inv.Covers(t, "INV-W7")
	for _, duringCommit := range []bool{false, true} {
		d := &deposed{
			current: classic.Record{
				Stamp:      1,
				Generation: 1,
				Members:    []classic.Member{{ID: "old"}},
			},
			beforeCommand: func() {},
		}
		rebalance := func() {
			d.current, d.stored = classic.Record{
				Stamp:      2,
				Generation: 2,
			}, &group.Group{
				Offsets: group.Offsets{{Next: 1000}},
			}
		}
		server := kafka.New(kafka.Config{Self: 1, Advertise: "localhost:1"}, kafka.Deps{
			Admission: admission.New(admission.Config{}, admission.Deps{}), ControlPlane: alone{},
			Brokers: func() []placement.Broker { return []placement.Broker{{ID: 1}} },
			Observe: func(string, string, time.Duration) {}, Logger: slog.New(slog.DiscardHandler),
		})
		s := New(Config{Self: 1}, Deps{Server: server, ControlPlane: d, Logger: slog.New(slog.DiscardHandler)})
		_, _, _ = s.inspect(t.Context(), "g") // loads generation 1
		if duringCommit {
			d.beforeCommand = rebalance
		} else {
			rebalance()
		}
		if code := commitOnce(t, server, 20); code != kerr.NotCoordinator.Code || d.stored.Offsets[0].Next != 1000 {
			t.Errorf(
				"with a rebalance during the commit (%v): code %d, offsets %v",
				duringCommit,
				code,
				d.stored.Offsets,
			)
		}
	}
}

// commitOnce runs the server for one commit of the member "old", in the oldest version.
func commitOnce(t *testing.T, server *kafka.Server, offset int64) int16 {
	req := &kmsg.OffsetCommitRequest{Version: 1, Group: "g", Generation: 1, MemberID: "old"}
	req.Topics = []kmsg.OffsetCommitRequestTopic{
		{Topic: "t", Partitions: []kmsg.OffsetCommitRequestTopicPartition{{Offset: offset}}},
	}
	return serveOnce(t, server, req).(*kmsg.OffsetCommitResponse).Topics[0].Partitions[0].ErrorCode
}

// serveOnce runs the server for one request.
func serveOnce(t *testing.T, server *kafka.Server, req kmsg.Request) kmsg.Response {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	go server.Run(t.Context(), map[string]net.Listener{"": l})
	defer server.Drain(t.Context())
	conn, err := net.Dial("tcp", l.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	conn.Write(new(kmsg.RequestFormatter).AppendRequest(nil, req, 1))
	conn.(*net.TCPConn).CloseWrite()
	body, err := io.ReadAll(conn)
	res, header := req.ResponseKind(), 8
	if res.IsFlexible() {
		header++ // its tags
	}
	if err != nil || len(body) < header || res.ReadFrom(body[header:]) != nil {
		t.Fatalf("got %x, %v", body, err)
	}
	return res
}
