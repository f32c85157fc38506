package mirror

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"math"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/flags"
	"github.com/malachilog/malachi/cmd/malachi/internal/session"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/each"
	"github.com/malachilog/malachi/services/kafka/source"
	"github.com/malachilog/malachi/services/machine"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/group"
	"github.com/malachilog/malachi/storage/mirror"
	"github.com/malachilog/malachi/storage/mirror/copier"
	"github.com/malachilog/malachi/tiering/override"
)

// promotePatience is how long a promotion waits while the copy gets no closer to the source's end.
const promotePatience = 30 * time.Second

// refuse returns an error with the exit code of a conflict.
func refuse(format string, args ...any) error {
	return fmt.Errorf("%s: %w", fmt.Sprintf(format, args...), storage.ErrConflict)
}

// promoter promotes some mirrors together.
type promoter struct {
	*clusters
	std     terminal.Streams
	yes     bool
	mirrors []*v1.Mirror
	// The source as it was last read. Bounds are by topic and partition.
	cluster *source.Cluster
	bounds  map[string][]source.Bounds
}

func newPromote(std terminal.Streams, network machine.Network) *cobra.Command {
	var f sourceFlags
	var all, isLost, yes bool
	cmd := &cobra.Command{
		Use: "promote [TOPIC...]", Short: "Make mirrors ordinary topics",
		Long: `Make mirrors ordinary topics that accept writes. This cannot be undone.

Stop the source's producers, and leave the copier running. With --from, the
command waits until all named mirrors are complete and their sources have not
grown for five seconds. It exits with 7 if a source has grown afterwards. Name
the topics of a transaction together. Repeat the command if it is interrupted.

With --source-lost, records that were not copied are lost, and new records get
far higher offsets.`,
		Example: "  malachi mirror promote orders --from kafka.properties\n" +
			"  malachi mirror promote --all --source-lost",
		ValidArgsFunction: session.CompleteTopic,
		RunE: func(cmd *cobra.Command, names []string) error {
			switch {
			case all == (len(names) > 0):
				return exit.Usage("either name the topics, or pass --all")
			case isLost == (f.from != ""):
				return exit.Usage("pass either --from FILE, or --source-lost if the source cannot be reached any more")
			case isLost && cmd.Flags().Changed("groups"):
				return exit.Usage("--groups reads the source, so it cannot be used with --source-lost")
			}
			c, err := f.open(cmd, network)
			if err != nil {
				return err
			}
			defer c.close()
			return (&promoter{clusters: c, std: std, yes: yes}).run(cmd.Context(), names)
		},
	}
	f.add(cmd)
	cmd.Flags().BoolVar(&all, "all", false, "promote all mirrors; with --from, all those of that cluster")
	cmd.Flags().BoolVar(&isLost, "source-lost", false, "promote without checking the source")
	cmd.Flags().BoolVarP(&yes, "yes", "y", false, "do not ask for confirmation")
	return cmd
}

func (p *promoter) run(ctx context.Context, names []string) (err error) {
	p.mirrors, err = p.findMirrors(ctx, names)
	if err == nil && p.source != nil {
		p.cluster, err = p.describeSource(ctx, listNames(p.mirrors), promotePatience)
	}
	if err != nil {
		return err
	}
	if len(names) == 0 && p.source != nil {
		p.mirrors = slices.DeleteFunc(p.mirrors, func(m *v1.Mirror) bool {
			isOther := m.GetOrigin().GetSourceCluster() != p.cluster.ID
			if isOther && !isPromoted(m) {
				p.log.tell("topic "+m.GetTopic(), "left out, because it mirrors another cluster")
			}
			return isOther
		})
	}
	if len(p.mirrors) == 0 {
		return fmt.Errorf("there is no mirror to promote: see malachi mirror status: %w", exit.ErrNothingHere)
	}
	if p.source == nil {
		err = p.confirmLoss(ctx)
	} else {
		err = p.prepare(ctx)
	}
	if err != nil {
		return err
	}
	ends, err := p.promote(ctx)
	if err != nil || p.source == nil {
		return err
	}
	p.showSizeLimits(ctx)
	if err := p.checkEnds(ctx, ends); err != nil {
		return err
	}
	if err := p.copyGroupsAgain(ctx, ends); err != nil {
		return fmt.Errorf("promoted, but the last group offsets are not copied: repeat the command: %w: %w", err,
			exit.ErrPartly)
	}
	return nil
}

// listPending returns the mirrors that are not promoted yet.
func (p *promoter) listPending() []*v1.Mirror {
	return slices.DeleteFunc(slices.Clone(p.mirrors), isPromoted)
}

func (p *promoter) confirmLoss(ctx context.Context) error {
	pending := listNames(p.listPending())
	return flags.Confirm(ctx, p.std, p.yes || len(pending) == 0, fmt.Sprintf(
		"Promote %s, and lose the records that were not copied?", strings.Join(pending, ", ")))
}

