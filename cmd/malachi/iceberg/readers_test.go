package main

import (
	"context"
	"fmt"
	"math/big"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/tiering/objectstore/objecttest"
)

func TestTenKillsLeaveEachRecordOnceInMinIO(t *testing.T) {
	inv.Covers(t, "INV-I1")
	t.Setenv("MALACHI_TEST_MINIO", findTool(t, "minio"))
	f, store := newFixture(t), objecttest.StartMinIO(t)
	store.Environment(t)
	f.env = []string{"TEST_S3_ENDPOINT=" + store.URL}
	bucket := store.Bucket(t)
	to := "minio://" + strings.TrimPrefix(store.URL, "http://") + "/" + bucket + "/lake?tls=false"
	f.malachi("", "topic", "create", "orders", "--ranges", "4")
	const each = 2000
	total, position := 0, ""
	for kill := range 10 {
		ctx, stop := context.WithCancel(t.Context())
		writer := f.command(ctx, "sync", "orders", "--to", to, "--follow", "--interval", "10ms")
		check(t, writer.Start())
		f.produce("orders", each)
		position = f.awaitCommit("orders", position)
		for range 1 + kill { // so that the kills meet different steps of a commit
			f.produce("orders", each)
		}
		total += (2 + kill) * each
		stop()
		_ = writer.Wait() // it was killed
	}
	f.want(exit.OK, "added", "sync", "orders", "--to", to)
	f.wantEachRecordOnce("s3://"+bucket+"/lake/orders", total)
}

// versions has two versions of a schema in each format, with some values.
var versions = map[string][][]string{
	"avro": {{
		`{"type":"record","name":"R","fields":[{"name":"id","type":"long"},{"name":"price","type":"int"},` +
			`{"name":"tags","type":{"type":"array","items":"string"}}]}`,
		`{"id":9007199254740993,"price":3,"tags":["a","ü"]}`, `{"id":-1,"price":0,"tags":[]}`,
	}, {
		`{"type":"record","name":"R","fields":[{"name":"id","type":"long"},{"name":"price","type":"double"},` +
			`{"name":"total","type":{"type":"bytes","logicalType":"decimal","precision":9,"scale":2},"default":"\u0000"},` +
			`{"name":"day","type":{"type":"int","logicalType":"date"},"default":0},` +
			`{"name":"clock","type":{"type":"int","logicalType":"time-millis"},"default":0},` +
			`{"name":"stock","type":{"type":"map","values":"long"},"default":{}}]}`,
		`{"id":2,"price":2.5,"total":-12.25,"day":"1969-12-31","clock":"01:02:03","stock":{"k":4}}`,
	}},
	"proto": {{
		`syntax = "proto3"; message M { uint64 big = 1; message Line { string sku = 1; } repeated Line lines = 2; }`,
		`{"big":"18446744073709551615","lines":[{"sku":"a"},{"sku":"b"}]}`,
	}, {
		`syntax = "proto3"; message M { uint64 big = 1; message Line { string sku = 1; int32 n = 2; } ` +
			`repeated Line lines = 2; bool paid = 3; }`,
		`{"big":"7","lines":[{"sku":"c","n":2}],"paid":true}`,
	}},
	"json": {{
		`{"type":"object","properties":{"name":{"type":"string"}},"additionalProperties":false}`, `{"name":"tea"}`,
	}, {
		`{"type":"object","properties":{"name":{"type":"string"},"size":{"type":"object",` +
			`"properties":{"w":{"type":"number"}}}},"additionalProperties":false}`,
		`{"name":"milk","size":{"w":1.5}}`,
	}},
}

// addedDefaults has what the rows of each first version get from the second, as flatten lists it.
var addedDefaults = map[string][]string{
	"avro":  {".clock=00:00:00", ".day=1970-01-01", ".total=0"},
	"proto": {".lines[0].n=0", ".lines[1].n=0", ".paid=false"},
}

