package mirror

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/flags"
	"github.com/malachilog/malachi/cmd/malachi/internal/session"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/mirror"
	"github.com/malachilog/malachi/internal/core/mirror/copier"
	"github.com/malachilog/malachi/internal/each"
	"github.com/malachilog/malachi/services/host/machine"
	"github.com/malachilog/malachi/services/kafka/source"
)

// These types are the JSON output. As in the API, 64-bit numbers are strings, and what is unknown
// is left out.
type (
	statusOutput struct {
		Mirrors         []topicStatus `json:"mirrors"`
		Findings        []finding     `json:"findings,omitempty"`
		NoObstacleFound *bool         `json:"noObstacleFound,omitempty"`
	}
	topicStatus struct {
		Topic            string            `json:"topic"`
		State            string            `json:"state"`
		SourceCluster    string            `json:"sourceCluster"`
		Lag              *int64            `json:"lag,omitempty,string"`
		LagSeconds       *float64          `json:"lagSeconds,omitempty"`
		ReportAgeSeconds *float64          `json:"reportAgeSeconds,omitempty"`
		Partitions       []partitionStatus `json:"partitions"`
		MovedGroups      []string          `json:"movedGroups"`
		Groups           []groupStatus     `json:"groups,omitempty"`
		Problems         []string          `json:"problems,omitempty"`
	}
	partitionStatus struct {
		Partition int32           `json:"partition"`
		Start     int64           `json:"startOffset,string"`
		End       *int64          `json:"endOffset,omitempty,string"`
		SourceEnd *int64          `json:"sourceEndOffset,omitempty,string"`
		CopiedEnd *int64          `json:"copiedEndOffset,omitempty,string"`
		Stop      string          `json:"stop,omitempty"`
		StopText  string          `json:"stopText,omitempty"`
		Compared  *comparedStatus `json:"compared,omitempty"`
	}
	comparedStatus struct {
		Equal           int64  `json:"equal,string"`
		Removed         int64  `json:"removed,string"`
		Unverified      int64  `json:"unverified,string"`
		Different       int64  `json:"different,string"`
		FirstDifference *int64 `json:"firstDifference,omitempty,string"`
	}
	groupStatus struct {
		Group        string `json:"group"`
		Partition    int32  `json:"partition"`
		SourceOffset int64  `json:"sourceOffset,string"`
		Offset       *int64 `json:"offset,omitempty,string"`
	}
)

func newStatus(std terminal.Streams, network machine.Network) *cobra.Command {
	var f sourceFlags
	var compares bool
	cmd := &cobra.Command{
		Use: "status [TOPIC...]", Short: "Show the lag of mirrors, and why partitions have stopped",
		Long: `Show mirrors as their copier last reported them. With --from, also list the
obstacles to turning the source off: topics that are not copied, lag, settings
that differ, groups that still run in the source, and records that it has
received since a promotion. Without names or --topics, all topics of the source
count.

--compare reads all records that both sides should have. It allows for those
that retention or compaction has removed. It exits with 8 if any differ, if a
partition has stopped, or if a schema or a topic in --topics is not copied.`,
		Example:           "  malachi mirror status\n  malachi mirror status orders --from kafka.properties --compare",
		ValidArgsFunction: session.CompleteTopic,
	}
	f.addAssessed(cmd)
	cmd.Flags().BoolVar(&compares, "compare", false, "compare the records of both sides")
	output := flags.MessageOutput(cmd)
	cmd.RunE = func(cmd *cobra.Command, names []string) error {
		if f.from == "" && compares {
			return exit.Usage("--compare reads the source: name it with --from FILE")
		}
		c, err := f.open(cmd, network, names...)
		if err != nil {
			return err
		}
		defer c.close()
		mirrors, err := c.findMirrors(cmd.Context(), names)
		if err != nil {
			return err
		}
		all := make([]topicStatus, len(mirrors))
		for i, m := range mirrors {
			all[i] = summarize(m)
		}
		var assessed *assessment
		if c.source != nil {
			assessed, err = c.addSource(cmd.Context(), mirrors, all, compares)
		}
		return cmp.Or(showStatus(std.Out, output.Value, all, assessed), err)
	}
	return cmd
}

