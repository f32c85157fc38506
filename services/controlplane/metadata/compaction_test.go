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

// goldenErasureCommands ends a search, and erases two keys at one offset.
func goldenErasureCommands() []Command {
	step := func(s CompactStep) Command { return &Compact{TopicName: "orders", Topic: uid(1), Time: 20, Step: s} }
	atEnd := func(key string) Command {
		return step(RequestErasure{compaction.Erasure{
			Key: compaction.DigestOf([]byte(key)), Marker: 500, MarkerState: compaction.MarkerNone,
			Request: 2, IsAtEnd: true,
		}})
	}
	plain, failed := step(NotePlainKeys{Range: rangeID(1, 0), Before: 600}), step(EndSearch{ID: 1, Failed: true})
	return []Command{
		initCommand(everything), create("orders", 1), open("orders", 1, 0, 0, 10), seal("orders", 1, 0, 500, 11),
		step(RequestErasure{compaction.Erasure{Marker: 7, Request: 1, Search: compaction.SearchRunning}}),
		plain, plain, step(NotePlainKeys{Range: rangeID(1, 9)}), failed, failed, atEnd("a"), atEnd("a"), atEnd("b"),
	}
}
