package rows

import "github.com/malachilog/malachi/internal/schema/shape"

// Format is what holds the rows.
type Format int

// The formats.
const (
	Parquet Format = iota
	JSONLines
	Iceberg
)

// The columns of a record that an erasure or a table's layout needs.
const (
	KeyColumn        = "_key"
	KeyBytesColumn   = "_key_bytes"
	TimeColumn       = "_time"
	AppendTimeColumn = "_append_time"
	IDColumn         = "_id"
	SequenceColumn   = "_sequence"
	// PartitionColumn is that of a table. Iceberg reserves the name that exports have.
	PartitionColumn = "_kafka_partition"
	// SchemaIDColumn and ErrorColumn say how a value was decoded.
	SchemaIDColumn = "_schema_id"
	ErrorColumn    = "_error"
	// DayField is the name of a table's partitions.
	DayField = "append_date"
)

// The positions of some cells of a row. Those of the fields start at fieldCells.
const (
	valueCell      = 2
	valueBytesCell = 3
	schemaIDCell   = 11
	errorCell      = 12
	fieldCells     = 13
)

// ListRecordColumns returns the columns that precede those of the fields. Converter.Convert has
// their order.
func (f Format) ListRecordColumns() []*Column {
	header := &Column{Kind: shape.Record, Fields: []*Column{
		{Name: "key", Kind: shape.String},
		{Name: "value", Kind: shape.String},
		{Name: "value_bytes", Kind: shape.Bytes},
	}}
	partition := "_partition"
	if f == Iceberg {
		partition = PartitionColumn
	}
	return []*Column{
		{Name: KeyColumn, Kind: shape.String}, {Name: KeyBytesColumn, Kind: shape.Bytes},
		{Name: "_value", Kind: shape.String}, {Name: "_value_bytes", Kind: shape.Bytes},
		{Name: "_headers", Kind: shape.List, Items: header},
		{Name: TimeColumn, Kind: shape.Timestamp}, {Name: AppendTimeColumn, Kind: shape.Timestamp},
		{Name: IDColumn, Kind: shape.String}, {Name: SequenceColumn, Kind: shape.Integer},
		{Name: partition, Kind: shape.Integer}, {Name: "_tombstone", Kind: shape.Boolean},
		{Name: SchemaIDColumn, Kind: shape.Integer}, {Name: ErrorColumn, Kind: shape.String},
	}
}

// listReservedNames returns the names of the record's own columns, and of the format's partitions
// and metadata columns.
func (f Format) listReservedNames() []string {
	names := []string{"date"}
	if f == Iceberg {
		names = []string{
			DayField, "_file", "_pos", "_deleted", "_spec_id", "_partition", "_row_id", "_last_updated_sequence_number",
			"_change_type", "_change_ordinal", "_commit_snapshot_id",
		}
	}
	for _, c := range f.ListRecordColumns() {
		names = append(names, c.Name)
	}
	return names
}
