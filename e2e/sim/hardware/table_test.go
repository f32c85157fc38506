package hardware

import (
	"encoding/json"
	"flag"
	"fmt"
	"maps"
	"math"
	"os"
	"os/exec"
	"regexp"
	"slices"
	"strings"
	"testing"
)

var (
	rowsFlag  = flag.String("model.rows", "", "regular expression for the rows to measure")
	setFlag   = flag.String("model.set", "", "NAME=VALUE words that change the rows' settings")
	childFlag = flag.String("model.child", "", "settings of the one measurement of this process")
)

const tableFormat = "%-22s %-22s %9s %7s %7s %s\n"

// figures are the results of a measurement, by name and unit.
type figures map[string]float64

// TestTable prints the table. A missed target does not fail it.
func TestTable(t *testing.T) {
	if *rowsFlag == "" {
		t.Skip("run make bench-model")
	}
	pattern, err := regexp.Compile(*rowsFlag)
	if err != nil {
		t.Fatal(err)
	}
	selected := slices.DeleteFunc(slices.Clone(rows), func(r row) bool { return !pattern.MatchString(r.name) })
	if len(selected) == 0 {
		t.Fatalf("no row of rows_test.go matches %q", pattern)
	}
	fmt.Println("Simulated hardware in virtual time, with free CPU time. Limits are physical.")
	fmt.Printf(tableFormat, "ROW", "FIGURE", "SIMULATED", "LIMIT", "TARGET", "")
	done := measurements{}
	for _, r := range selected {
		t.Run(r.name, func(t *testing.T) { printRow(t, r, done) })
	}
}

func printRow(t *testing.T, r row, done measurements) {
	text := r.settings + " " + *setFlag
	rest := maps.Clone(done.measure(t, text))
	for _, g := range r.goals {
		got, ok := rest[g.figure]
		if !ok {
			t.Fatalf("%q was not measured", g.figure)
		}
		delete(rest, g.figure)
		if g.peer != "" {
			g.target = done.measure(t, text+" "+g.peer)[g.figure]
		}
		fmt.Printf(tableFormat, r.name, g.figure, fmt.Sprint(round(got)), formatBound(g.limit), formatBound(g.target),
			g.judge(got))
	}
	if *setFlag != "" {
		for _, name := range slices.Sorted(maps.Keys(rest)) {
			fmt.Printf(tableFormat, "", name, fmt.Sprint(round(rest[name])), "", "", "")
		}
	}
}

func (g goal) judge(got float64) string {
	margin := round(g.target) - round(got)
	if strings.HasSuffix(g.figure, "MB/s") {
		margin = -margin
	}
	switch {
	case g.target == 0:
		return ""
	case margin < 0:
		return "MISSED"
	}
	return "met"
}

func round(v float64) float64 {
	if v >= 100 {
		return math.Round(v)
	}
	return math.Round(v*10) / 10
}

func formatBound(v float64) string {
	if v == 0 {
		return "-"
	}
	return fmt.Sprint(round(v))
}

// measurements lets rows share results.
type measurements map[settings]figures

// measure uses a child process, whose exit is much cheaper than the shutdown of a loaded world.
func (m measurements) measure(t *testing.T, text string) figures {
	s, err := parseSettings(text)
	if err != nil {
		t.Fatal(err)
	}
	if m[s] != nil {
		return m[s]
	}
	child := exec.CommandContext(t.Context(), os.Args[0], "-test.run=^TestChild$", "-test.timeout=15m",
		"-test.cpu=1", "-model.child="+text)
	child.Env = append(os.Environ(), "GOMAXPROCS=1", "GOGC=200", "GOMEMLIMIT=6GiB")
	child.Stderr = os.Stderr
	var got figures
	out, err := child.Output()
	if err == nil {
		err = json.Unmarshal(out, &got)
	}
	if err != nil {
		t.Fatalf("measure %s: %v\n%s", text, err, out)
	}
	got["real CPU s"] = (child.ProcessState.UserTime() + child.ProcessState.SystemTime()).Seconds()
	m[s] = got
	return got
}

func TestRowsHaveValidSettings(t *testing.T) {
	for _, r := range rows {
		for _, g := range r.goals {
			if _, err := parseSettings(r.settings + " " + g.peer); err != nil {
				t.Errorf("%s: got %v, want no error", r.name, err)
			}
		}
	}
}
