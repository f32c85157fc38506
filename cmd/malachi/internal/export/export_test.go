package export

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"iter"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"connectrpc.com/connect/v2"
	"github.com/parquet-go/parquet-go"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/client/clienttest"
	"github.com/malachilog/malachi/cmd/malachi/internal/rows"
	"github.com/malachilog/malachi/e2e/inv"
	_ "github.com/malachilog/malachi/internal/testutil/testenv" // shared test set-up
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/objectstore/bucketurl"
	"github.com/malachilog/malachi/tiering/objectstore/memstore"
)

const repository = "../../../.."

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// script is a consumer that yields fixed records, and then err if it is set.
type script struct {
	records []client.Record
	err     error
	yielded int
}

func (s *script) Cursor() string       { return fmt.Sprint(s.yielded) }
func (s *script) CursorAtPage() string { return "0" }

func (s *script) Records(context.Context) iter.Seq2[client.Record, error] {
	return func(yield func(client.Record, error) bool) {
		for _, r := range s.records {
			s.yielded++
			if !yield(r, nil) {
				return
			}
		}
		if s.err != nil {
			yield(client.Record{}, s.err)
		}
	}
}

func newExporter(t *testing.T, b objectstore.Bucket, format string, s script) *exporter {
	return &exporter{
		log:     commitLog{store: bucketStore{b}, spec: spec{Topic: "t", Format: format}, run: "R", warn: t.Logf},
		consume: func(client.ConsumeConfig) (consumer, error) { return new(s), nil },
		now:     func() time.Time { return time.Time{} }, interval: time.Hour, maxBuffer: maxBuffer,
	}
}

func runExport(ctx context.Context, e *exporter) error {
	_, err := e.open(context.WithoutCancel(ctx), client.Earliest())
	if err == nil {
		_, err = e.run(ctx, client.ConsumeConfig{ExitAtEnd: true})
	}
	return err
}

func TestResumesInsideABatch(t *testing.T) {
	ctx, bucket := t.Context(), memstore.New(memstore.Config{})
	c := clienttest.Start(t).Client(t, "t")
	var records []client.Record
	var want, got []string
	for i := range 100 {
		want = append(want, fmt.Sprintf("%03d", i))
		records = append(records, client.Record{Key: []byte(want[i]), Value: []byte(want[i])})
	}
	check(t, c.Produce(ctx, "t", records...))
	for run, done := 0, false; !done; run++ {
		bucket.Inject(memstore.Fault{Kind: memstore.Denied403, Op: memstore.Put, Skip: 3 + run%4})
		e := newExporter(t, bucket, "jsonl", script{})
		e.log.run = fmt.Sprint(run)
		e.maxBuffer = 7 * rows.RowOverhead
		e.consume = func(cfg client.ConsumeConfig) (consumer, error) { return c.Consume("t", cfg) }
		err := runExport(ctx, e)
		if done = err == nil; (!done && !errors.Is(err, objectstore.ErrDenied)) || run > len(records) {
			t.Fatalf("run %d: %v", run, err)
		}
		bucket.Heal()
	}
	s := bucketStore{bucket}
	keys, err := s.list(ctx, dataPrefix)
	check(t, err)
	for _, key := range keys {
		data, err := s.read(ctx, key)
		check(t, err)
		for line := range strings.Lines(string(data)) {
			var r row
			check(t, json.Unmarshal([]byte(line), &r))
			got = append(got, *r.Value)
		}
	}
	slices.Sort(got)
	if !slices.Equal(got, want) {
		t.Errorf("exported %v", got)
	}
	if staged, err := s.list(ctx, stagedPrefix); err != nil || len(staged) > 0 {
		t.Errorf("staged files remain: %v, %v", staged, err)
	}
}

func TestReadErrorsNeverSkipRecordsSilently(t *testing.T) {
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	outage := &client.Error{Code: connect.CodeUnavailable}
	for _, c := range []struct {
		err, want error
		cursor    string
		gaps      int
	}{
		{context.Canceled, nil, "1", 0},
		{outage, outage, "1", 0},
		{&client.BatchError{Err: storage.ErrCorrupt}, nil, "1", 1},
		{&client.BatchError{Err: storage.ErrNewerFormat}, storage.ErrNewerFormat, "0", 0},
	} {
		e := newExporter(t, memstore.New(memstore.Config{}), "jsonl", script{records: []client.Record{{}}, err: c.err})
		err := runExport(ctx, e)
		if !errors.Is(err, c.want) || e.log.last.Cursor != c.cursor || len(e.log.last.Gaps) != c.gaps {
			t.Errorf("after %v: error %v, commit %+v", c.err, err, e.log.last)
		}
	}
}

