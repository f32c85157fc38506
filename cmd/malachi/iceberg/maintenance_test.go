package main

// These tests let other programs maintain a table between the steps of an erasure.

import (
	"bufio"
	"context"
	"encoding/base64"
	"fmt"
	"io"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/malachilog/malachi/cmd/malachi/iceberg/lake"
	"github.com/malachilog/malachi/cmd/malachi/iceberg/ledger"
	"github.com/malachilog/malachi/cmd/malachi/iceberg/writer"
	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/e2e/inv"
)

func (f *fixture) wantErased(topic string, keys ...string) {
	f.t.Helper()
	content := readFiles(f.t, filepath.Join(f.lake, topic))
	for _, key := range keys {
		digest := base64.StdEncoding.EncodeToString(ledger.DigestOf([]byte(key)))
		for _, text := range []string{"secret of " + key, digest} {
			if strings.Contains(content, text) {
				f.t.Errorf("a file still has %q of the erased key %s", text, key)
			}
		}
	}
}

func TestDeletedListOfErasuresIsRestoredFromTheTopic(t *testing.T) {
	inv.Covers(t, "INV-I2")
	f := newFixture(t)
	f.malachi("", "topic", "create", "people", "--ranges", "4")
	f.malachi("secret of anna", "produce", "people", "--key", "anna")
	f.want(exit.OK, "added 1 row", "sync", "people", "--to", f.lake)
	f.malachi("secret of bob", "produce", "people", "--key", "bob")
	f.syncOnce("people")
	for _, key := range []string{"anna", "bob"} {
		f.malachi("", "topic", "erase", "people", "--key", key, "--yes")
		f.malachi("new value of "+key, "produce", "people", "--key", key)
		check(t, os.Remove(filepath.Join(f.lake, "people", f.syncOnce("people").Erasures.File)))
	}
	f.want(exit.OK, "completed 2 erasures, and removed 2 rows", "sync", "people", "--to", f.lake)
	f.wantErased("people", "anna", "bob")
	if content := readFiles(t, f.lake); !strings.Contains(content, "new value of anna") {
		t.Error("the record after the marker is gone")
	}
}

// sparkSession is one process, because Spark is slow to start.
type sparkSession struct {
	t   *testing.T
	in  io.Writer
	out *bufio.Scanner
}

func (f *fixture) startSpark() *sparkSession {
	args := []string{"-XX:TieredStopAtLevel=1", "-cp", findTool(f.t, "iceberg-spark") + "/*"}
	args = append(args, "--sun-misc-unsafe-memory-access=allow") // Arrow needs Netty's unsafe buffers
	for _, name := range []string{"sun.nio.ch", "sun.util.calendar", "java.nio", "java.lang.invoke", "java.util"} {
		args = append(args, "--add-opens=java.base/"+name+"=ALL-UNNAMED")
	}
	source, err := filepath.Abs("testdata/Session.java")
	check(f.t, err)
	cmd := exec.CommandContext(f.t.Context(), "java", append(args, source, f.lake)...)
	cmd.Dir, cmd.Stderr = f.t.TempDir(), f.t.Output()
	in, err := cmd.StdinPipe()
	check(f.t, err)
	out, err := cmd.StdoutPipe()
	check(f.t, err)
	check(f.t, cmd.Start())
	f.t.Cleanup(func() { _ = cmd.Wait() }) // the end of the test has killed it
	return &sparkSession{f.t, in, bufio.NewScanner(out)}
}

// run returns the rows of a statement.
func (s *sparkSession) run(statement string) (rows []string) {
	s.t.Helper()
	_, err := fmt.Fprintln(s.in, statement)
	check(s.t, err)
	for s.out.Scan() {
		if s.out.Text() == "done" {
			return rows
		}
		if row, isRow := strings.CutPrefix(s.out.Text(), "row "); isRow {
			rows = append(rows, row)
		}
	}
	s.t.Fatalf("Spark has failed at %s", statement)
	return nil
}