// prepare checks all mirrors before the first is promoted, so that transactions stay whole.
func (p *promoter) prepare(ctx context.Context) error {
	if len(p.listPending()) == 0 {
		return nil
	}
	watches := map[place]*copier.Promotion{}
	for _, step := range []func() error{
		func() error { return p.awaitEnds(ctx, watches) },
		func() error { return p.checkLastRecords(ctx) },
		func() error { return p.copyLastGroups(ctx) },
		func() error { return p.copyLastStarts(ctx) },
		func() error { return p.awaitEnds(ctx, watches) }, // a confirmation can take any time
	} {
		if err := step(); err != nil {
			return fmt.Errorf("nothing was promoted: %w", err)
		}
	}
	return nil
}

// readSource reads the bounds of the mirrors' sources.
func (p *promoter) readSource(ctx context.Context, mirrors []*v1.Mirror) (err error) {
	p.cluster, err = p.describeSource(ctx, listNames(mirrors), promotePatience)
	if err != nil {
		return err
	}
	var partitions []source.Partition
	for _, m := range mirrors {
		partitions = append(partitions, p.cluster.Topics[m.GetTopic()].Partitions...)
	}
	p.bounds = map[string][]source.Bounds{}
	for i, b := range p.source.ReadBounds(ctx, partitions) {
		p.bounds[partitions[i].Topic], err = append(p.bounds[partitions[i].Topic], b), cmp.Or(err, b.Err)
	}
	return err
}

func (p *promoter) awaitEnds(ctx context.Context, watches map[place]*copier.Promotion) error {
	least, progressAt := int64(math.MaxInt64), time.Now()
	for {
		obstacle, lag, err := p.observe(ctx, watches)
		switch {
		case ctx.Err() != nil:
			return exit.ErrInterrupted
		case err == nil && obstacle == "":
			return nil
		case err != nil && (!isTemporary(err) || time.Since(progressAt) > promotePatience):
			return err
		case err != nil:
			p.log.warn(ctx, "waiting", err)
		case lag < least:
			least, progressAt = lag, time.Now()
		case time.Since(progressAt) > promotePatience:
			return refuse("%s", obstacle)
		}
		if obstacle != "" {
			p.log.tell("waiting", obstacle)
		}
		await(ctx, nil, retryPause)
	}
}

// observe reads both sides. It returns the worst reason to wait, and the sum of the lags.
func (p *promoter) observe(
	ctx context.Context, watches map[place]*copier.Promotion,
) (obstacle string, lag int64, _ error) {
	listed, err := p.listMirrors(ctx, "")
	if err != nil {
		return "", 0, err
	}
	for i, m := range p.mirrors {
		at := slices.IndexFunc(listed, func(other *v1.Mirror) bool { return other.GetUid() == m.GetUid() })
		if at < 0 {
			return "", 0, fmt.Errorf("topic %s has been deleted: %w", m.GetTopic(), exit.ErrNothingHere)
		}
		p.mirrors[i] = listed[at]
	}
	began := now()
	if err := p.readSource(ctx, p.listPending()); err != nil {
		return "", 0, err
	}
	worst, ended := copier.Ready, now()
	for _, m := range p.listPending() {
		if err := checkPromotable(p.cluster, m); err != nil {
			return "", 0, err
		}
		for i, b := range p.bounds[m.GetTopic()] {
			at, end := place{m.GetTopic(), int32(i)}, int64(-1) // even an empty partition must be added
			if i < len(m.GetPartitions()) {
				if m.GetPartitions()[i].EndOffset == nil {
					return "", 0, fmt.Errorf("the primary of partition %s does not respond: %w", at,
						storage.ErrUnavailable)
				}
				end = m.GetPartitions()[i].GetEndOffset()
			}
			if watches[at] == nil {
				watches[at] = &copier.Promotion{}
			}
			verdict := watches[at].Observe(began, ended, end, b.Bounds)
			if verdict == copier.Ahead {
				return "", 0, refuse("partition %s: %s", at,
					mirror.ExplainStop(at.topic, at.number, v1.MirrorReport_SOURCE_BEHIND, b.High))
			}
			lag += b.High - end
			if verdict > worst {
				worst, obstacle = verdict, explainVerdict(verdict, at)
			}
		}
	}
	return obstacle, lag, nil
}

func explainVerdict(v copier.Verdict, at place) string {
	switch v {
	case copier.Moving:
		return fmt.Sprintf("the source of partition %s is still growing: stop its producers", at)
	case copier.InTransaction:
		return fmt.Sprintf("the source of partition %s has an open transaction: end it, or let it time out", at)
	case copier.Lagging:
		return fmt.Sprintf("partition %s is behind its source: keep `malachi mirror run` running", at)
	}
	return "the source's ends must stand still for five seconds"
}

