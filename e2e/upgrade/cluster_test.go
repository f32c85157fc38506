package upgrade

import (
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/e2e/testcluster"
	"github.com/malachilog/malachi/internal/testutil/testhost"
	"github.com/malachilog/malachi/internal/testutil/testport"
	"github.com/malachilog/malachi/storage"
)

// The archives of three killed brokers have sealed, uploaded and open segments of "orders", some of
// which the third broker has missed, a native group, and the Kafka topic "events" with its group.

const (
	clusterRecords  = 300
	clusterConsumed = 50
)

// frozenClusters lists the releases that have such an archive.
var frozenClusters = []string{"0.7.0", "0.8.0"}

// releasedCluster is what the release reported after its last write.
type releasedCluster struct {
	releasedState
	Brokers []string // their IDs
}

// newSharingCluster configures three brokers in the directories broker1 to broker3 of dir, whose
// bucket is a fourth directory.
func newSharingCluster(t *testing.T, binary, dir string) (*testcluster.Cluster, []*broker) {
	t.Helper()
	t.Setenv("MALACHI_DATA", "/proc/self/cwd/data") // the Raft log records its absolute path
	cluster, all := newCluster(t, 3, binary)
	for _, b := range all {
		b.Dir = filepath.Join(dir, fmt.Sprint("broker", b.Number))
		shareBucket(t, b.Broker, filepath.Join(dir, "bucket"))
	}
	return cluster, all
}

func shareBucket(t *testing.T, b *testcluster.Broker, bucketDir string) {
	t.Helper()
	b.Bucket, b.Kafka = bucket, testport.Reserve(t, 1)[0]
	if err := errors.Join(
		os.MkdirAll(b.Dir, 0o700), os.MkdirAll(bucketDir, 0o700), os.Symlink(bucketDir, filepath.Join(b.Dir, "bucket")),
	); err != nil {
		t.Fatal(err)
	}
}

// frozenCluster extracts the archive of three brokers, and starts none.
func frozenCluster(t *testing.T, version, binary string) (*testcluster.Cluster, []*broker, releasedCluster) {
	t.Helper()
	var said releasedCluster
	cluster, all := newSharingCluster(t, binary, unpackWithState(t, version+"-cluster", &said))
	return cluster, all, said
}

func writeOrders(t *testing.T, c *client.Client, from, to int) {
	t.Helper()
	for n := from; n < to; n++ {
		if err := c.Produce(t.Context(), "orders", record("orders", n)); err != nil {
			t.Fatal(err)
		}
	}
}

// TestFreezeCluster generates an archive in testdata.
func TestFreezeCluster(t *testing.T) {
	if *freeze == "" {
		t.Skip("makes the frozen cluster of a release: see testdata/README.md")
	}
	dir := t.TempDir()
	cluster, all := newSharingCluster(t, *freeze, dir)
	// The brokers remember these addresses, which must not be those of another test later.
	for _, b := range all {
		for _, address := range []*string{&b.API, &b.Ops, &b.RPC, &b.Raft, &b.Gossip, &b.Kafka} {
			*address = strings.Replace(*address, b.Host, "127.0.80.1", 1)
		}
		b.Host = "127.0.80.1"
	}
	testcluster.SetFounders(cluster.Brokers...)
	cluster.Start()
	first, c := all[0], connect(t, "zstd", all[0])
	first.malachi(*freeze, "topic", "create", "orders", "--ranges", "4")
	first.malachi(*freeze, "topic", "create", "events", "--kafka-partitions", fmt.Sprint(partitions))
	writeOrders(t, c, 0, clusterRecords/3)
	first.malachi(*freeze, "consume", "orders", "--group", "billing", "-n", fmt.Sprint(clusterConsumed))
	produceEvents(t, first, 0, 1)
	consumeEvents(t, first, partitions)
	first.malachi(*freeze, "tiering", "flush")
	writeOrders(t, c, clusterRecords/3, clusterRecords/2)
	all[2].Kill()
	writeOrders(t, c, clusterRecords/2, clusterRecords*2/3)
	all[2].Start()
	produceEvents(t, first, 1, 2)
	writeOrders(t, c, clusterRecords*2/3, clusterRecords)
	said := releasedCluster{releasedState: ask(t, c)}
	said.Level = readLevel(t, c)
	for _, b := range all {
		said.Brokers = append(said.Brokers, b.ID)
		b.Signal(syscall.SIGKILL)
	}
	for _, b := range all {
		b.Wait()
		if err := os.Remove(filepath.Join(b.Dir, "bucket")); err != nil {
			t.Fatal(err)
		}
	}
	packWithState(t, *frozenVersion+"-cluster", dir, said)
}

func packWithState(t *testing.T, name, dir string, state any) {
	t.Helper()
	body, err := json.MarshalIndent(state, "", " ")
	if err == nil {
		err = os.WriteFile(filepath.Join(dir, "said.json"), body, 0o600)
	}
	if err != nil {
		t.Fatal(err)
	}
	pack(t, filepath.Join("testdata", name+".tar.zst"), dir)
}

func unpackWithState(t *testing.T, name string, state any) (dir string) {
	t.Helper()
	dir = unpack(t, filepath.Join("testdata", name+".tar.zst"))
	body, err := os.ReadFile(filepath.Join(dir, "said.json"))
	if err == nil {
		err = json.Unmarshal(body, state)
	}
	if err != nil {
		t.Fatal(err)
	}
	return dir
}

// checkFrozenCluster reads everything that the release has written, through each of the brokers.
func checkFrozenCluster(t *testing.T, said releasedCluster, brokers ...*broker) {
	t.Helper()
	for _, b := range brokers {
		c := connect(t, "none", b)
		if got, want := readLevel(t, c), max(said.Level, int32(storage.FloorLevel)); got != want {
			t.Errorf("broker %d reports the level %d, want %d", b.Number, got, want)
		}
		if got, first := read(t, c, "orders", client.Earliest()); got != clusterRecords || first != 0 {
			t.Errorf("broker %d reads %d records from %d on, want %d", b.Number, got, first, clusterRecords)
		}
	}
	c := connect(t, "none", brokers...)
	member, err := c.ConsumeGroup("orders", "billing", client.GroupConfig{ExitAtEnd: true})
	if err != nil {
		t.Fatal(err)
	}
	left := 0
	for _, failure := range member.Records(t.Context()) {
		left, err = left+1, errors.Join(err, failure)
	}
	if err != nil || left != clusterRecords-clusterConsumed {
		t.Errorf("the group gets %d records, want %d: %v", left, clusterRecords-clusterConsumed, err)
	}
	unread := produceEvents(t, brokers[0], 2, 3)
	for p := range partitions {
		unread[fmt.Sprintf("%d:1", p)] = true
	}
	if got := consumeEvents(t, brokers[0], len(unread)); !maps.Equal(got, unread) {
		t.Errorf("the Kafka group continues with %v, want %v",
			slices.Sorted(maps.Keys(got)), slices.Sorted(maps.Keys(unread)))
	}
}

func TestOpensReleasedClusters(t *testing.T) {
	inv.Covers(t, "INV-O8")
	for _, version := range frozenClusters {
		t.Run(version, func(t *testing.T) {
			cluster, all, said := frozenCluster(t, version, testhost.Binary(t))
			cluster.Start()
			now := ask(t, connect(t, "none", all...))
			checkContains(t, "topics", now.Topics, said.Topics)
			checkContains(t, "policies", now.Policies, said.Policies)
			checkFrozenCluster(t, said, all...)
		})
	}
}
