package report

import (
	"errors"
	"fmt"
	"html"
	"slices"
	"strings"
)

// The chart's dimensions, in pixels.
const (
	margin      = 20
	panelWidth  = 430
	labelWidth  = 185
	barWidth    = 170 // of the largest value
	rowHeight   = 22
	titleHeight = 46
	panelGap    = 18
	footHeight  = 50
)

// The chart has its own background, so it is legible even if the page's theme is not the browser's.
const chartStyle = `<style>
svg { --page: #fff; --text: #1f2328; --muted: #59636e; --line: #d1d9e0;
  --own: #0969da; --variant: #8cbcf5; --fsync: #6e7781; --nofsync: #e09b3d; --loop: #c4ccd4 }
@media (prefers-color-scheme: dark) { svg { --page: #0d1117; --text: #f0f6fc; --muted: #9198a1; --line: #3d444d;
  --own: #4493f8; --variant: #2a5a9c; --fsync: #848d97; --nofsync: #c98628; --loop: #454c55 } }
text { font: 12px system-ui, "Segoe UI", Helvetica, Arial, sans-serif; fill: var(--text) }
.title { font-size: 14px; font-weight: 600 } .strong { font-weight: 600 } .note { fill: var(--muted) }
.page { fill: var(--page); stroke: var(--line) } .spread { stroke: var(--text); fill: none }
.own { fill: var(--own) } .variant { fill: var(--variant) } .fsync { fill: var(--fsync) }
.nofsync { fill: var(--nofsync) } .loop { fill: var(--loop) }
</style>
`

type panel struct {
	title, unit string
	bars        []bar
}

type bar struct {
	target string
	summary
}

func (rs Results) panels() (all []panel) {
	for _, l := range writeLoads() {
		p := panel{title: l.title, unit: l.unit + ", higher is better"}
		if l.metric == P50 {
			p.unit = l.unit + ", lower is better"
		}
		for _, target := range rs.targets() {
			if s := rs.figure(l.workload, target, l.metric); s.rounds > 0 && s.max > 0 {
				p.bars = append(p.bars, bar{target, s})
			}
		}
		if len(p.bars) > 0 {
			all = append(all, p)
		}
	}
	return all
}

func barClass(target string) string {
	switch target {
	case Malachi:
		return "own"
	case KafkaFsync, NATSFsync:
		return "fsync"
	case Kafka, NATS:
		return "nofsync"
	case Loop:
		return "loop"
	}
	return "variant"
}

// draw scales the bars from zero to the panel's largest value.
func (p panel) draw(w *strings.Builder, left, top int) {
	fmt.Fprintf(w, `<g transform="translate(%d %d)">`+"\n", left, top)
	fmt.Fprintf(w, `<text class="title" y="14">%s</text><text class="note" y="32">%s</text>`+"\n", p.title, p.unit)
	var largest float64
	for _, b := range p.bars {
		largest = max(largest, b.max)
	}
	x := func(v float64) float64 { return labelWidth + barWidth*v/largest }
	for i, b := range p.bars {
		y, weight := titleHeight+i*rowHeight, ""
		if b.target == Malachi {
			weight = ` class="strong"`
		}
		fmt.Fprintf(w, `<text%s x="%d" y="%d" text-anchor="end">%s</text>`,
			weight, labelWidth-8, y+12, html.EscapeString(describeTarget(b.target)))
		fmt.Fprintf(w, `<rect class="%s" x="%d" y="%d" width="%.1f" height="16" rx="2"/>`,
			barClass(b.target), labelWidth, y, x(b.median)-labelWidth)
		if b.rounds > 1 {
			fmt.Fprintf(w, `<path class="spread" d="M%.1f %dv8m0 -4H%.1fm0 -4v8"/>`, x(b.min), y+4, x(b.max))
		}
		fmt.Fprintf(w, `<text%s x="%.1f" y="%d">%s</text>`+"\n", weight, x(b.max)+6, y+12, formatNumber(b.median))
	}
	w.WriteString("</g>\n")
}

// Chart returns an SVG image of the plain write workloads.
func (rs Results) Chart() (string, error) {
	panels := rs.panels()
	if len(panels) == 0 {
		return "", errors.New("there is nothing to chart: run one of w1 to w4")
	}
	var body strings.Builder
	top := margin
	for pair := range slices.Chunk(panels, 2) {
		rows := 0
		for i, p := range pair {
			p.draw(&body, margin+i*panelWidth, top)
			rows = max(rows, len(p.bars))
		}
		top += titleHeight + rows*rowHeight + panelGap
	}
	width, height := 2*margin+2*panelWidth, top+footHeight
	return fmt.Sprintf(
		`<svg xmlns="http://www.w3.org/2000/svg" width="%d" height="%d" viewBox="0 0 %[1]d %[2]d" role="img">
<title>Write latency and throughput with three replicas</title>
%s<rect class="page" x="0.5" y="0.5" width="%d" height="%d" rx="6"/>
%s<text class="note" x="%d" y="%d">%s</text>
<text class="note" x="%[7]d" y="%[10]d">%s</text>
</svg>
`,
		width,
		height,
		chartStyle,
		width-1,
		height-1,
		&body,
		margin,
		top+12,
		"Three replicas on one machine. Systems in orange acknowledge without fsync; all others fsync first.",
		top+30,
		"Bars are medians. Lines span the minimum to the maximum; a bar without a line is a single run.",
	), nil
}