func checkPromotable(cluster *source.Cluster, m *v1.Mirror) error {
	if m.GetOrigin().GetState() != v1.TopicMirror_COPYING {
		return refuse("a restore, a recovery or a loss has interrupted mirror %s, so only --source-lost can "+
			"promote it", m.GetTopic())
	}
	for _, p := range m.GetPartitions() {
		// The command sees the causes of the other stops for itself.
		switch p.GetReport().GetStop() {
		case v1.MirrorReport_DIVERGED, v1.MirrorReport_SOURCE_BEHIND, v1.MirrorReport_GAP,
			v1.MirrorReport_TOMBSTONES_MISSED, v1.MirrorReport_RECORD_REFUSED:
			return refuse("partition %s/%d has stopped: %s", m.GetTopic(), p.GetPartition(),
				p.GetReport().GetStopText())
		}
	}
	return checkIdentity(cluster, m)
}

// checkLastRecords finds a source that was truncated and has grown to the same end again.
func (p *promoter) checkLastRecords(ctx context.Context) error {
	var checks []func() error
	for _, m := range p.listPending() {
		for i, from := range p.cluster.Topics[m.GetTopic()].Partitions {
			listed := m.GetPartitions()[i]
			span := copier.Span{From: max(listed.GetStartOffset(), p.bounds[from.Topic][i].Start),
				To: listed.GetEndOffset()}
			checks = append(checks, func() error { return p.checkLastRecord(ctx, from, span) })
		}
	}
	errs := make([]error, len(checks))
	each.Run(len(checks), 2*concurrency, func(i int) { errs[i] = checks[i]() })
	return cmp.Or(errs...)
}

func (p *promoter) checkLastRecord(ctx context.Context, from source.Partition, span copier.Span) error {
	at := place{from.Topic, from.Number}
	last, err := p.findLast(ctx, at, span)
	if err != nil || last == copier.NoMark {
		return err
	}
	theirs, _, err := p.listSource(ctx, from, last.Offset, minFetchBytes)
	if len(theirs) > 0 && theirs[0].Offset == last.Offset && !theirs[0].Matches(last) {
		return refuse("partition %s: %s", at, mirror.ExplainStop(at.topic, at.number, v1.MirrorReport_DIVERGED,
			last.Offset))
	}
	return err
}

func (p *promoter) copyLastGroups(ctx context.Context) error {
	pending := p.listPending()
	commits, err := p.readCommits(ctx, listNames(pending))
	if err != nil {
		return err
	}
	left, errs := make([][]string, len(pending)), make([]error, len(pending))
	each.Run(len(pending), concurrency, func(i int) {
		left[i], errs[i] = p.copyGroupsOf(ctx, pending[i], commits[pending[i].GetTopic()])
	})
	if err := cmp.Or(errs...); err != nil {
		return err
	}
	notes := slices.Concat(left...)
	for _, note := range notes {
		terminal.Say(p.std.Err, "malachi: %s", note)
	}
	return flags.Confirm(ctx, p.std, p.yes || len(notes) == 0, "Promote without the source's offsets of these groups?")
}

// copyGroupsOf describes each group that keeps other offsets than it has in the source.
func (p *promoter) copyGroupsOf(
	ctx context.Context, m *v1.Mirror, groups map[string][]group.Offset,
) (notes []string, _ error) {
	refused, err := p.copyGroups(ctx, m.GetTopic(), m.GetUid(), groups, false)
	if err != nil {
		return nil, err
	}
	for _, name := range slices.Sorted(maps.Keys(refused)) {
		here, err := p.readOffsetsHere(ctx, m.GetTopic(), name)
		if err != nil && exit.Code(err) != exit.Denied && exit.Code(err) != exit.WrongUsage {
			return nil, err
		}
		differs := func(o group.Offset) bool {
			offset, ok := here[o.Partition]
			// A group that has moved is expected to be ahead here.
			return !ok || offset < o.Next || (offset > o.Next && !slices.Contains(m.GetMovedGroups(), name))
		}
		if slices.ContainsFunc(groups[name], differs) {
			notes = append(notes, fmt.Sprintf("group %s has other offsets in the source of topic %s, which cannot be "+
				"copied: %s", name, m.GetTopic(), refused[name].GetMessage()))
		}
	}
	return notes, nil
}

