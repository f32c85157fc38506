// Package lake reads and changes the Iceberg tables of topics. ../FORMAT.md describes the protocol,
// and package ledger has its rules.
//
// All state is in the table, and each commit requires the snapshot that it was made from. Any
// number of processes can therefore work on a table, and each can stop at any point. No goroutine
// outlasts the call that has started it.
package lake

import (
	"context"
	"errors"
	"fmt"
	"strconv"
	"strings"

	"github.com/apache/iceberg-go"
	"github.com/apache/iceberg-go/table"

	"github.com/malachilog/malachi/cmd/malachi/iceberg/ledger"
	"github.com/malachilog/malachi/cmd/malachi/internal/rows"
	"github.com/malachilog/malachi/tiering/objectstore"
)

// Table is the table of one topic. It is not safe for concurrent use. Load must succeed before any
// other call, and again after any error.
type Table struct {
	// State is that of the last load or commit.
	State ledger.State
	// Turn, if not nil, has the capacity 1. Of the tables that share it, one at a time rewrites
	// files.
	Turn chan struct{}

	catalog     Catalog
	topic, name string
	current     *version // nil while the table is not loaded
	hint        hint     // see Catalog.load
	index       index
	sweptAt     int64 // the sequence number at which this process has last swept the table
	pass        *pass // the erasures in progress, or nil
	filled      filledFiles
	survey      *Survey // in progress, or nil
}

// NewTable does no I/O.
func NewTable(c Catalog, topic string) *Table {
	return &Table{catalog: c, topic: topic, name: NameTable(topic)}
}

// NameTable returns a name that SQL needs no quotes for, and that catalogs do not change.
func NameTable(topic string) string {
	return strings.NewReplacer(".", "_", "-", "_").Replace(strings.ToLower(topic))
}

// Load reads the current version. Errors: ErrNoTable, ledger.ErrUnfit.
func (t *Table) Load(ctx context.Context) error {
	last := t.hint
	t.current, t.hint = nil, hint{}
	v, err := t.catalog.load(ctx, t.name, last)
	if err != nil {
		return err
	}
	state, err := ledger.Parse(v.Properties()[ledger.Property], t.topic)
	if err != nil {
		return err
	}
	var ancestry []int64
	for _, s := range listAncestry(v) {
		ancestry = append(ancestry, s.SequenceNumber)
	}
	if err := errors.Join(checkShape(v), state.CheckHistory(ancestry)); err != nil {
		return err
	}
	t.State, t.current, t.hint = state, v, v.hint
	return nil
}

// LoadOrCreate is Load that creates a missing table.
func (t *Table) LoadOrCreate(ctx context.Context) error {
	if err := t.Load(ctx); !errors.Is(err, ErrNoTable) {
		return err
	}
	d, err := define(t.topic)
	if err == nil {
		err = t.catalog.create(ctx, t.name, d)
	}
	if err != nil {
		return fmt.Errorf("create the table: %w", err)
	}
	t.sweptAt, t.pass = 0, nil
	return t.Load(ctx)
}

// IsLoaded reports whether the table can be used without another Load.
func (t *Table) IsLoaded() bool { return t.current != nil }

// Release frees the memory of the metadata, until the next Load.
func (t *Table) Release() {
	t.current, t.index = nil, index{}
	t.State.Columns, t.State.Families = nil, nil
}

// ID returns a short text that tells the table from others of the same topic.
func (t *Table) ID() string { return t.current.TableUUID().String()[:8] }

// Location returns where the table's files are.
func (t *Table) Location() string { return t.current.Location() }

// fail ends the use of the current version after an error. If that version is outdated, others may
// have deleted its files, or have refused its commit with any error. The result is then ErrChanged.
func (t *Table) fail(ctx context.Context, err error) error {
	failed := t.current
	if err == nil || failed == nil {
		return err
	}
	t.current, t.hint = nil, hint{}
	if errors.Is(err, ErrChanged) || IsOutage(err) || ctx.Err() != nil {
		return err
	}
	if v, loadErr := t.catalog.load(ctx, t.name, hint{}); loadErr == nil && v.file != failed.file {
		return ErrChanged
	}
	if errors.Is(err, objectstore.ErrNotFound) {
		return fmt.Errorf("a file of the table is missing: %w: restore it, or drop the table to rebuild it: %w",
			err, ledger.ErrUnfit)
	}
	return err
}

