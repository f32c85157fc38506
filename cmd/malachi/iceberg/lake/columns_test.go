package lake_test

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/apache/iceberg-go"
	"github.com/apache/iceberg-go/table"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/cmd/malachi/iceberg/lake"
	"github.com/malachilog/malachi/cmd/malachi/iceberg/writer"
	"github.com/malachilog/malachi/cmd/malachi/internal/codec"
	"github.com/malachilog/malachi/cmd/malachi/internal/flags"
	"github.com/malachilog/malachi/cmd/malachi/internal/rows"
	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/internal/schema"
	"github.com/malachilog/malachi/tiering/objectstore/memstore"
)

// subject is a topic whose schemas are the versions of its subject.
type subject struct{ *topic }

func (s subject) NewDecoder(ctx context.Context, report *codec.Report) *codec.Decoder {
	d := s.topic.NewDecoder(ctx, report)
	d.FindVersion = func(_ string, version int32) (schema.ID, int32) {
		if version == 0 {
			version = int32(len(s.schemas))
		}
		return schema.ID(version), version
	}
	return d
}

func (w *world) subjectDeps() writer.Deps {
	deps := w.deps(w.catalog())
	deps.Source = subject{&w.topic}
	return deps
}

func (w *world) syncSubject() *writer.Writer {
	w.t.Helper()
	run := writer.New(writer.Config{Topics: flags.ParsePatterns(topicName), Interval: time.Minute}, w.subjectDeps())
	check(w.t, run.Run(w.t.Context()))
	return run
}

// describeFields returns the names and types of the columns of the values' fields.
func (w *world) describeFields() string {
	var all []string
	for _, f := range w.engine().Schema().Fields()[13:] {
		all = append(all, f.Name+" "+f.Type.Type())
	}
	return strings.Join(all, ", ")
}

func (w *world) wantFields(want, rows string) {
	w.t.Helper()
	if got := w.describeFields(); got != want {
		w.t.Fatalf("the columns are %s\nwant            %s", got, want)
	}
	var names []string
	for field := range strings.SplitSeq(want, ", ") {
		names = append(names, strings.Fields(field)[0])
	}
	w.wantRows(rows, names...)
}

func proto(messages string) string { return `syntax = "proto3"; ` + messages }

func nestedRecord(name, fields string) string {
	return `{"type":"record","name":"` + name + `","fields":[` + fields + `]}`
}

// evolution has the versions of a subject, each with its schema and then its values.
type evolution struct {
	name         string
	format       schema.Type
	versions     [][]string
	fields, rows string
}

