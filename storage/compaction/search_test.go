package compaction

import (
	"testing"

	"github.com/malachilog/malachi/e2e/inv"
)

func TestErasureWaitsForItsSearchAndWhatThatHasAdded(t *testing.T) {
	inv.Covers(t, "INV-K6")
	topic := Topic{Erasures: []Erasure{
		{ID: 1, Request: 1},
		{ID: 2, Request: 1, Search: SearchRunning},
		{ID: 3, Request: 2, Search: SearchEnded},
		{ID: 4, Request: 1},
		{ID: 5, Request: 2},
	}}
	expect := func(ready, want int) {
		t.Helper()
		if got := len(topic.SelectSearched(ready)); got != want {
			t.Errorf("with %d ready erasures, a pass applies %d, want %d", ready, got, want)
		}
	}
	expect(5, 1)
	topic, _ = topic.WithSearchEnded(2, false, false)
	expect(3, 1)
	expect(4, 1)
	expect(5, 5)
}