// copyGroupsAgain follows the promotion, because until then a delayed call of a running copier can
// store older offsets. The source has not grown, so its offsets still mean the same records here.
func (p *promoter) copyGroupsAgain(ctx context.Context, ends [][]int64) error {
	var mirrors []*v1.Mirror
	for i, m := range p.mirrors {
		// A topic that was promoted and written to earlier is left alone: its groups may have been
		// deleted on purpose.
		isUnwritten := slices.EqualFunc(m.GetPartitions(), ends[i], func(listed *v1.MirrorPartition, end int64) bool {
			return listed.GetEndOffset() == end
		})
		if isUnwritten && checkIdentity(p.cluster, m) == nil {
			mirrors = append(mirrors, m)
		}
	}
	commits, err := p.readCommits(ctx, listNames(mirrors))
	if err != nil {
		return err
	}
	errs := make([]error, len(mirrors))
	each.Run(len(mirrors), concurrency, func(i int) {
		topic := mirrors[i].GetTopic()
		refused, err := p.copyGroups(ctx, topic, mirrors[i].GetUid(), commits[topic], true)
		for _, name := range slices.Sorted(maps.Keys(refused)) {
			if !hasMoved(refused[name]) && refused[name].GetDetail().GetRetryDelay() != nil {
				err = errors.Join(err, fmt.Errorf("group %s: %s", name, refused[name].GetMessage()))
			}
		}
		errs[i] = err
	})
	return cmp.Or(errs...)
}

func (p *promoter) copyLastStarts(ctx context.Context) error {
	pending := p.listPending()
	errs := make([]error, len(pending))
	each.Run(len(pending), concurrency, func(i int) {
		m, starts := pending[i], map[int32]int64{}
		for number, listed := range m.GetPartitions() { // each ends where its source does
			if start := p.bounds[m.GetTopic()][number].Start; start > listed.GetStartOffset() {
				starts[int32(number)] = start
			}
		}
		errs[i] = p.trim(ctx, m.GetTopic(), m.GetUid(), starts)
	})
	return cmp.Or(errs...)
}

// promote returns the copied ends of each mirror. It repeats the call for a promoted one, which
// completes an interrupted promotion.
func (p *promoter) promote(ctx context.Context) ([][]int64, error) {
	ends, errs := make([][]int64, len(p.mirrors)), make([]error, len(p.mirrors))
	each.Run(len(p.mirrors), 4*concurrency, func(i int) {
		m := p.mirrors[i]
		res, err := session.Invoke(ctx, p.here, layoutTimeout, "promote "+m.GetTopic(), p.here.Mirrors().PromoteMirror,
			&v1.PromoteMirrorRequest{Topic: m.GetTopic(), Uid: m.GetUid(),
				SourceLost: p.source == nil && !isPromoted(m)})
		ends[i], errs[i] = res.GetCopiedEndOffsets(), err
	})
	done := 0
	for i, m := range p.mirrors {
		if errs[i] == nil {
			done++
			terminal.Say(p.std.Out, "promoted topic %s", m.GetTopic())
		}
	}
	err := errors.Join(errs...)
	if err != nil && done > 0 {
		return nil, fmt.Errorf("%w: repeat the command: %w", err, exit.ErrPartly)
	}
	return ends, err
}

// checkEnds is needed because nothing can fence the source's producers.
func (p *promoter) checkEnds(ctx context.Context, ends [][]int64) error {
	if err := p.readSource(ctx, p.mirrors); err != nil {
		return fmt.Errorf("promoted, but the source's ends are not checked: repeat the command: %w: %w", err,
			exit.ErrPartly)
	}
	moved := 0
	for i, m := range p.mirrors {
		if err := checkIdentity(p.cluster, m); err != nil && isPromoted(m) {
			p.log.tell("topic "+m.GetTopic(), "it was promoted before, and its source can no longer be checked")
			continue
		} else if err != nil {
			return fmt.Errorf("promoted, but the source's ends are not checked: %w: %w", err, exit.ErrPartly)
		}
		for number, b := range p.bounds[m.GetTopic()] {
			var end int64
			if number < len(ends[i]) {
				end = ends[i][number]
			}
			if b.High != end {
				moved++
				terminal.Say(p.std.Err,
					"malachi: partition %s/%d was copied up to offset %d, but its source now ends at %d",
					m.GetTopic(), number, end, b.High)
			}
		}
	}
	if moved > 0 {
		return fmt.Errorf("promoted, but the source has changed in %s: stop its producers, and produce the missing "+
			"records here: %w", terminal.Count(moved, "partition"), exit.ErrPartly)
	}
	return nil
}

func (p *promoter) showSizeLimits(ctx context.Context) {
	names := listNames(p.listPending())
	settings := p.source.ReadConfigs(ctx, names)
	for _, name := range names {
		p.log.warn(ctx, "topic "+name+" has no size limit, and that of its source is unknown", settings[name].Err)
		if limit, ok := parseLimit(settings[name].Values[override.NameBytes]); ok && limit != math.MaxInt64 {
			terminal.Say(p.std.Err, "topic %s has no size limit: to set the source's, run "+
				"`malachi topic override %s %s=%d`", name, name, override.NameBytes, limit)
		}
	}
}