var evolutions = []evolution{
	{
		"wider number", schema.Avro,
		[][]string{
			{avroRecord(`{"name":"price","type":"int"},{"name":"z","type":"int"}`), `{"price":10,"z":0}`},
			{avroRecord(`{"name":"price","type":"double"},{"name":"z","type":"int"}`), `{"price":12.5,"z":0}`},
		},
		"price double, z long", "10 0; 12.5 0",
	},
	{
		"renames through a version without records",
		schema.Avro,
		[][]string{
			{avroRecord(`{"name":"name","type":"string"}`), `{"name":"ann"}`},
			{avroRecord(`{"name":"buyer","type":"string","aliases":["name"]}`)},
			{
				avroRecord(
					`{"name":"customer","type":"string","aliases":["buyer"]},{"name":"name","type":"int","default":7}`,
				),
				`{"customer":"bob","name":1}`,
			},
		},
		"customer string, name long",
		"ann 7; bob 1",
	},
	{
		"changes in a list of records",
		schema.Avro,
		[][]string{
			{
				avroRecord(
					`{"name":"l","type":{"type":"array","items":["null",` + nestedRecord(
						"I",
						`{"name":"n","type":"int"}`,
					) + `]}}`,
				),
				`{"l":[{"n":1},null]}`,
			},
			{
				avroRecord(`{"name":"l","type":{"type":"array","items":["null",` + nestedRecord(
					"I",
					`{"name":"m","type":"double","aliases":["n"]},{"name":"c","type":"string","default":"EUR"}`,
				) + `]}}`),
				`{"l":[{"m":0.5,"c":"USD"}]}`,
			},
		},
		"l list",
		`[{"c":"EUR","m":1},null]; [{"c":"USD","m":0.5}]`,
	},
	{
		"logical types, bytes and unions",
		schema.Avro,
		[][]string{
			{
				avroRecord(`{"name":"at","type":"long"},{"name":"s","type":"string"},{"name":"u","type":"int"}`),
				`{"at":1000,"s":"a","u":7}`,
			},
			{
				avroRecord(
					`{"name":"at","type":{"type":"long","logicalType":"timestamp-millis"}},{"name":"s","type":"bytes"},` +
						`{"name":"u","type":["string","int"]}`,
				),
				`{"at":2000,"s":"/w==","u":3}`,
			},
		},
		"at timestamptz, s binary, u string",
		`1970-01-01T00:00:01Z YQ== 7; 1970-01-01T00:00:02Z /w== 3`,
	},
	{
		"a default for one record of a union",
		schema.Avro,
		[][]string{
			{nestedRecord("In", `{"name":"n","type":"int"}`), `{"n":1}`},
			{
				`[` + nestedRecord(
					"In",
					`{"name":"n","type":"int"}`,
				) + `,` + nestedRecord(
					"Out",
					`{"name":"o","type":"int"}`,
				) + `]`,
				`{"o":2}`,
			},
			{`[` + nestedRecord("In", `{"name":"n","type":"int"}`) + `,` +
				nestedRecord(
					"Out",
					`{"name":"o","type":"int"},{"name":"c","type":"int","default":5}`,
				) + `]`, `{"o":3,"c":4}`},
		},
		"",
		"",
	},
	{
		"swapped names and a zero value", schema.Protobuf,
		[][]string{
			{proto(`message M { string a = 1; string b = 2; }`), `{"a":"one","b":"two"}`},
			{proto(`message M { string b = 1; string a = 2; bool paid = 3; }`), `{"b":"1","a":"2","paid":true}`},
		},
		"b string, a string, paid boolean", "one two false; 1 2 true",
	},
	{
		"an empty message, a list and a sign",
		schema.Protobuf,
		[][]string{
			{
				proto(`message M { message P {} P ping = 1; string tag = 2; int32 n = 3; }`),
				`{"ping":{},"tag":"a","n":-1}`,
				`{}`,
			},
			{
				proto(`message M { message P { int32 n = 1; } P ping = 1; repeated string tag = 2; uint64 n = 3; }`),
				`{"ping":{"n":1},"tag":["b","c"],"n":"18446744073709551615"}`,
			},
		},
		"ping struct, tag list, n decimal(38, 0)",
		`{"n":0} ["a"] -1; (null) [] 0; {"n":1} ["b","c"] 18446744073709551615`,
	},
	{
		"a number that another field gets", schema.Protobuf,
		[][]string{
			{proto(`message M { optional int32 old = 1; }`), `{"old":1}`},
			{proto(`message M { optional int32 n = 2; }`)},
			{proto(`message M { optional int32 young = 1; optional int32 n = 2; }`), `{"young":2}`},
		},
		"", "",
	},
	{
		"bytes that become a union, and a time of day",
		schema.Avro,
		[][]string{
			{avroRecord(`{"name":"x","type":"bytes"},{"name":"t","type":"int"}`), `{"x":"dGVh","t":3600000}`},
			{
				avroRecord(
					`{"name":"x","type":["bytes","long"]},{"name":"t","type":{"type":"int","logicalType":"time-millis"}}`,
				),
				`{"x":1,"t":"02:00:00"}`,
			},
		},
		"",
		"",
	},
	{
		"a rename to the name that another record has",
		schema.Avro,
		[][]string{
			{
				`[` + nestedRecord(
					"A",
					`{"name":"x","type":"int"}`,
				) + `,` + nestedRecord(
					"B",
					`{"name":"y","type":"int"}`,
				) + `]`,
				`{"x":1}`,
				`{"y":2}`,
			},
			{
				`[{"type":"record","name":"A2","aliases":["A"],"fields":[{"name":"y","type":"int","aliases":["x"]}]},` +
					nestedRecord("B", `{"name":"y","type":"int"}`) + `]`,
				`{"A2":{"y":3}}`, `{"B":{"y":4}}`,
			},
			{
				`[` + nestedRecord("A2", `{"name":"y","type":"int"},{"name":"n","type":"int","default":7}`) + `,` +
					nestedRecord("B", `{"name":"y","type":"int"}`) + `]`,
				`{"y":5,"n":0}`,
			},
		},
		"",
		"",
	},
	{
		"a reused number in a message that becomes a list", schema.Protobuf,
		[][]string{
			{proto(`message M { message I { optional int32 old = 2; } I i = 1; }`), `{"i":{"old":1}}`},
			{proto(`message M { message I { optional int32 z = 3; } I i = 1; }`)},
			{proto(`message M { message I { optional int32 price = 2; } I i = 1; }`), `{"i":{"price":100}}`},
			{proto(`message M { message I { optional int32 price = 2; } repeated I i = 1; }`), `{"i":[]}`},
		},
		"i list", `[{"old":1,"price":null,"z":null}]; [{"old":null,"price":100,"z":null}]; []`,
	},
	{
		"an open object that gains a property",
		schema.JSON,
		[][]string{
			{`{"type":"object"}`, `{"price":10}`},
			{`{"properties":{"price":{"type":"integer"}}}`, `{"price":20}`},
		},
		"",
		"",
	},
	{
		"a map of records that gain a property",
		schema.JSON,
		[][]string{
			{`{"type":"object","additionalProperties":{"properties":{"a":{"type":"integer"}}}}`, `{"k":{"a":1,"b":2}}`},
			{
				`{"type":"object","additionalProperties":{"properties":{"a":{"type":"integer"},"b":{"type":"integer"}}}}`,
				`{}`,
			},
		},
		"value map",
		`[{"key":"k","value":{"a":1,"b":2}}]; []`,
	},
	{
		"a field that returns", schema.Avro,
		[][]string{
			{avroRecord(`{"name":"z","type":"int"},{"name":"n","type":"int"}`), `{"z":0,"n":1}`},
			{avroRecord(`{"name":"z","type":"int"}`), `{"z":0}`},
			{avroRecord(`{"name":"z","type":"int"},{"name":"n","type":"int","default":7}`), `{"z":0,"n":3}`},
			{avroRecord(`{"name":"z","type":"int"}`), `{"z":0}`},
		},
		"z long, n long", "0 1; 0 7; 0 3; 0 (null)",
	},
	{
		"an integer and a boolean that become enums", schema.Protobuf,
		[][]string{
			{proto(`message M { int32 s = 1; bool b = 2; }`), `{"s":1,"b":true}`, `{}`, `{"s":7}`},
			{proto(`message M { enum E { NEW = 0; PAID = 1; } E s = 1; E b = 2; }`), `{"s":"PAID"}`},
			{proto(`message M { enum E { NEW = 0; PAID = 1; SENT = 7; } E s = 1; E b = 2; }`), `{"s":"SENT"}`},
		},
		"s string, b string", "PAID PAID; NEW NEW; SENT NEW; PAID NEW; SENT NEW",
	},
	{
		"swapped symbols in a list, a map and a record", schema.Protobuf,
		[][]string{
			{
				proto(`message M { enum E { A = 0; B = 1; } message I { E e = 1; } repeated E l = 1; ` +
					`map<string, E> m = 2; I i = 3; }`),
				`{"l":["A","B",2],"m":{"k":"B"},"i":{}}`,
			},
			{
				proto(`message M { enum E { B = 0; A = 1; C = 2; } message I { E e = 1; } repeated E l = 1; ` +
					`map<string, E> m = 2; repeated I i = 3; }`),
				`{"l":["A"],"i":[{"e":"A"}]}`,
			},
		},
		"l list, m map, i list", `["B","A","C"] [{"key":"k","value":"A"}] [{"e":"B"}]; ["A"] [] [{"e":"A"}]`,
	},
	{
		"an added enum that is renamed, and becomes an integer", schema.Protobuf,
		[][]string{
			{proto(`message M { int32 n = 1; }`), `{}`},
			{proto(`message M { enum E { A = 0; B = 1; } int32 n = 1; E s = 2; }`), `{"s":"B"}`},
			{proto(`message M { enum E { NONE = 0; } int32 n = 1; E s = 2; }`), `{"s":1}`},
			{proto(`message M { int32 n = 1; int64 s = 2; }`), `{"s":0}`, `{"s":5}`},
		},
		"n long, s string", "0 NONE; 0 B; 0 B; 0 NONE; 0 5",
	},
	{
		"a record that becomes one of a union with a string", schema.Avro,
		[][]string{
			{avroRecord(`{"name":"n","type":"int"}`), `{"n":1}`},
			{
				`["string",` + avroRecord(`{"name":"n","type":"int"},{"name":"c","type":"int","default":5}`) + `]`,
				`{"n":2,"c":3}`, `"ping"`,
			},
		},
		"", "",
	},
	{
		"an object that can also be a string", schema.JSON,
		[][]string{
			{`{"type":"object","properties":{"n":{"type":"integer"}}}`, `{"n":1}`},
			{`{"oneOf":[{"type":"object","properties":{"n":{"type":"integer"}}},{"type":"string"}]}`, `{"n":2}`, `"a"`},
			{`{"type":["object","string"],"properties":{"n":{"type":"integer"}}}`, `{"n":3}`},
		},
		"", "",
	},
	{
		"fields that begin as null", schema.Avro,
		[][]string{
			{
				avroRecord(`{"name":"s","type":"null"},{"name":"r","type":"null"},` +
					`{"name":"l","type":{"type":"array","items":"null"}}`),
				`{"s":null,"r":null,"l":[null]}`,
			},
			{
				avroRecord(`{"name":"s","type":["null","string"]},` +
					`{"name":"r","type":["null",` + nestedRecord("I", `{"name":"n","type":"int"}`) + `]},` +
					`{"name":"l","type":{"type":"array","items":["null","int"]}}`),
				`{"s":"ann","r":{"n":1},"l":[2]}`,
			},
		},
		"s string, r struct, l list", `(null) (null) [null]; ann {"n":1} [2]`,
	},
	{
		"members of any type that become strings", schema.JSON,
		[][]string{
			{`{"properties":{"l":{"type":"array"},"x":{}}}`, `{"l":["ann"],"x":"ann"}`, `{"l":[1],"x":{"n":1}}`},
			{`{"properties":{"l":{"type":"array","items":{"type":"string"}},"x":{"type":"string"}}}`, `{"x":"bob"}`},
		},
		"l list, x string", `["ann"] ann; ["1"] {"n":1}; (null) bob`,
	},
	{
		"a member that is declared later", schema.JSON,
		[][]string{
			{`{"properties":{"n":{"type":"integer"}}}`, `{"n":1,"channel":"web"}`, `{"n":2}`},
			{`{"properties":{"n":{"type":"number"},"channel":{"type":"string","default":"shop"}}}`, `{"n":0.5}`},
		},
		"", "",
	},
}

