package main

import (
	"bytes"
	"fmt"
	"time"
)

// The layout of the picture, in pixels. Each broker has a row, whose height stands for burstRate.
const (
	pictureWidth            = 760
	leftMargin, rightMargin = 84, 24
	topMargin, bottomMargin = 64, 36
	rowHeight, rowGap       = 60, 16
)

// rangeColors can be told apart with the common kinds of color blindness. The first range is gray.
var rangeColors = []string{"#8c959f", "#0072b2", "#e69f00", "#009e73", "#cc79a7", "#56b4e9", "#d55e00", "#f0e442"}

// picture is an SVG image of a timeline.
type picture struct {
	bytes.Buffer
	run *timeline
}

// draw has its own background, so that it is readable in a dark theme.
func (t *timeline) draw() []byte {
	p := &picture{run: t}
	height := p.findBaseline(len(t.brokers)-1) + bottomMargin
	fmt.Fprintf(p, `<svg xmlns="http://www.w3.org/2000/svg" width="%d" height="%.0f" viewBox="0 0 %[1]d %.0[2]f" `+
		`font-family="sans-serif" font-size="13" fill="#24292f">`+"\n", pictureWidth, height)
	p.drawBox(0, 0, pictureWidth, height, "#fff")
	p.drawText(16, 26, "start", fmt.Sprintf(
		"A burst of %d records a second, by the broker that orders them. Each color is a range.", burstRate))
	for broker := range t.brokers {
		p.drawRow(broker)
	}
	p.drawTimes(height - bottomMargin)
	p.WriteString("</svg>\n")
	return p.Bytes()
}

func (p *picture) drawRow(broker int) {
	baseline := p.findBaseline(broker)
	p.drawText(16, baseline-rowHeight/2+4, "start", fmt.Sprint("broker ", broker+1))
	p.drawBox(leftMargin, baseline-rowHeight, pictureWidth-leftMargin-rightMargin, rowHeight, "#f6f8fa")
	for _, s := range p.run.samples {
		top := baseline
		for _, l := range s.loads[broker] {
			height := l.rate / burstRate * rowHeight
			top -= height
			p.drawBox(p.findX(s.from), top, p.findX(s.to)-p.findX(s.from)-1, height, p.findColor(l.rangeSeq))
		}
	}
}

// drawTimes draws the time axis, and marks each split.
func (p *picture) drawTimes(bottom float64) {
	for at := time.Duration(0); p.findX(at) <= pictureWidth-rightMargin; at += 15 * time.Second {
		p.drawText(p.findX(at), bottom+20, "middle", fmt.Sprintf("%.0f s", at.Seconds()))
	}
	ranges := 1
	for _, s := range p.run.samples {
		if s.ranges != ranges {
			p.drawBox(p.findX(s.from)-1, topMargin-24, 1, bottom-topMargin+24, "#24292f")
			p.drawText(p.findX(s.from)-8, topMargin-12, "end", fmt.Sprintf("the topic splits into %d ranges", s.ranges))
			ranges = s.ranges
		}
	}
}

func (p *picture) findBaseline(broker int) float64 {
	return float64(topMargin + rowHeight + broker*(rowHeight+rowGap))
}

func (p *picture) findX(at time.Duration) float64 {
	end := p.run.samples[len(p.run.samples)-1].to
	return leftMargin + (pictureWidth-leftMargin-rightMargin)*at.Seconds()/end.Seconds()
}

func (p *picture) findColor(rangeSeq uint32) string {
	if rangeSeq == 0 {
		return rangeColors[0]
	}
	return rangeColors[1+int(rangeSeq)%(len(rangeColors)-1)]
}

func (p *picture) drawBox(x, y, width, height float64, color string) {
	fmt.Fprintf(p, `<rect x="%.1f" y="%.1f" width="%.1f" height="%.1f" fill="%s"/>`+"\n", x, y, width, height, color)
}

func (p *picture) drawText(x, y float64, anchor, text string) {
	fmt.Fprintf(p, `<text x="%.0f" y="%.0f" text-anchor="%s">%s</text>`+"\n", x, y, anchor, text)
}
