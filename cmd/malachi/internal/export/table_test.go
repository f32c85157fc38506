package export

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"

	"connectrpc.com/connect/v2"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/cmd/malachi/internal/codec"
	"github.com/malachilog/malachi/cmd/malachi/internal/rows"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/schema"
	"github.com/malachilog/malachi/internal/schema/formats"
	"github.com/malachilog/malachi/internal/schema/shape"
	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/objectstore/bucketurl"
	"github.com/malachilog/malachi/tiering/objectstore/memstore"
)

// schemas is a registry, in which an ID is a position.
type schemas []schema.Compiled

// encode registers a schema, and returns records of it.
func (all *schemas) encode(t *testing.T, of schema.Type, text string, values ...string) (records []client.Record) {
	t.Helper()
	s, err := formats.Compile(&schema.Source{Type: of, Text: text})
	check(t, err)
	id := schema.ID(len(*all) + 1)
	*all = append(*all, schema.Compiled{Schema: s, ID: id, Type: of})
	for _, value := range values {
		data, err := s.AppendPayload(schema.AppendPrefix(nil, id), []byte(value), "", new(schema.Budget))
		check(t, err)
		records = append(records, client.Record{Value: data})
	}
	return records
}

func (all *schemas) find(name schema.Name) (schema.Compiled, error) {
	if int(name.ID) > len(*all) {
		return schema.Compiled{}, errors.New("unknown")
	}
	return (*all)[name.ID-1], nil
}

func newTypedExporter(
	t *testing.T, b objectstore.Bucket, format string, find func(schema.Name) (schema.Compiled, error),
	records []client.Record,
) *exporter {
	e := newExporter(t, b, format, script{records: records})
	e.log.spec.Decode, e.decoding = true, &decoding{decoder: codec.NewDecoderWith(t.Context(), nil, find), say: t.Logf}
	return e
}

func newConverter(t *testing.T, all *schemas, format string, columns ...*rows.Column) *rows.Converter {
	d := decoding{decoder: codec.NewDecoderWith(t.Context(), nil, all.find), say: t.Logf}
	return d.newConverter(&commit{Format: format, Columns: columns})
}

func avroRecord(fields string) string {
	return `{"type":"record","name":"R","fields":[` + fields + `]}`
}

// typedCase is an export with one run for each list of records.
type typedCase struct {
	name string
	runs [][]client.Record
	// lines are the ends of the JSON Lines, from _error on.
	lines       []string
	query, rows string
}