// The results of these evolutions have columns in an order that depends on that of the records.
var unorderedResults = map[string][]string{
	"a record that becomes one of a union with a string": {
		"1 5 (null) R; 2 3 (null) R; (null) (null) ping string", "n", "c", "value", "_type",
	},
	"an object that can also be a string":          {"1; 2; (null); 3", "n"},
	"a default for one record of a union":          {"1 (null) In; (null) 5 Out; (null) 4 Out", "n", "c", "_type"},
	"bytes that become a union, and a time of day": {"01:00:00; 02:00:00", "t"},
	"a rename to the name that another record has": {"1 7; 2 (null); 3 7; 4 (null); 5 0", "y", "n"},
	"an open object that gains a property":         {"10; 20", "price"},
	"a number that another field gets":             {"1 (null); (null) 2", "old", "young"},
	"a member that is declared later":              {"1 web; 2 shop; 0.5 shop", "n", "channel"},
}

func (e *evolution) register(w *world) (values [][][]byte) {
	for _, version := range e.versions {
		values = append(values, w.encode(w.t, e.format, version[0], version[1:]...))
	}
	return values
}

func (w *world) writeEncoded(values [][]byte) {
	for _, value := range values {
		w.add(client.Record{Value: value})
	}
}

func (e *evolution) findResult() (rows, columns []string) {
	if result := unorderedResults[e.name]; result != nil {
		return strings.Split(result[0], "; "), result[1:]
	}
	for field := range strings.SplitSeq(strings.ReplaceAll(e.fields, "38, ", ""), ", ") {
		columns = append(columns, strings.Fields(field)[0])
	}
	return strings.Split(e.rows, "; "), columns
}