func TestFollowRetriesTemporaryReadErrors(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		e := newExporter(t, memstore.New(memstore.Config{}), "jsonl", script{})
		_, err := e.open(t.Context(), client.Earliest())
		check(t, err)
		denied := &client.Error{Code: connect.CodePermissionDenied}
		reads := map[client.Start]*script{
			client.Cursor("0"): {records: []client.Record{{}}, err: &client.Error{Code: connect.CodeUnavailable}},
			client.Cursor("1"): {records: []client.Record{{}}, err: denied, yielded: 1},
		}
		e.consume = func(cfg client.ConsumeConfig) (consumer, error) { return reads[cfg.From], nil }
		if _, err := e.run(t.Context(), client.ConsumeConfig{}); !errors.Is(err, denied) || e.total.records != 2 {
			t.Errorf("exported %d records, and ended with %v", e.total.records, err)
		}
	})
}

// DuckDB does not depend on the column index, but other engines skip pages by it.
func TestParquetColumnIndexCoversTheValues(t *testing.T) {
	var b bytes.Buffer
	check(t, writeParquet(&b, []content{{Value: new("m"), ValueBytes: []byte("m")}}))
	f, err := parquet.OpenFile(bytes.NewReader(b.Bytes()), int64(b.Len()))
	check(t, err)
	for _, name := range []string{"value", "value_bytes"} {
		index, err := f.RowGroups()[0].ColumnChunks()[f.Root().Column(name).Index()].ColumnIndex()
		check(t, err)
		if low, high := index.MinValue(0).String(), index.MaxValue(0).String(); low > "m" || high < "m" {
			t.Errorf("%s has the bounds %q and %q", name, low, high)
		}
	}
}

func TestNullsAndEmptyValuesDifferInParquet(t *testing.T) {
	inv.Covers(t, "INV-F7")
	empty, _ := newRow(&client.Record{Key: []byte{}, Headers: []client.Header{{Key: "h"}}, Partition: new(int32(0))})
	null, _ := newRow(&client.Record{Tombstone: true, Headers: []client.Header{{Key: "h"}}, NullHeaders: true})
	var b bytes.Buffer
	check(t, writeParquet(&b, []row{empty, null}))
	rows, err := parquet.Read[row](bytes.NewReader(b.Bytes()), int64(b.Len()))
	check(t, err)
	for i, r := range rows {
		h, wantNull := r.Headers[0], i == 1
		isNull := []bool{r.Key == nil, r.Value == nil, h.Value == nil, r.Partition == nil}
		if slices.Contains(isNull, !wantNull) || r.KeyBytes != nil || r.ValueBytes != nil || h.ValueBytes != nil {
			t.Errorf("row %d is %+v", i, r)
		}
	}
}

func TestUnsafeDestinationsAreRefused(t *testing.T) {
	const rest = `"format":"jsonl","number":1,"cursor":"0"}`
	for _, c := range []struct {
		key, data string
		want      error
	}{
		{commitKey(1), `{"version":1,"topic":"t",` + rest, nil},
		{commitKey(1), `{"version":1,"topic":"other",` + rest, storage.ErrConflict},
		{commitKey(1), `{"version":99,"topic":"t",` + rest, storage.ErrNewerFormat},
		{commitKey(2), `{"version":1,"topic":"t",` + rest, storage.ErrCorrupt},
		{commitKey(1), `{"version":1,`, storage.ErrCorrupt},
		{"date=2026-01-31/000000000002.jsonl", "{}", storage.ErrConflict},
	} {
		e := newExporter(t, memstore.New(memstore.Config{}), "jsonl", script{})
		check(t, e.log.store.create(t.Context(), c.key, []byte(c.data)))
		if err := runExport(t.Context(), e); !errors.Is(err, c.want) {
			t.Errorf("%s with %s: got %v, want %v", c.key, c.data, err, c.want)
		}
	}
	bucket := memstore.New(memstore.Config{})
	bucket.Inject(memstore.Fault{Kind: memstore.Unconditional})
	for range 2 {
		err := runExport(t.Context(), newExporter(t, bucket, "jsonl", script{}))
		if err == nil || !strings.Contains(err.Error(), "ignores conditional writes") {
			t.Errorf("a store without conditional puts: %v", err)
		}
	}
}