func summarize(m *v1.Mirror) topicStatus {
	t := topicStatus{
		Topic: m.GetTopic(), State: m.GetOrigin().GetState().String(), SourceCluster: m.GetOrigin().GetSourceCluster(),
		MovedGroups: []string{},
	}
	if !isPromoted(m) { // afterwards, every group is expected to commit here
		t.MovedGroups = append(t.MovedGroups, m.GetMovedGroups()...)
	}
	if m.GetReportAge() != nil {
		t.ReportAgeSeconds = new(m.GetReportAge().AsDuration().Seconds())
	}
	var lag time.Duration
	for _, p := range m.GetPartitions() {
		s := partitionStatus{Partition: p.GetPartition(), Start: p.GetStartOffset(), End: p.EndOffset}
		if ends := m.GetCopiedEndOffsets(); len(ends) > 0 {
			s.CopiedEnd = &ends[s.Partition]
		}
		report := p.GetReport()
		lag = max(lag, cmp.Or(report.GetLag(), m.GetAge()).AsDuration())
		if report != nil {
			s.SourceEnd = new(report.GetSourceEndOffset())
		}
		if report.GetStop() != copier.Running {
			s.Stop, s.StopText = report.GetStop().String(), report.GetStopText()
		}
		t.Partitions = append(t.Partitions, s)
	}
	if m.GetOrigin().GetState() == v1.TopicMirror_COPYING {
		t.LagSeconds = new(lag.Seconds())
		t.sumLag()
	}
	return t
}

func (t *topicStatus) sumLag() {
	t.Lag = new(int64)
	for _, p := range t.Partitions {
		if p.End == nil || p.SourceEnd == nil {
			t.Lag = nil
			return
		}
		*t.Lag += max(*p.SourceEnd-*p.End, 0)
	}
}

// addSource adds what the source says now. It goes on after an error, and returns one of them.
func (c *clusters) addSource(
	ctx context.Context, mirrors []*v1.Mirror, all []topicStatus, compares bool,
) (*assessment, error) {
	c.mayRetry.Store(compares) // a plain status shows an outage instead of waiting for its end
	a, err := assessor{clusters: c}.assess(ctx, mirrors)
	if err != nil {
		return nil, err
	}
	failure := a.err
	if compares {
		failure = errors.Join(failure, c.compareTopics(ctx, a, all))
	}
	for i := range all {
		all[i].addAssessed(a.topics[i])
	}
	return a, failure
}

// compareTopics also fails for the records that it cannot compare, because they are not copied.
func (c *clusters) compareTopics(ctx context.Context, a *assessment, all []topicStatus) (failure error) {
	compared := &progress{w: c.log.w, shownAt: time.Now()}
	for i, t := range a.topics[:len(all)] {
		switch {
		case t.isComparable():
			err := c.compareTopic(ctx, t.mirror, &all[i], t.settings, t.bounds, compared)
			a.fail(&t.findings, err)
			failure = errors.Join(failure, err)
		case t.mirror.GetOrigin().GetState() != v1.TopicMirror_COPYING:
			t.add(kindUnchecked, "not compared, because it is no longer copied")
		default:
			failure = cmp.Or(failure, checkIdentity(c.described.Load(), t.mirror))
		}
	}
	if slices.ContainsFunc(a.listFindings(), func(f finding) bool { return f.kind.failsComparison }) {
		return errors.Join(failure, fmt.Errorf("the copy is incomplete: see the obstacles: %w", exit.ErrCheck))
	}
	return failure
}

