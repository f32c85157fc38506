package watch

import (
	"testing"

	"github.com/malachilog/malachi/storage"
)

func TestOverflowReportsAllTopics(t *testing.T) {
	var h Hub
	w := h.Watch()
	w.Take()
	for i := range maxPending + 1 {
		h.Publish([]storage.TopicUID{{byte(i), byte(i >> 8), 1}})
	}
	if ch := w.Take(); !ch.All || len(ch.Topics) != 0 {
		t.Fatalf("beyond the bound: all %v, %d topics", ch.All, len(ch.Topics))
	}
}
