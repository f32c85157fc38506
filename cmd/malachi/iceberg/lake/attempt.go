package lake

import (
	"context"
	"crypto/rand"
	"encoding/json"
	"iter"
	"maps"
	"strconv"
	"strings"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/iceberg-go"
	"github.com/apache/iceberg-go/table"

	"github.com/malachilog/malachi/cmd/malachi/iceberg/ledger"
)

// rowGroupBytes bounds the memory of a file that is being written or read.
const rowGroupBytes = 16 << 20

// Attempt prepares one commit on the loaded version of a table. It is never repeated: after a
// failure, the next attempt starts from whatever state the table has. An unknown outcome thus needs
// no decision, and can neither repeat nor skip a record (INV-I1).
type Attempt struct {
	// State is stored by the commit.
	State ledger.State

	table    *Table
	base     *version
	sequence int64 // of the new snapshot
	// The attempt's files get these prefixes.
	dataPrefix, metadataPrefix string

	evolution evolution
	schema    *iceberg.Schema
	operation table.Operation
	added     []iceberg.DataFile
	removed   map[string]bool // by location
	expired   []int64
}

// Begin starts an attempt.
func (t *Table) Begin() *Attempt {
	v := t.current
	a := &Attempt{
		State: t.State, table: t, base: v, sequence: v.LastSequenceNumber() + 1,
		evolution: evolution{v.LastColumnID()}, schema: v.CurrentSchema(), operation: table.OpAppend,
		removed: map[string]bool{},
	}
	a.dataPrefix, a.metadataPrefix = t.findDirectories().NameAttempt(a.sequence, strings.ToLower(rand.Text()[:10]))
	return a
}

// listSchemaUpdates returns the updates that make a schema current.
func (a *Attempt) listSchemaUpdates(schema *iceberg.Schema) []table.Update {
	if schema.ID == a.base.CurrentSchema().ID {
		return nil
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

// describeFile returns the entry of a data file at a location, with the statistics of only
// boundedColumns.
func (a *Attempt) describeFile(f iceberg.DataFile, location string) (iceberg.DataFile, error) {
	spec := a.base.PartitionSpecByID(int(f.SpecID()))
	if spec == nil {
		return nil, table.ErrPartitionSpecNotFound
	}
	b, err := iceberg.NewDataFileBuilder(*spec, f.ContentType(), location, f.FileFormat(), f.Partition(), nil, nil,
		f.Count(), f.FileSizeBytes())
	if err != nil {
		return nil, err
	}
	isBounded := map[int]bool{}
	for _, name := range boundedColumns {
		field, _ := a.base.CurrentSchema().FindFieldByName(name)
		isBounded[field.ID] = true
	}
	return b.SplitOffsets(f.SplitOffsets()).
		ValueCounts(selectKeys(f.ValueCounts(), isBounded)).NullValueCounts(selectKeys(f.NullValueCounts(), isBounded)).
		LowerBoundValues(selectKeys(f.LowerBoundValues(), isBounded)).
		UpperBoundValues(selectKeys(f.UpperBoundValues(), isBounded)).Build(), nil
}

func selectKeys[V any](all map[int]V, isWanted map[int]bool) map[int]V {
	selected := maps.Clone(all)
	maps.DeleteFunc(selected, func(id int, _ V) bool { return !isWanted[id] })
	return selected
}

// writeJSON stores a metadata file of the attempt, and returns its key.
func (a *Attempt) writeJSON(ctx context.Context, name string, value any) (string, error) {
	data, err := json.Marshal(value)
	if err != nil {
		return "", err
	}
	return a.metadataPrefix + name, a.base.place.write(ctx, a.metadataPrefix+name, data)
}

// Commit adds a snapshot, and stores the state. After an error, that may have happened, or may
// happen later.
func (a *Attempt) Commit(ctx context.Context) error {
	t := a.table
	a.State.Commit = a.sequence
	c, err := a.prepare(ctx)
	if err != nil {
		return t.fail(ctx, err)
	}
	next, err := t.catalog.commit(ctx, t.name, a.base, c)
	if err != nil {
		return t.fail(ctx, err)
	}
	// A server can respond with a later version, which has a state of its own (INV-I1).
	if s := next.CurrentSnapshot(); s == nil || s.SequenceNumber != a.sequence {
		return t.fail(ctx, ErrChanged)
	}
	t.State, t.current, t.hint = a.State, next, next.hint
	return nil
}

func (a *Attempt) prepare(ctx context.Context) (c change, _ error) {
	state, err := a.State.Encode()
	if err != nil {
		return c, err
	}
	// Even a commit without files adds a snapshot. A catalog server compares no properties, so only
	// that makes every older attempt fail (INV-I1).
	snapshot, err := a.writeSnapshot(ctx)
	if err != nil {
		return c, err
	}
	c.requirements = []table.Requirement{
		table.AssertTableUUID(a.base.TableUUID()),
		table.AssertRefSnapshotID(table.MainBranch, snapshot.ParentSnapshotID),
		table.AssertCurrentSchemaID(a.base.CurrentSchema().ID),
		table.AssertLastAssignedFieldID(a.base.LastColumnID()),
	}
	for name, ref := range a.base.Refs() {
		if len(a.expired) > 0 && name != table.MainBranch { // it could move to an expired snapshot
			c.requirements = append(c.requirements, table.AssertRefSnapshotID(name, &ref.SnapshotID))
		}
	}
	c.updates = append(a.listSchemaUpdates(a.schema),
		table.NewAddSnapshotUpdate(snapshot),
		a.moveMainBranch(snapshot.SnapshotID),
		table.NewSetPropertiesUpdate(iceberg.Properties{ledger.Property: state}))
	for _, id := range a.expired { // older servers take only one in each update
		c.updates = append(c.updates, table.NewRemoveSnapshotsUpdate([]int64{id}, false))
	}
	return c, nil
}

// moveMainBranch keeps the branch's own settings.
func (a *Attempt) moveMainBranch(to int64) table.Update {
	var main table.SnapshotRef
	for name, ref := range a.base.Refs() {
		if name == table.MainBranch {
			main = ref
		}
	}
	return table.NewSetSnapshotRefUpdate(table.MainBranch, to, table.BranchRef,
		valueOf(main.MaxRefAgeMs), valueOf(main.MaxSnapshotAgeMs), valueOf(main.MinSnapshotsToKeep))
}

func valueOf[T any](p *T) (value T) {
	if p != nil {
		value = *p
	}
	return value
}
