package mirror

import (
	"slices"
	"strings"
	"testing"

	"github.com/malachilog/malachi/cmd/malachi/internal/flags"
)

func TestStatusShowsLagAndStops(t *testing.T) {
	s := topicStatus{Topic: "t", Partitions: []partitionStatus{
		{End: new(int64(3)), SourceEnd: new(int64(10)), Stop: "GAP", StopText: "why"},
	}}
	s.sumLag()
	for format, want := range map[string]string{"table": "t/0 has stopped (GAP): why", "json": `"7"`} {
		var out strings.Builder
		err := showStatus(&out, format, []topicStatus{s}, nil)
		if err != nil || !strings.Contains(out.String(), want) {
			t.Errorf("%s: got %q, %v; want the text %q", format, out.String(), err, want)
		}
	}
}

func TestExclusionsWinInAnyOrder(t *testing.T) {
	for list, want := range map[string]string{"a*,!ab": "a", "!ab, a*": "a", "!a*": "b", "a,!a": "", "": "", "!": ""} {
		p := flags.ParsePatterns(list)
		got := slices.DeleteFunc([]string{"a", "ab", "b"}, func(name string) bool { return !p.Matches(name) })
		if strings.Join(got, " ") != want || len(p.ListLiterals()) > 0 {
			t.Errorf("%q selects %v, and names %v", list, got, p.ListLiterals())
		}
	}
}
