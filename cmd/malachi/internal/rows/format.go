package rows

import (
	"strings"
	"unicode"
	"unicode/utf16"
	"unicode/utf8"

	"github.com/malachilog/malachi/internal/schema/shape"
)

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
	SequenceColumn   = "_sequence"
	// PartitionColumn is that of a table. Iceberg reserves the name that exports have.
	PartitionColumn = "_kafka_partition"
	// DayField is the name of a table's partitions.
	DayField = "append_date"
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
		{Name: "_id", Kind: shape.String}, {Name: SequenceColumn, Kind: shape.Integer},
		{Name: partition, Kind: shape.Integer}, {Name: "_tombstone", Kind: shape.Boolean},
		{Name: "_schema_id", Kind: shape.Integer}, {Name: "_error", Kind: shape.String},
	}
}

// listReservedNames returns the names of the format's partitions and metadata columns.
func (f Format) listReservedNames() []string {
	if f != Iceberg {
		return []string{"date"}
	}
	return []string{
		DayField, "_file", "_pos", "_deleted", "_spec_id", "_partition", "_row_id", "_last_updated_sequence_number",
		"_change_type", "_change_ordinal", "_commit_snapshot_id",
	}
}

// adaptName returns a name that the format keeps as it is. Iceberg takes a dot for nesting, and
// escapes other characters in its files, so different names could collide there.
func (f Format) adaptName(name string) string {
	if f != Iceberg {
		return name
	}
	if first, _ := utf8.DecodeRuneInString(name); unicode.IsDigit(first) {
		name = "_" + name
	}
	return strings.Map(func(r rune) rune {
		if (unicode.IsLetter(r) || unicode.IsDigit(r)) && utf16.RuneLen(r) == 1 {
			return r
		}
		return '_'
	}, name)
}
