package tiering

import (
	"testing"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/storage"
)

func TestOnlyWhatWasDueWhenThePolicyWasKnownExpires(t *testing.T) {
	inv.Covers(t, "INV-B35")
	for name, p := range map[string]Policy{
		"age":  {RetentionAge: Max(time.Hour)},
		"size": {RetentionBytes: Max[uint64](100)},
	} {
		for known, start := range map[storage.Time]storage.Offset{2 * hour: 10, 3 * hour: 20, 4 * hour: 30} {
			p.KnownUntil = known
			check(t, name, one(p, 9*hour, sealed(4, nil)), Action{Kind: Advance, Range: rangeID(0), Start: start})
		}
		p.KnownUntil = hour
		plan := NewPlan(one(p, 9*hour, sealed(4, nil)))
		if want := 9*hour + storage.Time(KnownInterval); len(plan.Actions) > 0 || plan.Next != want {
			t.Errorf("%s: got %+v, want no action, and the next plan at %d", name, plan, want)
		}
	}
}
