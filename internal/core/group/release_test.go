package group

import "testing"

func TestRangeIsReleasedAloneAfterASplitButNotBeforeAMerge(t *testing.T) {
	w := newWorld(nil)
	w.calm = true
	w.log.split(w.log.ranges[0])
	w.join("")
	w.join("")
	expect := func(when string, want bool) {
		t.Helper()
		if got := CanRelease(w.record, w.members[0].id, w.log); got != want {
			t.Errorf("%s: CanRelease is %v", when, got)
		}
	}
	w.log.split(w.log.ranges[2])
	expect("after a split", true)
	w.log.merge(w.log.ranges[3])
	expect("after the halves have merged again", true)
	w.log.merge(w.log.ranges[1])
	expect("after a merge with the range that stays", false)
}
