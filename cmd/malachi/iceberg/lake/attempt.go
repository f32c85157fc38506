package lake

import (
	"context"
	"crypto/rand"
	"encoding/json"
	"maps"
	"strings"

	"github.com/apache/iceberg-go"
	"github.com/apache/iceberg-go/table"

	"github.com/malachilog/malachi/cmd/malachi/iceberg/ledger"
)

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

	// expiredRefs are removed, as are the branches and tags of expired snapshots.
	expiredRefs []string
	// updates are further changes of the metadata.
	updates []table.Update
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
