package autosplit

import (
	"testing"
	"time"

	"github.com/malachilog/malachi/internal/core/traffic"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering"
)

// phase is a time with the same traffic each second, for the lower and the upper half.
type phase struct {
	seconds    int
	low, upper uint64 // MB/s
}

func TestSplitDecisionsFollowTrafficHistory(t *testing.T) {
	id := storage.RangeID{Seq: 1}
	for _, c := range []struct {
		name string
		rate tiering.Limit[uint64]
		of   []phase
		want int
	}{
		{"a minute above the rate", tiering.Max[uint64](30), []phase{{60, 20, 20}}, 1},
		{"each minute above it", tiering.Max[uint64](30), []phase{{185, 20, 20}}, 3},
		{"as much as it may have", tiering.Max[uint64](40), []phase{{600, 20, 20}}, 0},
		{"a burst", tiering.Max[uint64](30), []phase{{50, 200, 200}, {600, 10, 10}}, 0},
		{
			"bursts with pauses",
			tiering.Max[uint64](30), []phase{{50, 200, 200}, {15, 0, 0}, {50, 200, 200}, {15, 0, 0}}, 0,
		},
		{"a second without any", tiering.Max[uint64](30), []phase{{25, 20, 20}, {1, 0, 0}, {35, 20, 20}}, 1},
		{"one key", tiering.Max[uint64](30), []phase{{600, 0, 100}}, 0},
		{"one key has most", tiering.Max[uint64](30), []phase{{600, 81, 19}}, 0},
		{"one half has most", tiering.Max[uint64](30), []phase{{60, 80, 20}}, 1},
		{"the halves take turns", tiering.Max[uint64](30), []phase{{30, 0, 40}, {30, 40, 0}}, 1},
		{"none is busy enough", tiering.Limit[uint64]{}, []phase{{600, 1000, 1000}}, 0},
		{"each is busy enough", tiering.Max[uint64](0), []phase{{60, 1, 1}}, 1},
		{"nothing comes", tiering.Max[uint64](0), []phase{{600, 0, 0}}, 0},
	} {
		for name, rates := range map[string]Rates{"bytes": {Bytes: c.rate}, "records": {Records: c.rate}} {
			splits := 0
			var now traffic.Volume
			g := New(time.Minute, Deps{
				Traffic: func(map[storage.RangeID]bool) map[storage.RangeID]traffic.Volume {
					if now == (traffic.Volume{}) {
						return nil
					}
					return map[storage.RangeID]traffic.Volume{id: now}
				},
				Rates: func(storage.TopicUID) Rates { return rates }, Split: func(storage.RangeID) { splits++ },
			})
			for _, s := range c.of {
				now = traffic.Volume{Bytes: [2]uint64{s.low, s.upper}}
				if name == "records" {
					now = traffic.Volume{Records: now.Bytes}
				}
				for range s.seconds {
					g.sampleTraffic(time.Second)
				}
			}
			if splits != c.want {
				t.Errorf("%s, counted in %s: %d splits, want %d", c.name, name, splits, c.want)
			}
			now = traffic.Volume{}
			for range 10 {
				g.sampleTraffic(time.Second)
			}
			if len(g.busy) > 0 {
				t.Errorf("%s: a quiet range is remembered", c.name)
			}
		}
	}
}
