package main

// These tests check that the versions of a schema keep their order, whichever subject has them, and
// in whichever order their records come.

import (
	"fmt"
	"maps"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/internal/schema"
	"github.com/malachilog/malachi/internal/schema/schemaclient"
)

// subjectCase has a subject with one record for each version.
type subjectCase struct {
	name   string
	format schema.Type
	// versions has the fields and the value of each version. The subject is not the topic's.
	versions [][2]string
	deleted  []int32
	// orders has the versions of a topic's records, and want the cells that follow from them.
	orders []string
	want   string
}

const (
	avroName  = `{"name":"name","type":"string"}`
	avroBuyer = `{"name":"buyer","type":"string","aliases":["name"]}`
	avroTax   = `{"name":"tax","type":"int","default":2}`
)

var subjectCases = []subjectCase{
	{
		name: "Avro", format: schema.Avro,
		versions: [][2]string{{avroName, `{"name":"a"}`}, {avroBuyer + "," + avroTax, `{"buyer":"b","tax":1}`}},
		orders:   []string{"12", "21"}, want: "buyer 1:a 2:b; tax 1:2 2:1",
	},
	{
		name: "Protobuf", format: schema.Protobuf,
		versions: [][2]string{
			{`string name = 1;`, `{"name":"a"}`}, {`string buyer = 1; int32 tax = 2;`, `{"buyer":"b","tax":1}`},
		},
		orders: []string{"12", "21"}, want: "buyer 1:a 2:b; tax 1:0 2:1",
	},
	{
		name: "NarrowerType", format: schema.JSON,
		versions: [][2]string{
			{`"at":{"type":"string"}`, `{"at":"noon"}`},
			{`"at":{"type":"string","format":"date-time"}`, `{"at":"2026-01-01T00:00:00Z"}`},
		},
		orders: []string{"12", "21"}, want: "at 1:noon 2:2026-01-01T00:00:00Z",
	},
	{
		name: "DeletedLatest", format: schema.Avro, deleted: []int32{2},
		versions: [][2]string{{avroName, `{"name":"a"}`}, {avroBuyer + "," + avroTax, `{"buyer":"b","tax":1}`}},
		orders:   []string{"12", "21"}, want: "buyer 1:a 2:b; tax 1:2 2:1",
	},
	{
		name: "DeletedAlias", format: schema.Avro, deleted: []int32{2},
		versions: [][2]string{
			{avroName, `{"name":"a"}`}, {avroBuyer, ""}, {`{"name":"buyer","type":"string"}`, `{"buyer":"c"}`},
		},
		orders: []string{"13", "31"}, want: "buyer 1:a 3:c",
	},
	{
		name: "WithdrawnRename", format: schema.Avro, deleted: []int32{2},
		versions: [][2]string{
			{avroName, `{"name":"a"}`}, {avroBuyer, ""}, {avroName + "," + avroTax, `{"name":"c","tax":1}`},
		},
		orders: []string{"13", "31"}, want: "name 1:a 3:c; tax 1:2 3:1",
	},
	{
		name: "WithdrawnRenameWithRecords", format: schema.Avro, deleted: []int32{2},
		versions: [][2]string{
			{avroName, `{"name":"a"}`},
			{avroBuyer, `{"buyer":"b"}`},
			{avroName + "," + avroTax, `{"name":"c","tax":1}`},
		},
		orders: []string{"123", "132", "213", "231", "312", "321"}, want: "name 1:a 2:b 3:c; tax 1:2 2:2 3:1",
	},
}

func (c subjectCase) formatSchema(fields string) schemaclient.Schema {
	pattern := map[schema.Type]string{
		schema.Avro:     `{"type":"record","name":"%s","fields":[%s]}`,
		schema.Protobuf: `syntax = "proto3"; message %s { %s }`,
		schema.JSON:     `{"type":"object","title":"%s","properties":{%s}}`,
	}[c.format]
	return schemaclient.Schema{Type: string(c.format), Text: fmt.Sprintf(pattern, c.name, fields)}
}

// register adds the first versions of the case to a subject.
func (c subjectCase) register(f *fixture, subject string, versions int) {
	check(f.t, f.openRegistry().SetCompatibility(f.t.Context(), subject, "NONE"))
	for _, v := range c.versions[:versions] {
		_, err := f.openRegistry().Register(f.t.Context(), subject, c.formatSchema(v[0]))
		check(f.t, err)
	}
}