func TestFieldHasOneColumnThroughCompatibleChanges(t *testing.T) {
	inv.Covers(t, "INV-I4")
	for _, e := range evolutions {
		for _, order := range []string{"in order", "in one commit", "newest first"} {
			t.Run(e.name+" "+order, func(t *testing.T) {
				simulate(t, func(t *testing.T, w *world) {
					versions := e.register(w)
					if order == "newest first" {
						slices.Reverse(versions)
					}
					for _, values := range versions {
						w.writeEncoded(values)
						if order != "in one commit" {
							w.syncSubject()
						}
					}
					for _, values := range versions { // older producers continue
						w.writeEncoded(values)
					}
					w.add(client.Record{Tombstone: true})
					w.syncSubject()
					rows, columns := e.findResult()
					want := slices.Concat(
						rows,
						rows,
						[]string{strings.TrimSpace(strings.Repeat("(null) ", len(columns)))},
					)
					got, err := w.readRows(columns...)
					slices.Sort(got)
					if err != nil || !slices.Equal(got, slices.Sorted(slices.Values(want))) {
						t.Errorf("got %q (%v), want %q", got, err, want)
					}
					if fields := w.describeFields(); e.fields != "" && order != "newest first" && fields != e.fields {
						t.Errorf("the columns are %s, want %s", fields, e.fields)
					}
					w.wantRows(strings.Repeat("(null); ", len(want)-1)+"(null)", "_error")
				})
			})
		}
	}
}

func TestRenameKeepsTheColumnAndRewritesNothing(t *testing.T) {
	simulate(t, func(t *testing.T, w *world) {
		w.writeValues(schema.Avro, avroRecord(`{"name":"name","type":"string"}`), `{"name":"ann"}`)
		w.syncSubject()
		before, _ := w.engine().Schema().FindFieldByName("name")
		for _, names := range [][2]string{{"buyer", "name"}, {"name", "buyer"}} {
			w.writeValues(schema.Avro, avroRecord(`{"name":"`+names[0]+`","type":"string","aliases":["`+names[1]+`"]}`),
				`{"`+names[0]+`":"bob"}`)
			w.syncSubject()
			after, _ := w.engine().Schema().FindFieldByName(names[0])
			if operation := w.engine().
				CurrentSnapshot().
				Summary.Operation; after.ID != before.ID ||
				operation != table.OpAppend {
				t.Errorf(
					"%s has the ID %d after an %s, want %d after an append",
					names[0],
					after.ID,
					operation,
					before.ID,
				)
			}
		}
		w.wantFields("name string", "ann; bob; bob")
	})
}

// writeWidening leaves a table whose rewrite has not begun.
func (w *world) writeWidening(files int) {
	narrow := w.encode(w.t, schema.Avro, avroRecord(`{"name":"price","type":"int"}`), `{"price":10}`)
	for range files {
		w.writeEncoded(narrow)
		w.syncSubject()
	}
	w.writeValues(schema.Avro, avroRecord(`{"name":"price","type":"double"}`), `{"price":0.5}`)
	w.afterCommit = func() {
		w.store.Inject(memstore.Fault{Kind: memstore.Denied403, Op: memstore.Put, Prefix: "orders/data/", Times: 1})
	}
	if err := w.sync(); err == nil || !w.load().State.IsRewriting() {
		w.t.Fatalf("got %v, want a rewrite that has failed", err)
	}
}

func TestQueryDuringARewriteIsRightOrFails(t *testing.T) {
	inv.Covers(t, "INV-I4")
	simulate(t, func(t *testing.T, w *world) {
		w.writeWidening(3)
		steps := 0
		for loaded := w.load(); loaded.State.IsRewriting(); steps++ {
			if got, err := w.readRows("price"); err == nil {
				t.Fatalf("after %d steps, a query gets %v", steps, got)
			}
			if steps == 2 { // it mixes rewritten rows with others
				w.compact()
			}
			check(t, loaded.Load(t.Context()))
			check(t, loaded.Rewrite(t.Context(), time.Time{})) // one file at a time
		}
		if steps < 3 {
			t.Errorf("the rewrite had %d steps, want at least 3", steps)
		}
		w.wantFields("price double", "10; 10; 10; 0.5")
	})
}

func TestTypeCanChangeAgainDuringARewrite(t *testing.T) {
	inv.Covers(t, "INV-I4")
	simulate(t, func(t *testing.T, w *world) {
		w.writeWidening(2)
		check(t, w.load().Rewrite(t.Context(), time.Time{}))
		w.writeValues(
			schema.Avro,
			avroRecord(`{"name":"cost","aliases":["price"],"type":["double","string"]}`),
			`{"cost":"free"}`,
		)
		w.syncSubject()
		w.wantFields("cost string", `10; 10; 0.5; free`)
	})
}

func TestAlternatingVersionsChangeATypeOnce(t *testing.T) {
	inv.Covers(t, "INV-I4")
	simulate(t, func(t *testing.T, w *world) {
		narrow := w.encode(t, schema.Avro, avroRecord(`{"name":"x","type":"bytes"}`), `{"x":"dGVh"}`)
		wide := w.encode(t, schema.Avro, avroRecord(`{"name":"x","type":["bytes","long"]}`), `{"x":1}`)
		for _, values := range [][][]byte{narrow, wide, narrow, wide} {
			w.writeEncoded(values)
			w.syncSubject()
		}
		w.wantFields("x string", "dGVh; 1; dGVh; 1")
	})
}