func TestVersion1StateIsRecovered(t *testing.T) {
	const state = `{"version":1,"topic":"t","format":"jsonl","number":2,"run":"A","cursor":"c",` +
		`"dates":["2026-01-31"],"filter":"--contains \"\\u00e9\" --header \"a\" --header \"b=\" --key \"\" ` +
		`--key-prefix \"\\xff\" --time-from \"1970-01-01T00:00:01Z\" --time-until \"1970-01-01T00:00:02Z\""}`
	ctx, l := t.Context(), newExporter(t, memstore.New(memstore.Config{}), "jsonl", script{}).log
	l.spec.Filter = formatFilter(&client.Filter{
		Key: []byte{}, KeyPrefix: []byte{0xff}, Headers: []client.Header{{Key: "b", Value: []byte{}}, {Key: "a"}},
		Contains: []byte("é"), TimeFrom: time.Unix(1, 0), TimeUntil: time.Unix(2, 0),
	})
	check(t, l.store.create(ctx, "_malachi/commits/999999999997.json", []byte(state)))
	check(t, l.store.create(ctx, "_malachi/staged/000000000002.A.2026-01-31", []byte("rows")))
	check(t, l.resume(ctx))
	if data, err := l.store.read(ctx, "date=2026-01-31/000000000002.jsonl"); string(data) != "rows" {
		t.Errorf("published %q, %v", data, err)
	}
}

// queryDuckDB runs a query in dir, and returns one line per row.
func queryDuckDB(t *testing.T, dir, query string) string {
	t.Helper()
	python, err := filepath.Abs(repository + "/.tools/duckdb/bin/python")
	check(t, err)
	if _, err := os.Stat(python); err != nil && os.Getenv("CI") != "true" {
		t.Skip("DuckDB is missing: run make .tools/duckdb")
	}
	cmd := exec.CommandContext(t.Context(), python, "-c", `import duckdb, sys
db = duckdb.connect(config={"autoinstall_known_extensions": False})
for row in db.sql(sys.argv[1]).fetchall(): print(*row, sep="|")`, query)
	cmd.Dir = dir
	out, err := cmd.CombinedOutput()
	if err != nil {
		t.Fatalf("%s: got %v, want no error\n%s", query, err, out)
	}
	return string(out)
}

func TestDuckDBReadsTheFiles(t *testing.T) {
	if testing.Short() {
		t.Skip("needs DuckDB")
	}
	page, err := os.ReadFile(repository + "/docs/data/export.md")
	check(t, err)
	_, documented, _ := strings.Cut(string(page), "```sql\n")
	documented, _, _ = strings.Cut(documented, "```")
	headers := []client.Header{{Key: "h", Value: []byte("é")}, {Key: "h", Value: []byte{0x80}}, {Key: "e"}}
	records := []client.Record{
		{Key: []byte{0xff, 0}, Value: []byte{0xc3, 0x28}, Headers: headers},
		{Key: []byte{}, Value: []byte("\x00é\n")},
		{},
		{Value: []byte(`{"customer": "ada", "amount": 12.5}`)},
		{Value: []byte(`{"customer": "ada", "amount": 2}`)},
		{Value: []byte(`{"customer": "bob", "amount": 1}`)},
	}
	for i := range records { // the last one is appended at midnight UTC
		records[i].ID = fmt.Sprint("id", i)
		records[i].Time = time.UnixMicro(int64(i - 1))
		records[i].AppendTime = time.Date(2026, 2, 1, 0, 59, 55+i, 0, time.FixedZone("", 3600))
	}
	for format, decode := range map[string]string{"parquet": "b", "jsonl": "from_base64(b)"} {
		dir := t.TempDir()
		bucket, err := bucketurl.Open(t.Context(), bucketurl.OrDirectory(filepath.Join(dir, "orders")))
		check(t, err)
		check(t, runExport(t.Context(), newExporter(t, bucket, format, script{records: records})))
		check(t, bucket.Close())
		columns := `CREATE MACRO raw(s, b) AS hex(coalesce(` + decode + `, encode(s)));
			SELECT id, raw(key, key_bytes), raw(value, value_bytes),
				[h.key || '=' || raw(h.value, h.value_bytes) FOR h IN headers],
				epoch_us(time::TIMESTAMPTZ), epoch_ms(append_time::TIMESTAMPTZ)
			FROM 'orders/date=*/*.parquet' ORDER BY id LIMIT 3`
		for query, want := range map[string]string{
			documented: "2026-01-31|ada|14.5\n2026-02-01|bob|1.0\n",
			"SET TimeZone = 'UTC';" + columns: "id0|FF00|C328|['h=C3A9', 'h=80', 'e=']|-1|1769903995000\n" +
				"id1||00C3A90A|[]|0|1769903996000\nid2|None||[]|1|1769903997000\n",
			`SELECT id FROM 'orders/date=*/*.parquet' WHERE value = '{"customer": "bob", "amount": 1}'`: "id5\n",
		} {
			if got := queryDuckDB(t, dir, strings.ReplaceAll(query, ".parquet", "."+format)); got != want {
				t.Errorf("%s: %s\ngot:\n%swant:\n%s", format, query, got, want)
			}
		}
	}
}
