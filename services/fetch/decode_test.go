package fetch

import (
	"testing"

	"github.com/malachilog/malachi/internal/core/filter"
	"github.com/malachilog/malachi/internal/schema"
	"github.com/malachilog/malachi/services/api/admission"
)

// A record of a few bytes can take 8 MiB as JSON.
func TestWaitingSearchHoldsNoDecodedText(t *testing.T) {
	used := new(schema.Decoder)
	d := &decoding{newDecoder: func() *schema.Decoder { return new(schema.Decoder) }, decoder: used, text: []byte("{}")}
	ticket := admission.Internal()
	b := pageBuilder{sink: &protoPage{decoding: d}, scanner: filter.NewScanner(nil), ticket: ticket, buffers: ticket}
	b.releaseScan()
	if d.text != nil || d.decoder == used {
		t.Error("the search keeps its text or its schemas")
	}
}
