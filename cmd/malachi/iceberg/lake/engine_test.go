package lake_test

// This file has the maintenance and the deletions of other engines.

import (
	"bytes"
	"context"
	"fmt"
	"strings"
	"testing/synctest"
	"time"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/memory"
	"github.com/apache/arrow-go/v18/parquet/pqarrow"
	"github.com/apache/iceberg-go"
	"github.com/apache/iceberg-go/table"

	"github.com/malachilog/malachi/cmd/malachi/iceberg/lake"
	"github.com/malachilog/malachi/cmd/malachi/iceberg/ledger"
)

// removeOrphans deletes every file that Iceberg does not reference, whatever its name. Its age
// protects only a file that a writer can still commit.
func (w *world) removeOrphans() {
	w.t.Helper()
	t := w.engine()
	needed, err := w.load().ListNeeded(w.t.Context())
	check(w.t, err)
	directories := ledger.Directories{Table: t.Metadata().TableUUID().String()}
	for _, object := range w.listObjects() {
		key := strings.TrimPrefix(object, topicName+"/")
		sequence, isOwn := directories.FindAttempt(key)
		isNew := isOwn && sequence > t.Metadata().LastSequenceNumber()
		if !needed[key] && !isNew && !strings.HasPrefix(key, "metadata/v") && key != "data/notes.txt" {
			check(w.t, w.store.Delete(w.t.Context(), []string{object})[0])
		}
	}
}

// expireSnapshots expires the snapshots of at least some age, and deletes their files.
func (w *world) expireSnapshots(age time.Duration) {
	w.t.Helper()
	w.change(func(tx *table.Transaction) error {
		return tx.ExpireSnapshots(table.WithRetainLast(1), table.WithOlderThan(age))
	})
}

// maintainAsEngine leaves only a snapshot of another engine, and only the files that it needs.
func (w *world) maintainAsEngine() {
	w.t.Helper()
	w.withBounds(w.compact)
	synctest.Sleep(time.Second)
	w.expireSnapshots(time.Millisecond)
	w.removeOrphans()
}

// withBounds makes the other engine record the bounds of all columns, as Trino does.
func (w *world) withBounds(run func()) {
	w.update(table.NewSetPropertiesUpdate(iceberg.Properties{table.DefaultWriteMetricsModeKey: "full"}))
	run()
	w.update(table.NewSetPropertiesUpdate(iceberg.Properties{table.DefaultWriteMetricsModeKey: "none"}))
}

// readWithBounds returns an object, followed by its bounds if it is a manifest, which is
// compressed.
func (w *world) readWithBounds(key string) []byte {
	data := w.readObject(key)
	if !strings.HasSuffix(key, ".avro") || strings.Contains(key, "/snap-") {
		return data
	}
	for _, content := range []iceberg.ManifestContent{iceberg.ManifestContentData, iceberg.ManifestContentDeletes} {
		m := iceberg.NewManifestFile(2, key, 0, 0, 0).Content(content).Build()
		entries, _ := iceberg.ReadManifest(m, bytes.NewReader(data), false) // one of the two fails
		for _, e := range entries {
			for id, lower := range e.DataFile().LowerBoundValues() {
				data = fmt.Appendf(data, " %s %s", lower, e.DataFile().UpperBoundValues()[id])
			}
		}
	}
	return data
}

func (w *world) tag(name string) {
	w.update(table.NewSetSnapshotRefUpdate(name, w.engine().CurrentSnapshot().SnapshotID, table.TagRef, 0, 0, 0))
}

const statisticsFile = "s3://lake/orders/metadata/table.stats"

// setStatistics gives the current snapshot a statistics file.
func (w *world) setStatistics(content string) {
	w.writeObject(strings.TrimPrefix(statisticsFile, "s3://lake/"), content)
	w.update(table.NewSetStatisticsUpdate(table.StatisticsFile{
		SnapshotID: w.engine().CurrentSnapshot().SnapshotID, StatisticsPath: statisticsFile,
		BlobMetadata: []table.BlobMetadata{},
	}))
}

func (w *world) insertRows(rows string) {
	w.t.Helper()
	batch := w.parseBatch(w.engine().Schema().Fields(), rows)
	reader, err := array.NewRecordReader(batch.Schema(), []arrow.RecordBatch{batch})
	check(w.t, err)
	w.change(func(tx *table.Transaction) error { return tx.Append(w.t.Context(), reader, nil) })
}

