package export

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/cmd/malachi/internal/rows"
	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/internal/schema"
	"github.com/malachilog/malachi/internal/schema/shape"
	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/objectstore/memstore"
)

// exportSubject runs an export of a topic whose subject has all schemas so far.
func exportSubject(t *testing.T, b objectstore.Bucket, all *schemas, records []client.Record) error {
	e := newTypedExporter(t, b, "jsonl", all.find, records)
	e.decoding.decoder.FindVersion = func(_ string, version int32) (schema.ID, int32) {
		if version == 0 {
			version = int32(len(*all))
		}
		return schema.ID(version), version
	}
	return runExport(t.Context(), e)
}

// readFieldCells returns the part of each JSON line that follows _error.
func readFieldCells(t *testing.T, b objectstore.Bucket) string {
	var ends []string
	for line := range strings.Lines(string(bytes.Join(readFiles(t, b), nil))) {
		_, end, _ := strings.Cut(strings.TrimSpace(line), `"_error":null,`)
		ends = append(ends, strings.TrimSuffix(end, "}"))
	}
	return strings.Join(ends, "; ")
}

func TestExportStopsAtAChangeThatItsFilesCannotRepresent(t *testing.T) {
	inv.Covers(t, "INV-I4")
	const name = `{"name":"name","type":"string"}`
	for _, c := range []struct {
		fields, value string
		// stopsAt is "" if the first export continues. rows are those of a new export.
		stopsAt, rows string
	}{
		{`{"name":"buyer","type":"string","aliases":["name"]}`, `{"buyer":"b"}`, "", `"name":"a"; "name":"b"`},
		{`{"name":"name","type":["string","int"]}`, `{"name":1}`, "", `"name":"a"; "name":"1"`},
		{`{"name":"name","type":"bytes"}`, `{"name":"/w=="}`, "from string to bytes", `"name":"YQ=="; "name":"/w=="`},
		{
			name + `,{"name":"c","type":"string","default":"EUR"}`, `{"name":"b","c":"USD"}`,
			`adds the field "c" with a default`, `"name":"a","c":"EUR"; "name":"b","c":"USD"`,
		},
		{
			name + `,{"name":"c","type":["null","int"],"default":null}`, `{"name":"b","c":1}`,
			"", `"name":"a","c":null; "name":"b","c":1`,
		},
	} {
		var all schemas
		first, second := memstore.New(memstore.Config{}), memstore.New(memstore.Config{})
		old := all.encode(t, schema.Avro, avroRecord(name), `{"name":"a"}`)
		check(t, exportSubject(t, first, &all, old))
		changed := all.encode(t, schema.Avro, avroRecord(c.fields), c.value)
		err := exportSubject(t, first, &all, changed)
		hasStopped := errors.Is(err, rows.ErrFilesOutdated) && strings.Contains(err.Error(), c.stopsAt) &&
			readFieldCells(t, first) == `"name":"a"`
		if hasStopped != (c.stopsAt != "") || (!hasStopped && err != nil) {
			t.Errorf("%s: got %v and %s, want a stop at %q", c.fields, err, readFieldCells(t, first), c.stopsAt)
		}
		check(t, exportSubject(t, second, &all, append(old, changed...)))
		if got := readFieldCells(t, second); got != c.rows {
			t.Errorf("%s: a new export has %s, want %s", c.fields, got, c.rows)
		}
	}
}

func TestExportDoesNotGiveAFormerNameToAnotherField(t *testing.T) {
	inv.Covers(t, "INV-I5")
	var all schemas
	bucket := memstore.New(memstore.Config{})
	records := all.encode(
		t,
		schema.Protobuf,
		`syntax = "proto3"; message M { string a = 1; string b = 2; }`,
		`{"a":"1","b":"2"}`,
	)
	check(t, exportSubject(t, bucket, &all, records))
	changed := all.encode(
		t,
		schema.Protobuf,
		`syntax = "proto3"; message M { string b = 1; string a = 2; }`,
		`{"b":"3","a":"4"}`,
	)
	if err := exportSubject(t, bucket, &all, changed); !errors.Is(err, rows.ErrFilesOutdated) {
		t.Errorf("got %v and %s, want a stop", err, readFieldCells(t, bucket))
	}
	bucket = memstore.New(memstore.Config{})
	check(t, exportSubject(t, bucket, &all, append(records, changed...)))
	if got, want := readFieldCells(t, bucket), `"b":"1","a":"2"; "b":"3","a":"4"`; got != want {
		t.Errorf("a new export has %s, want %s", got, want)
	}
}

