package main

// These tests run the program against real brokers. The long ones add real stores, catalogs and
// readers.

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/apache/arrow-go/v18/arrow/memory"
	"github.com/apache/arrow-go/v18/parquet/pqarrow"
	"github.com/apache/iceberg-go"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/cmd/malachi/cli"
	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/e2e/testcluster"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/schema"
	_ "github.com/malachilog/malachi/internal/testutil/testenv" // shared test set-up
	"github.com/malachilog/malachi/internal/testutil/testport"
	"github.com/malachilog/malachi/internal/testutil/testwait"
)

// programVariable makes the test binary act as the program.
const programVariable = "TEST_RUNS_ICEBERG"

func TestMain(m *testing.M) {
	if os.Getenv(programVariable) != "" {
		main()
	}
	os.Exit(m.Run())
}

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

type fixture struct {
	t      *testing.T
	server string
	client *client.Client
	lake   string   // a directory
	env    []string // of the program
}

func newFixture(t *testing.T) *fixture {
	c := testcluster.New(t, 1)
	c.Brokers[0].Bucket = "dir:" + t.TempDir()
	c.Start()
	return &fixture{t: t, server: c.Brokers[0].URL(), client: c.Client(), lake: filepath.Join(t.TempDir(), "data lake")}
}

// malachi runs the CLI, and returns its output.
func (f *fixture) malachi(input string, args ...string) string {
	f.t.Helper()
	var out, messages bytes.Buffer
	root := cli.NewRoot(cli.Deps{Streams: terminal.Streams{In: strings.NewReader(input), Out: &out, Err: &messages}})
	if code := cli.Run(f.t.Context(), root, append(args, "--server", f.server)); code != 0 {
		f.t.Fatalf("malachi %v: exit code %d: %s", args, code, &messages)
	}
	return out.String()
}

func (f *fixture) command(ctx context.Context, args ...string) *exec.Cmd {
	cmd := exec.CommandContext(ctx, os.Args[0], args...)
	cmd.Env = append(append(os.Environ(), programVariable+"=1", "MALACHI_SERVER="+f.server), f.env...)
	return cmd
}

func (f *fixture) want(code int, text string, args ...string) {
	f.t.Helper()
	cmd := f.command(f.t.Context(), args...)
	out, err := cmd.CombinedOutput()
	if cmd.ProcessState.ExitCode() != code || !strings.Contains(string(out), text) {
		f.t.Fatalf("%v: got %v, want the exit code %d and %q:\n%s", args, err, code, text, out)
	}
}

// readFiles returns the content of all files below a directory, after decompression.
func readFiles(t *testing.T, dir string) string {
	var all strings.Builder
	check(t, filepath.WalkDir(dir, func(path string, entry fs.DirEntry, err error) error {
		if err != nil || entry.IsDir() {
			return err
		}
		data, err := os.ReadFile(path)
		all.Write(data) // includes the statistics of a Parquet file
		switch name := entry.Name(); {
		case err != nil:
		case strings.HasSuffix(name, ".parquet"):
			rows, err := pqarrow.ReadTable(t.Context(), bytes.NewReader(data), nil, pqarrow.ArrowReadProperties{},
				memory.DefaultAllocator)
			fmt.Fprint(&all, rows)
			return err
		case strings.HasPrefix(name, "manifest-"):
			entries, err := iceberg.ReadManifest(
				iceberg.NewManifestFile(2, path, 0, 0, 0).Build(),
				bytes.NewReader(data),
				false,
			)
			for _, e := range entries {
				for id, lower := range e.DataFile().LowerBoundValues() {
					fmt.Fprintf(&all, "%s%s", lower, e.DataFile().UpperBoundValues()[id])
				}
			}
			return err
		}
		return err
	}))
	return all.String()
}

