package lake_test

import (
	"errors"
	"slices"
	"strconv"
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
	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/internal/schema"
	"github.com/malachilog/malachi/tiering/objectstore/memstore"
)

func TestSlowWriterCannotCommitAVersionThatWasDeleted(t *testing.T) {
	inv.Covers(t, "INV-I1")
	simulate(t, func(t *testing.T, w *world) {
		w.write("first")
		check(t, w.sync())
		slow := w.load().Begin()
		for range 15 {
			w.write("later")
			check(t, w.sync())
		}
		if w.readObject("orders/metadata/v3.metadata.json") != nil {
			t.Fatal("the version that the slow writer creates was not deleted")
		}
		if err := slow.Commit(t.Context()); !errors.Is(err, lake.ErrChanged) {
			t.Errorf("the commit has returned %v, want ErrChanged", err)
		}
		if state := w.load().State; state.Rows != 16 {
			t.Errorf("the table has gone back to %+v", state)
		}
	})
}

func TestCommitWithoutFilesFencesOlderAttempts(t *testing.T) {
	inv.Covers(t, "INV-I1")
	simulate(t, func(t *testing.T, w *world) {
		w.server = &lake.Server{}
		check(t, w.sync())
		older, newer := w.load().Begin(), w.load().Begin()
		older.State.Cursor, newer.State.Cursor = "1", "2"
		check(t, newer.Commit(t.Context()))
		if err := older.Commit(t.Context()); !errors.Is(err, lake.ErrChanged) || w.load().State.Cursor != "2" {
			t.Errorf("got %v and the cursor %s, want ErrChanged and 2", err, w.load().State.Cursor)
		}
	})
}

func TestCommitWhoseResponseIsLostCountsOnce(t *testing.T) {
	simulate(t, func(t *testing.T, w *world) {
		check(t, w.sync())
		w.write("a", "b")
		w.store.Inject(
			memstore.Fault{Kind: memstore.LostReply, Op: memstore.Put, Prefix: "orders/metadata/v", Times: 1},
		)
		run := w.newWriter(w.catalog(), false)
		check(t, run.Run(t.Context()))
		w.wantRows("a; b", "_key")
		if hint := string(w.readObject("orders/metadata/version-hint.text")); run.Sum().Records != 2 || hint != "3" {
			t.Errorf("%d records were counted, and the hint is %s; want 2 and 3", run.Sum().Records, hint)
		}
	})
}

func TestRolledBackTableIsRefused(t *testing.T) {
	inv.Covers(t, "INV-I1")
	simulate(t, func(t *testing.T, w *world) {
		w.write("a")
		check(t, w.sync())
		first := w.engine().CurrentSnapshot().SnapshotID
		w.write("b")
		check(t, w.sync())
		second := w.engine().CurrentSnapshot().SnapshotID
		w.change(func(tx *table.Transaction) error { return tx.RollbackToSnapshot(first) })
		w.write("c")
		wantUnfit(t, w.sync(), "rolled back")
		w.update(table.NewSetSnapshotRefUpdate(table.MainBranch, second, table.BranchRef, 0, 0, 0))
		check(t, w.sync())
		w.wantRows("a; b; c", "_key")
	})
}

func TestTablesOfOthersAreNotChanged(t *testing.T) {
	inv.Covers(t, "INV-I3")
	for advice, prepare := range map[string]func(*world){
		"already has other files": func(w *world) { w.writeObject("orders/date=2026-01-31/1.parquet", "an export") },
		"did not create it": func(w *world) {
			check(w.t, w.sync())
			w.update(table.NewRemovePropertiesUpdate([]string{ledger.Property}))
		},
		`belongs to topic "Orders"`: func(w *world) {
			check(w.t, lake.NewTable(w.catalog(), "Orders").LoadOrCreate(w.t.Context()))
		},
		"copied or moved": func(w *world) {
			check(w.t, w.sync())
			w.update(table.NewSetLocationUpdate("s3://lake/original"))
		},
		"renamed or dropped": func(w *world) {
			check(w.t, w.sync())
			w.change(func(tx *table.Transaction) error {
				return tx.UpdateSchema(true, false).RenameColumn([]string{"_key"}, "customer").Commit()
			})
		},
		"partitioning was changed": func(w *world) {
			check(w.t, w.sync())
			w.change(func(tx *table.Transaction) error { return tx.UpdateSpec(true).AddIdentity("_key").Commit() })
		},
	} {
		simulate(t, func(_ *testing.T, w *world) {
			prepare(w)
			w.write("a")
			puts := w.store.Calls(memstore.Put)
			wantUnfit(w.t, w.sync(), advice)
			if w.store.Calls(memstore.Put) != puts {
				w.t.Errorf("%s: the writer has written to the table", advice)
			}
		})
	}
}

