package gate

import (
	"regexp"
	"testing"

	"github.com/malachilog/malachi/internal/core/access"
)

func TestNoGrantThatCanDeleteIsSuggestedForARead(t *testing.T) {
	// GetAssignment is a step of consuming.
	isRead := regexp.MustCompile(`^GET |/pprof/|/(Get[^A]|GetAc|List|Describe|Plan|Preview|Fetch$|Read|Subscribe)`)
	checked := 0
	for route, r := range rules {
		if !isRead.MatchString(route) || r.onlyReads {
			continue
		}
		checked++
		if a := r.actions[0]; a != access.Read && a != access.Write && a != access.View {
			t.Errorf("a denial of %s suggests the grant %s", route, a)
		}
	}
	if checked < 20 {
		t.Errorf("only %d routes count as reads", checked)
	}
}
