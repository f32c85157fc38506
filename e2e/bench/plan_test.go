package main

import (
	"fmt"
	"strings"
	"testing"

	_ "github.com/malachilog/malachi/internal/testutil/testenv" // shared test set-up
)

func TestPlanInterleavesAndRotatesTargets(t *testing.T) {
	steps, err := parsePlan([]string{"w2,w1:malachi,loop", "w2:malachi=/builds/old@1"}, 2)
	if err != nil {
		t.Fatal(err)
	}
	var got []string
	for _, s := range steps {
		got = append(got, fmt.Sprint(s.round, " ", s.workload.Name, " ", s.system.name()))
	}
	const want = "1 w1 malachi, 1 w1 loop, 1 w2 malachi, 1 w2 loop, " +
		"2 w1 loop, 2 w1 malachi, 2 w2 loop, 2 w2 malachi=old, 2 w2 malachi"
	if got := strings.Join(got, ", "); got != want {
		t.Errorf("got  %s\nwant %s", got, want)
	}
}

func TestPlanErrorsNameTheFix(t *testing.T) {
	if _, err := parsePlan(strings.Fields(defaultPlan), 3); err != nil {
		t.Error(err)
	}
	for group, want := range map[string]string{
		"w1":                         "use WORKLOADS:TARGETS",
		"w9:malachi":                 "use one of w1",
		"w1:redis":                   "use one of malachi",
		"w1:malachi@0":               "positive number",
		"w1:nats=x":                  "take a build",
		"keyed:malachi":              "only malachi-kafka",
		"idle:loop":                  "w1 to w4",
		"w1:loop,loop@1":             "listed twice",
		"w1:malachi=a/x,malachi=b/x": "same file name",
	} {
		if _, err := parsePlan([]string{group}, 3); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%s: got %v, want %q", group, err, want)
		}
	}
}
