package mirror

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"math"
	"slices"
	"strconv"
	"time"

	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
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
	watches := watches{}
	err := p.awaitCheckedEnds(ctx, watches)
	if errors.Is(err, storage.ErrConflict) { // the next attempt should not fail for another reason
		_, failure := p.rehearse(ctx, p.std.Err)
		p.log.warn(ctx, "there may be more obstacles", failure)
	}
	if err != nil {
		return err
	}
	if err := p.confirmFindings(ctx); err != nil {
		return err
	}
	if err := p.copyLastStarts(ctx); err != nil {
		return err
	}
	return p.awaitEnds(ctx, watches, true) // a confirmation can take any time
}

// rehearse prints the assessment, and counts its obstacles. Like a promotion, it watches whether
// the source's ends stand still, and checks the last records.
func (p *promoter) rehearse(ctx context.Context, w io.Writer) (obstacles int, _ error) {
	s := assessor{clusters: p.clusters, watches: watches{}}
	if pending := p.listPending(); len(pending) > 0 {
		began := now()
		if p.readSource(ctx, pending) == nil { // the assessment reports what cannot be read
			for _, m := range pending {
				_, _, _ = s.watches.observe(m, p.bounds[m.GetTopic()], began)
			}
		}
		await(ctx, nil, time.Duration(copier.StillFor))
	}
	if err := p.relist(ctx); err != nil {
		return 0, err
	}
	a, err := s.assess(ctx, p.mirrors)
	if err != nil {
		return 0, err
	}
	for _, t := range a.topics {
		if t.isComparable() {
			a.fail(&t.findings, runChecks(p.listLastChecks(ctx, t.mirror, t.bounds)))
		}
	}
	for _, line := range a.format() {
		terminal.Say(w, "%s", line)
	}
	return countObstacles(a.listFindings()), nil
}

// watches observes the ends of partitions over time.
type watches map[place]*copier.Promotion

// observe takes a mirror, and the bounds of its source, whose read began after the mirror's. It
// returns the verdict on each partition, and the sum of their lags.
func (w watches) observe(
	m *v1.Mirror, bounds []source.Bounds, began storage.Time,
) (verdicts []copier.Verdict, lag int64, _ error) {
	for number, b := range bounds {
		at := place{m.GetTopic(), int32(number)}
		end, err := findListedEnd(m, at)
		if err != nil {
			return nil, 0, err
		}
		if w[at] == nil {
			w[at] = &copier.Promotion{}
		}
		verdict := w[at].Observe(began, now(), end, b.Bounds)
		if b.HasStaged {
			verdict = max(verdict, copier.InTransaction)
		}
		verdicts = append(verdicts, verdict)
		lag += b.High - end
	}
	return verdicts, lag, nil
}

// awaitCheckedEnds waits until every partition is ready, and checks the last records. That takes
// seconds for many partitions, so it begins while the ends have yet to stand still.
func (p *promoter) awaitCheckedEnds(ctx context.Context, watches watches) error {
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
	for i, b := range p.source.ReadFinalBounds(ctx, partitions) {
		topic := partitions[i].Topic
		p.bounds[topic] = append(p.bounds[topic], b)
		err = cmp.Or(err, b.Err)
	}
	return err
}

