package ledger

import (
	"slices"
	"testing"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
)

const day = 24 * time.Hour

// makeAncestry returns snapshots whose IDs count from 0 for the newest, and whose ages are their
// IDs times an interval.
func makeAncestry(now time.Time, count int, interval time.Duration) (all []Snapshot) {
	for i := range count {
		all = append(all, Snapshot{ID: int64(i), Created: now.Add(-time.Duration(i) * interval)})
	}
	return all
}

func TestMainBranchKeepsWhatItsSettingsSay(t *testing.T) {
	inv.Covers(t, "INV-I3")
	now := time.Unix(1_800_000_000, 0)
	for name, c := range map[string]struct {
		interval    time.Duration
		table, main Retention
		kept        int // of 200
	}{
		"the default age, from a snapshot's replacement": {interval: day, kept: 7},
		"the default count":                 {interval: time.Minute, kept: 100},
		"running queries":                   {interval: 6 * time.Second, kept: 152},
		"an age lifts the default count":    {interval: time.Minute, table: Retention{MaxAge: 30 * day}, kept: 200},
		"a minimum lifts the default count": {interval: time.Minute, table: Retention{MinCount: 2}, kept: 200},
		"the branch lifts it too":           {interval: time.Minute, main: Retention{MaxAge: day}, kept: 200},
		"the age of refs does not":          {interval: time.Minute, table: Retention{MaxRefAge: day}, kept: 100},
		"the table's age":                   {interval: day, table: Retention{MaxAge: 30 * day}, kept: 32},
		"the table's minimum":               {interval: day, table: Retention{MinCount: 50}, kept: 50},
		"the branch's longer age": {
			interval: day, table: Retention{MaxAge: day}, main: Retention{MaxAge: 30 * day}, kept: 32,
		},
		"the branch's shorter age": {
			interval: day, table: Retention{MaxAge: 30 * day}, main: Retention{MaxAge: day}, kept: 3,
		},
		"the branch's minimum": {
			interval: day, table: Retention{MinCount: 50}, main: Retention{MinCount: 20}, kept: 20,
		},
		"a single snapshot is not worth a commit": {interval: day, table: Retention{MinCount: 199}, kept: 200},
	} {
		all := makeAncestry(now, 200, c.interval)
		main := Ref{Name: "main", IsMain: true, Snapshots: all, Retention: c.main}
		got := History{Snapshots: all, Refs: []Ref{main}, Retention: c.table}.PlanExpiry(now)
		var want []int64
		for _, s := range all[c.kept:] {
			want = append(want, s.ID)
		}
		if !slices.Equal(got.Snapshots, want) || len(got.Refs) > 0 {
			t.Errorf("%s: got %+v, want the newest %d snapshots kept", name, got, c.kept)
		}
	}
}

func TestBranchesAndTagsKeepSnapshotsUntilTheyExpire(t *testing.T) {
	inv.Covers(t, "INV-I3")
	now := time.Unix(1_800_000_000, 0)
	all := makeAncestry(now, 14, day)
	young, old := Snapshot{ID: 20, Created: now.Add(-time.Hour)}, Snapshot{ID: 21, Created: now.Add(-2 * day)}
	got := History{
		Snapshots: append(slices.Clone(all[1:]), young, old), // the last two are in no branch
		Retention: Retention{MaxAge: day, MaxRefAge: 7 * day},
		Refs: []Ref{
			{Name: "main", IsMain: true, Snapshots: all[1:], Retention: Retention{MaxRefAge: time.Hour}},
			{Name: "branch", Snapshots: all[4:], Retention: Retention{MinCount: 2}},
			{Name: "young tag", Snapshots: all[7:8]},
			{Name: "old tag", Snapshots: all[8:9]},
			{Name: "old branch", Snapshots: all[9:], Retention: Retention{MinCount: 100}},
			{Name: "lasting tag", Snapshots: all[12:13], Retention: Retention{MaxRefAge: 365 * day}},
			{Name: "brief tag", Snapshots: all[1:2], Retention: Retention{MaxRefAge: time.Hour}},
		},
	}.PlanExpiry(now)
	want := Expiry{Snapshots: []int64{3, 6, 8, 9, 10, 11, 13, 21}, Refs: []string{"old tag", "old branch", "brief tag"}}
	if !slices.Equal(got.Snapshots, want.Snapshots) || !slices.Equal(got.Refs, want.Refs) {
		t.Errorf("got %+v, want %+v", got, want)
	}
}