func TestExportOfAnEarlierReleaseFollowsItsFields(t *testing.T) {
	var all schemas
	all.encode(t, schema.Protobuf, `syntax = "proto3"; message M { string name = 1; }`)
	renamed := all.encode(t, schema.Protobuf, `syntax = "proto3"; message M { string buyer = 1; }`, `{"buyer":"b"}`)
	bucket := memstore.New(memstore.Config{})
	e := newTypedExporter(t, bucket, "jsonl", all.find, nil)
	check(t, runExport(t.Context(), e))
	e.log.columns, e.log.families = []*rows.Column{{Name: "name", Field: "name", Kind: "string"}}, nil
	check(t, e.log.append(t.Context(), e.log.last.Cursor, nil, nil))
	check(t, exportSubject(t, bucket, &all, renamed))
	if got := readFieldCells(t, bucket); got != `"name":"b"` {
		t.Errorf("got %s, want the value in the first column", got)
	}
}

// exportCase is an export that gets a record of each version in turn.
type exportCase struct {
	name   string
	format schema.Type
	// versions has a schema and a value, or only a schema.
	versions [][]string
	// released has the field and the kind of each column that 0.8.0 has made.
	released []string
	// stopsAt is "" if the export continues to the end.
	stopsAt string
}

// run registers each version just before its record. It returns all records, and the first error.
func (c *exportCase) run(t *testing.T, all *schemas) (records []client.Record, firstErr error) {
	bucket := memstore.New(memstore.Config{})
	e := newTypedExporter(t, bucket, "jsonl", all.find, nil)
	check(t, runExport(t.Context(), e))
	for _, column := range c.released {
		field, kind, _ := strings.Cut(column, " ")
		e.log.columns = append(e.log.columns, &rows.Column{Name: field, Field: field, Kind: shape.Kind(kind)})
	}
	check(t, e.log.append(t.Context(), e.log.last.Cursor, nil, nil))
	for _, version := range c.versions {
		added := all.encode(t, c.format, version[0], version[1:]...)
		records = append(records, added...)
		if firstErr == nil {
			firstErr = exportSubject(t, bucket, all, added)
		}
	}
	return records, firstErr
}

func protoFile(messages string) string { return `syntax = "proto3"; ` + messages }

func enumFile(symbols string) string {
	return protoFile(`message M { enum E { A = 0; ` + symbols + ` } E s = 1; }`)
}

func jsonObject(isOpen bool, properties string) string {
	return fmt.Sprintf(`{"type":"object","additionalProperties":%t,"properties":{"n":{"type":"integer"}%s}}`,
		isOpen, properties)
}

