package mirror

import (
	"math"
	"strings"
	"testing"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/group"
	"github.com/malachilog/malachi/internal/core/partition"
)

func TestReportsOfAllPartitionsFitInOneGroup(t *testing.T) {
	want := Report{
		SourceEnd: math.MaxInt64, CaughtUp: 4e18, Stop: v1.MirrorReport_RECORD_REFUSED, StopOffset: math.MaxInt64,
		IsFirstCopy: true, HasClamped: true, SettingsRead: 4e18,
	}
	g := &group.Group{Copied: true}
	for want.Partition = 0; want.Partition < partition.Max; want.Partition++ {
		g.Offsets = append(g.Offsets, want.ToOffset())
	}
	want.Partition = 0
	if got, ok := FindReport(g, 0); !ok || got != want || g.Offsets.Check() != nil {
		t.Errorf("got %+v, %v, want %+v", got, g.Offsets.Check(), want)
	}
	g.Copied = false
	if _, ok := FindReport(g, 7); ok {
		t.Error("a client's commit passes for a report")
	}
}

func TestReportKeepsWhatEarlierCopiersKnew(t *testing.T) {
	previous := Report{HasClamped: true, SettingsRead: 5}
	if got := (Report{IsFirstCopy: true, SettingsRead: 3}).After(previous, true); got != previous {
		t.Errorf("got %+v, want %+v", got, previous)
	}
}

func TestAcceptanceCoversOnlyAStopThatWasSeenAndReported(t *testing.T) {
	gapAt := func(offset int64) Report { return Report{Stop: v1.MirrorReport_GAP, StopOffset: offset} }
	lag := Report{Stop: v1.MirrorReport_TOMBSTONES_MISSED}
	for _, c := range []struct {
		seen, current Report
		want          Acceptance
	}{
		{gapAt(5), gapAt(9), Acceptance{Start: 5}},
		{gapAt(9), gapAt(5), Acceptance{Start: 5}},
		{gapAt(5), Report{}, Acceptance{}},
		{gapAt(5), lag, Acceptance{}},
		{lag, lag, Acceptance{LagTime: 7e6}},
	} {
		stored := Acceptance{}.Extend(c.seen, c.current, 7e6).ToOffset(2)
		if got := FindAcceptance(&group.Group{Copied: true, Checkpoint: group.Offsets{stored}}, 2); got != c.want {
			t.Errorf("%+v: got %+v", c, got)
		}
	}
}

func TestEveryStopIsExplained(t *testing.T) {
	for number, name := range v1.MirrorReport_Stop_name {
		text := ExplainStop("orders", 2, v1.MirrorReport_Stop(number), 50)
		if (text == "") != (number == 0) || strings.Contains(text, "%!") || strings.Contains(text, "newer copier") {
			t.Errorf("%s is explained as %q", name, text)
		}
	}
	if text := ExplainStop("orders", 2, v1.MirrorReport_RECORD_REFUSED, 50); !strings.HasSuffix(text, "orders/2@50") {
		t.Errorf("the advice is %q", text)
	}
}
