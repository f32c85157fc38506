package report

import (
	"encoding/xml"
	"strings"
	"testing"
)

func TestSummaryIsMedianAndRange(t *testing.T) {
	for want, values := range map[string][]float64{
		"":                    nil,
		"7.00":                {7},
		"2.00 (1.00 to 9.00)": {9, 1, 2},
		"3.00 (1.00 to 9.00)": {4, 9, 1, 2},
	} {
		if got := summarize(values).String(); got != want {
			t.Errorf("%v: got %q, want %q", values, got, want)
		}
	}
}

func TestNumbersAreRounded(t *testing.T) {
	for v, want := range map[float64]string{
		0: "0", 0.0512: "0.051", 0.704: "0.70", 0.996: "0.996", 1.494: "1.49", 9.996: "10.0", 150.4: "150",
		999.6: "1,000", 331456: "331,000", 1234567: "1,230,000",
	} {
		if got := formatNumber(v); got != want {
			t.Errorf("%v: got %q, want %q", v, got, want)
		}
	}
}

func w2(round int, target string, megabytes float64) Run {
	return Run{Round: round, Workload: "w2", Target: target, Metrics: Metrics{Megabytes: megabytes}}
}

func TestRatiosPairRunsOfOneRound(t *testing.T) {
	later, failed := w2(1, Loop, 1), w2(4, Loop, 1)
	later.Started, failed.Error = "later", "a write failed"
	results := Results{
		w2(1, Malachi, 100), w2(2, Malachi, 200), w2(3, Malachi, 300), w2(4, Malachi, 400),
		w2(3, Loop, 400), w2(2, Loop, 800), w2(1, Loop, 125), later, failed,
	}
	want := summary{rounds: 3, median: 0.75, min: 0.25, max: 0.8}
	if got := results.ratio("w2", Malachi, Loop, Megabytes); got != want {
		t.Errorf("got %v, want %v", got, want)
	}
}

func TestGoalsAreJudgedByTheMedian(t *testing.T) {
	for _, c := range []struct {
		relation relation
		values   []float64
		want     string
	}{
		{atLeast, nil, "not measured"},
		{atLeast, []float64{1}, "met"},
		{atMost, []float64{1}, "met"},
		{above, []float64{1}, "**missed**"},
		{atLeast, []float64{0.999}, "**missed**"},
		{atMost, []float64{1.1, 1.2}, "**missed**"},
		{above, []float64{0.9, 1.1, 1.2}, "met, within the spread"},
		{atMost, []float64{0.9, 1.1, 1.2}, "**missed**, within the spread"},
	} {
		if got := (goal{relation: c.relation, limit: 1}).judge(summarize(c.values)); got != c.want {
			t.Errorf("%v %s 1: got %q, want %q", c.values, c.relation, got, c.want)
		}
	}
}

const lines = `{"round":1,"workload":"w2","target":"loop","metrics":{"mb_per_s":400}}
{"round":1,"workload":"w2","target":"malachi","metrics":{"mb_per_s":300}}
{"round":1,"workload":"w2","target":"malachi=a&b","metrics":{"mb_per_s":100}}

{"round":2,"workload":"w2","target":"malachi","metrics":{"mb_per_s":100}}
{"round":2,"workload":"w2","target":"loop","metrics":{"mb_per_s":400}}
{"round":2,"workload":"w2","target":"nats","metrics":{"mb_per_s":777},"error":"a | b\nc"}
`

func readLines(t *testing.T) Results {
	t.Helper()
	results, err := Read(strings.NewReader(lines))
	if err != nil {
		t.Fatal(err)
	}
	return results
}

func TestMarkdownShowsFiguresGoalsAndFailures(t *testing.T) {
	text := readLines(t).Markdown()
	for _, want := range []string{
		"| system | pipelined, MB/s |\n| --- | --- |\n| Malachi | 200 (100 to 300) |\n| Malachi a&b | 100 |\n" +
			"| bare loop | 400 (400 to 400) |\n",
		"| Malachi a&b | 3.00 |\n",
		"| pipelined | against the bare loop | 0.50 (0.25 to 0.75) | 2 | at least 0.7 | " +
			"**missed**, within the spread |\n",
		"| pipelined | against NATS without fsync |  | 0 | above 1 | not measured |\n",
		`| NATS, no fsync | pipelined | 2 | a \| b c |`,
	} {
		if !strings.Contains(text, want) {
			t.Errorf("%q is missing from:\n%s", want, text)
		}
	}
	if strings.Contains(text, "777") || strings.Contains(text, "### Idle") {
		t.Errorf("a failed run or an empty table is shown:\n%s", text)
	}
}

func TestChartBarsAreProportionalToMedians(t *testing.T) {
	text, err := readLines(t).Chart()
	if err != nil {
		t.Fatal(err)
	}
	var chart struct {
		Bars []struct {
			Width float64 `xml:"width,attr"`
		} `xml:"g>rect"`
		Spreads []struct{} `xml:"g>path"`
	}
	if err := xml.Unmarshal([]byte(text), &chart); err != nil {
		t.Fatal(err)
	}
	if b := chart.Bars; len(b) != 3 || b[0].Width != barWidth/2.0 || b[1].Width != barWidth/4.0 ||
		b[2].Width != barWidth || len(chart.Spreads) != 2 {
		t.Errorf("got %+v from:\n%s", chart, text)
	}
	if _, err := (Results{{Workload: "idle", Target: Malachi}}).Chart(); err == nil {
		t.Error("an empty chart was drawn")
	}
}

func TestReadRejectsOtherFiles(t *testing.T) {
	for text, want := range map[string]string{"": "no runs", lines + "{}": "line 8", "text": "line 1"} {
		if _, err := Read(strings.NewReader(text)); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%q: got %v, want %q", text, err, want)
		}
	}
}