func TestStoreThatIgnoresConditionsIsRefused(t *testing.T) {
	simulate(t, func(t *testing.T, w *world) {
		w.store.Inject(memstore.Fault{Kind: memstore.Unconditional, Op: memstore.Put})
		w.write("a")
		wantUnfit(t, w.sync(), "ignores conditional writes")
	})
}

func TestGapIsRecordedAndRaisesTheErasureAge(t *testing.T) {
	inv.Covers(t, "INV-I1")
	simulate(t, func(t *testing.T, w *world) {
		w.write("a")
		check(t, w.sync())
		w.write("b", "c", "d")
		w.start = 3
		follower, stop := w.follow()
		defer stop()
		synctest.Sleep(time.Hour)
		w.wantRows("a; d", "_key")
		gaps, sum := w.load().State.Gaps, follower.Sum()
		if len(gaps) != 1 || gaps[0].Offsets != 2 || gaps[0].Before != 1 || sum.Gaps != 1 ||
			sum.ErasureAge < time.Hour {
			t.Errorf("the table has the gaps %+v, and the writer reports %+v", gaps, sum)
		}
		check(t, w.eraseByHand(writer.Request{AcceptsGaps: true}))
		synctest.Sleep(time.Minute)
		if age := follower.Sum().ErasureAge; age != 0 {
			t.Errorf("the accepted gap still has the age %v", age)
		}
	})
}

func TestOutageIsWaitedFor(t *testing.T) {
	simulate(t, func(t *testing.T, w *world) {
		w.write("a")
		w.store.Inject(memstore.Fault{Kind: memstore.Internal500, Times: 50})
		check(t, w.sync())
		w.wantRows("a", "_key")
		if n := len(
			slices.DeleteFunc(w.log, func(line string) bool { return !strings.Contains(line, "retrying") }),
		); n > 3 {
			t.Errorf("the outage was reported %d times", n)
		}
	})
}

func avroRecord(fields string) string {
	return `{"type":"record","name":"R","fields":[` + fields + `]}`
}

func (w *world) writeValues(of schema.Type, text string, values ...string) {
	for i, value := range w.encode(w.t, of, text, values...) {
		w.add(client.Record{Key: []byte(strconv.Itoa(i)), Value: value})
	}
}

func TestColumnsFollowTheSchemas(t *testing.T) {
	simulate(t, func(t *testing.T, w *world) {
		const item = `{"name":"items","type":{"type":"array","items":{"type":"record","name":"I","fields":[` +
			`{"name":"sku","type":"string"}`
		w.writeValues(schema.Avro, avroRecord(`{"name":"price","type":"long"},`+item+`]}}}`),
			`{"price":1,"items":[{"sku":"a"}]}`)
		check(t, w.sync())
		w.change(func(tx *table.Transaction) error {
			return tx.UpdateSchema(true, false).
				AddColumn([]string{"note"}, iceberg.PrimitiveTypes.Int32, "", false, nil).
				MoveFirst([]string{"items"}).
				Commit()
		})
		w.writeValues(
			schema.Avro,
			avroRecord(`{"name":"price","type":"double"},`+item+`,{"name":"n","type":"int"}]}}}`),
			`{"price":2.5,"items":[{"sku":"b","n":3}]}`,
		)
		w.writeValues(schema.Protobuf, `syntax = "proto3"; message M { uint64 big = 1; map<string, int32> stock = 2; }`,
			`{"big":"18446744073709551615","stock":{"k":4}}`)
		w.add(client.Record{Value: schema.AppendPrefix(nil, 99)})
		check(t, w.sync())
		w.wantRows(`1 [{"n":null,"sku":"a"}] (null); 2.5 [{"n":3,"sku":"b"}] (null); `+
			`(null) (null) (null); (null) (null) (null)`, "price", "items", "note")
		w.wantRows(`(null) (null) (null); (null) (null) (null); 18446744073709551615 [{"key":"k","value":4}] (null); `+
			`(null) (null) schema 99: not registered`, "big", "stock", "_error")
	})
}