// flatten lists the values of a decoded record or of a row. It omits nulls, and the record's own
// columns.
func flatten(path string, value any) (lines []string) {
	switch v := value.(type) {
	case nil:
	case map[string]any:
		for name, field := range v {
			if !strings.HasPrefix(name, "_") {
				lines = append(lines, flatten(path+"."+name, field)...)
			}
		}
	case []any:
		for i, item := range v {
			lines = append(lines, flatten(fmt.Sprint(path, "[", i, "]"), item)...)
		}
	default:
		text := fmt.Sprint(v)
		if number, ok := new(big.Rat).SetString(text); ok {
			text = number.RatString()
		}
		lines = []string{path + "=" + text}
	}
	slices.Sort(lines)
	return lines
}

func TestEnginesReadWhatConsumeDoes(t *testing.T) {
	findTool(t, "iceberg-spark")
	f := newFixture(t)
	var want [][]string
	got, statements := map[string][]map[string]any{}, []string{}
	for topic, each := range versions {
		f.malachi("", "topic", "create", topic)
		for _, version := range each {
			file := filepath.Join(t.TempDir(), "schema."+strings.Replace(topic, "avro", "avsc", 1))
			check(t, os.WriteFile(file, []byte(version[0]), 0o600))
			f.malachi("", "schema", "register", topic+"-value", file)
			f.malachi(strings.Join(version[1:], "\n"), "produce", topic, "--key", "k", "--schema", topic+"-value")
			f.want(exit.OK, "added", "sync", topic, "--to", f.lake)
		}
		records := slices.Collect(strings.Lines(f.malachi("", "consume", topic, "--decode", "--exit-at-end")))
		for i, record := range records {
			values := flatten("", parseJSON(t, record))
			if i < len(each[0][1:]) {
				values = append(values, addedDefaults[topic]...)
				slices.Sort(values)
			}
			want = append(want, values)
		}
		for _, engine := range []string{"duckdb", "pyiceberg"} {
			got[engine] = append(got[engine], f.query(engine, filepath.Join(f.lake, topic))...)
		}
		statements = append(statements, "SELECT * FROM lake."+topic+" ORDER BY _sequence")
	}
	f.malachi("", "topic", "create", "people")
	for _, key := range []string{"anna", "bob", "carl"} {
		f.malachi("secret of "+key, "produce", "people", "--key", key)
		f.want(exit.OK, "added 1 row", "sync", "people", "--to", f.lake)
	}
	spark := f.startSpark()
	for _, statement := range statements {
		for _, row := range spark.run(statement) {
			got["spark"] = append(got["spark"], parseJSON(t, row))
		}
	}
	spark.run("CALL lake.system.rewrite_data_files(table => 'people', options => map('rewrite-all', 'true'))")
	spark.run("CALL lake.system.rewrite_manifests('people')")
	for engine, rows := range got {
		for i := range want {
			if i >= len(rows) || !slices.Equal(flatten("", rows[i]), want[i]) {
				t.Fatalf("%s: row %d of %v is not %v", engine, i, rows, want[i])
			}
		}
	}

	// The writer continues after Spark's maintenance, and erases from Spark's file.
	f.malachi("", "topic", "erase", "people", "--key", "anna", "--yes")
	f.malachi("new", "produce", "people", "--key", "bob")
	f.want(exit.OK, "removed 1 row", "sync", "people", "--to", f.lake)
	if strings.Contains(readFiles(t, filepath.Join(f.lake, "people")), "anna") {
		t.Error("a file still has the erased key")
	}
	guide, err := os.ReadFile("../../../docs/data/iceberg.md")
	check(t, err)
	_, query, _ := strings.Cut(string(guide), "```sql\nSELECT _key")
	query, _, _ = strings.Cut("SELECT _key"+strings.Replace(query, "FROM orders", "FROM t", 1), ";")
	last := fmt.Sprint(f.query("duckdb", filepath.Join(f.lake, "people"), query))
	if last != "[map[_key:bob _value:new] map[_key:carl _value:secret of carl]]" {
		t.Errorf("the guide's query has returned %s", last)
	}
}
