package export

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/cmd/malachi/internal/rows"
	"github.com/malachilog/malachi/internal/schema"
	"github.com/malachilog/malachi/internal/schema/shape"
	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/objectstore/memstore"
)

func TestStoppedExportGivesAdviceThatWorks(t *testing.T) {
	const name, advice = `{"name":"name","type":"string"}`, "register"
	var all schemas
	withSubject := memstore.New(memstore.Config{})
	records := all.encode(t, schema.Avro, avroRecord(name), `{"name":"a"}`)
	check(t, exportSubject(t, withSubject, &all, records))
	added := all.encode(t, schema.Avro, avroRecord(name+`,{"name":"n","type":"int","default":2}`), `{"name":"b","n":1}`)
	records = append(records, added...)

	explain := func(err error) string {
		if !errors.Is(err, rows.ErrFilesOutdated) {
			t.Fatalf("got %v, want a stop", err)
		}
		return new(options).explainError(nil, err).Error()
	}
	if got := explain(exportSubject(t, withSubject, &all, added)); strings.Contains(got, advice) {
		t.Errorf("with a subject: got %q, want only the advice to export again", got)
	}
	withoutSubject := newTypedExporter(t, memstore.New(memstore.Config{}), "jsonl", all.find, records)
	if got := explain(runExport(t.Context(), withoutSubject)); !strings.Contains(got, advice) {
		t.Errorf("without a subject: got %q, want the advice to %s the versions", got, advice)
	}
	check(t, exportSubject(t, memstore.New(memstore.Config{}), &all, records))
}

func TestExportAdoptsOnlyTheVersionsOnWhichSubjectsAgree(t *testing.T) {
	var all schemas
	records := all.encode(t, schema.Protobuf, `syntax = "proto3"; message M { int32 a = 1; }`, `{"a":1}`)
	for _, fields := range []string{"", "int32 c = 3;", "int32 d = 3;"} {
		all.encode(t, schema.Protobuf, `syntax = "proto3"; message M { int32 a = 1; int32 b = 2; `+fields+` }`)
	}
	subjects := map[string][]schema.ID{"lagging": {1}, "left": {1, 2, 3}, "right": {1, 2, 4}}
	if got, want := exportWithSubjects(t, &all, records, subjects), `"a":1,"b":0`; got != want {
		t.Errorf("got %s, want %s", got, want)
	}
}

func TestAnotherSubjectCannotInsertOrReorderVersions(t *testing.T) {
	const price, tax = `{"name":"price","type":"int"}`, `,{"name":"tax","type":"int","default":%d}`
	var all schemas
	records := slices.Concat(
		all.encode(t, schema.Avro, avroRecord(price), `{"price":9}`),
		all.encode(t, schema.Avro, avroRecord(price+fmt.Sprintf(tax, 2)), `{"price":1,"tax":1}`))
	all.encode(t, schema.Avro, avroRecord(price+fmt.Sprintf(tax, 99)))
	got := exportWithSubjects(t, &all, records, map[string][]schema.ID{"other": {1, 3, 2}, "own": {1, 2}})
	if want := `"price":9,"tax":2; "price":1,"tax":1`; got != want {
		t.Errorf("with an inserted version: got %s, want %s", got, want)
	}
	// The records' order decides, and so the earlier file lacks the default.
	e := newExporterWithSubjects(t, memstore.New(memstore.Config{}), &all, records,
		map[string][]schema.ID{"other": {2, 1}, "own": {1, 2}})
	if err := runExport(t.Context(), e); !errors.Is(err, rows.ErrNoHistory) {
		t.Errorf("with another order: got %v, want a stop for lack of a subject", err)
	}
}

// exportWithSubjects returns the cells of a new export.
func exportWithSubjects(t *testing.T, all *schemas, records []client.Record, subjects map[string][]schema.ID) string {
	bucket := memstore.New(memstore.Config{})
	check(t, runExport(t.Context(), newExporterWithSubjects(t, bucket, all, records, subjects)))
	return readFieldCells(t, bucket)
}

func newExporterWithSubjects(
	t *testing.T, bucket objectstore.Bucket, all *schemas, records []client.Record, subjects map[string][]schema.ID,
) *exporter {
	e := newTypedExporter(t, bucket, "jsonl", all.find, records)
	e.decoding.decoder.ListSubjects = func(schema.ID) []string { return slices.Sorted(maps.Keys(subjects)) }
	e.decoding.decoder.FindVersion = func(subject string, version int32) (schema.ID, int32) {
		ids := subjects[subject]
		if len(ids) == 0 {
			return 0, 0
		}
		version = cmp.Or(version, int32(len(ids)))
		return ids[version-1], version
	}
	return e
}

func TestEarlierVersionOfASecondTypeDoesNotStopANewExport(t *testing.T) {
	var all schemas
	version := func(name, kind, value string) []client.Record {
		text := fmt.Sprintf(`{"type":"record","name":%q,"fields":[{"name":"n","type":%q}]}`, name, kind)
		return all.encode(t, schema.Avro, text, value)
	}
	other := version("A", "int", `{"n":1}`)
	earlier, later := version("B", "string", `{"n":"x"}`), version("B", "int", `{"n":2}`)
	bucket := memstore.New(memstore.Config{})
	check(t, exportSubject(t, bucket, &all, slices.Concat(other, later, earlier)))
	if got, want := readFieldCells(t, bucket), `"n":1; "n":null,"n_2":"2"; "n":null,"n_2":"x"`; got != want {
		t.Errorf("got %s, want %s", got, want)
	}
}

// countedSchema counts how often it is bound.
type countedSchema struct {
	schema.Schema
	shape.Describer
	count *int
}

func (s countedSchema) Describe(message string) *shape.Type {
	*s.count++
	return s.Describer.Describe(message)
}

func TestOneSchemaTooManyKeepsTheOtherBindings(t *testing.T) {
	const versions, rounds = 257, 10
	var all schemas
	var records []client.Record
	bindings := 0
	for i := range versions {
		text := fmt.Sprintf(`{"description":"%d","properties":{"n":{"type":"integer"}}}`, i)
		records = append(records, all.encode(t, schema.JSON, text, `{"n":1}`)...)
		all[i].Schema = countedSchema{all[i].Schema, all[i].Schema.(shape.Describer), &bindings}
	}
	converter := newTypedExporter(t, memstore.New(memstore.Config{}), "jsonl", all.find, nil).
		decoding.newConverter(&commit{})
	convertAll := func() {
		for i := range records {
			converter.Convert(&records[i], 0)
		}
	}
	convertAll() // each new version replaces all bindings
	convertAll()
	bindings = 0
	for range rounds {
		convertAll()
	}
	if limit := versions * rounds / 2; bindings > limit {
		t.Errorf("got %d bindings, want at most %d", bindings, limit)
	}
}
