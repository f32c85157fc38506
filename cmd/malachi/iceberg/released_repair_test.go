package main

import (
	"encoding/json"
	"fmt"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/internal/schema"
)

func TestRepairFixesTheTablesOfTheReleasedWriterWithoutTheirTopics(t *testing.T) {
	findTool(t, "iceberg-readers")
	released := buildReleasedWriter(t)
	tables := []releasedTable{
		describeReleasedOrders(), describeReleasedPings(), describeReleasedVisits(), describeReleasedStates(),
	}

	// This version's `sync` continues the tables of one lake, and never sees those of the other.
	continued := newFixture(t)
	untouched := new(*continued)
	untouched.lake += ", untouched"
	lakes := []*fixture{continued, untouched}
	for _, table := range tables {
		continued.malachi("", "topic", "create", table.topic)
		check(t, continued.openRegistry().SetCompatibility(t.Context(), table.topic+"-value", "NONE"))
	}
	for stage := range 2 {
		continued.produceStage(tables, stage)
		continued.syncWith(released)
		untouched.syncWith(released)
	}
	continued.editTables(tables)
	untouched.editTables(tables)
	continued.wantFaults(tables)

	continued.produceStage(tables, 2)
	untouched.syncWith(released)
	for _, table := range tables {
		out, err := continued.command(t.Context(), "sync", table.topic, "--to", continued.lake).CombinedOutput()
		for _, text := range []string{"malachi-iceberg repair", fmt.Sprintf("added %d row", len(table.stages[2]))} {
			if err != nil || !strings.Contains(string(out), text) {
				t.Errorf("sync %s: got %v, want success and %q:\n%s", table.topic, err, text, out)
			}
		}
		continued.malachi("", "topic", "delete", table.topic, "--yes")
	}

	for _, f := range lakes {
		for _, table := range tables {
			f.repairTwice(table.topic)
		}
		f.wantRepaired(tables)
	}
	// DuckDB has read every cell. Another reader confirms that the files suit the new schema.
	got := fmt.Sprint(continued.query("pyiceberg", filepath.Join(continued.lake, "orders"),
		"SELECT sum(price) AS total, sum(price) FILTER (buyer = 'ann') AS ann FROM t WHERE _error IS NULL"))
	if want := "[map[ann:22.5 total:72.75]]"; got != want {
		t.Errorf("got the sums %s, want %s", got, want)
	}
}

// produceStage registers each version when a record first needs it.
func (f *fixture) produceStage(tables []releasedTable, stage int) {
	for _, table := range tables {
		for _, r := range table.stages[stage] {
			id, err := f.openRegistry().Register(f.t.Context(), table.topic+"-value", table.toSchema(r.version))
			check(f.t, err)
			if !r.isRaw {
				f.malachi(r.value, "produce", table.topic, "--key", r.key,
					"--schema", fmt.Sprintf("%s-value@%d", table.topic, r.version))
				continue
			}
			value := append(schema.AppendPrefix(nil, schema.ID(id)), r.value...)
			check(f.t, f.client.Produce(f.t.Context(), table.topic, client.Record{Key: []byte(r.key), Value: value}))
		}
	}
}

// editTables changes the tables with PyIceberg.
func (f *fixture) editTables(tables []releasedTable) {
	args := []string{"testdata/edit.py", f.lake}
	for _, table := range tables {
		for _, edit := range table.edits {
			args = append(args, table.topic+":"+edit)
		}
	}
	python := findTool(f.t, "iceberg-readers/bin/python")
	if out, err := exec.CommandContext(f.t.Context(), python, args...).CombinedOutput(); err != nil {
		f.t.Fatalf("edit the tables: %v\n%s", err, out)
	}
}

// readTables returns the rows of each table, in the order of the tables.
func (f *fixture) readTables(tables []releasedTable) (found []foundRows) {
	var directories []string
	for _, table := range tables {
		directories = append(directories, filepath.Join(f.lake, table.topic))
	}
	all := f.readColumns(directories...)
	for _, directory := range directories {
		if failure := all[directory].Failure; failure != "" {
			f.t.Errorf("%s: got %s, want rows", directory, failure)
		}
		found = append(found, all[directory])
	}
	return found
}

