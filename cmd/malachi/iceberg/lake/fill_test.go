package lake_test

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/apache/iceberg-go/table"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/internal/schema"
)

func TestColumnIsNotReplacedWhileABranchNeedsIt(t *testing.T) {
	inv.Covers(t, "INV-I4")
	simulate(t, func(t *testing.T, w *world) {
		w.writeWidening(1)
		head := w.engine().CurrentSnapshot().SnapshotID
		w.update(table.NewSetSnapshotRefUpdate("audit", head, table.BranchRef, 0, 0, 0))
		wantUnfit(t, w.sync(), `branch "audit"`)

		_, stop := w.follow()
		defer stop()
		w.write("anna", "bob")
		w.erase("anna")
		synctest.Sleep(10 * time.Minute)
		if keys, err := w.readRows("_key"); err != nil || len(keys) != 3 || keys[2] != "bob" {
			t.Errorf("got the keys %v and %v, want records and erasures to continue", keys, err)
		}
		w.update(table.NewRemoveSnapshotRefUpdate("audit"))
		synctest.Sleep(2 * time.Minute)
		w.wantRows("10; 0.5; (null)", "price")
	})
}

func TestRowsBetweenTwoChangesOfATypeAreRewritten(t *testing.T) {
	inv.Covers(t, "INV-I4")
	simulate(t, func(_ *testing.T, w *world) {
		w.writeWidening(1)
		w.writeValues(schema.Avro, avroRecord(`{"name":"price","type":"double"}`), `{"price":1.5}`)
		w.syncOneCommit()
		w.writeValues(schema.Avro, avroRecord(`{"name":"price","type":["double","string"]}`), `{"price":"free"}`)
		w.syncSubject()
		w.wantFields("price string", `10; 0.5; 1.5; free`)
	})
}
