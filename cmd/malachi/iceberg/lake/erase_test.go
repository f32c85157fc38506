package lake_test

import (
	"errors"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/apache/iceberg-go"
	"github.com/apache/iceberg-go/table"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/cmd/malachi/iceberg/lake"
	"github.com/malachilog/malachi/cmd/malachi/iceberg/ledger"
	"github.com/malachilog/malachi/cmd/malachi/iceberg/writer"
	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/internal/schema"
	"github.com/malachilog/malachi/tiering/objectstore/memstore"
)

func (w *world) eraseByHand(req writer.Request) error {
	return writer.EraseByHand(w.t.Context(), lake.NewTable(w.catalog(), topicName), req, w.deps(nil))
}

func (w *world) wantGone(texts ...string) {
	w.t.Helper()
	for _, text := range texts {
		if keys := w.findText(text); len(keys) > 0 {
			w.t.Errorf("%s is still in %v", text, keys)
		}
	}
}

func (w *world) wantObstacle(text string) {
	w.t.Helper()
	err := w.sync()
	if !errors.Is(err, exit.ErrPartly) || !strings.Contains(err.Error(), text) || w.load().State.Erasures.Count == 0 {
		w.t.Fatalf("got %v, want an incomplete erasure that names %s", err, text)
	}
}

func TestErasureRemovesOnlyEarlierRowsOfItsKey(t *testing.T) {
	inv.Covers(t, "INV-I2")
	simulate(t, func(t *testing.T, w *world) {
		w.write("anna", "bob", "")
		w.add(client.Record{Key: []byte("bob"), Tombstone: true})
		w.add(client.Record{})
		check(t, w.sync())
		w.write("anna", "carl")
		w.erase("anna")
		w.erase("carl")
		w.erase("")
		w.write("anna")
		check(t, w.sync())
		w.wantRows("bob <value 1>; bob (null); (null) <value 4>; anna <value 10>", "_key", "_value")
		w.wantGone(tagValue(0), tagValue(2), tagValue(5), "carl", encodeDigest("carl"))
	})
}

func TestErasureWaitsForOlderRecordsOfOtherPartitions(t *testing.T) {
	inv.Covers(t, "INV-I2")
	simulate(t, func(t *testing.T, w *world) {
		home, other := new(int32(0)), new(int32(1))
		w.add(client.Record{Key: []byte("anna"), Partition: home, Tombstone: true, EraseMarker: true})
		// The first read has found the end of the other partition before these records.
		w.afterCommit = func() {
			w.add(client.Record{Key: []byte("anna"), Partition: other})
			w.records[1].AppendTime = w.records[0].AppendTime.Add(-time.Second)
			w.add(client.Record{Key: []byte("anna"), Partition: other})
			err := w.eraseByHand(writer.Request{})
			if !errors.Is(err, exit.ErrPartly) || w.load().State.Erasures.Count != 1 {
				t.Errorf("got %v, want an erasure by hand to leave the marker pending", err)
			}
		}
		check(t, w.sync())
		check(t, w.sync())
		w.wantRows(tagValue(2), "_value")
		w.wantGone(tagValue(1))
	})
}

func TestErasureInADeletedTopicWithPartitionsWaitsForADecision(t *testing.T) {
	inv.Covers(t, "INV-I2")
	for name, decide := range map[string]func(*world) error{
		"undelete": func(w *world) error {
			w.isDeleted = false
			return w.sync()
		},
		"gone": func(w *world) error { return w.eraseByHand(writer.Request{IsTopicGone: true}) },
	} {
		t.Run(name, func(t *testing.T) {
			simulate(t, func(t *testing.T, w *world) {
				w.write("bob")
				w.add(client.Record{Key: []byte("anna"), Partition: new(int32(0)), Tombstone: true, EraseMarker: true})
				w.afterCommit = func() {
					w.add(client.Record{Key: []byte("anna"), Partition: new(int32(1))})
					w.records[2].AppendTime = w.records[1].AppendTime.Add(-time.Second)
					w.isDeleted = true
				}
				w.wantObstacle("--topic-is-gone")
				check(t, decide(w))
				w.wantRows("bob", "_key")
				w.wantGone(tagValue(2), encodeDigest("anna"))
			})
		})
	}
}

func TestFollowerGathersMarkersAndReportsTheirCompletion(t *testing.T) {
	simulate(t, func(t *testing.T, w *world) {
		w.write("anna", "bob", "carl")
		w.erase("anna")
		follower, stop := w.follow()
		defer stop()
		w.erase("bob")
		synctest.Sleep(ledger.GatherTime - time.Minute)
		if sum := follower.Sum(); sum.ErasedKeys != 0 || sum.ErasureAge == 0 || w.group != 0 {
			t.Errorf("while the markers wait: %+v, with the group at %d", sum, w.group)
		}
		synctest.Sleep(time.Minute)
		w.wantRows("carl", "_key")
		if sum := follower.Sum(); sum.ErasedKeys != 2 || sum.ErasureAge != 0 || w.group != len(w.records) {
			t.Errorf("afterwards: %+v, with the group at %d", sum, w.group)
		}
	})
}

