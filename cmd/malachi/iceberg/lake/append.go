package lake

import (
	"context"
	"iter"
	"maps"
	"slices"
	"time"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/memory"
	"github.com/apache/iceberg-go"

	"github.com/malachilog/malachi/cmd/malachi/internal/rows"
)

const (
	// bufferBytes is how many rows are sorted by day, before they go to their files.
	bufferBytes = 4 << 20
	// maxBufferedDays bounds the builders, each of which has buffers for every column.
	maxBufferedDays = 16
)

// Row is one result of a rows.Converter.
type Row struct {
	Cells      []any
	Bytes      int
	AppendTime time.Time
	// Layout is set in the first row, and whenever the columns have changed.
	Layout *rows.Column
}

// chunk has some rows of one day.
type chunk struct {
	arrow.RecordBatch
	day    int32
	schema *iceberg.Schema
}

// Append writes rows to data files, and adds the columns that they need. source may run on other
// goroutines, but never concurrently with the caller.
func (a *Attempt) Append(ctx context.Context, source iter.Seq[Row]) error {
	buffer := rowBuffer{attempt: a, days: map[int32]*array.RecordBuilder{}}
	next, stop := iter.Pull(buffer.cut(source))
	defer stop()
	for c, ok := next(); ok; {
		// A file continues for as long as the day and the columns stay the same.
		day, schema := c.day, c.schema
		if err := a.writeFiles(ctx, schema, c.Schema(), func(yield func(arrow.RecordBatch, error) bool) {
			for ok && c.day == day && c.schema == schema && yield(c.RecordBatch, nil) {
				c, ok = next()
			}
		}); err != nil {
			return a.table.fail(ctx, err)
		}
	}
	return a.table.fail(ctx, buffer.err)
}

// rowBuffer turns rows into chunks.
type rowBuffer struct {
	attempt *Attempt
	schema  *arrow.Schema
	fields  []cellMap
	// nullRow is the memory of a row in which every cell is null.
	nullRow int
	days    map[int32]*array.RecordBuilder
	bytes   int
	err     error
}

func (b *rowBuffer) cut(source iter.Seq[Row]) iter.Seq[chunk] {
	return func(yield func(chunk) bool) {
		for row := range source {
			isFull := b.bytes >= bufferBytes || len(b.days) >= maxBufferedDays
			if (isFull || row.Layout != nil) && !b.flush(yield) {
				return
			}
			if row.Layout != nil {
				if b.err = b.adopt(row.Layout); b.err != nil {
					return
				}
			}
			b.add(&row)
		}
		b.flush(yield)
	}
}

// adopt gives the attempt the schema of the following rows.
func (b *rowBuffer) adopt(layout *rows.Column) (err error) {
	if b.schema, b.fields, err = b.attempt.mapLayout(layout); err != nil {
		return err
	}
	b.nullRow = rows.NullBytes * b.attempt.evolution.lastID
	return nil
}

func (b *rowBuffer) add(row *Row) {
	day := findDay(row.AppendTime)
	builder := b.days[day]
	if builder == nil {
		builder = array.NewRecordBuilder(memory.DefaultAllocator, b.schema)
		b.days[day] = builder
	}
	for i := range b.fields {
		b.fields[i].appendField(builder.Field(i), row.Cells)
	}
	b.bytes += row.Bytes + b.nullRow
	state := &b.attempt.State
	state.LargestRow = max(state.LargestRow, row.Bytes+b.nullRow)
	text, _ := row.Cells[0].(string) // the key's two columns come first
	binary, _ := row.Cells[1].([]byte)
	state.LargestKey = max(state.LargestKey, len(text)+len(binary))
}

func (b *rowBuffer) flush(yield func(chunk) bool) bool {
	for _, day := range slices.Sorted(maps.Keys(b.days)) {
		if !yield(chunk{b.days[day].NewRecordBatch(), day, b.attempt.schema}) {
			return false
		}
	}
	clear(b.days)
	b.bytes = 0
	return true
}
