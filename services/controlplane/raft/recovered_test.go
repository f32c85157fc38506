package raft

import (
	"testing"

	"github.com/malachilog/malachi/e2e/inv"
)

func TestRecoveryOmitsOnlyLongerLogsOfTheOldHistory(t *testing.T) {
	inv.Covers(t, "INV-F4")
	r := Recovery{Term: 3, Entry: 50, Replica: 7}
	for name, c := range map[string]struct {
		log  Committed
		want bool
	}{
		"shorter":                {Committed{Term: 3, Entry: 49}, false},
		"equal":                  {Committed{Term: 3, Entry: 50}, false},
		"longer":                 {Committed{Term: 3, Entry: 51}, true},
		"of a later term":        {Committed{Term: 4, Entry: 48}, true},
		"started after recovery": {Committed{Term: 5, Entry: 90, InSnapshot: map[uint64]bool{7: true}}, false},
	} {
		if got := r.Omits(c.log); got != c.want {
			t.Errorf("%s: got %v, want %v", name, got, c.want)
		}
	}
}
