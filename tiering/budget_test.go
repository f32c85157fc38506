package tiering

import (
	"testing"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/storage"
)

func TestShortestIntervalLeavesEntriesForTheLocalRetention(t *testing.T) {
	inv.Covers(t, "INV-T30")
	const day, week = 24 * time.Hour, 7 * 24 * time.Hour
	for name, c := range map[string]struct {
		policy                  Policy
		ranges, written, folded int
		want                    time.Duration
	}{
		"defaults":          {Policy{}, 100, 100, 0, 64 * time.Hour / 797},
		"many ranges":       {Policy{}, 500, 500, 0, 64 * time.Hour / 97},
		"too many ranges":   {Policy{}, 2048, 2048, 0, time.Hour},
		"idle ranges":       {Policy{}, 300, 100, 0, 64 * time.Hour / 497},
		"years of pages":    {Policy{}, 100, 100, 10_000, 64 * time.Hour / 697},
		"local retention":   {Policy{LocalAge: Max(week)}, 100, 100, 0, week / 797},
		"hourly expiry":     {Policy{LocalAge: Max(day), RetentionAge: Max(week)}, 100, 100, 0, day / (797 - 25)},
		"expiry when local": {Policy{LocalAge: Max(week), RetentionAge: Max(day)}, 100, 100, 0, 2 * day / 797},
		"expiry by size":    {Policy{LocalAge: Max(day), RetentionBytes: Max[uint64](1)}, 100, 100, 0, 2 * day / 797},
	} {
		c.policy.Tiering = true
		b := Budget{
			Policy: c.policy, KeepSmall: 64, SegmentMaxAge: time.Hour, DeleteGrace: day,
			Ranges: c.ranges, Written: c.written, Folded: c.folded,
		}
		if got := b.FindShortestInterval(); (got - c.want).Abs() > time.Microsecond {
			t.Errorf("%s: got %v, want %v", name, got, c.want)
		}
	}
}

func TestLongHistoryExpiresOncePerSegmentAge(t *testing.T) {
	inv.Covers(t, "INV-T5", "INV-T30")
	const sealed, week = 10 * time.Minute, 7 * 24 * time.Hour
	for _, c := range []struct {
		isTiered                   bool
		retention, segmentAge, due time.Duration
	}{
		{true, week, time.Hour, time.Hour + week},
		{true, week, sealed, sealed + week},
		{true, time.Hour, time.Hour, sealed + time.Hour},
		{true, week, 2 * time.Hour, sealed + week},
		{false, week, time.Hour, sealed + week},
	} {
		in := Input{
			Now: storage.Time(c.due - 1), ClockTrusted: true, KeepSmall: 64, SegmentMaxAge: c.segmentAge,
			Policy: Policy{Resolved: true, Tiering: c.isTiered, RetentionAge: Max(c.retention)},
			Ranges: []Range{{Segments: []Segment{{End: 1, SealTime: storage.Time(sealed), Tiered: true}}}},
		}
		before := NewPlan(in)
		in.Now++
		if len(before.Actions) > 0 || before.Next != in.Now || len(NewPlan(in).Actions) != 1 {
			t.Errorf("%+v: just before, the plan is %+v", c, before)
		}
	}
}