func TestErasureOfATopicReachesItsTable(t *testing.T) {
	inv.Covers(t, "INV-I2")
	f := newFixture(t)
	f.malachi("", "topic", "create", "people")
	header := client.Header{Key: schema.KeyHeader, Value: schema.AppendPrefix(nil, 7)}
	for _, name := range []string{"anna", "bob", "carl", "dora"} {
		r := client.Record{Key: []byte(name), Value: []byte("secret of " + name)}
		if name == "bob" {
			r.Headers = []client.Header{header}
		}
		check(t, f.client.Produce(t.Context(), "people", r))
	}
	f.want(exit.OK, "added 4 rows to 1 table", "sync", "people", "--to", f.lake)
	f.malachi("", "topic", "erase", "people", "--key", "anna", "--yes", "--accept-undecoded")
	testcluster.Call(t, f.client.Compaction().EraseKey, &v1.EraseKeyRequest{
		Topic: "people", Key: &v1.Payload{Form: &v1.Payload_Data{Data: []byte("bob")}}, KeySchemaHeader: header.Value,
	})
	check(t, f.client.Produce(t.Context(), "people",
		client.Record{Key: []byte("carl"), Tombstone: true, Headers: []client.Header{header}}))
	f.want(exit.OK, "completed 2 erasures, and removed 2 rows", "sync", "people", "--to", f.lake)
	f.want(exit.WrongUsage, "--yes", "erase", "people", "--to", f.lake, "--key", "dora")
	f.want(exit.OK, "removed 1 row", "erase", "people", "--to", f.lake, "--key", "dora", "--yes")
	f.want(exit.OK, "no row of key 1 of 1", "erase", "people", "--to", f.lake, "--key", "Carl", "--yes")
	content := readFiles(t, f.lake)
	for name, isKept := range map[string]bool{"anna": false, "secret of bob": false, "dora": false, "secret of carl": true} {
		if strings.Contains(content, name) != isKept {
			t.Errorf("the table has %q: %v, want %v", name, !isKept, isKept)
		}
	}
	if groups := f.malachi("", "group", "list", "people"); !strings.Contains(groups, "iceberg-") {
		t.Errorf("the groups are %s", groups)
	}
}

func TestSyncContinuesThroughSplitsAndRefusesAnotherTopic(t *testing.T) {
	f := newFixture(t)
	f.malachi("", "topic", "create", "shop.orders")
	f.malachi("", "topic", "create", "other")
	for _, ranges := range []string{"4", "2"} {
		f.produce("shop.orders", 100)
		f.malachi("", "topic", "update", "shop.orders", "--ranges", ranges)
		f.produce("shop.orders", 100)
		f.want(exit.OK, "added 200 rows to 1 table", "sync", "shop.*", "--to", f.lake)
	}
	hint := filepath.Join(f.lake, "shop_orders", "metadata", "version-hint.text")
	before, err := os.ReadFile(hint)
	check(t, err)
	f.want(exit.OK, "added 0 rows", "sync", "shop.orders", "--to", f.lake)
	if after, _ := os.ReadFile(hint); !bytes.Equal(before, after) {
		t.Errorf("an idle topic has moved the table from version %s to %s", before, after)
	}
	f.malachi("", "topic", "delete", "shop.orders", "--yes")
	f.want(exit.NotFound, "shop.orders", "sync", "shop.orders", "--to", f.lake)
	f.malachi("", "topic", "create", "shop.orders")
	f.want(exit.Conflict, "an earlier topic with this name", "sync", "shop.orders", "--to", f.lake)
}

// deleteWithPendingErasure leaves a table whose topic is gone, with a marker that still waits.
func (f *fixture) deleteWithPendingErasure(topicFlags ...string) {
	f.malachi("", append([]string{"topic", "create", "people"}, topicFlags...)...)
	f.malachi("secret", "produce", "people", "--key", "anna")
	f.want(exit.OK, "added 1 row", "sync", "people", "--to", f.lake)
	f.malachi("", "topic", "erase", "people", "--key", "anna", "--yes")
	f.syncOnce("people")
	f.malachi("", "topic", "delete", "people", "--yes", "--accept", "unread-erasures")
}