func TestSchemasOutsideASubjectAreOrderedByTheirRecords(t *testing.T) {
	simulate(t, func(t *testing.T, w *world) {
		later := w.encode(t, schema.Protobuf, proto(`message M { int32 cost = 1; int32 n = 2; }`), `{"cost":2,"n":5}`)
		w.writeValues(schema.Protobuf, proto(`message M { int32 price = 1; }`), `{"price":1}`)
		w.writeEncoded(later)
		check(t, w.sync())
		w.wantFields("cost long, n long", "1 0; 2 5")
	})
}

func TestEarlierRowsGetTheirTypeWhenAFileGainsAMessage(t *testing.T) {
	simulate(t, func(_ *testing.T, w *world) {
		w.writeValues(schema.Protobuf, proto(`message A { int32 n = 1; }`), `{"n":1}`)
		w.syncSubject()
		w.writeValues(schema.Protobuf, proto(`message B { string s = 1; } message A { int32 n = 1; }`), `{"s":"x"}`)
		w.syncSubject()
		w.wantRows("A 1 (null); B (null) x", "_type", "n", "s")
	})
}

func TestRewriteGivesEveryFileAFieldOfEachStruct(t *testing.T) {
	simulate(t, func(t *testing.T, w *world) {
		w.writeValues(schema.Protobuf, proto(`message M { message I { double t = 1; } I i = 1; }`), `{}`)
		w.syncSubject()
		before, err := w.load().ListCurrentFiles(t.Context())
		check(t, err)
		w.writeValues(schema.Protobuf, proto(`message M { message I { repeated double t = 1; } I i = 1; }`), `{}`)
		w.syncSubject()
		after, err := w.load().ListCurrentFiles(t.Context())
		check(t, err)
		if slices.ContainsFunc(after, func(f iceberg.DataFile) bool { return f.FilePath() == before[0].FilePath() }) {
			t.Error("the table still has the file whose struct has only a dropped field")
		}
	})
}

func TestDefaultsCannotMakeARowOfAnySize(t *testing.T) {
	simulate(t, func(t *testing.T, w *world) {
		version := func(more string) string {
			return avroRecord(`{"name":"l","type":{"type":"array","items":` +
				nestedRecord("I", `{"name":"n","type":"int"}`+more) + `}}`)
		}
		old := w.encode(t, schema.Avro, version(""), `{"l":[`+strings.Repeat(`{"n":1},`, 10_000)+`{"n":1}]}`)
		w.writeEncoded(old)
		w.syncSubject()
		w.writeValues(
			schema.Avro,
			version(`,{"name":"s","type":"string","default":"`+strings.Repeat("x", 4000)+`"}`),
			`{"l":[]}`,
		)
		w.writeEncoded(old)
		w.syncSubject()
		const misfit = "the value does not fit its column: see _value"
		w.wantRows(misfit+"; (null); "+misfit, "_error")
	})
}

func (w *world) addColumn(path ...string) {
	w.change(func(tx *table.Transaction) error {
		return tx.UpdateSchema(true, false).AddColumn(path, iceberg.PrimitiveTypes.Int64, "", false, nil).Commit()
	})
}

func TestFieldDoesNotShareAnotherEnginesColumn(t *testing.T) {
	const n = `{"name":"n","type":"int"}`
	for fields, want := range map[string]string{
		n + `,{"name":"total","type":"int","default":7}`: "(null) 7; (null) 2",
		n + `,{"name":"total","type":"int"}`:             "(null) (null); (null) 2",
		n + `,{"name":"total","type":"double"}`:          "(null) (null); (null) 2",
	} {
		simulate(t, func(t *testing.T, w *world) {
			w.writeValues(schema.Avro, avroRecord(n), `{"n":1}`)
			w.syncSubject()
			w.addColumn("total")
			w.writeValues(schema.Avro, avroRecord(fields), `{"n":2,"total":2}`)
			w.syncSubject()
			w.wantRows(want, "total", "total_2")
			f, _ := w.engine().Schema().FindFieldByName("total_2")
			if !strings.Contains(f.Doc, `"total"`) || !strings.Contains(fmt.Sprint(w.log), `has the column "total_2"`) {
				t.Errorf("got the doc %q and the log %q, want the field's name in both", f.Doc, w.log)
			}
		})
	}
}

func TestRenamedNestedFieldDoesNotTakeAnotherEnginesName(t *testing.T) {
	simulate(t, func(_ *testing.T, w *world) {
		w.writeValues(schema.Protobuf, proto(`message M { message I { int32 a = 1; } I i = 1; }`), `{"i":{"a":1}}`)
		w.syncSubject()
		w.addColumn("i", "b")
		w.writeValues(schema.Protobuf, proto(`message M { message I { int32 b = 1; } I i = 1; }`), `{"i":{"b":2}}`)
		w.syncSubject()
		w.wantRows(`{"b":null,"b_2":1}; {"b":null,"b_2":2}`, "i")
	})
}

func TestRewriteContinuesIfAnotherEngineTakesTheFieldsName(t *testing.T) {
	simulate(t, func(_ *testing.T, w *world) {
		w.writeWidening(1)
		w.addColumn("price")
		w.syncSubject()
		w.wantRows("(null) 10; (null) 0.5", "price", "price_2")
	})
}

