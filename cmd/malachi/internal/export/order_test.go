package export

import (
	"bytes"
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/parquet-go/parquet-go"
	"github.com/parquet-go/parquet-go/format"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/cmd/malachi/internal/rows"
	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/objectstore/bucketurl"
	"github.com/malachilog/malachi/tiering/objectstore/memstore"
)

// exportInRuns exports the values 0 to 59 of the keys k0 to k2, and then a tombstone of k1. It uses
// three runs of several commits each. All records of a date have the same times.
func exportInRuns(t *testing.T, b objectstore.Bucket, format string, version int) {
	t.Helper()
	var records []client.Record
	for i := range 60 {
		records = append(records, client.Record{
			Key: fmt.Append(nil, "k", i%3), Value: fmt.Append(nil, i), AppendTime: time.Unix(int64(i/25*86400), 0),
		})
	}
	records = append(records, client.Record{Key: []byte("k1"), Tombstone: true, AppendTime: records[59].AppendTime})
	if version < stateVersion {
		first := fmt.Appendf(nil, `{"version":%d,"topic":"t","format":%q,"number":1,"cursor":"0"}`, version, format)
		check(t, bucketStore{b}.create(t.Context(), commitKey(1), first))
	}
	for part := range slices.Chunk(records, 21) {
		e := newExporter(t, b, format, script{records: part})
		e.maxBuffer = 8 * rows.RowOverhead
		check(t, runExport(t.Context(), e))
		if e.log.last.Version != version {
			t.Fatalf("the export has version %d, want %d", e.log.last.Version, version)
		}
	}
}

func readFiles(t *testing.T, b objectstore.Bucket) (files [][]byte) {
	t.Helper()
	keys, err := bucketStore{b}.list(t.Context(), dataPrefix)
	check(t, err)
	for _, key := range keys {
		data, err := bucketStore{b}.read(t.Context(), key)
		check(t, err)
		files = append(files, data)
	}
	return files
}

func TestSequenceRisesAcrossDatesCommitsAndRuns(t *testing.T) {
	inv.Covers(t, "INV-F5")
	if maxBuffer/rows.RowOverhead >= sequencesPerCommit {
		t.Error("a commit can have more records than sequences")
	}
	bucket := memstore.New(memstore.Config{})
	exportInRuns(t, bucket, "jsonl", stateVersion)
	var last row
	for line := range bytes.Lines(bytes.Join(readFiles(t, bucket), nil)) {
		var r row
		check(t, json.Unmarshal(line, &r))
		if r.Sequence <= last.Sequence {
			t.Fatalf("sequence %d follows %d", r.Sequence, last.Sequence)
		}
		last = r
	}
	if last.Key == nil || last.Value != nil {
		t.Errorf("the last row is %+v, want the tombstone", last)
	}
}

// Some readers, such as fastparquet, lack the delta encodings.
func TestParquetFilesKeepTheirColumnsAndArePlain(t *testing.T) {
	for version := 1; version <= stateVersion; version++ {
		bucket := memstore.New(memstore.Config{})
		exportInRuns(t, bucket, "parquet", version)
		for _, data := range readFiles(t, bucket) {
			f, err := parquet.OpenFile(bytes.NewReader(data), int64(len(data)))
			check(t, err)
			if has := f.Root().Column("sequence") != nil; has != (version >= sequenceVersion) {
				t.Fatalf("version %d has the schema %v", version, f.Schema())
			}
			for _, c := range f.Metadata().RowGroups[0].Columns {
				if slices.ContainsFunc(c.MetaData.Encoding, func(e format.Encoding) bool {
					return e != format.Plain && e != format.RLE
				}) {
					t.Fatalf("column %v has the encodings %v", c.MetaData.PathInSchema, c.MetaData.Encoding)
				}
			}
		}
	}
}

func TestDocumentedQueriesReturnTheLastValues(t *testing.T) {
	if testing.Short() {
		t.Skip("needs DuckDB")
	}
	page, err := os.ReadFile(repository + "/docs/data/export.md")
	check(t, err)
	_, section, _ := strings.Cut(string(page), "### Last value per key")
	byFileAndRow := strings.NewReplacer( // as the section advises for a destination without sequence
		"'orders/date=*/*.parquet'", "read_parquet('orders/date=*/*.parquet', filename = true, file_row_number = true)",
		"sequence DESC", "filename DESC, file_row_number DESC",
	).Replace(section)
	for _, c := range []struct {
		format  string
		version int
		text    string // whose first query is run
	}{{"parquet", stateVersion, section}, {"jsonl", stateVersion, section}, {"parquet", 1, byFileAndRow}} {
		dir := t.TempDir()
		bucket, err := bucketurl.Open(t.Context(), bucketurl.OrDirectory(filepath.Join(dir, "orders")))
		check(t, err)
		exportInRuns(t, bucket, c.format, c.version)
		check(t, bucket.Close())
		_, query, _ := strings.Cut(c.text, "```sql\n")
		query, _, _ = strings.Cut(query, "```")
		if got := queryDuckDB(t, dir, strings.ReplaceAll(query, ".parquet", "."+c.format)); got != "k0|57\nk2|59\n" {
			t.Errorf("%s, version %d: got\n%swant k0|57 and k2|59", c.format, c.version, got)
		}
	}
}