// awaitEnds waits until every partition ends where its source does, and with mustStandStill until
// it is ready. It waits for as long as the total lag keeps shrinking.
func (p *promoter) awaitEnds(ctx context.Context, watches watches, mustStandStill bool) error {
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
func choosePause(watches watches, polledAt storage.Time) time.Duration {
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
	ctx context.Context, watches watches,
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
	worst := copier.Ready
	for _, m := range pending {
		if err := checkPromotable(p.cluster, m); err != nil {
			return "", 0, err
		}
		bounds := p.bounds[m.GetTopic()]
		verdicts, behind, err := watches.observe(m, bounds, began)
		if err != nil {
			return "", 0, err
		}
		lag += behind
		for number, verdict := range verdicts {
			at := place{m.GetTopic(), int32(number)}
			if verdict == copier.Ahead {
				return "", 0, refuse("%s", explainAhead(at, bounds[number]))
			}
			if verdict > worst {
				worst = verdict
				obstacle = explainVerdict(verdict, at, bounds[number])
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

func explainAhead(at place, b source.Bounds) string {
	cause := mirror.ExplainStop(at.topic, at.number, v1.MirrorReport_SOURCE_BEHIND, b.High)
	return fmt.Sprintf("partition %s: %s", at, cause)
}

func explainVerdict(v copier.Verdict, at place, b source.Bounds) string {
	switch v {
	case copier.Moving:
		return fmt.Sprintf("the source of partition %s is still growing: stop its producers", at)
	case copier.InTransaction:
		return fmt.Sprintf("the source of partition %s has an open transaction%s: let its producer end it. Aborting "+
			"a Flink sink's transaction, or letting it time out, loses records: resume that job, and stop it with "+
			"`flink stop`", at, formatTransactions(b))
	case copier.Lagging:
		return fmt.Sprintf("partition %s is behind its source: keep `malachi mirror run` running", at)
	}
	return "the source's ends must stand still for five seconds"
}

// formatTransactions returns the known IDs of a partition's open transactions, after a space.
func formatTransactions(b source.Bounds) string {
	if len(b.Transactions) == 0 {
		return ""
	}
	var quoted []string
	for _, id := range b.Transactions {
		quoted = append(quoted, strconv.Quote(id))
	}
	return " (" + joinSome(quoted) + ")"
}

func checkPromotable(cluster *source.Cluster, m *v1.Mirror) error {
	if stops := listStops(m); len(stops) > 0 {
		return refuse("topic %s: %s", m.GetTopic(), stops[0])
	}
	return checkIdentity(cluster, m)
}

// checkLastRecords finds a source that was truncated and has grown to the same end again.
func (p *promoter) checkLastRecords(ctx context.Context) error {
	var checks []func() error
	for _, m := range p.listPending() {
		checks = append(checks, p.listLastChecks(ctx, m, p.bounds[m.GetTopic()])...)
	}
	return runChecks(checks)
}

// listLastChecks returns a check of the last copied record for each partition whose source should
// still have it.
func (c *clusters) listLastChecks(ctx context.Context, m *v1.Mirror, bounds []source.Bounds) (checks []func() error) {
	for i, listed := range m.GetPartitions()[:min(len(m.GetPartitions()), len(bounds))] {
		span := copier.Span{From: max(listed.GetStartOffset(), bounds[i].Start), To: listed.GetEndOffset()}
		if ends := m.GetCopiedEndOffsets(); len(ends) > 0 {
			span.To = ends[i]
		}
		if bounds[i].Err == nil && span.To <= bounds[i].High {
			checks = append(checks, func() error { return c.checkLastRecord(ctx, m, int32(i), span) })
		}
	}
	return checks
}

func runChecks(checks []func() error) error {
	errs := make([]error, len(checks))
	each.Run(len(checks), 2*concurrency, func(i int) { errs[i] = checks[i]() })
	return cmp.Or(errs...)
}

func (c *clusters) checkLastRecord(ctx context.Context, m *v1.Mirror, number int32, span copier.Span) error {
	at := place{m.GetTopic(), number}
	last, err := c.findLast(ctx, at, span)
	if err != nil || last == copier.NoMark {
		return err
	}
	theirs, err := c.convertSource(ctx, m, number, copier.Step{From: last.Offset + 1, Check: last}, minFetchBytes)
	// The source may have compacted the record.
	if found := theirs.Fetched.Found; err == nil && found != copier.NoMark && !found.Matches(last) {
		return refuse("partition %s: %s", at, mirror.ExplainStop(at.topic, at.number, v1.MirrorReport_DIVERGED,
			last.Offset))
	}
	return err
}