func TestWiderColumnKeepsItsComment(t *testing.T) {
	simulate(t, func(t *testing.T, w *world) {
		const comment = "in cents"
		w.writeValues(schema.Avro, avroRecord(`{"name":"price","type":"int"}`), `{"price":1}`)
		w.syncSubject()
		w.change(func(tx *table.Transaction) error {
			update := table.ColumnUpdate{Doc: iceberg.Optional[string]{Val: comment, Valid: true}}
			return tx.UpdateSchema(true, false).UpdateColumn([]string{"price"}, update).Commit()
		})
		w.writeValues(schema.Avro, avroRecord(`{"name":"price","type":"double"}`), `{"price":0.5}`)
		w.syncSubject()
		if f, _ := w.engine().Schema().FindFieldByName("price"); f.Doc != comment {
			t.Errorf("got the comment %q, want %q", f.Doc, comment)
		}
	})
}

func TestEarlierMemberThatDoesNotFitIsAnErrorUntilItFits(t *testing.T) {
	simulate(t, func(t *testing.T, w *world) {
		const misfit = `(null) the field "p" does not fit its column: see _value`
		early := w.encode(t, schema.JSON, `{"properties":{"n":{}}}`, `{"p":1}`, `{"p":2.5}`, `{"p":[]}`, `{"p":null}`)
		w.writeEncoded(early)
		w.syncSubject()
		w.writeValues(schema.JSON, `{"properties":{"p":{"type":"integer"}}}`, `{"p":1e30}`)
		w.writeEncoded(early[1:2])
		if n := w.syncSubject().Sum().Misfits; n != 4 {
			t.Errorf("%d misfits were counted, want 4", n)
		}
		w.wantRows("1 (null); "+misfit+"; "+misfit+"; (null) (null); "+misfit+"; "+misfit, "p", "_error")
		w.writeValues(schema.JSON, `{"properties":{"p":{"type":"number"}}}`, `{"p":0.5}`)
		w.syncSubject()
		w.wantRows("1 (null); 2.5 (null); "+misfit+"; (null) (null); 1e+30 (null); 2.5 (null); 0.5 (null)",
			"p", "_error")
	})
}

func TestEarlierMemberOfAnyTypeFitsAColumnOfText(t *testing.T) {
	simulate(t, func(t *testing.T, w *world) {
		early := w.encode(t, schema.JSON, `{"properties":{"n":{}}}`, `{"p":true}`)
		w.writeValues(schema.JSON, `{"properties":{"p":{"type":"integer"}}}`, `{"p":1}`)
		w.writeValues(schema.JSON, `{"properties":{"p":{"type":["integer","boolean"]}}}`, `{"p":false}`)
		w.writeEncoded(early)
		w.syncSubject()
		w.wantRows("1 (null); false (null); true (null)", "p", "_error")
	})
}

func TestRecordsOfAUnionShareAColumnOnlyIfTheirTypesAgree(t *testing.T) {
	order := nestedRecord("Order", `{"name":"no","type":"long"},{"name":"sum","type":"int"}`)
	note := nestedRecord("Note", `{"name":"no","type":"string"},{"name":"sum","type":"double"}`)
	union := `[` + order + `,` + note + `]`
	for _, first := range []string{order, union} {
		simulate(t, func(_ *testing.T, w *world) {
			w.writeValues(schema.Avro, first, `{"no":9,"sum":1}`)
			w.syncSubject()
			w.writeValues(schema.Avro, union, `{"Note":{"no":"r1","sum":0.5}}`, `{"Order":{"no":100,"sum":2}}`)
			w.syncSubject()
			w.wantFields("no long, sum double, _type string, no_2 string",
				"9 1 Order (null); (null) 0.5 Note r1; 100 2 Order (null)")
		})
	}
}

func TestDefaultOfAUnionReachesItsOwnRecordsColumn(t *testing.T) {
	const n = `{"name":"n","type":"int"}`
	order := nestedRecord("Order", `{"name":"no","type":"long"}`)
	note := nestedRecord("Note", `{"name":"no","type":"string"}`)
	simulate(t, func(_ *testing.T, w *world) {
		w.writeValues(schema.Avro, avroRecord(n), `{"n":1}`)
		w.syncSubject()
		w.writeValues(schema.Avro, avroRecord(`{"name":"u","type":[`+order+`,`+note+`],"default":{"no":7}}`),
			`{"u":{"no":"7"}}`)
		w.syncSubject()
		w.wantRows(`{"_type":"Order","no":7,"no_2":null}; {"_type":"Note","no":null,"no_2":"7"}`, "u")
	})
}

func TestMemberWithTheNameOfAnotherBranchsFieldIsNoError(t *testing.T) {
	simulate(t, func(_ *testing.T, w *world) {
		w.writeValues(schema.JSON, `{"oneOf":[{"properties":{"kind":{"const":"a"},"x":{"type":"integer"}}},`+
			`{"properties":{"kind":{"const":"b"}}}]}`,
			`{"kind":"a","x":1}`, `{"kind":"b","x":"text"}`, `{"kind":"b","x":[]}`, `{"kind":"a","x":1e30}`)
		w.syncSubject()
		w.wantRows(`1 (null) (null); (null) {"kind":"b","x":"text"} (null); (null) {"kind":"b","x":[]} (null); `+
			`(null) {"kind":"a","x":1e30} the field "x" does not fit its column: see _value`, "x", "_value", "_error")
	})
}

func TestLargeDefaultIsAppliedOrAnError(t *testing.T) {
	simulate(t, func(t *testing.T, w *world) {
		fields := `{"name":"n","type":"int"}`
		w.writeValues(schema.Avro, avroRecord(fields), `{"n":1}`)
		w.syncSubject()
		large := strings.Repeat("x", 150_000)
		for i, want := range []string{large + " (null)", `(null) the field "f1" ` + rows.MisfitError} {
			field := fmt.Sprint("f", i)
			w.writeValues(schema.Avro, avroRecord(fields+`,{"name":"`+field+`","type":"string","default":"`+large+`"}`),
				`{"n":2,"`+field+`":""}`)
			w.syncSubject()
			if got, err := w.readRows(field, "_error"); err != nil || got[0] != want {
				t.Errorf("%s: got %.100q (%v), want %.100q", field, got, err, want)
			}
		}
	})
}

