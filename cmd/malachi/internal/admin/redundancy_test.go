package admin

import (
	"fmt"
	"strings"
	"testing"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

func TestCanFailAdmitsAPauseBehindALaggingFollower(t *testing.T) {
	for lagging, want := range map[int64]bool{0: false, 8: true} {
		var out strings.Builder
		r := &v1.Redundancy{Brokers: []*v1.FailureImpact{{Name: "a", CanFail: true}}, LaggingSegments: lagging}
		redundancyTable(r, func(cells ...any) { fmt.Fprintln(&out, cells...) })
		if got := out.String(); !strings.Contains(got, "any one broker") ||
			strings.Contains(got, "would pause") != want {
			t.Errorf("with %d lagging segments: %s", lagging, got)
		}
	}
}