func TestErasureOutlivesItsTopic(t *testing.T) {
	f := newFixture(t)
	f.deleteWithPendingErasure()
	orphan := filepath.Join(f.lake, "people", "data", "orphan.parquet")
	check(t, os.WriteFile(orphan, nil, 0o600))
	f.want(exit.Partly, "orphan.parquet", "sync", "people", "--to", f.lake)
	check(t, os.Remove(orphan))
	f.want(exit.NotFound, "completed 1 erasure", "sync", "people", "--to", f.lake, "--follow")
}

func TestErasureWithPartitionsCompletesOnceItsTopicIsDeclaredGone(t *testing.T) {
	f := newFixture(t)
	f.deleteWithPendingErasure("--kafka-partitions", "2")
	f.want(exit.Partly, "--topic-is-gone", "sync", "people", "--to", f.lake)
	f.want(exit.Partly, "--topic-is-gone", "erase", "people", "--to", f.lake)
	f.want(exit.OK, "completed 1 erasure", "erase", "people", "--to", f.lake, "--topic-is-gone")
}

func TestGapFailsEachRunUntilItIsAccepted(t *testing.T) {
	f := newFixture(t)
	f.malachi("", "topic", "create", "people")
	f.produce("people", 1)
	f.want(exit.OK, "added 1 row", "sync", "people", "--to", f.lake)
	f.produce("people", 1)
	f.malachi("", "topic", "trim", "people", "--all", "--yes")
	f.want(exit.Check, "skipped 1 gap", "sync", "people", "--to", f.lake)
	f.want(exit.Check, "not accepted", "sync", "people", "--to", f.lake)
	f.want(exit.OK, "complete", "erase", "people", "--to", f.lake, "--accept-gaps")
	f.want(exit.OK, "added 0 rows", "sync", "people", "--to", f.lake)
}

func TestMistakesAreNamed(t *testing.T) {
	f := &fixture{t: t, server: "http://127.0.0.1:1", env: []string{tokenVariable + "=secret"}}
	f.want(exit.WrongUsage, "--to", "sync", "orders")
	f.want(exit.WrongUsage, "needs --catalog", "sync", "orders", "--to", t.TempDir(), "--warehouse", "w")
	f.want(exit.WrongUsage, "without TLS", "sync", "orders", "--catalog", "http://catalog.invalid")
	f.want(exit.WrongUsage, credentialVariable, "sync", "orders", "--catalog", "https://a:b@catalog.invalid")
	f.want(exit.WrongUsage, "bucket url", "erase", "orders", "--to", "s3:/lake")
	f.want(exit.NotFound, "bucket", "erase", "orders", "--to", filepath.Join(t.TempDir(), "missing"))
}

func (f *fixture) produce(topic string, n int) {
	records := make([]client.Record, n)
	for i := range records {
		records[i] = client.Record{Key: fmt.Append(nil, i), Value: []byte("value")}
	}
	check(f.t, f.client.Produce(f.t.Context(), topic, records...))
}

// awaitCommit waits until a table's group has moved from an earlier result.
func (f *fixture) awaitCommit(topic, earlier string) (position string) {
	testwait.Until(f.t, "the table's group moves", func() bool {
		position = ""
		for _, g := range testcluster.Call(f.t, f.client.Groups().ListGroups, &v1.ListGroupsRequest{Topic: topic}).GetGroups() {
			described := testcluster.Call(f.t, f.client.Groups().DescribeGroup,
				&v1.DescribeGroupRequest{Topic: topic, Group: g.GetName()})
			position = described.GetCursor()
		}
		return position != earlier
	})
	return position
}

func findTool(t *testing.T, name string) string {
	path, err := filepath.Abs("../../../.tools/" + name)
	check(t, err)
	if testing.Short() {
		t.Skip("needs make iceberg-test ALL=1")
	}
	return path
}