func TestEveryAliasLeadsToItsColumn(t *testing.T) {
	simulate(t, func(t *testing.T, w *world) {
		var aliases string
		for i := range 100 {
			aliases += fmt.Sprintf(`"a%d",`, i)
		}
		old := w.encode(t, schema.Avro, avroRecord(`{"name":"old","type":"int"}`), `{"old":1}`)
		w.writeValues(schema.Avro, avroRecord(`{"name":"n","type":"int","aliases":[`+aliases+`"old"]}`), `{"n":2}`)
		w.writeEncoded(old)
		w.syncSubject()
		w.wantFields("n long", "2; 1")
	})
}

func TestFailingRewriteDoesNotBlockAnErasure(t *testing.T) {
	inv.Covers(t, "INV-I2")
	simulate(t, func(t *testing.T, w *world) {
		w.writeWidening(1)
		w.erase("0")
		w.afterCommit = func() {
			w.store.Inject(memstore.Fault{Kind: memstore.Denied403, Op: memstore.Put, Prefix: "orders/data/", Times: 1})
		}
		if err := w.sync(); err == nil || w.load().State.Erasures.Done != 1 {
			t.Errorf("got %v and %+v, want a failed rewrite and a complete erasure", err, w.load().State.Erasures)
		}
	})
}

func TestRewriteKeepsWhatItCannotConvert(t *testing.T) {
	simulate(t, func(t *testing.T, w *world) {
		w.writeValues(schema.Avro, avroRecord(`{"name":"n","type":"long"},{"name":"at","type":"long"}`),
			`{"n":9007199254740993,"at":0}`, `{"n":1,"at":9223372036854775807}`)
		w.syncSubject()
		w.writeValues(schema.Avro, avroRecord(`{"name":"n","type":"double"},`+
			`{"name":"at","type":{"type":"long","logicalType":"timestamp-millis"}}`), `{"n":1,"at":0}`)
		if n := w.syncSubject().Sum().Misfits; n != 1 {
			t.Errorf("%d misfits were counted, want 1", n)
		}
		w.wantRows(`{"n":9007199254740993,"at":0} (null); `+
			`{"n":1,"at":9223372036854775807} the field "at" does not fit its column: see _value; (null) (null)`,
			"_value", "_error")
	})
}

func TestColumnsThatAnotherEngineHasChangedStay(t *testing.T) {
	simulate(t, func(_ *testing.T, w *world) {
		version := func(kind string) string {
			return avroRecord(
				`{"name":"a","type":"int"},{"name":"r","type":` + nestedRecord(
					"I",
					`{"name":"n","type":"`+kind+`"}`,
				) + `}`,
			)
		}
		w.writeValues(schema.Avro, version("int"), `{"a":1,"r":{"n":1}}`)
		w.syncSubject()
		w.change(func(tx *table.Transaction) error {
			return tx.UpdateSchema(true, false).RenameColumn([]string{"a"}, "mine").
				AddColumn([]string{"r", "note"}, iceberg.PrimitiveTypes.Int32, "", false, nil).Commit()
		})
		w.writeValues(schema.Avro, version("double"), `{"a":2,"r":{"n":0.5}}`)
		w.syncSubject()
		w.wantFields("mine long, r struct", `1 {"n":1,"note":null}; 2 {"n":0.5,"note":null}`)
	})
}

func TestValidRecordsAreNotErrors(t *testing.T) {
	inv.Covers(t, "INV-I5")
	simulate(t, func(t *testing.T, w *world) {
		w.writeValues(schema.JSON, `{"properties":{"at":{"type":"string","format":"date-time"},"n":{"type":"integer"},`+
			`"x":{"type":"number"}}}`,
			`{"at":"2026-01-31T12:00:00.5","channel":"web"}`, `{"at":"2026-01-31t13:00:00+01:00","n":1e18}`,
			`{"at":"2016-12-31T23:59:60z","x":9007199254740993}`, `{"n":1e30}`, `{"n":2e30}`)
		run := w.syncSubject()
		const misfit = `(null) (null) (null) the field "n" does not fit its column: see _value`
		w.wantRows(
			"2026-01-31T12:00:00.5Z (null) (null) (null); 2026-01-31T12:00:00Z 1000000000000000000 (null) (null); "+
				"2017-01-01T00:00:00Z (null) 9.007199254740992e+15 (null); "+misfit+"; "+misfit,
			"at",
			"n",
			"x",
			"_error",
		)
		if n, warnings := run.Sum().Misfits, strings.Count(
			fmt.Sprint(w.log),
			`"n" does not fit`,
		); n != 2 ||
			warnings != 1 {
			t.Errorf("%d misfits and %d warnings, want 2 and 1", n, warnings)
		}
	})
}

