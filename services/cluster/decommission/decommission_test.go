package decommission

import (
	"context"
	"errors"
	"testing"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/internal/core/placement"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/storage"
)

// viewAfter holds topic "t" with one open segment on the given brokers, after more commands.
func viewAfter(t *testing.T, on []storage.BrokerID, more ...metadata.Command) *metadata.View {
	t.Helper()
	m := metadata.New(storage.CurrentLevel)
	uid := storage.TopicUID{1}
	commands := []metadata.Command{
		&metadata.InitVnode{
			Cluster: storage.ClusterID{1}, RingVersion: 1, Arcs: []metadata.Arc{{First: 0, Last: ^uint64(0)}},
		},
		&metadata.CreateTopic{Nonce: metadata.Nonce{1}, UID: uid, Name: "t", InitialRanges: 1, Time: 1},
		&metadata.OpenSegment{
			TopicName: "t", Topic: uid, Range: storage.RangeID{Topic: uid}, Nonce: metadata.Nonce{2}, Replicas: on,
			Quorum: 2, ReplicationFactor: 3, PrimaryBoot: 1, Header: []byte("h"), Time: 1,
		},
	}
	for _, c := range append(commands, more...) {
		b, err := metadata.Encode(c)
		if err != nil {
			t.Fatal(err)
		}
		if r, err := m.Apply(b); err != nil || r.Outcome != metadata.OutcomeOK {
			t.Fatalf("%T: got %+v, %v; want OutcomeOK", c, r, err)
		}
	}
	return m.View()
}

// Removing a broker based on stale metadata has lost acknowledged data before.
func TestRemovalRequiresFreshReadOfEveryShard(t *testing.T) {
	inv.Covers(t, "INV-R5", "INV-R1")
	const leaver = 0xc
	full, free := viewAfter(t, []storage.BrokerID{0xa, 0xb, leaver}), viewAfter(t, []storage.BrokerID{0xa, 0xb, 0xd})
	read := func(views ...*metadata.View) func(context.Context) (*metadata.Catalog, error) {
		return func(context.Context) (*metadata.Catalog, error) { return metadata.NewCatalog(views...) }
	}
	if err := checkNoReplicas(t.Context(), leaver, read()); !errors.Is(err, storage.ErrUnavailable) {
		t.Errorf("a group cannot be read: %v", err)
	}
	if err := checkNoReplicas(t.Context(), leaver, read(full)); !errors.Is(err, storage.ErrConflict) {
		t.Errorf("an open segment is there: %v", err)
	}
	if err := checkNoReplicas(t.Context(), leaver, read(free)); err != nil {
		t.Errorf("nothing is there: %v", err)
	}
}

func TestUnplaceableReplicasAreReported(t *testing.T) {
	const leaver = 0xc
	uid := storage.TopicUID{1}
	topic := viewAfter(t, []storage.BrokerID{0xa, 0xb, leaver}, &metadata.SealSegment{
		TopicName: "t", Topic: uid, Segment: storage.SegmentID{Range: storage.RangeID{Topic: uid}},
		Nonce: metadata.Nonce{3}, End: 10, DataBytes: 1000, Digest: 7, Holders: []storage.BrokerID{0xa, 0xb}, Time: 2,
		Reason: metadata.SealSize,
	}).TopicByUID(uid)
	brokers := []placement.Broker{{ID: 0xa}, {ID: 0xb}, {ID: leaver, Draining: true}}
	for _, c := range []struct {
		what   string
		more   []placement.Broker
		copies int
		want   int
	}{
		{"three copies on two brokers", nil, 3, 1},
		{"two copies", nil, 2, 0},
		{"another broker", []placement.Broker{{ID: 0xd}}, 3, 0},
		{"another that is full", []placement.Broker{{ID: 0xd, Full: true}}, 3, 1},
		{"another that is away", []placement.Broker{{ID: 0xd, Absent: true}}, 3, 1},
	} {
		got := countUnplaceable(leaver, []*metadata.Topic{topic}, append(brokers, c.more...),
			func(*metadata.Topic) int { return c.copies })
		if got != c.want {
			t.Errorf("%s: %d segments have no other place, want %d", c.what, got, c.want)
		}
	}
}

func TestBlockersAreReportedUntilRemoval(t *testing.T) {
	for _, c := range []struct {
		state    root.BrokerState
		waits    blockers
		reported int
	}{
		{root.BrokerActive, blockers{}, 0},
		{root.BrokerDraining, blockers{}, 0},
		{root.BrokerDecommissioning, blockers{}, 1},
		{root.BrokerDecommissioning, blockers{open: 1, raftGroups: 1}, 2},
	} {
		if got := c.waits.format(c.state); len(got) != c.reported {
			t.Errorf("a broker that is %s and waits for %+v: %q", c.state, c.waits, got)
		}
	}
}