// parseRows returns the rows that a reader has printed.
func parseRows(t *testing.T, cmd *exec.Cmd) (rows []map[string]any) {
	t.Helper()
	var messages bytes.Buffer
	cmd.Stderr = &messages
	out, err := cmd.Output()
	if err != nil {
		t.Fatalf("%v: %v\n%s", cmd.Args, err, messages.Bytes()[max(0, messages.Len()-4000):])
	}
	for line := range strings.Lines(string(out)) {
		if text, isRow := strings.CutPrefix(line, "row "); isRow {
			rows = append(rows, parseJSON(t, text))
		}
	}
	return rows
}

func parseJSON(t *testing.T, text string) (object map[string]any) {
	in := json.NewDecoder(strings.NewReader(text))
	in.UseNumber()
	check(t, in.Decode(&object))
	return object
}

func (f *fixture) query(engine, location string, query ...string) []map[string]any {
	f.t.Helper()
	python := findTool(f.t, "iceberg-readers/bin/python")
	cmd := exec.CommandContext(
		f.t.Context(),
		python,
		append([]string{"testdata/read.py", engine, location}, query...)...)
	cmd.Env = append(append(os.Environ(), "HOME="+f.t.TempDir()), f.env...)
	return parseRows(f.t, cmd)
}

func (f *fixture) wantEachRecordOnce(location string, n int) {
	f.t.Helper()
	for _, engine := range []string{"duckdb", "pyiceberg"} {
		got := fmt.Sprint(f.query(engine, location, "SELECT count(*) AS n, count(DISTINCT _id) AS ids FROM t"))
		if want := fmt.Sprintf("[map[ids:%d n:%d]]", n, n); got != want {
			f.t.Errorf("%s: got %s, want %s", engine, got, want)
		}
	}
}

func TestMetricsAreThoseOfTheAlertsTheDashboardAndTheGuide(t *testing.T) {
	f := newFixture(t)
	f.malachi("", "topic", "create", "orders")
	f.produce("orders", 3)
	address := testport.Reserve(t, 1)[0]
	writer := f.command(t.Context(), "sync", "*", "--to", f.lake, "--follow", "--metrics", address)
	check(t, writer.Start())
	page := testwait.Value(t, "the rows are counted", func() ([]byte, error) {
		page, err := get(t, "http://"+address+"/metrics")
		if err == nil && !regexp.MustCompile(`malachi_iceberg_records_total\S* 3\n`).Match(page) {
			err = errors.New(string(page))
		}
		return page, err
	})
	check(t, errors.Join(writer.Process.Signal(os.Interrupt), writer.Wait()))
	for _, file := range []string{"deploy/prometheus/alerts.yaml", "deploy/grafana/tables.json", "docs/data/iceberg.md"} {
		text, err := os.ReadFile("../../../" + file)
		check(t, err)
		for _, name := range regexp.MustCompile(`malachi_iceberg_\w+`).FindAllString(string(text), -1) {
			if !bytes.Contains(page, []byte("# TYPE "+name+" ")) {
				t.Errorf("%s names %s, which the writer lacks", file, name)
			}
		}
	}
}

func get(t *testing.T, url string) ([]byte, error) {
	req, err := http.NewRequestWithContext(t.Context(), http.MethodGet, url, nil)
	check(t, err)
	res, err := http.DefaultClient.Do(req)
	if err != nil {
		return nil, err
	}
	body, err := io.ReadAll(res.Body)
	return body, errors.Join(err, res.Body.Close())
}

func TestProgramDoesNotLinkTheBroker(t *testing.T) {
	linked, err := exec.CommandContext(t.Context(), "go", "list", "-deps", ".").Output()
	check(t, err)
	for _, unwanted := range []string{"github.com/lni/dragonboat", "malachi/services/broker"} {
		if bytes.Contains(linked, []byte(unwanted)) {
			t.Errorf("the program links %s", unwanted)
		}
	}
}