func TestExportStopsOnlyIfItsFilesCanBeOutdated(t *testing.T) {
	inv.Covers(t, "INV-I4")
	const member, messageA = `,"m":{"type":"integer"}`, `message A { int32 id = 1; } `
	for _, c := range []exportCase{
		{
			name: "an added symbol", format: schema.Protobuf,
			versions: [][]string{{enumFile(""), `{"s":9}`}, {enumFile("B = 1;"), `{"s":"B"}`}},
		},
		{
			name: "a symbol for a stored number", format: schema.Protobuf, stopsAt: "changes the symbol",
			versions: [][]string{{enumFile(""), `{"s":1}`}, {enumFile("B = 1;"), `{"s":"B"}`}},
		},
		{
			name: "a renamed symbol", format: schema.Protobuf, stopsAt: "changes the symbol",
			versions: [][]string{{enumFile("B = 1;"), `{"s":"B"}`}, {enumFile("C = 1;"), `{"s":"C"}`}},
		},
		{
			name: "a symbol that was added before 0.8.0 ended", format: schema.Protobuf, released: []string{"s string"},
			versions: [][]string{{enumFile("")}, {enumFile("B = 1;"), `{"s":"B"}`}},
		},
		{
			name: "a renamed symbol of 0.8.0", format: schema.Protobuf, released: []string{"s string"},
			versions: [][]string{{enumFile("B = 1;")}, {enumFile("C = 1;"), `{"s":"C"}`}}, stopsAt: "renames symbols",
		},
		{
			name: "a large default", format: schema.JSON, stopsAt: "with a default",
			versions: [][]string{
				{jsonObject(false, ""), `{"n":1}`},
				{jsonObject(false, `,"s":{"type":"string","default":"`+strings.Repeat("x", 5000)+`"}`), `{}`},
			},
		},
		{
			name: "an open object of 0.8.0", format: schema.JSON, released: []string{"n integer"},
			versions: [][]string{{jsonObject(true, "")}, {jsonObject(true, member), `{"m":1}`}}, stopsAt: "undeclared",
		},
		{
			name: "a closed object of 0.8.0", format: schema.JSON, released: []string{"n integer"},
			versions: [][]string{{jsonObject(false, ""), `{"n":1}`}, {jsonObject(false, member), `{"m":1}`}},
		},
		{
			name: "a message that 0.8.0 has not met", format: schema.Protobuf,
			released: []string{"id integer", "_type string"},
			versions: [][]string{
				{protoFile(messageA + `message B { int32 id = 1; int32 n = 2; }`)},
				{protoFile(`message B { int32 id = 1; int32 n = 2; } ` + messageA), `{"n":1}`},
			},
		},
		{
			name: "a message of 0.8.0 whose columns another has met first", format: schema.Protobuf,
			released: []string{"id integer", "_type string"}, stopsAt: `adds the field "m"`,
			versions: [][]string{
				{protoFile(`message B { int32 id = 1; int32 n = 2; } ` + messageA), `{"n":1}`},
				{protoFile(`message A { int32 id = 1; int32 m = 2; } message B { int32 id = 1; int32 n = 2; }`), `{}`},
			},
		},
	} {
		t.Run(c.name, func(t *testing.T) {
			var all schemas
			records, err := c.run(t, &all)
			hasStopped := errors.Is(err, rows.ErrFilesOutdated) && strings.Contains(err.Error(), c.stopsAt)
			if hasStopped != (c.stopsAt != "") || (!hasStopped && err != nil) {
				t.Errorf("got %v, want a stop at %q", err, c.stopsAt)
			}
			check(t, exportSubject(t, memstore.New(memstore.Config{}), &all, records))
		})
	}
}

func TestNewExportHasTheNewestSymbols(t *testing.T) {
	var all schemas
	records := slices.Concat(
		all.encode(t, schema.Protobuf, protoFile(`message M { int32 s = 1; }`), `{"s":1}`),
		all.encode(t, schema.Protobuf, enumFile("B = 1; C = 2;"), `{"s":"B"}`, `{"s":"C"}`),
		all.encode(t, schema.Protobuf, enumFile("C = 1; B = 2;"), `{"s":"B"}`))
	bucket := memstore.New(memstore.Config{})
	check(t, exportSubject(t, bucket, &all, records))
	if got, want := readFieldCells(t, bucket), `"s":"C"; "s":"C"; "s":"B"; "s":"B"`; got != want {
		t.Errorf("got %s, want %s", got, want)
	}
}

func TestNewExportExpectsTheEnumOfAnEarlierVersion(t *testing.T) {
	var all schemas
	earlier := all.encode(t, schema.Protobuf, enumFile("B = 1;"), `{"s":"B"}`)
	later := all.encode(t, schema.Protobuf, protoFile(`message M { int32 s = 1; }`), `{"s":1}`)
	bucket := memstore.New(memstore.Config{})
	check(t, exportSubject(t, bucket, &all, slices.Concat(later, earlier)))
	if got, want := readFieldCells(t, bucket), `"s":"B"; "s":"B"`; got != want {
		t.Errorf("got %s, want %s", got, want)
	}
}

