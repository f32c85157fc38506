package raft

import (
	"errors"
	"testing"

	"github.com/malachilog/malachi/services/controlplane/voters"
	"github.com/malachilog/malachi/storage"
)

func TestNodeHostIDs(t *testing.T) {
	for _, b := range []storage.BrokerID{1, 0x77, 0xfedcba9876543210, ^storage.BrokerID(0)} {
		id := nodeHostID(b)
		if got, ok := brokerOf(id); !ok || got != b || len(id) != 36 {
			t.Errorf("%s: %s reads back as %s", b, id, got)
		}
	}
	for _, bad := range []string{"", "127.0.0.1:4043", "6d616c61-6368-8000-0000-0000000000zz", nodeHostID(1) + "0"} {
		if b, ok := brokerOf(bad); ok {
			t.Errorf("%q is taken for broker %s", bad, b)
		}
	}
}

type addressBook map[storage.BrokerID]string

func (a addressBook) RaftAddress(b storage.BrokerID) (string, bool) {
	s, ok := a[b]
	return s, ok
}

func (a addressBook) Returns(storage.BrokerID) uint64 { return 0 }

// returned is an address book in which every broker was gone and came back.
type returned struct{ addressBook }

func (returned) Returns(storage.BrokerID) uint64 { return 3 }

func TestConnectionIsReplacedWhenBrokerReturns(t *testing.T) {
	const other storage.BrokerID = 0x2000
	keys := map[string]bool{}
	for _, book := range []Addresses{addressBook{other: "b:1"}, returned{addressBook{other: "b:1"}}} {
		made, err := (&registryFactory{others: book}).Create("", 0, nil)
		if err != nil {
			t.Fatal(err)
		}
		made.Add(RootShard, uint64(other), nodeHostID(other))
		at, key, err := made.Resolve(RootShard, uint64(other))
		if at != "b:1" || err != nil {
			t.Fatalf("got %q, %v; want %q", at, err, "b:1")
		}
		keys[key] = true
	}
	if len(keys) != 2 {
		t.Errorf("one connection before and after: %v", keys)
	}
}

func replicaOf(b storage.BrokerID, number uint32) uint64 {
	return voters.Replica{Broker: b, Number: number}.ID()
}

func TestRegistryFollowsAddresses(t *testing.T) {
	const self, other, silent, recorded storage.BrokerID = 0x100000, 0x200000, 0x300000, 0x400000
	book := addressBook{other: "b:1"}
	made, err := (&registryFactory{self: self, address: "a:1", others: book,
		owner:    func(id uint64) (storage.BrokerID, bool) { return other, id == replicaOf(other, 2) },
		recorded: func(b storage.BrokerID) (string, bool) { return "d:1", b == recorded }}).Create("", 0, nil)
	if err != nil {
		t.Fatal(err)
	}
	for _, b := range []storage.BrokerID{self, other, silent, recorded} {
		made.Add(RootShard, uint64(b), nodeHostID(b))
	}
	made.Add(RootShard, replicaOf(other, 3), nodeHostID(other))
	resolve := func(replica uint64, want string) {
		t.Helper()
		got, _, err := made.Resolve(RootShard, replica)
		if got != want || (want == "") != errors.Is(err, storage.ErrUnavailable) {
			t.Errorf("replica %x: %q, %v, want %q", replica, got, err, want)
		}
	}
	for replica, want := range map[uint64]string{uint64(self): "a:1", uint64(other): "b:1", replicaOf(other, 3): "b:1",
		replicaOf(other, 2): "b:1", uint64(silent): "", uint64(recorded): "d:1", 0x500000: ""} {
		// Number 2 is not in any membership yet.
		resolve(replica, want)
	}
	made.Add(RootShard, uint64(silent), "127.0.0.1:7") // a source address
	made.Add(RootShard, 0x500000, "127.0.0.1:8")
	made.Add(RootShard, uint64(recorded), "d:2")
	made.Add(RootShard, uint64(other), "127.0.0.1:9") // the address book takes precedence
	for replica, want := range map[uint64]string{
		uint64(silent): "127.0.0.1:7", 0x500000: "127.0.0.1:8", uint64(recorded): "d:2",
		uint64(other): "b:1",
	} {
		resolve(replica, want)
	}
	book[other] = "c:9"
	resolve(uint64(other), "c:9")
	made.Remove(RootShard, uint64(silent))
	resolve(uint64(silent), "127.0.0.1:7") // its last messages are answered
	made.RemoveShard(RootShard)
	resolve(uint64(recorded), "d:2")
	resolve(0x600000, "")
}
