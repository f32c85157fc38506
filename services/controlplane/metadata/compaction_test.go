package metadata

import (
	"testing"

	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/compaction"
)

func TestErasureBeyondTheLimitOfMarkersKeepsItsOwn(t *testing.T) {
	topic := &Topic{ranges: []*Range{{}}}
	topic.Compaction.Markers = []compaction.MarkerSet{
		{Ranges: []compaction.RangeMarkers{{Offsets: make([]storage.Offset, compaction.MaxMarkers-1)}}},
	}
	for i, want := range []compaction.MarkerState{compaction.MarkerExpiring, compaction.MarkerKept} {
		step := RequestErasure{compaction.Erasure{Marker: storage.Offset(i), MarkerState: compaction.MarkerExpiring}}
		if res := step.applyTo(topic, 1); res.Outcome != OutcomeOK || topic.Compaction.Erasures[i].MarkerState != want {
			t.Fatalf("request %d: %+v, %+v", i, res, topic.Compaction.Erasures)
		}
	}
}
