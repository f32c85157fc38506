package telemetry

import (
	"math"
	"testing"
	"time"

	"github.com/malachilog/malachi/storage"
)

func TestRateTracksTraffic(t *testing.T) {
	var r rate
	now := time.Unix(1_800_000_000, 0)
	for range 1000 { // 100 s of 50 records in 5000 bytes a second
		now = now.Add(100 * time.Millisecond)
		r.add(now, 5, 500)
	}
	if f := r.add(now, 0, 0); math.Abs(f.Records-50) > 1 || math.Abs(f.Bytes-5000) > 100 {
		t.Errorf("a steady flow is reported as %+v", f)
	}
	if f := r.add(now.Add(2*time.Minute), 0, 0); f.Records > 0.01 {
		t.Errorf("two minutes after its end: %+v", f)
	}
}

// TestRatesOfIdleTopicsAreForgotten: what is kept grows with the topics in use, not with all that
// ever were.
func TestRatesOfIdleTopicsAreForgotten(t *testing.T) {
	var f flows
	now := time.Unix(1_800_000_000, 0)
	for i := range 100 * minFlows {
		now = now.Add(time.Second)
		f.add(storage.TopicUID{1, byte(i), byte(i >> 8), byte(i >> 16)}, now, func(e *flow) {
			e.written.add(now, 1, 1)
		})
	}
	if len(f.byTopic) > 2*minFlows || f.byTopic[storage.TopicUID{}].written.add(now, 0, 0).Records < 0.9 {
		t.Errorf("%d rates are kept, all topics together have %+v", len(f.byTopic), f.byTopic[storage.TopicUID{}])
	}
}