func (t *topicStatus) addAssessed(assessed *assessedTopic) {
	t.Groups = assessed.groups
	for _, f := range assessed.list {
		if f.kind.isProblem {
			t.Problems = append(t.Problems, f.Text)
		}
	}
	for number, b := range assessed.bounds[:min(len(assessed.bounds), len(t.Partitions))] {
		t.Partitions[number].SourceEnd = nil
		if b.Err == nil {
			t.Partitions[number].SourceEnd = &b.High
		}
	}
	if isPromoted(assessed.mirror) {
		return
	}
	t.sumLag()
	if len(assessed.bounds) == len(t.Partitions) && t.isCaughtUp() {
		t.LagSeconds = new(0.0) // the copier's report of an idle partition can be 30 seconds old
	}
}

func (t *topicStatus) isCaughtUp() bool {
	hasStopped := slices.ContainsFunc(t.Partitions, func(p partitionStatus) bool { return p.Stop != "" })
	return !hasStopped && t.Lag != nil && *t.Lag == 0
}

// checkIdentity fails unless the source has the mirror's topic, with all its partitions.
func checkIdentity(cluster *source.Cluster, m *v1.Mirror) error {
	identity, isKnown := cluster.Identify(m.GetTopic())
	if !isKnown {
		return cluster.Topics[m.GetTopic()].Err
	}
	last := int32(len(m.GetPartitions()) - 1)
	if isPromoted(m) { // it can have added partitions of its own
		last = 0
	}
	if stop := copier.Identify(m.GetOrigin(), identity, last); stop != copier.Running {
		return refuse("topic %s: %s", m.GetTopic(), mirror.ExplainStop(m.GetTopic(), 0, stop, 0))
	}
	return nil
}

func (c *clusters) compareTopic(
	ctx context.Context, m *v1.Mirror, t *topicStatus, settings source.Configs, bounds []source.Bounds,
	compared *progress,
) error {
	compaction, err := session.Call(ctx, c.here, "list the erasures", c.here.Compaction().GetCompaction,
		&v1.GetCompactionRequest{Topic: m.GetTopic()})
	if err != nil {
		return err
	}
	removed := removals{hasErasures: len(compaction.GetErasures()) > 0}
	removed.isCompacted, _ = findCompaction(settings)
	deletedEarly := listDeletedEarly(m, settings, bounds)
	spans, offsets := make([]copier.Span, len(bounds)), int64(0)
	for i, listed := range m.GetPartitions() {
		spans[i].From = max(listed.GetStartOffset(), bounds[i].Start)
		spans[i].To = min(listed.GetEndOffset(), bounds[i].Stable)
		offsets += max(spans[i].To-spans[i].From, 0)
	}
	compared.begin(t.Topic, offsets)
	errs := make([]error, len(t.Partitions))
	each.Run(len(errs), source.MaxConverters, func(i int) {
		p, b, at := &t.Partitions[i], bounds[i], place{t.Topic, int32(i)}
		if b.Err != nil || p.End == nil {
			errs[i] = cmp.Or(b.Err, fmt.Errorf("partition %s is not compared: its primary does not respond", at))
			return
		}
		result, err := compare(ctx, partitionSides{c, m, at, compared}, spans[i], removed)
		if err != nil {
			errs[i] = fmt.Errorf("compare partition %s: %w", at, err)
			return
		}
		p.Compared = &comparedStatus{result.equal, result.removed, result.unverified, result.different, nil}
		switch {
		case result.different > 0:
			p.Compared.FirstDifference = &result.first
			errs[i] = fmt.Errorf("partition %s differs from its source at offset %d: %w", at, result.first,
				exit.ErrCheck)
		case *p.End > b.High:
			errs[i] = fmt.Errorf("partition %s ends past its source: %w", at, exit.ErrCheck)
		case slices.Contains(deletedEarly, i):
			errs[i] = fmt.Errorf("partition %s lacks the offsets %d to %d, which its source keeps: %w", at, b.Start,
				p.Start-1, exit.ErrCheck)
		}
	})
	// A difference decides the exit code, even if another partition could not be read.
	if i := slices.IndexFunc(errs, func(err error) bool { return errors.Is(err, exit.ErrCheck) }); i >= 0 {
		return errs[i]
	}
	return cmp.Or(errs...)
}