// maintain runs the three procedures on the table "people", whose files seem four days old.
func (s *sparkSession) maintain(directory string) {
	s.t.Helper()
	aged := time.Now().Add(-4 * 24 * time.Hour)
	canary := filepath.Join(directory, "metadata", "canary.json")
	check(s.t, os.WriteFile(canary, nil, 0o600))
	check(s.t, filepath.WalkDir(directory, func(path string, _ fs.DirEntry, err error) error {
		if err != nil {
			return err
		}
		return os.Chtimes(path, aged, aged)
	}))
	s.run("CALL lake.system.remove_orphan_files(table => 'people')")
	if _, err := os.Stat(canary); err == nil {
		s.t.Fatal("the orphan cleanup has left an unreferenced file")
	}
	s.run("CALL lake.system.rewrite_data_files(table => 'people', options => map('rewrite-all', 'true'))")
	s.run("CALL lake.system.expire_snapshots(table => 'people', older_than => TIMESTAMP '2999-01-01', " +
		"retain_last => 1)")
}

func TestErasuresSurviveSparkBetweenAllSteps(t *testing.T) {
	inv.Covers(t, "INV-I2")
	findTool(t, "iceberg-spark")
	f := newFixture(t)
	spark, directory := f.startSpark(), filepath.Join(f.lake, "people")
	f.malachi("", "topic", "create", "people")
	for _, key := range []string{"anna", "bob", "carl"} {
		f.malachi("secret of "+key, "produce", "people", "--key", key)
	}
	f.want(exit.OK, "added 3 rows", "sync", "people", "--to", f.lake)
	// Spark then records bounds of the keys and values, as Trino always does.
	spark.run("ALTER TABLE lake.people SET TBLPROPERTIES ('write.metadata.metrics.default' = 'full')")
	spark.run("ALTER TABLE lake.people CREATE TAG audit")

	// Each commit is a step: the request by hand, the marker, the rewrite, and the start of the
	// purge.
	state := f.commitOnce("people", func(ctx context.Context, deps writer.Deps) error {
		req := writer.Request{Keys: [][]byte{[]byte("carl")}}
		return writer.EraseByHand(ctx, lake.NewTable(deps.Catalog, "people"), req, deps)
	})
	f.malachi("", "topic", "erase", "people", "--key", "anna", "--yes")
	f.malachi("new", "produce", "people", "--key", "anna")
	for steps := 1; state.Erasures.CountListed() > 0; steps++ {
		if steps > 3 {
			t.Fatalf("after %d steps, the table has %+v", steps, state.Erasures)
		}
		spark.maintain(directory)
		state = f.syncOnce("people")
	}
	spark.maintain(directory)
	f.want(exit.Partly, `tag "audit"`, "sync", "people", "--to", f.lake)
	spark.run("ALTER TABLE lake.people DROP TAG audit")
	f.syncOnce("people") // expires the tag's snapshot, but deletes no file
	spark.maintain(directory)
	spark.run("CALL lake.system.compute_partition_stats(table => 'people')")
	f.want(exit.OK, "completed 2 erasures", "sync", "people", "--to", f.lake)
	left, err := filepath.Glob(filepath.Join(directory, "metadata", "partition-stats-*"))
	if err != nil || len(left) > 0 {
		t.Errorf("got the statistics %v and %v, want none", left, err)
	}

	f.wantErased("people", "anna", "carl")
	const want = `[{"_key":"bob","_value":"secret of bob"} {"_key":"anna","_value":"new"}]`
	if got := fmt.Sprint(spark.run("SELECT _key, _value FROM lake.people ORDER BY _sequence")); got != want {
		t.Errorf("got %s, want %s", got, want)
	}
	bounds := fmt.Sprint(spark.run("SELECT readable_metrics._value FROM lake.people.all_entries"))
	if strings.Contains(bounds, "secret of anna") || strings.Contains(bounds, "carl") {
		t.Errorf("the manifests have the bounds %s", bounds)
	}
}
