package lake_test

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/cmd/malachi/iceberg/lake"
	"github.com/malachilog/malachi/cmd/malachi/iceberg/writer"
	"github.com/malachilog/malachi/cmd/malachi/internal/codec"
	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/rows"
	"github.com/malachilog/malachi/e2e/inv"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/schema"
)

// releasedRow is a row as 0.8.0 has made it. It has that version's error if it has a value.
type releasedRow struct {
	schema int64
	value  any
	fields []any
}

// writeReleased makes a table with the stored columns of 0.8.0.
func (w *world) writeReleased(stored string, all ...releasedRow) {
	var columns []*rows.Column
	check(w.t, json.Unmarshal([]byte(stored), &columns))
	m, _ := rows.RestoreMapping(rows.Iceberg, columns, nil)
	t := lake.NewTable(w.catalog(), topicName)
	check(w.t, t.LoadOrCreate(w.t.Context()))
	a := t.Begin()
	check(w.t, a.Append(w.t.Context(), func(yield func(lake.Row) bool) {
		for i, r := range all {
			var problem any
			if r.value != nil {
				problem = rows.ReleasedError
			}
			now := time.Now()
			own := []any{nil, nil, r.value, nil, []any{}, now, now, "", int64(i), nil, false, r.schema, problem}
			yield(lake.Row{Cells: slices.Concat(own, r.fields), AppendTime: now, Layout: m.Layout()})
		}
	}))
	a.State.Rows, a.State.Columns = int64(len(all)), json.RawMessage(stored)
	check(w.t, a.Commit(w.t.Context()))
}

func (w *world) repair(deps writer.Deps) error {
	return writer.Repair(w.t.Context(), lake.NewTable(w.catalog(), topicName), topicName, deps)
}

func (w *world) writeSplitOrders() (newest [][]byte) {
	address := func(field, aliases, fields string) string {
		return `{"name":"` + field + `","aliases":[` + aliases + `],"type":` + nestedRecord("A", fields) + `}`
	}
	w.encode(w.t, schema.Avro, avroRecord(`{"name":"price","type":"int"},{"name":"name","type":"string"},`+
		address("to", "", `{"name":"zip","type":"int"}`)))
	newest = w.encode(w.t, schema.Avro,
		avroRecord(`{"name":"price","type":"double"},{"name":"buyer","type":"string","aliases":["name"]},`+
			address(
				"address",
				`"to"`,
				`{"name":"code","type":"double","aliases":["zip"]},{"name":"n","type":"int","default":9}`,
			)+
			`,{"name":"currency","type":"string","default":"EUR"}`),
		`{"price":1,"buyer":"carl","address":{"code":3,"n":3},"currency":"CHF"}`)
	column := func(name, field, kind string) string {
		return fmt.Sprintf(`{"name":%q,"field":%q,"kind":%q}`, name, field, kind)
	}
	record := func(name string, fields ...string) string {
		return fmt.Sprintf(`{"name":%q,"field":%[1]q,"kind":"record","fields":[%s]}`, name, strings.Join(fields, ","))
	}
	w.writeReleased("["+strings.Join([]string{
		column(
			"price",
			"price",
			"integer",
		),
		column("name", "name", "string"),
		record("to", column("zip", "zip", "integer")),
		column("price_2", "price", "double"),
		column("buyer", "buyer", "string"),
		record("address", column("code", "code", "double"), column("n", "n", "integer")),
		column("currency", "currency", "string"),
	}, ",")+"]",
		releasedRow{schema: 1, fields: []any{int64(10), "ann", []any{int64(1)}}},
		releasedRow{schema: 2, fields: []any{nil, nil, nil, 12.5, "bob", []any{2.5, int64(2)}, "USD"}})
	return newest
}

func TestRepairMergesSplitColumnsInOneCommit(t *testing.T) {
	inv.Covers(t, "INV-I4")
	for _, syncsFirst := range []bool{false, true} {
		simulate(t, func(t *testing.T, w *world) {
			newest, want := w.writeSplitOrders(), `10 ann {"code":1,"n":9} EUR; 12.5 bob {"code":2.5,"n":2} USD`
			if syncsFirst {
				w.writeEncoded(newest)
				want += `; 1 carl {"code":3,"n":3} CHF`
				w.syncSubject()
				w.wantRows("(null) (null); 12.5 bob; 1 carl", "price_2", "buyer")
				for _, text := range []string{`"price" and "price_2"`, `"name" and "buyer"`, `"currency"`, "repair orders"} {
					if !strings.Contains(strings.Join(w.log, "\n"), text) {
						t.Errorf("sync has not reported %s", text)
					}
				}
			}
			before, id := len(w.engine().Metadata().Snapshots()), w.engine().Schema().Field(14).ID
			for range 2 {
				check(t, w.repair(w.subjectDeps()))
				w.wantFields("price double, buyer string, address struct, currency string", want)
				if n := len(
					w.engine().Metadata().Snapshots(),
				); n != before+1 ||
					w.engine().Schema().Field(14).ID != id {
					t.Errorf("%d snapshots, want %d; or the renamed column has another ID", n, before+1)
				}
			}
			w.writeEncoded(newest)
			w.syncSubject()
			w.wantFields(
				"price double, buyer string, address struct, currency string",
				want+`; 1 carl {"code":3,"n":3} CHF`,
			)
		})
	}
}

