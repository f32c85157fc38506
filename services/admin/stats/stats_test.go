package stats

import (
	"context"
	"log/slog"
	"net/http/httptest"
	"testing"
	"time"

	"connectrpc.com/connect/v2"
	"google.golang.org/protobuf/proto"

	"github.com/malachilog/malachi/gen/go/malachi/intra/v1/intrav1connect"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/rangelog"
)

func applyCommands(t *testing.T, commands ...metadata.Command) *metadata.View {
	t.Helper()
	first := []metadata.Command{&metadata.InitVnode{
		Cluster: storage.ClusterID{1}, RingVersion: 1, Arcs: []metadata.Arc{{Last: ^uint64(0)}},
	}}
	machine := metadata.New(storage.CurrentLevel)
	for _, c := range append(first, commands...) {
		data, err := metadata.Encode(c)
		if err != nil {
			t.Fatal(err)
		}
		if r, err := machine.Apply(data); err != nil || r.Outcome != metadata.OutcomeOK {
			t.Fatal(r, err)
		}
	}
	return machine.View()
}

// newTopics returns a lookup of topics with one open segment each: "near" on broker 1, and "far" on
// broker 2.
func newTopics(t *testing.T) func(context.Context, string) (*metadata.Topic, error) {
	t.Helper()
	var commands []metadata.Command
	for name, n := range map[string]byte{"near": 1, "far": 2} {
		uid := storage.TopicUID{n}
		commands = append(commands,
			&metadata.CreateTopic{Nonce: metadata.Nonce{n}, UID: uid, Name: name, InitialRanges: 1, Time: 1},
			&metadata.OpenSegment{
				TopicName: name, Topic: uid, Range: storage.RangeID{Topic: uid}, Nonce: metadata.Nonce{n, 1}, Time: 1,
				Replicas: []storage.BrokerID{storage.BrokerID(n)}, Quorum: 1, ReplicationFactor: 1, PrimaryBoot: 1,
				Header: []byte("h"),
			})
	}
	view := applyCommands(t, commands...)
	return func(_ context.Context, name string) (*metadata.Topic, error) {
		if topic, _ := view.Topic(name); topic != nil {
			return topic, nil
		}
		return nil, storage.ErrTopicNotFound
	}
}

// newBroker returns the dependencies of a broker whose figures are multiples of its ID.
func newBroker(id storage.BrokerID) Deps {
	return Deps{
		Self:       id,
		CountFeeds: func() int64 { return int64(id) },
		RangeFlows: func() map[storage.RangeID]Rate { return nil },
		SplitRate:  func(*metadata.Topic) Rate { return Rate{} },
		Segment: func(storage.SegmentID) (rangelog.Info, error) {
			return rangelog.Info{End: storage.End(10 * id), Queued: int64(100 * id)}, nil
		},
		Flow: func(storage.TopicUID) (produced, fetched Rate) {
			return Rate{float64(id), 2 * float64(id)}, Rate{3 * float64(id), 4 * float64(id)}
		},
	}
}

func TestStatsAreSummedOverBrokers(t *testing.T) {
	peer := httptest.NewServer(rpc.PeerHandler(slog.New(slog.DiscardHandler), 2, func(s *connect.Server) {
		intrav1connect.RegisterStatsServiceHandler(s, New(newBroker(2)))
	}))
	defer peer.Close()
	deps := newBroker(1)
	deps.ReadTopic = newTopics(t)
	deps.CountSealed = func(context.Context, *metadata.Range) uint64 { return 5 }
	deps.Others = func() []storage.BrokerID { return []storage.BrokerID{2} }
	deps.Offline = func(storage.BrokerID) bool { return false }
	deps.Peers = rpc.NewPeers(func(storage.BrokerID) (string, bool) { return peer.Listener.Addr().String(), true }, nil)
	defer deps.Peers.Close()
	service := New(deps)
	service.peerTimeout = time.Minute
	check := func(want *v1.GetTopicStatsResponse, share float64) {
		t.Helper()
		for _, topic := range want.GetTopics() {
			topic.Produced = &v1.Throughput{RecordsPerSecond: share, BytesPerSecond: 2 * share}
			topic.Fetched = &v1.Throughput{RecordsPerSecond: 3 * share, BytesPerSecond: 4 * share}
		}
		got, err := service.GetTopicStats(
			t.Context(),
			&v1.GetTopicStatsRequest{Topics: []string{"far", "none", "near"}},
		)
		if err != nil || !proto.Equal(got, want) {
			t.Errorf("got %v, %v, want %v", got, err, want)
		}
	}
	near := &v1.TopicStats{Topic: "near", Records: new(uint64(15)), Bytes: new(uint64(100))}
	check(&v1.GetTopicStatsResponse{
		Topics: []*v1.TopicStats{{Topic: "far", Records: new(uint64(25)), Bytes: new(uint64(200))}, near},
	}, 1+2)
	if got, err := service.GetClusterStats(t.Context(), nil); err != nil || got.GetOpenFeeds() != 1+2 {
		t.Errorf("got %v, %v, want 3 open feeds", got, err)
	}

	peer.Close() // a size that lacks a segment is unknown, not smaller
	check(&v1.GetTopicStatsResponse{
		Topics: []*v1.TopicStats{{Topic: "far"}, near}, UnreachableBrokers: []string{storage.BrokerID(2).String()},
	}, 1)
}
