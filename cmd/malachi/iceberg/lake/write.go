package lake

import (
	"context"
	"iter"
	"slices"
	"strconv"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/iceberg-go"
	"github.com/apache/iceberg-go/table"

	"github.com/malachilog/malachi/cmd/malachi/iceberg/ledger"
)

// rowGroupBytes bounds the memory of a file that is being written or read.
const rowGroupBytes = 16 << 20

// listSchemaUpdates returns the updates that make a schema current.
func (a *Attempt) listSchemaUpdates(schema *iceberg.Schema) []table.Update {
	if schema.ID == a.base.CurrentSchema().ID {
		return nil
	}
	if slices.ContainsFunc(a.base.Schemas(), func(s *iceberg.Schema) bool { return s.ID == schema.ID }) {
		return []table.Update{table.NewSetCurrentSchemaUpdate(schema.ID)}
	}
	return []table.Update{table.NewAddSchemaUpdate(schema), table.NewSetCurrentSchemaUpdate(-1)}
}

// writeFiles lets the library write batches, which are ordered by day, and adds their files.
func (a *Attempt) writeFiles(
	ctx context.Context, schema *iceberg.Schema, of *arrow.Schema, batches iter.Seq2[arrow.RecordBatch, error],
) error {
	settings := listMetricsModes()
	settings[table.ParquetRowGroupSizeBytesKey] = strconv.Itoa(rowGroupBytes)
	settings[table.ParquetPageVersionKey] = "1" // Spark cannot read all encodings of version 2
	settings[table.WriteDataPathKey] = "/"      // see libraryIO.findCreated
	staged, err := table.UpdateTableMetadata(a.base.Metadata,
		append(a.listSchemaUpdates(schema), table.NewSetPropertiesUpdate(settings)), "")
	if err != nil {
		return err
	}
	files := &libraryIO{ctx: ctx, place: a.base.place, directory: a.dataPrefix}
	for f, err := range table.WriteRecords(ctx, table.New(nil, staged, "", files.load, nil), of, batches,
		table.WithClusteredWrite(), table.WithRecordBatchBufferSize(1), table.WithTargetFileSize(ledger.TargetFileBytes)) {
		if err == nil {
			f, err = a.describeFile(f, a.base.place.locate(files.findCreated(f.FilePath())))
		}
		if err != nil {
			return files.explain(err)
		}
		a.added = append(a.added, f)
	}
	return nil
}