func TestErasureTellsKeysWithASchemaFromTheirText(t *testing.T) {
	inv.Covers(t, "INV-I2")
	simulate(t, func(t *testing.T, w *world) {
		keys := w.encode(t, schema.Avro, `"string"`, `"anna"`, `"bob"`)
		w.write(string(keys[0]), "anna", string(keys[1]), "bob")
		w.erase(string(keys[0]))
		check(t, w.sync())
		w.wantRows("anna 1; bob 2; bob 3", "_key", "_id")
		check(t, w.eraseByHand(writer.Request{Keys: [][]byte{[]byte("bob")}, IsText: true}))
		w.wantRows("anna 1", "_key", "_id")
	})
}

func TestErasureKeepsNestedValuesOfOtherRows(t *testing.T) {
	simulate(t, func(t *testing.T, w *world) {
		w.writeValues(
			schema.Avro,
			avroRecord(`{"name":"m","type":{"type":"map","values":{"type":"array","items":"int"}}}`),
			`{"m":{"a":[0]}}`,
			`{"m":{"b":[1,1]}}`,
			`{"m":{}}`,
			`{"m":{"d":[3],"e":[]}}`,
		)
		w.erase("1")
		check(t, w.sync())
		w.wantRows(`[{"key":"a","value":[0]}]; []; [{"key":"d","value":[3]},{"key":"e","value":[]}]`, "m")
	})
}

func TestTagThatKeepsErasedRowsIsNamed(t *testing.T) {
	inv.Covers(t, "INV-I2")
	simulate(t, func(t *testing.T, w *world) {
		w.write("bob")
		check(t, w.sync())
		w.tag("before")
		w.write("anna")
		check(t, w.sync())
		w.tag("audit")
		w.erase("anna")
		w.wantObstacle(`by the tag "audit":`)
		w.wantRows("bob", "_key")
		w.update(table.NewRemoveSnapshotRefUpdate("audit"))
		check(t, w.sync())
		w.wantGone("anna")
		if w.engine().SnapshotByName("before") == nil {
			t.Error("the tag without the key is gone")
		}
	})
}

func TestErasureReachesTheFilesOfAnotherEngine(t *testing.T) {
	inv.Covers(t, "INV-I2", "INV-I3")
	simulate(t, func(t *testing.T, w *world) {
		for _, key := range []string{"anna", "bob", "carl"} {
			w.write(key)
			check(t, w.sync())
		}
		w.compact()
		w.change(func(tx *table.Transaction) error {
			return tx.SetProperties(iceberg.Properties{table.WriteDeleteModeKey: table.WriteModeMergeOnRead})
		})
		for _, hidden := range []string{"anna", "bob"} { // their rows stay in the data file
			w.deleteRows(hidden)
		}
		w.writeObject("orders/data/failed-job.parquet", "anything")
		w.erase("anna")
		// The first sweep fails, so only a list remembers the other engine's files.
		w.store.Inject(memstore.Fault{Kind: memstore.Internal500, Op: memstore.Delete, Times: 1})
		w.wantObstacle("failed-job.parquet")
		check(t, w.store.Delete(t.Context(), []string{"orders/data/failed-job.parquet"})[0])
		check(t, w.sync())
		w.wantRows("carl", "_key")
		w.wantGone("anna", tagValue(0))
	})
}

func TestErasureDeletesTheFilesOfAFailedCommit(t *testing.T) {
	inv.Covers(t, "INV-I2")
	simulate(t, func(t *testing.T, w *world) {
		check(t, w.sync())
		w.write("anna", "bob")
		w.store.Inject(
			memstore.Fault{Kind: memstore.Denied403, Op: memstore.Put, Prefix: "orders/metadata/v", Times: 1},
		)
		if err := w.sync(); err == nil || len(w.findText("anna")) == 0 {
			t.Fatalf("got %v, want a failed commit that leaves a file", err)
		}
		w.erase("anna")
		check(t, w.sync())
		w.wantGone("anna")
	})
}

func TestErasureWaitsUntilTheStoreHasDeletedItsFiles(t *testing.T) {
	inv.Covers(t, "INV-I2")
	simulate(t, func(t *testing.T, w *world) {
		w.write("anna", "bob")
		w.erase("anna")
		w.store.Inject(memstore.Fault{Kind: memstore.DeleteNothing, Op: memstore.Delete})
		follower, stop := w.follow()
		defer stop()
		synctest.Sleep(10 * time.Minute)
		if follower.Sum().ErasedKeys != 0 {
			t.Error("the erasure is complete, although nothing was deleted")
		}
		w.store.Heal()
		synctest.Sleep(time.Minute)
		w.wantGone("anna")
	})
}

func TestTableThatSharesItsFilesLosesNone(t *testing.T) {
	inv.Covers(t, "INV-I3")
	simulate(t, func(t *testing.T, w *world) {
		w.write("anna", "bob")
		check(t, w.sync())
		w.update(table.NewSetPropertiesUpdate(iceberg.Properties{table.GCEnabledKey: "false"}))
		w.erase("anna")
		w.wantObstacle("gc.enabled")
		if n := w.store.Calls(memstore.Delete); n > 0 {
			t.Errorf("%d deletions", n)
		}
	})
}