func listTypedCases(t *testing.T, all *schemas) []typedCase {
	const order = `{"id":9007199254740993,"at":"2026-01-31T12:00:00.5Z","price":-12.50,"day":"1969-12-31",` +
		`"clock":"01:02:03","items":[{"sku":"a","tags":["x",null]},{"sku":"b","tags":[]}],"stock":{"k":[1,2],"l":[]},` +
		`"raw":"/w==","either":"s","next":null}`
	const event = `{"n":"-5","big":"18446744073709551615","at":"2026-01-31T12:00:00Z","parts":[{}],"m":{"1":0.5}}`
	withRepeatedKey := all.encode(t, schema.Avro, avroRecord(`{"name":"m","type":{"type":"map","values":"int"}}`),
		`{"m":{"a":1,"b":2,"c":3}}`)[0]
	withRepeatedKey.Value = bytes.Replace(withRepeatedKey.Value, []byte("c"), []byte("a"), 1)
	return []typedCase{{
		name: "avro",
		runs: [][]client.Record{append(all.encode(t, schema.Avro, avroRecord(`{"name":"id","type":"long"},
			{"name":"at","type":{"type":"long","logicalType":"timestamp-millis"}},
			{"name":"price","type":{"type":"bytes","logicalType":"decimal","precision":9,"scale":2}},
			{"name":"day","type":{"type":"int","logicalType":"date"}},
			{"name":"clock","type":{"type":"int","logicalType":"time-millis"}},
			{"name":"items","type":{"type":"array","items":{"type":"record","name":"Item","fields":[
				{"name":"sku","type":"string"},{"name":"tags","type":{"type":"array","items":["null","string"]}}]}}},
			{"name":"stock","type":{"type":"map","values":{"type":"array","items":"int"}}},
			{"name":"raw","type":"bytes"},{"name":"either","type":["int","string"]},{"name":"next","type":["null","R"]}`),
			order), client.Record{Tombstone: true}, client.Record{Value: []byte("\x00\x00\x00\x01\x00")})},
		lines: []string{"null," + order[1:], "null}", `"schema 256: unknown"}`},
		query: `id, epoch_ms("at"), price, typeof(price), day::TEXT, clock::TEXT, items, stock, hex(raw), either,
			_tombstone, hex(_value_bytes)`,
		rows: `9007199254740993|1769860800500|-12.50|DECIMAL(38,2)|1969-12-31|01:02:03|` +
			`[{'sku': 'a', 'tags': ['x', None]}, {'sku': 'b', 'tags': []}]|{'k': [1, 2], 'l': []}|FF|"s"|False|None
None|None|None|DECIMAL(38,2)|None|None|None|None|None|None|True|None
None|None|None|DECIMAL(38,2)|None|None|None|None|None|None|False|0000000100`,
	}, {
		name:  "repeated key",
		runs:  [][]client.Record{{withRepeatedKey}},
		lines: []string{`null,"m":{"a":3,"b":2}}`},
		query: `m`,
		rows:  `{'a': 3, 'b': 2}`,
	}, {
		name: "protobuf",
		runs: [][]client.Record{all.encode(t, schema.Protobuf, `syntax = "proto3";
			import "google/protobuf/timestamp.proto";
			message E {
				enum State { NEW = 0; }
				message Part { string name = 1; }
				sint64 n = 1; uint64 big = 2; google.protobuf.Timestamp at = 3; repeated Part parts = 4;
				map<int32, double> m = 5; State state = 6; optional bool flag = 7;
			}`, event, `{}`)},
		lines: []string{
			`null,"n":-5,"big":18446744073709551615,"at":"2026-01-31T12:00:00Z","parts":[{"name":""}],"m":{"1":0.5},` +
				`"state":"NEW","flag":null}`,
			`null,"n":0,"big":0,"at":null,"parts":[],"m":{},"state":"NEW","flag":null}`,
		},
		query: `n, big, epoch("at"), parts, m, state, flag`,
		rows:  "-5|18446744073709551615|1769860800.0|[{'name': ''}]|{'1': 0.5}|NEW|None\n0|0|None|[]|{}|NEW|None",
	}, {
		name: "json schema",
		runs: [][]client.Record{all.encode(t, schema.JSON, `{"definitions":{"p":{"properties":{"x":{"type":"number"}}}},
			"type":"object","properties":{"date":{"type":"string","format":"date"},"n":{"type":["integer","null"]},
			"p":{"oneOf":[{"type":"null"},{"$ref":"#/definitions/p"}]},"s":{"enum":["a"]}}}`,
			`{"date":"2026-01-31","n":1.0,"p":{"x":2},"s":"a"}`, `{"n":2,"more":true}`)},
		lines: []string{
			`null,"date_2":"2026-01-31","n":1,"p":{"x":2},"s":"a"}`,
			`null,"date_2":null,"n":2,"p":null,"s":null}`,
		},
		query: `date_2::TEXT, n, p.x, s, _value`,
		rows:  "2026-01-31|1|2.0|a|None\n" + `None|2|None|None|{"n":2,"more":true}`,
	}, {
		name: "changes",
		runs: [][]client.Record{
			all.encode(t, schema.Avro, avroRecord(`{"name":"n","type":"int"},{"name":"old","type":"string"},
				{"name":"in","type":{"type":"record","name":"I","fields":[{"name":"a","type":"int"}]}}`),
				`{"n":1,"old":"o","in":{"a":1}}`),
			append(all.encode(t, schema.Avro, avroRecord(`{"name":"n","type":"long"},{"name":"old","type":"string"}`),
				`{"n":5000000000,"old":"p"}`),
				all.encode(t, schema.Avro, avroRecord(`{"name":"n","type":"double"},{"name":"N","type":"int"},
					{"name":"in","type":{"type":"record","name":"I","fields":[{"name":"b","type":"int"}]}}`),
					`{"n":0.5,"N":3,"in":{"b":2}}`)...),
			append(
				all.encode(t, schema.Avro, `{"type":"record","name":"Other","fields":[{"name":"n","type":"boolean"}]}`,
					`{"n":true}`),
				all.encode(t, schema.Avro, `"string"`, `"s"`)...),
		},
		lines: []string{
			`null,"n":1,"old":"o","in":{"a":1}}`, `null,"n":5000000000,"old":"p","in":null}`,
			`null,"n":0.5,"old":null,"in":{"a":null,"b":2},"N_2":3}`,
			`null,"n":null,"old":null,"in":null,"N_2":null,"n_3":true}`,
			`null,"n":null,"old":null,"in":null,"N_2":null,"n_3":null,"value":"s"}`,
		},
		query: `n, old, "in".a, "in".b, N_2, n_3, value`,
		rows: "1.0|o|1|None|None|None|None\n5000000000.0|p|None|None|None|None|None\n0.5|None|None|2|3|None|None\n" +
			"None|None|None|None|None|True|None\nNone|None|None|None|None|None|s",
	}}
}

