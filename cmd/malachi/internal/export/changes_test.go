package export

import (
	"bytes"
	"errors"
	"strings"
	"testing"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/cmd/malachi/internal/rows"
	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/internal/schema"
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