func (w *world) deleteRows(key string) {
	w.t.Helper()
	w.change(func(tx *table.Transaction) error {
		return tx.Delete(w.t.Context(), iceberg.EqualTo(iceberg.Reference("_key"), key), nil)
	})
}

func (w *world) parseBatch(fields []iceberg.NestedField, rows string) arrow.RecordBatch {
	schema, err := table.SchemaToArrowSchema(iceberg.NewSchema(0, fields...), nil, true, false)
	check(w.t, err)
	batch, _, err := array.RecordFromJSON(memory.DefaultAllocator, schema, strings.NewReader(rows))
	check(w.t, err)
	return batch
}

// writeEqualityDelete returns a file that hides today's rows of a key, as Flink writes it.
func (w *world) writeEqualityDelete(key string) iceberg.DataFile {
	w.t.Helper()
	keyField, _ := w.engine().Schema().FindFieldByName("_key")
	timeField, _ := w.engine().Schema().FindFieldByName("_append_time")
	batch := w.parseBatch([]iceberg.NestedField{keyField, timeField},
		fmt.Sprintf(`[{"_key":%q,"_append_time":%q}]`, key, time.Now().UTC().Format(time.RFC3339)))
	files, err := w.engine().NewTransaction().WriteEqualityDeletes(w.t.Context(), []int{keyField.ID},
		func(yield func(arrow.RecordBatch, error) bool) { yield(batch, nil) })
	check(w.t, err)
	return files[0]
}

// writePositionDelete returns a file that hides the first row of the table's only data file. It
// also stores the row's key, unless that is "".
func (w *world) writePositionDelete(key string) iceberg.DataFile {
	w.t.Helper()
	files, err := w.load().ListCurrentFiles(w.t.Context())
	check(w.t, err)
	fields, cells := iceberg.PositionalDeleteSchema.Fields(), fmt.Sprintf(`"file_path":%q,"pos":0`, files[0].FilePath())
	if key != "" {
		keyField, _ := w.engine().Schema().FindFieldByName("_key")
		fields = append(fields, iceberg.NestedField{
			ID: 2147483544, Name: "row", Type: &iceberg.StructType{FieldList: []iceberg.NestedField{keyField}},
		})
		cells += fmt.Sprintf(`,"row":{"_key":%q}`, key)
	}
	batch := w.parseBatch(fields, "[{"+cells+"}]")
	var data bytes.Buffer
	rows := array.NewTableFromRecords(batch.Schema(), []arrow.RecordBatch{batch})
	check(w.t, pqarrow.WriteTable(rows, &data, 1, nil, pqarrow.DefaultWriterProps()))
	w.writeObject("orders/data/deletes.parquet", data.String())
	described, err := iceberg.NewDataFileBuilder(w.engine().Spec(), iceberg.EntryContentPosDeletes,
		"s3://lake/orders/data/deletes.parquet", iceberg.ParquetFile, files[0].Partition(), nil, nil, 1,
		int64(data.Len()))
	check(w.t, err)
	return described.Build()
}

func (w *world) commitDeletes(files ...iceberg.DataFile) {
	w.t.Helper()
	w.change(func(tx *table.Transaction) error {
		return tx.NewRowDelta(nil).AddDeletes(files...).Commit(w.t.Context())
	})
}

// stopAfter runs a command until it has made some commits, and reports whether it has ended before.
func (w *world) stopAfter(commits int, run func(context.Context, lake.Catalog) error) (hasEnded bool) {
	ctx, stop := context.WithCancel(w.t.Context())
	defer stop()
	err := run(ctx, lake.Overtaken{Catalog: w.catalog(), Meanwhile: func() {
		if commits--; commits == 0 {
			stop()
		}
	}})
	if ctx.Err() != nil {
		return false
	}
	check(w.t, err)
	return true
}

// syncOneCommit stops a writer after the commit that has read the topic.
func (w *world) syncOneCommit() {
	w.stopAfter(1, func(ctx context.Context, c lake.Catalog) error { return w.newWriter(c, false).Run(ctx) })
}