// listColumns adds the type and the cells of each column, at any depth, under its path.
func listColumns(into map[string]string, prefix string, columns []*foundColumn) {
	for _, c := range columns {
		path := prefix + c.Name
		if strings.Contains(c.Doc, "user.name") { // its column can have any name
			path = prefix + "user.name"
		}
		into[path] = c.Type
		for _, place := range slices.Sorted(maps.Keys(c.Cells)) {
			into[path] += " " + place + "=" + c.Cells[place]
		}
		listColumns(into, path+".", c.Fields)
		if c.Items != nil {
			listColumns(into, path+"[]", []*foundColumn{c.Items})
		}
	}
}

// wantFaults makes sure that there is something to repair.
func (f *fixture) wantFaults(tables []releasedTable) {
	for i, rows := range f.readTables(tables) {
		table, got := tables[i], map[string]string{}
		listColumns(got, "", rows.Fields)
		for path, want := range table.faulty {
			if got[path] != want {
				f.t.Errorf("0.8.0's %s.%s: got %q, want %q", table.topic, path, got[path], want)
			}
		}
		if table.format == formatJSON && len(rows.Errors) <= len(table.errors) {
			f.t.Errorf("0.8.0's %s: got the errors %v, want false ones too", table.topic, rows.Errors)
		}
	}
}

func (f *fixture) wantRepaired(tables []releasedTable) {
	for i, rows := range f.readTables(tables) {
		table, got := tables[i], map[string]string{}
		name := filepath.Base(f.lake) + "/" + table.topic
		listColumns(got, "", rows.Fields)
		for path, want := range table.repaired {
			if got[path] != want {
				f.t.Errorf("%s.%s: got %q, want %q", name, path, got[path], want)
			}
			delete(got, path)
		}
		if len(got) > 0 {
			f.t.Errorf("%s: got the further columns %v, want none", name, got)
		}
		if keys := slices.Sorted(maps.Keys(rows.Errors)); !slices.Equal(keys, table.errors) {
			f.t.Errorf("%s: got the errors %v, want them only in %v", name, rows.Errors, table.errors)
		}
		if want := table.listKeptKeys(); !slices.Equal(rows.Labels, want) {
			f.t.Errorf("%s: got the rows %v, want %v", name, rows.Labels, want)
		}
	}
}

// listKeptKeys returns the keys of the rows that the other engine has not deleted.
func (r releasedTable) listKeptKeys() (keys []string) {
	for _, record := range slices.Concat(r.stages[:]...) {
		if !slices.Contains(r.edits, "delete:"+record.key) {
			keys = append(keys, record.key)
		}
	}
	return keys
}

// repairTwice wants one new snapshot from the first repair, and no commit from the second.
func (f *fixture) repairTwice(topic string) {
	_, before := f.listSnapshots(topic)
	f.want(exit.OK, "", "repair", topic, "--to", f.lake, "--yes")
	repaired, after := f.listSnapshots(topic)
	isExpired := func(id int64) bool { return !slices.Contains(after, id) }
	if len(after) != len(before)+1 || slices.ContainsFunc(before, isExpired) {
		f.t.Errorf("repair %s: got the snapshots %v, want %v and one more", topic, after, before)
	}
	f.want(exit.OK, "", "repair", topic, "--to", f.lake, "--yes")
	if again, _ := f.listSnapshots(topic); again != repaired {
		f.t.Errorf("second repair of %s: got version %s of the table, want still %s", topic, again, repaired)
	}
}

// listSnapshots returns the number of a table's current metadata file, and the IDs in that file.
func (f *fixture) listSnapshots(topic string) (version string, ids []int64) {
	directory := filepath.Join(f.lake, topic, "metadata")
	hint, err := os.ReadFile(filepath.Join(directory, "version-hint.text"))
	check(f.t, err)
	version = string(hint)
	text, err := os.ReadFile(filepath.Join(directory, "v"+version+".metadata.json"))
	check(f.t, err)
	var metadata struct {
		Snapshots []struct {
			ID int64 `json:"snapshot-id"`
		}
	}
	check(f.t, json.Unmarshal(text, &metadata))
	for _, snapshot := range metadata.Snapshots {
		ids = append(ids, snapshot.ID)
	}
	return version, ids
}