func formatOffset(n *int64) string {
	if n == nil {
		return ""
	}
	return fmt.Sprint(*n)
}

func formatSeconds(seconds *float64, suffix string) string {
	if seconds == nil {
		return ""
	}
	return time.Duration(*seconds*float64(time.Second)).Round(time.Second).String() + suffix
}

// showStatus takes a nil assessment without --from.
func showStatus(w io.Writer, format string, all []topicStatus, a *assessment) error {
	if format != "table" {
		out := statusOutput{Mirrors: all}
		if a != nil {
			out.Findings, out.NoObstacleFound = a.listFindings(), new(a.hasFoundNoObstacle())
		}
		text, err := json.Marshal(out)
		if err != nil {
			return err
		}
		return terminal.ShowJSON(w, format, text)
	}
	rows := [][]any{{"TOPIC", "STATE", "PARTITIONS", "STOPPED", "LAG", "LAG TIME", "LAST REPORT"}}
	groups := [][]any{{}, {"TOPIC", "GROUP", "PARTITION", "SOURCE OFFSET", "OFFSET HERE"}}
	var notes []string
	for _, t := range all {
		stopped := 0
		for _, p := range t.Partitions {
			if p.Stop != "" {
				stopped++
				notes = append(notes, describeStop(t.Topic, p.Partition, p.Stop, p.StopText))
			}
		}
		rows = append(rows, []any{t.Topic, strings.ToLower(t.State), len(t.Partitions), stopped, formatOffset(t.Lag),
			formatSeconds(t.LagSeconds, ""), formatSeconds(t.ReportAgeSeconds, " ago")})
		for _, g := range t.Groups {
			groups = append(groups, []any{t.Topic, g.Group, g.Partition, g.SourceOffset, formatOffset(g.Offset)})
		}
		notes = append(notes, t.listNotes()...)
	}
	if a != nil {
		for _, t := range a.topics[len(all):] {
			rows = append(rows, []any{t.name, "not copied", len(t.bounds), "", "", "", ""})
		}
		isFinding := map[string]bool{}
		for _, f := range a.listFindings() {
			isFinding[f.Text] = true
		}
		notes = append(slices.DeleteFunc(notes, func(note string) bool { return isFinding[note] }), a.format()...)
	}
	if len(groups) > 2 {
		rows = append(rows, groups...)
	}
	return showRows(w, rows, notes)
}

func (t topicStatus) listNotes() (notes []string) {
	if len(t.MovedGroups) > 0 {
		notes = append(notes, fmt.Sprintf("%s: these groups have committed here, so their offsets are not copied: %s",
			t.Topic, strings.Join(t.MovedGroups, ", ")))
	}
	var sum comparedStatus
	compared := 0
	for _, p := range t.Partitions {
		if c := p.Compared; c != nil {
			compared++
			sum.Equal, sum.Removed = sum.Equal+c.Equal, sum.Removed+c.Removed
			sum.Unverified, sum.Different = sum.Unverified+c.Unverified, sum.Different+c.Different
			if c.FirstDifference != nil {
				notes = append(notes, fmt.Sprintf("%s/%d first differs at offset %d", t.Topic, p.Partition,
					*c.FirstDifference))
			}
		}
	}
	if compared > 0 {
		notes = append(notes, fmt.Sprintf("%s: compared %s: %d equal, %d different, %d compacted on one side", t.Topic,
			terminal.Count(compared, "partition"), sum.Equal, sum.Different, sum.Removed))
	}
	if sum.Unverified > 0 {
		notes = append(notes, fmt.Sprintf("%s: only one side has %s, which later ones may have replaced: "+
			"compare again without lag, unless keys were erased in the mirror", t.Topic, terminal.Count(sum.Unverified, "record")))
	}
	return notes
}