// listExactCases has the values that look alike, or that a simple column would change.
func listExactCases(t *testing.T, all *schemas) []typedCase {
	const events = `[{"type":"record","name":"In","fields":[{"name":"n","type":["int","long"]}]},
		{"type":"record","name":"Out","fields":[{"name":"n","type":"int"}]}]`
	return []typedCase{{
		name: "event types",
		runs: [][]client.Record{
			all.encode(t, schema.Avro, events, `{"In":{"n":{"long":1}}}`, `{"Out":{"n":1}}`),
			all.encode(t, schema.Protobuf, `syntax = "proto3"; message A { int32 n = 1; } message B {}`, `{}`),
			all.encode(t, schema.Avro, avroRecord(`{"name":"e","type":`+events+`}`), `{"e":{"Out":{"n":2}}}`),
		},
		lines: []string{
			`null,"n":1,"_type":"In"}`, `null,"n":1,"_type":"Out"}`, `null,"n":0,"_type":"A"}`,
			`null,"n":null,"_type":null,"e":{"n":2,"_type":"Out"}}`,
		},
		query: `n, _type, e._type`,
		rows:  "1|In|None\n1|Out|None\n0|A|None\nNone|None|Out",
	}, {
		name: "decimals",
		runs: [][]client.Record{
			all.encode(t, schema.Avro, connectDecimal, `{"a":9.5}`),
			all.encode(t, schema.Protobuf, `syntax = "proto3"; import "confluent/type/decimal.proto";
				message M { confluent.type.Decimal p = 1; }`,
				`{"p":{"value":"+w==","scale":2}}`, `{"p":{"value":"AQ==","scale":19}}`),
		},
		lines: []string{
			`null,"a":9.50}`, `null,"a":null,"p":-0.050000000000000000}`,
			`"the field \"p\" does not fit its column: see _value","a":null,"p":null}`,
		},
		query: `a + 1, p`,
		rows:  "10.50|None\nNone|-0.050000000000000000\nNone|None",
	}}
}

var connectDecimal = avroRecord(`{"name":"a","type":{"type":"bytes","logicalType":"decimal","precision":64,"scale":2}}`)

func TestResumedExportKeepsItsTextColumnOfDecimals(t *testing.T) {
	var all schemas
	table := newConverter(t, &all, "parquet", &rows.Column{Name: "a", Field: "a", Kind: shape.String})
	cells, _ := table.Convert(&all.encode(t, schema.Avro, connectDecimal, `{"a":9.5}`)[0], 0)
	if fields := cells[len(rows.Parquet.ListRecordColumns()):]; len(fields) != 1 || fields[0] != "9.50" {
		t.Errorf("got %v", fields)
	}
}

func TestRoundedValueIsKeptWithoutAnError(t *testing.T) {
	const source = `{"properties":{"x":{"type":"number"},"at":{"type":"string","format":"date-time"}}}`
	var all schemas
	for value, roundedIn := range map[string]string{
		`{"x":-0.0250E+3,"at":"2026-01-31T12:00:00.000001Z"}`: "",
		`{"x":0.12345678901234567890123}`:                     "parquet jsonl",
		`{"at":"2026-01-31T12:00:00.000000001Z"}`:             "parquet",
	} {
		for _, format := range []string{"parquet", "jsonl"} {
			table := newConverter(t, &all, format)
			cells, _ := table.Convert(&all.encode(t, schema.JSON, source, value)[0], 0)
			kept, problem := cells[2], cells[len(rows.Parquet.ListRecordColumns())-1]
			if (kept == value) != strings.Contains(roundedIn, format) || problem != nil {
				t.Errorf("%s in %s: _value is %v, and _error is %v", value, format, kept, problem)
			}
		}
	}
}

