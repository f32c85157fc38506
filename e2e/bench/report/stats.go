package report

import (
	"cmp"
	"fmt"
	"math"
	"slices"
	"strconv"
	"strings"

	"github.com/malachilog/malachi/internal/load"
)

// summary describes a figure over rounds. Without any, it is zero.
type summary struct {
	rounds           int
	median, min, max float64
}

func summarize(values []float64) summary {
	if len(values) == 0 {
		return summary{}
	}
	return summary{len(values), load.Median(values), slices.Min(values), slices.Max(values)}
}

// String omits the spread of a single round.
func (s summary) String() string {
	switch s.rounds {
	case 0:
		return ""
	case 1:
		return formatNumber(s.median)
	}
	return fmt.Sprintf("%s (%s to %s)", formatNumber(s.median), formatNumber(s.min), formatNumber(s.max))
}

// formatNumber rounds to three significant digits, or two below 1, and groups thousands.
func formatNumber(v float64) string {
	if v == 0 {
		return "0"
	}
	digits := 3
	if math.Abs(v) < 0.995 {
		digits = 2
	}
	v, _ = strconv.ParseFloat(strconv.FormatFloat(v, 'e', digits-1, 64), 64)
	decimals := max(0, digits-1-int(math.Floor(math.Log10(math.Abs(v)))))
	text := strconv.FormatFloat(v, 'f', decimals, 64)
	for i := len(text) - 3; v >= 1000 && i > 0; i -= 3 {
		text = text[:i] + "," + text[i:]
	}
	return text
}

func (r Run) value(workload, target, metric string) (float64, bool) {
	v, found := r.Metrics[metric]
	return v, found && r.Error == "" && r.Workload == workload && r.Target == target
}

func (rs Results) figure(workload, target, metric string) summary {
	var values []float64
	for _, r := range rs {
		if v, ok := r.value(workload, target, metric); ok {
			values = append(values, v)
		}
	}
	return summarize(values)
}

// ratio divides the target's figure by that of base within each round that has both.
func (rs Results) ratio(workload, target, base, metric string) summary {
	return rs.ratioAcross(workload, target, workload, base, metric)
}

// ratioAcross is ratio with a base that ran another workload.
func (rs Results) ratioAcross(workload, target, baseWorkload, base, metric string) summary {
	var ratios []float64
	for _, r := range rs {
		v, ok := r.value(workload, target, metric)
		if !ok {
			continue
		}
		for _, b := range rs {
			d, ok := b.value(baseWorkload, base, metric)
			if ok && d != 0 && b.Started == r.Started && b.Round == r.Round {
				ratios = append(ratios, v/d)
			}
		}
	}
	return summarize(ratios)
}

// targets returns the targets that have runs, in the order of Targets.
func (rs Results) targets() []string {
	var all []string
	for _, r := range rs {
		all = append(all, r.Target)
	}
	rank := func(target string) int {
		kind, _, _ := strings.Cut(target, "=")
		return slices.Index(Targets(), kind)
	}
	slices.SortFunc(all, func(a, b string) int { return cmp.Or(rank(a)-rank(b), cmp.Compare(a, b)) })
	return slices.Compact(all)
}
