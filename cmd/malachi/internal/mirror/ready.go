package mirror

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"math"
	"slices"
	"time"

	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/flags"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/mirror"
	"github.com/malachilog/malachi/internal/core/mirror/copier"
	"github.com/malachilog/malachi/internal/each"
	"github.com/malachilog/malachi/services/kafka/source"
	"github.com/malachilog/malachi/storage"
)

// promotePatience is how long a promotion waits while the copy gets no closer to the source's end.
const promotePatience = 30 * time.Second

// prepare checks all mirrors before the first is promoted, so that transactions stay whole.
func (p *promoter) prepare(ctx context.Context) error {
	if len(p.listPending()) == 0 {
		return nil
	}
	watches := map[place]*copier.Promotion{}
	if err := p.awaitCheckedEnds(ctx, watches); err != nil {
		return err
	}
	if err := p.confirmSettings(ctx); err != nil {
		return err
	}
	if err := p.copyLastGroups(ctx); err != nil {
		return err
	}
	if err := p.copyLastStarts(ctx); err != nil {
		return err
	}
	return p.awaitEnds(ctx, watches, true) // a confirmation can take any time
}

// awaitCheckedEnds waits until every partition is ready, and checks the last records. That takes
// seconds for many partitions, so it begins while the ends have yet to stand still.
func (p *promoter) awaitCheckedEnds(ctx context.Context, watches map[place]*copier.Promotion) error {
	if err := p.awaitEnds(ctx, watches, false); err != nil {
		return err
	}
	checked := p.bounds
	if err := p.checkLastRecords(ctx); err != nil {
		return err
	}
	if err := p.awaitEnds(ctx, watches, true); err != nil {
		return err
	}
	if maps.EqualFunc(checked, p.bounds, haveSameEnds) {
		return nil
	}
	return p.checkLastRecords(ctx)
}

func haveSameEnds(a, b []source.Bounds) bool {
	return slices.EqualFunc(a, b, func(a, b source.Bounds) bool { return a.High == b.High })
}

// readSource reads the bounds of the mirrors' sources.
func (p *promoter) readSource(ctx context.Context, mirrors []*v1.Mirror) error {
	cluster, err := p.describeSource(ctx, listNames(mirrors), promotePatience)
	if err != nil {
		return err
	}
	return p.readBounds(ctx, cluster, mirrors)
}

// readBounds sets p.cluster and p.bounds.
func (p *promoter) readBounds(ctx context.Context, cluster *source.Cluster, mirrors []*v1.Mirror) (err error) {
	p.cluster = cluster
	var partitions []source.Partition
	for _, m := range mirrors {
		found := cluster.Topics[m.GetTopic()]
		partitions = append(partitions, found.Partitions...)
		if isTemporary(found.Err) { // the topic must not count as deleted
			err = found.Err
		}
	}
	p.bounds = map[string][]source.Bounds{}
	for i, b := range p.source.ReadBounds(ctx, partitions) {
		topic := partitions[i].Topic
		p.bounds[topic] = append(p.bounds[topic], b)
		err = cmp.Or(err, b.Err)
	}
	return err
}

// awaitEnds waits until every partition ends where its source does, and with mustStandStill until
// it is ready. It waits for as long as the total lag keeps shrinking.
func (p *promoter) awaitEnds(ctx context.Context, watches map[place]*copier.Promotion, mustStandStill bool) error {
	leastLag := int64(math.MaxInt64)
	progressAt := time.Now()
	for {
		polledAt := now()
		obstacle, lag, err := p.observe(ctx, watches)
		switch {
		case ctx.Err() != nil:
			return exit.ErrInterrupted
		case err == nil && obstacle == "", err == nil && lag == 0 && !mustStandStill:
			return nil
		case err != nil && (!isTemporary(err) || time.Since(progressAt) > promotePatience):
			return err
		case err != nil:
			p.log.warn(ctx, "waiting", err)
		case lag < leastLag:
			leastLag = lag
			progressAt = time.Now()
		case time.Since(progressAt) > promotePatience:
			return refuse("%s", obstacle)
		}
		if obstacle != "" {
			p.log.tell("waiting", obstacle)
		}
		await(ctx, nil, choosePause(watches, polledAt))
	}
}

// choosePause returns retryPause, or less if all ends will have stood still before then.
func choosePause(watches map[place]*copier.Promotion, polledAt storage.Time) time.Duration {
	var stillAt storage.Time
	for _, w := range watches {
		stillAt = max(stillAt, w.StillAt())
	}
	if stillAt <= polledAt { // the last poll has found another obstacle
		return retryPause
	}
	return min(time.Duration(stillAt-now()), retryPause)
}

