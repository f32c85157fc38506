package fetch

import (
	"slices"
	"testing"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/filter"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/storage/compaction"
)

// Versions before 0.8.0 have stored a marker with headers like any other tombstone.
func TestMetadataNamesAnOldMarkerWithHeaders(t *testing.T) {
	labels := rangeLabels{compaction: &compaction.Topic{Erasures: []compaction.Erasure{
		{Marker: 5}, {Marker: 6, MarkerState: compaction.MarkerNone},
	}}}
	tombstone := batch.Record{Key: []byte("k"), Tombstone: true, Headers: []batch.RecordHeader{{Key: []byte("h")}}}
	for offset, want := range map[storage.Offset]bool{4: false, 5: true, 6: false} {
		var r v1.FetchedRecord
		labels.labelRecord(&r, &filter.Match{Record: tombstone, Offset: offset})
		b := labels.newBatch(nil, &batch.Header{Version: 2, Base: offset, Records: 1}, 0)
		if r.GetEraseMarker() != want || slices.Contains(b.GetEraseMarkers(), uint64(offset)) != want {
			t.Errorf("offset %d: got %v and %v, want a marker: %v", offset, &r, b, want)
		}
	}
}
