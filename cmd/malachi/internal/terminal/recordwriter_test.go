package terminal

import (
	"errors"
	"testing"
)

// Otherwise the cursor would advance past an unwritten record.
func TestRecordWriterReportsWriteErrors(t *testing.T) {
	w := NewRecordWriter(brokenWriter{}, 256<<10)
	if err := w.Write([]byte("x")); err != nil {
		t.Fatal(err)
	}
	var we *WriteError
	if err := w.Flush(); !errors.As(err, &we) {
		t.Errorf("got %v", err)
	}
}

type brokenWriter struct{}

func (brokenWriter) Write([]byte) (int, error) { return 0, errors.New("disk full") }