// unreachable is a cluster whose registry does not respond.
type unreachable struct{ *topic }

func (unreachable) NewDecoder(ctx context.Context, report *codec.Report) *codec.Decoder {
	d := codec.NewDecoderWith(ctx, report, func(schema.Name) (schema.Compiled, error) {
		return schema.Compiled{}, &client.Error{Reason: v1.Reason_UNAVAILABLE}
	})
	d.OnOutage = func(error) {}
	return d
}

func TestRepairWithoutSchemasSaysWhatItHasLeft(t *testing.T) {
	simulate(t, func(t *testing.T, w *world) {
		w.writeSplitOrders()
		deps := w.subjectDeps()
		deps.Source = unreachable{&w.topic}
		if err := w.repair(deps); !errors.Is(err, exit.ErrPartly) {
			t.Errorf("got %v, want a partial repair", err)
		}
		w.wantRows("10 ann; 12.5 (null)", "price", "name")
		check(t, w.repair(w.subjectDeps()))
		w.wantRows("10 ann EUR; 12.5 bob USD", "price", "buyer", "currency")
	})
}

func TestRepairFillsOnlyWhatTheReleaseLeftNull(t *testing.T) {
	inv.Covers(t, "INV-I5")
	simulate(t, func(t *testing.T, w *world) {
		w.encode(t, schema.JSON, `{"properties":{"at":{"type":"string","format":"date-time"},"n":{"type":"integer"},`+
			`"user.name":{"type":"string"},"user_name":{"type":"string"}}}`)
		w.writeReleased(`[{"name":"at","field":"at","kind":"timestamp"},{"name":"n","field":"n","kind":"integer"},`+
			`{"name":"user_name","field":"user.name","kind":"string"},`+
			`{"name":"user_name_2","field":"user_name","kind":"string"}]`,
			releasedRow{1, `{"at":"2026-01-31T12:00:00.5"}`, nil},
			releasedRow{1, `{"n":1,"channel":"web","user.name":"a","user_name":"b"}`, []any{nil, int64(1), "a", "b"}},
			// Another engine has changed one cell, and set two others to null.
			releasedRow{1, `{"at":"2026-01-31T12:00:00Z","n":1,"user_name":"c","channel":"web"}`, []any{nil, int64(2)}},
			releasedRow{1, `{"at":"2026-01-31t12:00:00z","n":1e30}`, nil})
		check(t, w.repair(w.subjectDeps()))
		w.wantRows("2026-01-31T12:00:00.5Z (null) (null) (null); (null) 1 b (null); (null) 2 (null) (null); "+
			"2026-01-31T12:00:00Z (null) (null) "+rows.ReleasedError, "at", "n", "user_name", "_error")
		w.log = nil
		w.syncSubject()
		if text := strings.Join(w.log, "\n"); strings.Contains(text, "repair") {
			t.Errorf("after the repair, sync says %s", text)
		}
	})
}

// releasedCase is a table of 0.8.0 with the versions of its schema.
type releasedCase struct {
	name     string
	format   schema.Type
	versions []string
	// columns has the name, the field and the kind of each column.
	columns []string
	stored  []releasedRow
	// later is a value of the first version, whose row is the last one.
	later        string
	fields, rows string
}

func storeCells(id int64, fields ...any) releasedRow { return releasedRow{schema: id, fields: fields} }

func enumMessage(symbols, field string) string {
	return proto(`message M { enum E { ` + symbols + ` } ` + field + ` = 1; }`)
}