func TestColumnWithAFieldsNameHasThatField(t *testing.T) {
	inv.Covers(t, "INV-I5")
	simulate(t, func(t *testing.T, w *world) {
		const first = `"user.name":{"type":"integer"},"_id":{"type":"integer"},"नाम":{"type":"integer"}`
		w.writeValues(schema.JSON, `{"properties":{`+first+`}}`, `{"user.name":1,"_id":2,"नाम":3}`)
		w.syncSubject()
		w.writeValues(schema.JSON, `{"properties":{`+first+`,"user_name":{"type":"integer"}}}`, `{"user_name":4}`)
		w.syncSubject()
		w.wantFields("_id_2 long, user_name_2 long, नाम long, user_name long", "2 1 3 (null); (null) (null) (null) 4")
		for column, field := range map[string]string{"_id_2": "_id", "user_name_2": "user.name"} {
			f, _ := w.engine().Schema().FindFieldByName(column)
			line := fmt.Sprintf("topic orders: the field %q has the column %q", field, column)
			if !strings.Contains(f.Doc, `"`+field+`"`) || !slices.Contains(w.log, line) {
				t.Errorf("%s has the doc %q, and the log is %q", column, f.Doc, w.log)
			}
		}
	})
}

func TestNewColumnsOfS3TablesHaveNoCapitals(t *testing.T) {
	simulate(t, func(t *testing.T, w *world) {
		w.writeValues(
			schema.JSON,
			`{"properties":{"orderId":{"properties":{"N":{"type":"integer"},"n":{"type":"integer"}}}}}`,
			`{"orderId":{"N":1,"n":2}}`,
		)
		catalog := lake.Uncompressed{lake.NewBucketCatalog(lake.Place{Bucket: w.store, Location: "s3://a--table-s3"})}
		check(t, w.newWriter(catalog, false).Run(t.Context()))
		engine, err := lake.OpenAsEngine(t.Context(), catalog, topicName)
		check(t, err)
		for column, doc := range map[string]string{"orderid": `"orderId".`, "orderid.n": "", "orderid.n_2": `"N".`} {
			if f, ok := engine.Schema().
				FindFieldByName(column); !ok ||
				strings.TrimPrefix(f.Doc, "Holds the field ") != doc {
				t.Errorf("%s is %v in %v", column, f, engine.Schema())
			}
		}
	})
}

func TestAddedSymbolRewritesOnlyIfARowHasItsNumber(t *testing.T) {
	inv.Covers(t, "INV-I4")
	simulate(t, func(t *testing.T, w *world) {
		countRewrites := func() int { return strings.Count(fmt.Sprint(w.log), "rewriting the earlier rows") }
		for _, step := range []struct {
			symbols, value string
			rewrites       int
		}{
			{"", `{"s":9}`, 0},
			{"B = 1;", `{"s":"B"}`, 0},
			{"B = 1; C = 9;", `{"s":"C"}`, 1},
			{"B = 1; C = 9; D = 2;", `{"s":"D"}`, 1},
		} {
			w.writeValues(schema.Protobuf, enumMessage("A = 0; "+step.symbols, "E s"), step.value)
			w.syncSubject()
			if n := countRewrites(); n != step.rewrites {
				t.Errorf("after %q, there were %d rewrites, want %d", step.symbols, n, step.rewrites)
			}
		}
		w.wantFields("s string", "C; B; C; D")
	})
}

func TestMessagesThatShareAColumnKeepTheirOwnSymbols(t *testing.T) {
	simulate(t, func(_ *testing.T, w *world) {
		const a = `message A { enum E { OFF = 0; ON = 1; } E s = 1; } `
		w.writeValues(schema.Protobuf, proto(a+`message B { enum E { ON = 0; } E s = 1; }`), `{"s":"ON"}`)
		w.writeValues(schema.Protobuf, proto(`message B { enum E { ON = 0; } E s = 1; } `+a), `{}`)
		w.syncSubject()
		w.writeValues(schema.Protobuf, proto(`message B { enum E { UP = 0; } E s = 1; } `+a), `{}`)
		w.syncSubject()
		w.wantRows("A ON; B UP; B UP", "_type", "s")
	})
}

func TestStoredSymbolsAreBounded(t *testing.T) {
	simulate(t, func(t *testing.T, w *world) {
		var symbols, fields strings.Builder
		for i := range 1000 {
			fmt.Fprintf(&symbols, "S%d = %[1]d; ", i)
		}
		for i := range 100 {
			fmt.Fprintf(&fields, "E f%d = %[1]d; ", i+1)
		}
		w.writeValues(schema.Protobuf, proto(`message M { enum E { `+symbols.String()+`} `+fields.String()+`}`),
			`{"f1":"S1","f100":"S2"}`)
		w.syncSubject()
		w.wantRows("S1 S2", "f1", "f100")
		if size := len(w.load().State.Columns); size > 400_000 || !strings.Contains(fmt.Sprint(w.log), "too many") {
			t.Errorf("the columns have %d bytes, want at most 400,000 and a warning", size)
		}
	})
}

func TestRewriteDoesNotDropAnotherEnginesNestedColumn(t *testing.T) {
	inv.Covers(t, "INV-I4")
	simulate(t, func(t *testing.T, w *world) {
		w.writeValues(schema.Protobuf, proto(`message M { message I { int32 n = 1; } I i = 1; }`), `{"i":{"n":1}}`)
		w.syncSubject()
		w.change(func(tx *table.Transaction) error {
			return tx.UpdateSchema(true, false).
				AddColumn([]string{"i", "note"}, iceberg.PrimitiveTypes.Int32, "", false, nil).Commit()
		})
		w.writeValues(schema.Protobuf, proto(`message M { message I { int32 n = 1; } repeated I i = 1; }`), `{}`)
		wantUnfit(t, w.sync(), "its field note")
		w.wantFields("i struct", `{"n":1,"note":null}`)
		w.change(func(tx *table.Transaction) error {
			return tx.UpdateSchema(true, false).DeleteColumn([]string{"i", "note"}).Commit()
		})
		w.syncSubject()
		w.wantFields("i list", `[{"n":1}]; []`)
	})
}
