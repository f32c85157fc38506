package mirror

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/flags"
	"github.com/malachilog/malachi/cmd/malachi/internal/session"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/group"
	"github.com/malachilog/malachi/internal/core/mirror"
	"github.com/malachilog/malachi/internal/core/mirror/copier"
	"github.com/malachilog/malachi/internal/each"
	"github.com/malachilog/malachi/services/host/machine"
	"github.com/malachilog/malachi/services/kafka/source"
)

// These types are the JSON output. As in the API, 64-bit numbers are strings, and what is unknown
// is left out.
type (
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
		Long: `Show mirrors as their copier last reported them. With --from, also read the
source's ends, the offsets of its groups on both sides, and the settings that
differ. It then also names the groups that the source hides or no longer has,
and the records that the source of a promoted topic has beyond the copy.

--compare reads all records that both sides should have, and exits with 8 if any
differ. It allows for those that retention or compaction has removed.`,
		Example:           "  malachi mirror status\n  malachi mirror status orders --from kafka.properties --compare",
		ValidArgsFunction: session.CompleteTopic,
	}
	f.add(cmd)
	cmd.Flags().BoolVar(&compares, "compare", false, "compare the records of both sides")
	output := flags.MessageOutput(cmd)
	cmd.RunE = func(cmd *cobra.Command, names []string) error {
		if f.from == "" && (compares || cmd.Flags().Changed("groups")) {
			return exit.Usage("--compare and --groups read the source: name it with --from FILE")
		}
		c, err := f.open(cmd, network)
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
		if c.source != nil {
			err = c.addSource(cmd.Context(), mirrors, all, compares)
		}
		return cmp.Or(showStatus(std.Out, output.Value, all), err)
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
func (c *clusters) addSource(ctx context.Context, mirrors []*v1.Mirror, all []topicStatus, compares bool) error {
	patience := session.CallTimeout
	if compares { // a plain status shows an outage instead of waiting for its end
		patience = retryPatience
		c.mayRetry.Store(true)
	}
	compared := &progress{w: c.log.w, shownAt: time.Now()}
	names := listNames(mirrors)
	cluster, err := c.describeSource(ctx, names, patience)
	if err != nil {
		return err
	}
	commits, commitsErr := c.retryCommits(ctx, nil, names)
	failure := commitsErr
	for i, m := range mirrors {
		t := &all[i]
		if isPromoted(m) {
			failure = cmp.Or(failure, c.addGrowth(ctx, cluster, m, t))
		}
		if m.GetOrigin().GetState() != v1.TopicMirror_COPYING {
			if compares {
				t.Problems = append(t.Problems, "not compared, because it is no longer copied")
			}
			continue
		}
		if err := checkIdentity(cluster, m); err != nil {
			t.Problems = append(t.Problems, exit.Message(err))
			if compares {
				failure = cmp.Or(failure, err)
			}
			continue
		}
		bounds, boundsErr := c.retryBounds(ctx, m)
		t.addEnds(bounds)
		if n := len(cluster.Topics[t.Topic].Partitions); n > len(t.Partitions) {
			t.Problems = append(t.Problems, fmt.Sprintf("the source has %d partitions: run the copier to add them", n))
		} else if boundsErr == nil && t.isCaughtUp() {
			t.LagSeconds = new(0.0) // the copier's report of an idle partition can be 30 seconds old
		}
		groupsErr := c.addGroups(ctx, t, commits[t.Topic])
		if commitsErr == nil {
			unlisted, err := c.retryUnlistedGroups(ctx, m, commits[t.Topic])
			t.Problems = slices.Concat(t.Problems, unlisted.hidden, describeStale(t.Topic, unlisted.stale))
			groupsErr = cmp.Or(groupsErr, err)
		}
		settings, settingsErr := c.retryConfigs(ctx, m)
		failure = cmp.Or(failure, boundsErr, groupsErr, settingsErr)
		if bounds == nil || settingsErr != nil {
			continue
		}
		notes, err := c.describeDrift(ctx, m, settings[t.Topic], bounds)
		t.Problems = append(t.Problems, notes...)
		failure = cmp.Or(failure, err)
		if compares {
			failure = errors.Join(failure, c.compareTopic(ctx, m, t, settings[t.Topic], bounds, compared))
		}
	}
	return failure
}

func (t *topicStatus) addEnds(bounds []source.Bounds) {
	for number, b := range bounds {
		t.Partitions[number].SourceEnd = nil
		if b.Err == nil {
			t.Partitions[number].SourceEnd = &b.High
		}
	}
	t.sumLag()
}

func (t *topicStatus) isCaughtUp() bool {
	hasStopped := slices.ContainsFunc(t.Partitions, func(p partitionStatus) bool { return p.Stop != "" })
	return !hasStopped && t.Lag != nil && *t.Lag == 0
}

// addGroups goes on after an error, and returns the first.
func (c *clusters) addGroups(ctx context.Context, t *topicStatus, commits map[string][]group.Offset) (failure error) {
	for _, name := range slices.Sorted(maps.Keys(commits)) {
		here, err := c.readOffsetsHere(ctx, t.Topic, name)
		failure = cmp.Or(failure, err)
		for _, o := range commits[name] {
			g := groupStatus{Group: name, Partition: o.Partition, SourceOffset: o.Next}
			if offset, ok := here[o.Partition]; ok {
				g.Offset = &offset
			}
			t.Groups = append(t.Groups, g)
		}
	}
	return failure
}

// checkIdentity fails unless the source has the mirror's topic, with all its partitions.
func checkIdentity(cluster *source.Cluster, m *v1.Mirror) error {
	identity, isKnown := cluster.Identify(m.GetTopic())
	if !isKnown {
		return cluster.Topics[m.GetTopic()].Err
	}
	if stop := copier.Identify(m.GetOrigin(), identity, int32(len(m.GetPartitions())-1)); stop != copier.Running {
		return refuse("topic %s: %s", m.GetTopic(), mirror.ExplainStop(m.GetTopic(), 0, stop, 0))
	}
	return nil
}

func (c *clusters) compareTopic(
	ctx context.Context, m *v1.Mirror, t *topicStatus, settings source.Configs, bounds []source.Bounds,
	compared *progress,
) error {
	isCompacted, _ := findCompaction(settings)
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
		result, err := compare(ctx, partitionSides{c, m, at, compared}, spans[i], isCompacted)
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

func showStatus(w io.Writer, format string, all []topicStatus) error {
	if format != "table" {
		text, err := json.Marshal(map[string][]topicStatus{"mirrors": all})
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
				notes = append(notes, fmt.Sprintf("%s/%d has stopped (%s): %s", t.Topic, p.Partition, p.Stop,
					p.StopText))
			}
		}
		rows = append(rows, []any{t.Topic, strings.ToLower(t.State), len(t.Partitions), stopped, formatOffset(t.Lag),
			formatSeconds(t.LagSeconds, ""), formatSeconds(t.ReportAgeSeconds, " ago")})
		for _, g := range t.Groups {
			groups = append(groups, []any{t.Topic, g.Group, g.Partition, g.SourceOffset, formatOffset(g.Offset)})
		}
		notes = append(notes, t.listNotes()...)
	}
	if len(groups) > 2 {
		rows = append(rows, groups...)
	}
	return showRows(w, rows, notes)
}

func (t topicStatus) listNotes() (notes []string) {
	for _, problem := range t.Problems {
		notes = append(notes, t.Topic+": "+problem)
	}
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
			"compare again without lag", t.Topic, terminal.Count(sum.Unverified, "record")))
	}
	return notes
}