func (t *Table) findDirectories() ledger.Directories {
	return ledger.Directories{Table: t.current.TableUUID().String()}
}

// findSequence returns the sequence number of the current snapshot, or 0.
func (t *Table) findSequence() int64 {
	if s := t.current.CurrentSnapshot(); s != nil {
		return s.SequenceNumber
	}
	return 0
}

// listAncestry returns the current snapshot and its ancestors, newest first.
func listAncestry(v *version) []table.Snapshot {
	if s := v.CurrentSnapshot(); s != nil {
		return table.AncestorsOf(s.SnapshotID, v.SnapshotByID)
	}
	return nil
}

// boundedColumns are the only ones whose lowest and highest values the manifests hold. Those of
// other columns could keep an erased key or its values.
var boundedColumns = [...]string{rows.TimeColumn, rows.AppendTimeColumn, rows.SequenceColumn}

func listMetricsModes() iceberg.Properties {
	modes := iceberg.Properties{table.DefaultWriteMetricsModeKey: "none"}
	for _, name := range boundedColumns {
		modes[table.MetricsModeColumnConfPrefix+"."+name] = "full"
	}
	return modes
}

func define(topic string) (d definition, err error) {
	var e evolution
	fields, err := e.extendFields(nil, rows.Iceberg.ListRecordColumns())
	if err != nil {
		return d, err
	}
	d.schema, d.properties = iceberg.NewSchema(0, fields...), listMetricsModes()
	source, _ := d.schema.FindFieldByName(rows.AppendTimeColumn)
	d.spec = new(iceberg.NewPartitionSpec(iceberg.PartitionField{
		SourceIDs: []int{source.ID}, FieldID: iceberg.PartitionDataIDStart, Name: rows.DayField,
		Transform: iceberg.DayTransform{},
	}))
	d.properties[table.PropertyFormatVersion] = strconv.Itoa(formatVersion)
	d.properties[table.MetadataDeleteAfterCommitEnabledKey] = "true"
	d.properties[table.MetadataPreviousVersionsMaxKey] = strconv.Itoa(keptVersions)
	state := ledger.New(topic)
	d.properties[ledger.Property], err = state.Encode()
	return d, err
}

const (
	formatVersion = 2
	// recordFields counts the record's own columns and their children. Catalogs number them in
	// different orders, but a column that is added later has a higher ID.
	recordFields = 17
)

// checkShape refuses the changes that would hide rows from an erasure, or that files cannot follow.
func checkShape(v *version) error {
	if v.Version() != formatVersion {
		return fmt.Errorf("the table has the format version %d, and malachi-iceberg writes %d: "+
			"drop the table to rebuild it: %w", v.Version(), formatVersion, ledger.ErrUnfit)
	}
	for _, c := range rows.Iceberg.ListRecordColumns() {
		if f, ok := v.CurrentSchema().FindFieldByName(c.Name); !ok || f.ID > recordFields {
			return fmt.Errorf("the table's column %s was renamed or dropped: rename it back, or drop the table to "+
				"rebuild it: %w", c.Name, ledger.ErrUnfit)
		}
	}
	spec := v.PartitionSpec()
	source, _ := v.CurrentSchema().FindFieldByName(rows.AppendTimeColumn)
	isByDay := spec.NumFields() == 1 && spec.Field(0).SourceID() == source.ID &&
		spec.Field(0).Transform.Equals(iceberg.DayTransform{})
	if !isByDay {
		return fmt.Errorf("the table's partitioning was changed: partition it only by day(%s) again: %w",
			rows.AppendTimeColumn, ledger.ErrUnfit)
	}
	return nil
}