// relist reads the state of the mirrors again.
func (p *promoter) relist(ctx context.Context) error {
	listed, err := p.listMirrors(ctx, "")
	if err != nil {
		return err
	}
	byUID := map[string]*v1.Mirror{}
	for _, m := range listed {
		byUID[m.GetUid()] = m
	}
	for i, m := range p.mirrors {
		current := byUID[m.GetUid()]
		if current == nil {
			return fmt.Errorf("topic %s has been deleted: %w", m.GetTopic(), exit.ErrNothingHere)
		}
		p.mirrors[i] = current
	}
	return nil
}

// observe reads both sides. It returns the worst reason to wait, and the sum of the lags.
func (p *promoter) observe(
	ctx context.Context, watches map[place]*copier.Promotion,
) (obstacle string, lag int64, _ error) {
	// The mirrors come first, so that one can be ahead only if its source has lost records.
	if err := p.relist(ctx); err != nil {
		return "", 0, err
	}
	pending := p.listPending()
	began := now()
	if err := p.readSource(ctx, pending); err != nil {
		return "", 0, err
	}
	ended := now()
	worst := copier.Ready
	for _, m := range pending {
		if err := checkPromotable(p.cluster, m); err != nil {
			return "", 0, err
		}
		for i, b := range p.bounds[m.GetTopic()] {
			at := place{m.GetTopic(), int32(i)}
			end, err := findListedEnd(m, at)
			if err != nil {
				return "", 0, err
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
				worst = verdict
				obstacle = explainVerdict(verdict, at)
			}
		}
	}
	return obstacle, lag, nil
}

// findListedEnd returns -1 for a partition that the mirror lacks, so that it lags even behind an
// empty source.
func findListedEnd(m *v1.Mirror, at place) (int64, error) {
	if int(at.number) >= len(m.GetPartitions()) {
		return -1, nil
	}
	listed := m.GetPartitions()[at.number]
	if listed.EndOffset == nil {
		return 0, fmt.Errorf("the primary of partition %s does not respond: %w", at, storage.ErrUnavailable)
	}
	return listed.GetEndOffset(), nil
}

func explainVerdict(v copier.Verdict, at place) string {
	switch v {
	case copier.Moving:
		return fmt.Sprintf("the source of partition %s is still growing: stop its producers", at)
	case copier.InTransaction:
		return fmt.Sprintf("the source of partition %s has an open transaction: let its producer end it. Aborting a "+
			"Flink sink's transaction, or letting it time out, loses records: resume that job, and stop it with "+
			"`flink stop`", at)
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
		for i, listed := range m.GetPartitions() {
			span := copier.Span{From: max(listed.GetStartOffset(), p.bounds[m.GetTopic()][i].Start),
				To: listed.GetEndOffset()}
			checks = append(checks, func() error { return p.checkLastRecord(ctx, m, int32(i), span) })
		}
	}
	errs := make([]error, len(checks))
	each.Run(len(checks), 2*concurrency, func(i int) { errs[i] = checks[i]() })
	return cmp.Or(errs...)
}

func (p *promoter) checkLastRecord(ctx context.Context, m *v1.Mirror, number int32, span copier.Span) error {
	at := place{m.GetTopic(), number}
	last, err := p.findLast(ctx, at, span)
	if err != nil || last == copier.NoMark {
		return err
	}
	theirs, _, err := p.listSource(ctx, m, number, last.Offset, minFetchBytes)
	sourceHasIt := len(theirs) > 0 && theirs[0].Offset == last.Offset // unless it has compacted it
	if sourceHasIt && !theirs[0].Matches(last) {
		return refuse("partition %s: %s", at, mirror.ExplainStop(at.topic, at.number, v1.MirrorReport_DIVERGED,
			last.Offset))
	}
	return err
}

// confirmSettings asks before it promotes a mirror that keeps other records than its source.
func (p *promoter) confirmSettings(ctx context.Context) error {
	pending := p.listPending()
	settings, err := p.retryConfigs(ctx, pending...)
	if err != nil {
		return err
	}
	notes := make([][]string, len(pending))
	errs := make([]error, len(pending))
	each.Run(len(pending), concurrency, func(i int) {
		name := pending[i].GetTopic()
		notes[i], errs[i] = p.describeDrift(ctx, pending[i], settings[name], p.bounds[name])
	})
	if err := cmp.Or(errs...); err != nil {
		return err
	}
	for i, m := range pending {
		for _, note := range notes[i] {
			terminal.Say(p.std.Err, "malachi: topic %s: %s", m.GetTopic(), note)
		}
	}
	isSame := len(slices.Concat(notes...)) == 0
	return flags.Confirm(ctx, p.std, p.yes || isSame, "Promote although these topics differ from their sources?")
}