var releasedCases = []releasedCase{
	{
		"swapped and renamed symbols", schema.Protobuf,
		[]string{
			enumMessage("A = 0; B = 1;", "E s"), enumMessage("B = 0; A = 1;", "E s"),
			enumMessage("B = 0; C = 1; A = 2;", "E s"),
		},
		[]string{"s s string"},
		[]releasedRow{storeCells(1, "A"), storeCells(1, "2"), storeCells(2, "A"), storeCells(3, "A")},
		`{"s":"B"}`, "s string", "B; A; C; A; C",
	},
	{
		"an added symbol", schema.Protobuf,
		[]string{enumMessage("A = 0;", "E s"), enumMessage("A = 0; B = 1;", "E s")},
		[]string{"s s string"},
		[]releasedRow{storeCells(1, "1"), storeCells(2, "B")},
		`{"s":1}`, "s string", "B; B; B",
	},
	{
		"an integer that became an enum, and was renamed", schema.Protobuf,
		[]string{
			enumMessage("A = 0;", "int32 s"), enumMessage("A = 0; B = 1;", "E s"), enumMessage("B = 0; A = 1;", "E s"),
			enumMessage("B = 0; C = 1;", "E t"),
		},
		[]string{"s s integer", "s_2 s string", "t t string"},
		[]releasedRow{
			storeCells(1, int64(1)), storeCells(2, nil, "B"), storeCells(3, nil, "B"), storeCells(4, nil, nil, "C"),
		},
		`{"s":1}`, "t string", "C; C; B; C; C",
	},
	{
		"an enum that became an integer", schema.Protobuf,
		[]string{enumMessage("A = 0; B = 1;", "E s"), enumMessage("A = 0;", "int32 s")},
		[]string{"s s string", "s_2 s integer"},
		[]releasedRow{storeCells(1, "B"), storeCells(2, nil, int64(1))},
		`{}`, "s string", "B; B; A",
	},
	{
		"a name that a new number got", schema.Protobuf,
		[]string{proto(`message M { int32 a = 1; }`), proto(`message M { int32 b = 1; int32 a = 2; }`)},
		[]string{"a a integer", "b b integer"},
		[]releasedRow{storeCells(1, int64(1)), storeCells(2, int64(20), int64(2))},
		`{"a":3}`, "b long, a long", "1 0; 2 20; 3 0",
	},
	{
		"swapped names", schema.Protobuf,
		[]string{proto(`message M { int32 a = 1; int32 b = 2; }`), proto(`message M { int32 b = 1; int32 a = 2; }`)},
		[]string{"a a integer", "b b integer"},
		[]releasedRow{storeCells(1, int64(1), int64(10)), storeCells(2, int64(20), int64(2))},
		`{"a":3,"b":30}`, "b long, a long", "1 10; 2 20; 3 30",
	},
	{
		"the defaults of a row's own version", schema.JSON,
		[]string{
			`{"properties":{"a":{"type":"integer","default":1},"b":{"type":["integer","null"],"default":1},` +
				`"c":{"type":"integer","default":1}},"required":["c"]}`,
			`{"properties":{"a":{"type":"integer","default":2}}}`,
		},
		[]string{"a a integer", "b b integer", "c c integer"},
		// Another engine has set the cells of c to null, and the last cell of a.
		[]releasedRow{storeCells(1), storeCells(2), storeCells(2, int64(7)), {2, `{"a":8,"other":0}`, nil}},
		`{"c":5}`, "a long, b long, c long",
		"1 (null) (null); 2 (null) (null); 7 (null) (null); (null) (null) (null); 1 1 5",
	},
	{
		"a field that began as null", schema.Avro,
		[]string{avroRecord(`{"name":"x","type":"null"}`), avroRecord(`{"name":"x","type":["null","string"]}`)},
		[]string{"x x json", "x_2 x string"},
		[]releasedRow{storeCells(1), storeCells(2, nil, "ann")},
		`{"x":null}`, "x string", "(null); ann; (null)",
	},
	{
		"a number that became null", schema.Avro,
		[]string{avroRecord(`{"name":"x","type":["null","int"]}`), avroRecord(`{"name":"x","type":"null"}`)},
		[]string{"x x integer", "x_2 x json"},
		[]releasedRow{storeCells(1, int64(1)), storeCells(2)},
		`{"x":2}`, "x long", "1; (null); 2",
	},
	{
		"records of a union that shared a column of JSON", schema.Avro,
		[]string{`[` + nestedRecord("A", `{"name":"no","type":"long"}`) + `,` +
			nestedRecord("B", `{"name":"no","type":"string"}`) + `]`},
		[]string{"no no json", "_type _type string"},
		[]releasedRow{storeCells(1, "9", "A"), storeCells(1, `"r1"`, "B")},
		`{"no":"r2"}`, "no string, _type string", `9 A; "r1" B; "r2" B`,
	},
	{
		"a union that is in the column value", schema.Avro,
		[]string{`["string",` + avroRecord(`{"name":"n","type":"int"}`) + `]`},
		[]string{"value value json"},
		[]releasedRow{storeCells(1, `{"n":1}`)},
		`{"n":2}`, "value string", `{"n":1}; {"n":2}`,
	},
}

func TestRepairReadsEachCellByItsRowsVersion(t *testing.T) {
	inv.Covers(t, "INV-I4")
	for _, c := range releasedCases {
		for _, order := range []string{"repair first", "sync first"} {
			t.Run(c.name+", "+order, func(t *testing.T) {
				simulate(t, func(t *testing.T, w *world) {
					later := w.encode(t, c.format, c.versions[0], c.later)
					for _, version := range c.versions[1:] {
						w.encode(t, c.format, version)
					}
					var columns []string
					for _, column := range c.columns {
						parts := strings.Fields(column)
						columns = append(columns,
							fmt.Sprintf(`{"name":%q,"field":%q,"kind":%q}`, parts[0], parts[1], parts[2]))
					}
					w.writeReleased("["+strings.Join(columns, ",")+"]", c.stored...)
					if order == "repair first" {
						check(t, w.repair(w.subjectDeps()))
					}
					w.writeEncoded(later)
					w.syncSubject()
					check(t, w.repair(w.subjectDeps()))
					w.wantFields(c.fields, c.rows)
				})
			})
		}
	}
}