// produce writes a record of each version in an order. Its key is the version.
func (c subjectCase) produce(f *fixture, topic, subject, order string) {
	f.malachi("", "topic", "create", topic)
	for _, digit := range order {
		f.malachi(fmt.Sprintf("%c=%s\n", digit, c.versions[digit-'1'][1]),
			"produce", topic, "--key-sep", "=", "--schema", fmt.Sprintf("%s@%c", subject, digit))
	}
}

// wantOfExport gives the first column the name that its field has in the first record.
func (c subjectCase) wantOfExport(order string) string {
	name := strings.Split(c.versions[order[0]-'1'][1], `"`)[1]
	_, cells, _ := strings.Cut(c.want, " ")
	return name + " " + cells
}

func describeCells(found foundRows) string {
	var columns []string
	for _, c := range found.Fields {
		text := c.Name
		for _, label := range slices.Sorted(maps.Keys(c.Cells)) {
			text += " " + label + ":" + c.Cells[label]
		}
		columns = append(columns, text)
	}
	slices.Sort(columns)
	return found.Failure + strings.Join(columns, "; ")
}

func TestVersionsHaveTheOrderOfTheirSubject(t *testing.T) {
	findTool(t, "iceberg-readers/bin/python")
	f := newFixture(t)
	for _, c := range subjectCases {
		t.Run(c.name, func(t *testing.T) {
			f := *f
			f.t = t
			subject := "shared-" + c.name
			c.register(&f, "lagging-"+c.name, 1)
			c.register(&f, subject, len(c.versions))
			prefix := strings.ToLower(c.name) + "_"
			for _, order := range c.orders {
				c.produce(&f, prefix+order, subject, order)
			}
			for _, version := range c.deleted {
				_, err := f.openRegistry().Delete(t.Context(), subject, version, false)
				check(t, err)
			}
			f.want(0, "added", "sync", prefix+"*", "--to", f.lake)
			want := map[string]string{}
			for _, order := range c.orders {
				export := filepath.Join(t.TempDir(), "export_"+order)
				f.malachi("", "export", prefix+order, "--decode", "--to", export)
				want[filepath.Join(f.lake, prefix+order)], want[export] = c.want, c.wantOfExport(order)
			}
			for directory, found := range f.readColumns(slices.Collect(maps.Keys(want))...) {
				if got := describeCells(found); got != want[directory] {
					t.Errorf("%s has %s, want %s", filepath.Base(directory), got, want[directory])
				}
			}
		})
	}
}

func TestAliasOrdersVersionsWithoutASubject(t *testing.T) {
	findTool(t, "iceberg-readers/bin/python")
	f, c := newFixture(t), subjectCases[0]
	for i, v := range c.versions { // no subject has both
		_, err := f.openRegistry().Register(t.Context(), fmt.Sprint("only-", i+1), c.formatSchema(v[0]))
		check(t, err)
	}
	f.malachi("", "topic", "create", "t")
	f.malachi("2="+c.versions[1][1], "produce", "t", "--key-sep", "=", "--schema", "only-2")
	f.malachi("1="+c.versions[0][1], "produce", "t", "--key-sep", "=", "--schema", "only-1")
	f.want(0, "the order of their first records", "sync", "t", "--to", f.lake)
	table := filepath.Join(f.lake, "t")
	if got := describeCells(f.readColumns(table)[table]); got != c.want {
		t.Errorf("the table has %s, want %s", got, c.want)
	}
}

func TestUndecodedRowsAreCounted(t *testing.T) {
	f, c := newFixture(t), subjectCases[0]
	id, err := f.openRegistry().Register(t.Context(), "t-value", c.formatSchema(avroName))
	check(t, err)
	f.malachi("", "topic", "create", "t")
	unknown, truncated := schema.AppendPrefix(nil, 7), schema.AppendPrefix(nil, schema.ID(id))
	for _, r := range []client.Record{{Value: unknown}, {Value: truncated}, {Key: unknown, Value: unknown}, {}} {
		check(t, f.client.Produce(t.Context(), "t", r))
	}
	f.want(0, "in 3 rows", "sync", "t", "--to", f.lake)
}