func TestNamesThatEnginesReserveOrSplitGetOtherColumns(t *testing.T) {
	simulate(t, func(t *testing.T, w *world) {
		w.writeValues(
			schema.JSON,
			`{"properties":{"a.b":{"type":"integer"},"a":{"properties":{"b":{"type":"integer"}}},`+
				`"a b":{"type":"integer"},"_file":{"type":"integer"},"append_date":{"type":"integer"},"1":{"type":"integer"},`+
				`"größe":{"type":"integer"},"x𠀀":{"type":"integer"},"at":{"type":"string","format":"time"}}}`,
			`{"a.b":1,"a":{"b":2},"a b":3,"_file":4,"append_date":5,"1":6,"größe":7}`,
		)
		check(t, w.sync())
		var names []string
		for _, f := range w.engine().Schema().Fields()[13:] {
			names = append(names, f.Name)
		}
		slices.Sort(names)
		if got, want := strings.Join(names, " "), "_1 _file_2 a a_b a_b_2 append_date_2 at größe x𠀀"; got != want {
			t.Errorf("the columns are %s, want %s", got, want)
		}
		w.wantRows(`6 4 {"b":2} 5 7 (null)`, "_1", "_file_2", "a", "append_date_2", "größe", "_error")
	})
}

func TestResponseWithALaterVersionIsNotContinued(t *testing.T) {
	inv.Covers(t, "INV-I1")
	simulate(t, func(t *testing.T, w *world) {
		w.server = &lake.Server{}
		check(t, w.sync())
		slow := lake.NewTable(lake.Overtaken{Catalog: w.catalog(), Meanwhile: func() {
			w.write("a")
			check(t, w.sync())
		}}, topicName)
		check(t, slow.Load(t.Context()))
		if err := slow.Begin().Commit(t.Context()); !errors.Is(err, lake.ErrChanged) || slow.IsLoaded() {
			t.Errorf("got %v, want ErrChanged, because the state of the attempt is outdated", err)
		}
	})
}

func TestPausedWriterDoesNotContinueARecreatedVersion(t *testing.T) {
	inv.Covers(t, "INV-I1")
	simulate(t, func(t *testing.T, w *world) {
		check(t, w.sync())
		slow := w.load().Begin()
		w.write("first")
		check(t, w.sync())
		paused := w.load()
		for range 15 {
			w.write("later")
			check(t, w.sync())
		}
		_ = slow.Commit(t.Context()) // creates the paused writer's version again
		if err := paused.Load(t.Context()); err != nil || paused.State.Rows != 16 {
			t.Errorf("the writer continues with %d rows (%v), want 16", paused.State.Rows, err)
		}
	})
}

func TestManyNullItemsOfAWideRecordStayText(t *testing.T) {
	simulate(t, func(t *testing.T, w *world) {
		var fields []string
		for i := range 1000 {
			fields = append(fields, `{"name":"f`+strconv.Itoa(i)+`","type":"long"}`)
		}
		w.writeValues(schema.Avro, avroRecord(`{"name":"items","type":{"type":"array","items":["null",`+
			`{"type":"record","name":"I","fields":[`+strings.Join(fields, ",")+`]}]}}`),
			`{"items":[`+strings.Repeat("null,", 30_000)+`null]}`)
		check(t, w.sync())
		w.wantRows("the value does not fit its column: see _value", "_error")
	})
}
