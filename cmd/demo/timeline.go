package main

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/malachilog/malachi/client"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

// barWidth is the length of burstRate in the terminal.
const barWidth = 14

// timeline measures which broker orders the writes of each range.
type timeline struct {
	client  *client.Client
	brokers []string // IDs
	began   time.Time
	samples []sample
	// By range ID, as of the last sample.
	ends      map[string]uint64
	primaries map[string]string
}

// sample describes the time since the previous one.
type sample struct {
	from, to time.Duration
	ranges   int
	loads    [][]load // by broker
}

// load is the write rate of a range, in records a second.
type load struct {
	rangeSeq uint32
	rate     float64
}

func newTimeline(ctx context.Context, c *client.Client) (*timeline, error) {
	status, err := c.Admin().GetClusterStatus(ctx, &v1.GetClusterStatusRequest{})
	if err != nil {
		return nil, err
	}
	t := &timeline{client: c, began: time.Now(), ends: map[string]uint64{}, primaries: map[string]string{}}
	for _, b := range status.GetBrokers() {
		t.brokers = append(t.brokers, b.GetId())
	}
	return t, nil
}

func (t *timeline) takeSample(ctx context.Context) (sample, error) {
	topic, err := t.client.Admin().DescribeTopic(ctx, &v1.DescribeTopicRequest{Name: burstTopic})
	if err != nil {
		return sample{}, err
	}
	s := sample{
		to: time.Since(t.began), ranges: int(topic.GetTopic().GetActiveRanges()), loads: make([][]load, len(t.brokers)),
	}
	if len(t.samples) > 0 {
		s.from = t.samples[len(t.samples)-1].to
	}
	segments, err := t.client.Admin().ListSegments(ctx, &v1.ListSegmentsRequest{Topic: burstTopic})
	if err != nil {
		return sample{}, err
	}
	for _, seg := range segments.GetSegments() {
		if seg.GetState() == v1.Segment_OPEN {
			t.primaries[seg.GetRange()] = seg.GetReplicas()[0]
		}
	}
	for _, r := range topic.GetRanges() {
		id, end := r.GetId(), max(r.GetCommittedEnd(), r.GetSealedEnd())
		if broker := slices.Index(t.brokers, t.primaries[id]); broker >= 0 && end > t.ends[id] {
			rate := float64(end-t.ends[id]) / (s.to - s.from).Seconds()
			s.loads[broker], t.ends[id] = append(s.loads[broker], load{r.GetSeq(), rate}), end
		}
	}
	t.samples = append(t.samples, s)
	return s, nil
}

func (s sample) isSpread() bool {
	return !slices.ContainsFunc(s.loads, func(of []load) bool { return len(of) == 0 })
}

func sumRates(loads []load) (rate float64) {
	for _, l := range loads {
		rate += l.rate
	}
	return rate
}

func (t *timeline) formatHeader() string {
	line := "TIME  RANGES"
	for i := range t.brokers {
		line += fmt.Sprintf("  %-*s", barWidth+6, fmt.Sprint("PRIMARY: BROKER ", i+1))
	}
	return strings.TrimRight(line, " ") + "\n"
}

func (s sample) format() string {
	line := fmt.Sprintf("%3.0fs  %-6d", s.to.Seconds(), s.ranges)
	for _, loads := range s.loads {
		rate := sumRates(loads)
		bar := strings.Repeat("█", min(barWidth, int(rate/burstRate*barWidth+0.5)))
		line += fmt.Sprintf("  %5.0f %-*s", rate, barWidth, bar)
	}
	return strings.TrimRight(line, " ") + "\n"
}