func TestNewExportDoesNotStopForASecondType(t *testing.T) {
	const first, item = `message A { string x = 1; I i = 2; } `, ` message I { int32 n = 1; }`
	for _, c := range []struct{ second, value, want string }{
		{`bytes x = 1; I i = 2;`, `{"x":"/w=="}`, `"x":null,"i":null,"_type":"B","x_2":"/w=="`},
		{`string x = 1; repeated I i = 2;`, `{"i":[{"n":2}]}`, `"x":"","i":null,"_type":"B","i_2":[{"n":2}]`},
	} {
		var all schemas
		records := slices.Concat(
			all.encode(t, schema.Protobuf, protoFile(first+`message B { string x = 1; I i = 2; }`+item), `{"x":"a"}`),
			all.encode(t, schema.Protobuf, protoFile(`message B { string x = 1; I i = 2; } `+first+item), `{}`),
			all.encode(t, schema.Protobuf, protoFile(`message B { `+c.second+` } `+first+item), c.value))
		bucket := memstore.New(memstore.Config{})
		check(t, exportSubject(t, bucket, &all, records))
		if got := readFieldCells(t, bucket); !strings.HasPrefix(got, `"x":"a"`) || !strings.HasSuffix(got, c.want) {
			t.Errorf("%s: got %s, want %s in the last row", c.second, got, c.want)
		}
	}
}

func TestExportKeepsTheFieldsOfARecordThatJoinsAUnion(t *testing.T) {
	record, object := avroRecord(`{"name":"n","type":"int"}`), jsonObject(true, "")
	for format, versions := range map[schema.Type][2]string{
		schema.Avro: {record, `["string",` + record + `]`},
		schema.JSON: {object, `{"oneOf":[{"type":"string"},` + object + `]}`},
	} {
		var all schemas
		earlier := all.encode(t, format, versions[0], `{"n":1}`)
		later := all.encode(t, format, versions[1], `{"n":2}`)
		for _, records := range [][]client.Record{slices.Concat(earlier, later), slices.Concat(later, earlier)} {
			bucket := memstore.New(memstore.Config{})
			check(t, exportSubject(t, bucket, &all, records))
			for line := range strings.Lines(string(bytes.Join(readFiles(t, bucket), nil))) {
				var row struct{ N int }
				if err := json.Unmarshal([]byte(line), &row); err != nil || row.N == 0 {
					t.Errorf("%s: got %s, want a value in the column n", format, line)
				}
			}
		}
	}
}

func TestNewExportLeavesARemovedFieldsNameToTheFirstType(t *testing.T) {
	var all schemas
	const second = ` message B { string x = 1; }`
	records := slices.Concat(
		all.encode(t, schema.Protobuf, protoFile(`message A { int32 x = 1; int32 n = 2; }`+second), `{"x":1}`),
		all.encode(t, schema.Protobuf, protoFile(second+` message A { int32 n = 2; }`), `{"x":"b"}`))
	bucket := memstore.New(memstore.Config{})
	check(t, exportSubject(t, bucket, &all, records))
	if got := readFieldCells(t, bucket); !strings.HasPrefix(got, `"x":1`) || !strings.HasSuffix(got, `"x_2":"b"`) {
		t.Errorf("got %s, want the second type's field in x_2", got)
	}
}

func TestExportReportsAnEarlierMemberThatDoesNotFit(t *testing.T) {
	var all schemas
	early := all.encode(t, schema.JSON, jsonObject(true, ""), `{"m":2.5}`)
	late := all.encode(t, schema.JSON, jsonObject(true, `,"m":{"type":"integer"}`), `{"m":1}`)
	bucket := memstore.New(memstore.Config{})
	check(t, exportSubject(t, bucket, &all, slices.Concat(early, late)))
	if got := bytes.Join(readFiles(t, bucket), nil); bytes.Count(got, []byte(rows.MisfitError)) != 1 {
		t.Errorf("got %s, want an error in the first row", got)
	}
}
