package compactor_test

import (
	"errors"
	"testing"
	"time"

	. "github.com/malachilog/malachi/services/tier/internal/tiertest"
	"github.com/malachilog/malachi/tiering"
	"github.com/malachilog/malachi/tiering/objectstore/memstore"
)

func TestErasureWaitsForSalvagedRecords(t *testing.T) {
	bubble(t, func(t *testing.T, f *fixture) {
		f.Brokers[BrokerC].SalvageErr = errors.New("it has a salvage directory")
		f.StartAll()
		f.write("a", "b", "c")
		f.erase("a")
		Pass(5 * time.Minute)
		f.erase("b") // the wait must not delay later passes
		Pass(10 * time.Minute)
		f.expect("c", "-a", "-b")
		if e := f.findErasure(1); e.CompleteTime != 0 {
			t.Fatalf("the erasure is %+v", e)
		}
		f.expectActivity("salvage directory")
		f.Do(func() { f.Brokers[BrokerC].SalvageErr = nil })
		f.awaitRequests()
	})
}

// The cluster is lost before it has uploaded the marker, or rewritten anything.
func TestRestoreResumesAnErasure(t *testing.T) {
	bubble(t, func(t *testing.T, f *fixture) {
		f.Policy.Compaction = false
		f.write("a", "b", "a")
		f.StartAll()
		f.Await("uploaded", f.Tiered)
		f.Store.Inject(
			memstore.Fault{Kind: memstore.Internal500, Op: memstore.Put, Prefix: tiering.TopicPrefix(f.Cluster, f.uid)})
		f.erase("a")
		_, err := f.Brokers[BrokerA].Service.Manifests.WriteTopic(t.Context(), name, f.uid)
		f.must(err)
		f.KillAll()
		if f.findErasure(1).Rewritten {
			t.Fatal("the source has rewritten the topic")
		}
		f.restoreWith(func() { f.StartAll() })
		f.awaitRequests()
		left := f.topic().Ranges()[0].Sealed[0].Compacted()
		if f.findErasure(1).CompleteTime == 0 || left == nil || left.Records != 1 {
			t.Errorf("the erasure is %+v, and the segment %+v", f.findErasure(1), left)
		}
	})
}