func TestExportPassesNoRecordDuringARegistryOutage(t *testing.T) {
	for _, follow := range []bool{false, true} {
		synctest.Test(t, func(t *testing.T) {
			var all schemas
			failures, bucket := 1000, memstore.New(memstore.Config{})
			decoder := codec.NewDecoderWith(t.Context(), nil, func(name schema.Name) (schema.Compiled, error) {
				if failures--; failures > 0 {
					return schema.Compiled{}, &client.Error{Reason: v1.Reason_UNAVAILABLE}
				}
				return all.find(name)
			})
			(&options{follow: follow}).configureDecoder(decoder, t.Logf)
			e := newTypedExporter(t, bucket, "jsonl", nil, all.encode(t, schema.Avro, `"int"`, `7`))
			e.decoding.decoder = decoder
			err := runExport(t.Context(), e)
			rows := bytes.Join(readFiles(t, bucket), nil)
			hasWaited := err == nil && bytes.Contains(rows, []byte(`"value":7`))
			hasStopped := err != nil && len(rows) == 0
			if hasWaited != follow || hasStopped == follow {
				t.Errorf("follow %v: %s, %v", follow, rows, err)
			}
		})
	}
}

func TestFieldsGetColumnsAcrossRuns(t *testing.T) {
	var all schemas
	for _, c := range append(listTypedCases(t, &all), listExactCases(t, &all)...) {
		bucket := memstore.New(memstore.Config{})
		for _, records := range c.runs {
			e := newTypedExporter(t, bucket, "jsonl", all.find, records)
			check(t, runExport(t.Context(), e))
			if e.log.last.Version != typedVersion {
				t.Errorf("older exporters would continue version %d", e.log.last.Version)
			}
		}
		var got []string
		for line := range strings.Lines(string(bytes.Join(readFiles(t, bucket), nil))) {
			_, end, _ := strings.Cut(strings.TrimSpace(line), `"_error":`)
			got = append(got, end)
		}
		if got, want := strings.Join(got, "\n"), strings.Join(c.lines, "\n"); got != want {
			t.Errorf("%s: got\n%s\nwant\n%s", c.name, got, want)
		}
	}
}

func TestDuckDBReadsTypedColumns(t *testing.T) {
	if testing.Short() {
		t.Skip("needs DuckDB")
	}
	var all schemas
	for _, c := range append(listTypedCases(t, &all), listExactCases(t, &all)...) {
		dir := t.TempDir()
		bucket, err := bucketurl.Open(t.Context(), bucketurl.OrDirectory(filepath.Join(dir, "orders")))
		check(t, err)
		for _, records := range c.runs {
			check(t, runExport(t.Context(), newTypedExporter(t, bucket, "parquet", all.find, records)))
		}
		check(t, bucket.Close())
		query := "SELECT " + c.query + " FROM read_parquet('orders/date=*/*.parquet', union_by_name = true) " +
			"ORDER BY _sequence"
		if got := queryDuckDB(t, dir, query); got != c.rows+"\n" {
			t.Errorf("%s: got\n%swant\n%s", c.name, got, c.rows)
		}
	}
}

// Each level uses the previous one twice, so the schema describes 2^19 fields (INV-Y6).
func TestColumnsOfAHugeSchemaAreBounded(t *testing.T) {
	text := `{"type":"record","name":"L0","fields":[{"name":"a","type":"int"}]}`
	for level := 1; level <= 18; level++ {
		text = fmt.Sprintf(`{"type":"record","name":"L%d","fields":[{"name":"a","type":["null",%s]},`+
			`{"name":"b","type":["null","L%d"]}]}`, level, text, level-1)
	}
	var all schemas
	records := all.encode(t, schema.Avro, text, `{"a":null,"b":{"a":null,"b":null}}`)
	e := newTypedExporter(t, memstore.New(memstore.Config{}), "parquet", all.find, records)
	check(t, runExport(t.Context(), e))
	stored, err := json.Marshal(e.log.last.Columns)
	check(t, err)
	_, isValid := e.log.last.restoreMapping()
	if n := bytes.Count(stored, []byte(`"kind"`)); n > 2000 || !isValid {
		t.Errorf("%d columns, or invalid ones", n)
	}
}

func TestNothingIsCommittedIfNoSchemaIsAvailable(t *testing.T) {
	refusal := &client.Error{Code: connect.CodeUnimplemented}
	find := func(schema.Name) (schema.Compiled, error) { return schema.Compiled{}, refusal }
	records := []client.Record{{Value: schema.AppendPrefix(nil, 1)}}
	e := newTypedExporter(t, memstore.New(memstore.Config{}), "jsonl", find, records)
	if err := runExport(t.Context(), e); !errors.Is(err, refusal) || e.log.last.Number != 1 {
		t.Errorf("commit %d, after %v", e.log.last.Number, err)
	}
}
