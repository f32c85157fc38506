package export

import (
	"bytes"
	"encoding/json"
	"io"
	"time"
	"unicode/utf8"

	"github.com/parquet-go/parquet-go"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/cmd/malachi/internal/rows"
)

// row is the schema of both formats.
type row struct {
	content
	// Sequence is the order in which the records were read, and so the order of each key.
	Sequence  int64  `json:"sequence" parquet:"sequence"`
	Partition *int32 `json:"partition" parquet:"partition"`
	// cells replace all other fields in an export with --decode.
	cells []any
}

// content is the schema of an export with state version 1. All files of an export have the same
// schema, because queries would fail otherwise.
//
// A key or value is in the text column if it is valid UTF-8, so that queries need no conversion,
// and otherwise in the bytes column. A tombstone or a null header has neither value column.
type content struct {
	Key        *string   `json:"key" parquet:"key"`
	KeyBytes   []byte    `json:"key_bytes" parquet:"key_bytes,optional"`
	Value      *string   `json:"value" parquet:"value"`
	ValueBytes []byte    `json:"value_bytes" parquet:"value_bytes,optional"`
	Headers    []header  `json:"headers" parquet:"headers,list"`
	Time       time.Time `json:"time" parquet:"time,timestamp(microsecond)"`
	AppendTime time.Time `json:"append_time" parquet:"append_time,timestamp(microsecond)"`
	ID         string    `json:"id" parquet:"id"`
}

type header struct {
	Key        string  `json:"key" parquet:"key"`
	Value      *string `json:"value" parquet:"value"`
	ValueBytes []byte  `json:"value_bytes" parquet:"value_bytes,optional"`
}

// newRow copies a record, which would keep its whole page in memory, and returns the copy's size.
func newRow(r *client.Record) (out row, size int) {
	out.content = content{
		Headers: make([]header, len(r.Headers)), Time: r.Time.UTC(), AppendTime: r.AppendTime.UTC(), ID: r.ID,
	}
	if r.Partition != nil {
		out.Partition = new(*r.Partition)
	}
	if r.Key != nil {
		out.Key, out.KeyBytes = copyPayload(r.Key)
	}
	if !r.Tombstone {
		out.Value, out.ValueBytes = copyPayload(r.Value)
	}
	for i, h := range r.Headers {
		out.Headers[i].Key = h.Key
		if !r.IsNull(h) {
			out.Headers[i].Value, out.Headers[i].ValueBytes = copyPayload(h.Value)
		}
		size += rows.HeaderOverhead + len(h.Key) + len(h.Value)
	}
	return out, size + rows.RowOverhead + len(r.Key) + len(r.Value)
}

func copyPayload(b []byte) (text *string, binary []byte) {
	if utf8.Valid(b) {
		return new(string(b)), nil
	}
	return nil, bytes.Clone(b)
}

// writeRows encodes a file of the export that last belongs to.
func writeRows(w io.Writer, last *commit, file []row) error {
	if last.Version >= sequenceVersion {
		return writeFormat(w, last.Format, file)
	}
	contents := make([]content, len(file))
	for i := range file {
		contents[i] = file[i].content
	}
	return writeFormat(w, last.Format, contents)
}

func writeFormat[T any](w io.Writer, format string, file []T) error {
	if format == "jsonl" {
		return writeJSONLines(w, file)
	}
	return writeParquet(w, file)
}

func writeParquet[T any](w io.Writer, file []T) error {
	return parquet.Write(w, file, parquetOptions()...)
}

func parquetOptions() []parquet.WriterOption {
	// Page statistics would repeat whole values, uncompressed. Do not add SkipPageBounds: it writes
	// empty bounds to the column index, so engines that use the index skip matching rows.
	return []parquet.WriterOption{
		parquet.Compression(&parquet.Zstd), parquet.DataPageStatistics(false),
		parquet.DefaultEncodingFor(parquet.ByteArray, &parquet.Plain), // some readers lack the delta encodings
	}
}

func writeJSONLines[T any](w io.Writer, file []T) error {
	encoder := json.NewEncoder(w)
	encoder.SetEscapeHTML(false)
	for i := range file {
		if err := encoder.Encode(&file[i]); err != nil {
			return err
		}
	}
	return nil
}
