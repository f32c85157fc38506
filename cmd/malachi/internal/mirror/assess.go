package mirror

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/session"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/group"
	"github.com/malachilog/malachi/internal/core/mirror/copier"
	"github.com/malachilog/malachi/internal/each"
	"github.com/malachilog/malachi/services/kafka/source"
	"github.com/malachilog/malachi/storage"
)

// assessment lists the obstacles to turning a source off, as far as Kafka's protocol shows them. It
// starts from the source's topics and groups, so it also finds what was never copied (INV-B30). The
// plan, the status and the promotion all use it. Making one changes nothing.
type assessment struct {
	// topics begins with the mirrors, in the caller's order.
	topics  []*assessedTopic
	general findings
	err     error // the first check that has failed
}

// assessedTopic is a selected topic of either cluster.
type assessedTopic struct {
	findings
	mirror *v1.Mirror // nil if there is none
	// refusal says why no mirror can be created.
	refusal error

	// These are the source's, as far as they could be read.
	settings source.Configs
	bounds   []source.Bounds
	commits  map[string][]group.Offset

	groups []groupStatus
}

// assessor makes an assessment.
type assessor struct {
	*clusters
	// policy is the one with which mirrors would be created.
	policy string
	// watches has earlier observations, without which a growing source only seems to be ahead.
	watches watches
	// skipsPromoted leaves out promoted topics, whose source may deny access by now.
	skipsPromoted bool
}

// assess takes the selected mirrors. It fails only if the source cannot be described. Any other
// error becomes a finding, so that it hides no further obstacle.
func (s assessor) assess(ctx context.Context, mirrors []*v1.Mirror) (*assessment, error) {
	patience := session.CallTimeout
	if s.mayRetry.Load() {
		patience = retryPatience
	}
	names := listNames(mirrors)
	expected := slices.Compact(slices.Sorted(slices.Values(append(s.selected.ListLiterals(), names...))))
	cluster, err := s.describeSource(ctx, expected, patience)
	if err != nil {
		return nil, err
	}
	a := &assessment{}
	for _, m := range mirrors {
		a.topics = append(a.topics, &assessedTopic{findings: findings{name: m.GetTopic()}, mirror: m})
	}
	for _, name := range selectTopics(cluster, s.selected) {
		if !slices.Contains(names, name) {
			names = append(names, name)
			a.topics = append(a.topics, &assessedTopic{findings: findings{name: name}})
		}
	}
	if len(names) == 0 {
		a.general.add(kindFailed, "no topic that the source shows to this user is selected: check --topics")
	}
	commits, err := s.retryCommits(ctx, nil, names)
	a.fail(&a.general, err)
	if s.listsNoGroup() {
		a.general.add(kindHiddenGroup, noGroupNote)
	}
	a.fail(&a.general, s.assessRights(ctx, &a.general))
	began, errs := now(), make([]error, len(a.topics))
	each.Run(len(a.topics), concurrency, func(i int) {
		a.topics[i].commits = commits[names[i]]
		errs[i] = s.assessTopic(ctx, cluster, a.topics[i])
	})
	for i, t := range a.topics {
		if errs[i] == nil && t.isComparable() {
			errs[i] = s.assessEnds(t, began)
		}
		a.fail(&t.findings, errs[i])
	}
	a.fail(&a.general, s.assessSchemas(ctx, &a.general))
	a.general.add(kindUnchecked, "users, ACLs and quotas are neither copied nor checked")
	return a, nil
}

// assessRights finds out whether the source's list of groups can be incomplete.
func (s assessor) assessRights(ctx context.Context, about *findings) error {
	if len(s.groups) == 0 {
		return nil
	}
	return s.retrySource(ctx, nil, func(*source.Cluster) error {
		showsAll, err := s.source.ShowsAllGroups(ctx)
		if err == nil && !showsAll {
			about.add(kindUnverifiable, "the source hides the groups that this user may not describe: give it "+
				"DESCRIBE on the cluster, or `--cluster view` in Malachi")
		}
		return err
	})
}

// fail records the error of a check, unless it is nil.
func (a *assessment) fail(about *findings, err error) {
	if err != nil {
		about.add(kindFailed, "%s", exit.Message(err))
		a.err = cmp.Or(a.err, err)
	}
}

func (a *assessment) listFindings() (all []finding) {
	for _, t := range a.topics {
		all = append(all, t.list...)
	}
	return append(all, a.general.list...)
}

// hasFoundNoObstacle also requires that all mirrors are promoted.
func (a *assessment) hasFoundNoObstacle() bool {
	isPending := func(t *assessedTopic) bool { return !isPromoted(t.mirror) }
	return countObstacles(a.listFindings()) == 0 && !slices.ContainsFunc(a.topics, isPending)
}

// format returns the findings and the verdict.
func (a *assessment) format() []string {
	all := a.listFindings()
	verdict := "No obstacle: the selected mirrors can be promoted."
	if n := countObstacles(all); n > 0 {
		verdict = fmt.Sprintf("The source cannot be turned off yet: %s.", terminal.Count(n, "obstacle"))
	} else if a.hasFoundNoObstacle() {
		verdict = "No obstacle was found in the selected topics and groups. Check the source's connections before " +
			"you turn it off: it does not show the consumers that commit no offsets."
	}
	return append(formatFindings(all), verdict)
}

// isComparable reports whether the topic is being copied from a source that could be read.
func (t *assessedTopic) isComparable() bool {
	isCopying := t.mirror.GetOrigin().GetState() == v1.TopicMirror_COPYING
	return isCopying && t.bounds != nil && t.settings.Values != nil && t.settings.Err == nil
}

func (s assessor) assessTopic(ctx context.Context, cluster *source.Cluster, t *assessedTopic) error {
	m := t.mirror
	switch {
	case m == nil:
		return s.assessUncopied(ctx, cluster, t)
	case isPromoted(m) && s.skipsPromoted:
		return nil
	case isPromoted(m):
		return s.assessPromoted(ctx, cluster, t)
	}
	t.addEach(kindStopped, listStops(m))
	t.assessTimestamps()
	if err := checkIdentity(cluster, m); errors.Is(err, storage.ErrConflict) {
		t.add(kindSourceLost, "%s", strings.TrimPrefix(exit.Message(err), "topic "+t.name+": "))
		return nil
	} else if err != nil || m.GetOrigin().GetState() != v1.TopicMirror_COPYING {
		return err
	}
	bounds, boundsErr := s.retryBounds(ctx, m)
	settings, settingsErr := s.retryConfigs(ctx, m)
	t.bounds, t.settings = bounds, settings[t.name]
	failure := cmp.Or(boundsErr, s.assessGroups(ctx, t), settingsErr)
	if !t.isComparable() {
		return failure
	}
	notes, err := s.describeDrift(ctx, m, t.settings, t.bounds)
	t.addEach(kindSettings, notes)
	t.assessLeftOut()
	return cmp.Or(failure, err)
}

// listStops explains why a mirror is not copied until an operator acts.
func listStops(m *v1.Mirror) (texts []string) {
	if m.GetOrigin().GetState() != v1.TopicMirror_COPYING {
		return []string{"a restore, a recovery or a loss has interrupted it, so only --source-lost can promote it"}
	}
	for _, p := range m.GetPartitions() {
		// The command sees the causes of the other stops for itself.
		switch report := p.GetReport(); report.GetStop() {
		case v1.MirrorReport_DIVERGED, v1.MirrorReport_SOURCE_BEHIND, v1.MirrorReport_GAP,
			v1.MirrorReport_TOMBSTONES_MISSED, v1.MirrorReport_RECORD_REFUSED:
			texts = append(texts, describeStop(m.GetTopic(), p.GetPartition(), report.GetStop().String(),
				report.GetStopText()))
		}
	}
	return texts
}

func describeStop(topic string, number int32, stop, text string) string {
	return fmt.Sprintf("%s has stopped (%s): %s", place{topic, number}, stop, text)
}

func (t *assessedTopic) assessTimestamps() {
	var clamped []string
	for _, p := range t.mirror.GetPartitions() {
		if p.GetReport().GetClampedTimestamps() {
			clamped = append(clamped, fmt.Sprint(p.GetPartition()))
		}
	}
	if len(clamped) > 0 {
		t.add(kindTimestamps, "timestamps outside the years 1970 to 2262 are clamped to that range, in the "+
			"partitions %s: only the source has their values", joinSome(clamped))
	}
}

func (t *assessedTopic) assessHiddenTransactions() {
	if slices.ContainsFunc(t.bounds, func(b source.Bounds) bool { return b.HidesTransactions }) {
		t.add(kindUnverifiable, "the source does not show its open transactions, whose records would be missing: "+
			"let this user read the topic, or check that `malachi transaction list` is empty there")
	}
}

// assessEnds names the first partition with each reason to wait.
func (s assessor) assessEnds(t *assessedTopic, began storage.Time) error {
	if len(t.bounds) > len(t.mirror.GetPartitions()) {
		t.add(kindPartitions, "the source has %d partitions: run the copier to add them", len(t.bounds))
	}
	t.assessHiddenTransactions()
	if s.watches == nil {
		s.watches = watches{}
	}
	verdicts, _, err := s.watches.observe(t.mirror, t.bounds, began)
	for number, v := range verdicts {
		at := place{t.name, int32(number)}
		switch {
		case v <= copier.Settling, slices.Index(verdicts, v) < number:
		case v == copier.Ahead:
			t.add(kindStopped, "%s", explainAhead(at, t.bounds[number]))
		default:
			t.add(kindBehind, "%s", explainVerdict(v, at, t.bounds[number]))
		}
	}
	return err
}

// classifyUncopied returns the kind of finding for a topic that is not copied. Without --topics,
// the user may mirror only some topics on purpose. The others then still need the source, but
// neither fail a comparison nor hold up a promotion.
func (c *clusters) classifyUncopied() kind {
	if c.hasTopicsFlag {
		return kindNotCopied
	}
	return kindUnselected
}

// assessUncopied finds out why a topic of the source has no mirror.
func (s assessor) assessUncopied(ctx context.Context, cluster *source.Cluster, t *assessedTopic) error {
	t.settings = s.source.ReadConfigs(ctx, []string{t.name})[t.name]
	t.bounds = s.source.ReadBounds(ctx, cluster.Topics[t.name].Partitions)
	t.refusal = s.checkCreation(ctx, cluster, t)
	if t.refusal != nil {
		t.add(s.classifyUncopied(), "it is not copied: %s", exit.Message(t.refusal))
		return ctx.Err()
	}
	t.add(s.classifyUncopied(), "it is not copied: see the copier's --topics and its log, or exclude the topic "+
		"with --topics '!%s'", t.name)
	t.assessLeftOut()
	return nil
}

// checkCreation asks the brokers whether they would create a mirror for this user.
func (s assessor) checkCreation(ctx context.Context, cluster *source.Cluster, t *assessedTopic) error {
	found, err := s.listMirrors(ctx, t.name)
	switch {
	case len(found) > 0 && !isSource(cluster, t.name, found[0].GetOrigin()):
		return errors.New("a mirror of another cluster or topic has this name")
	case len(found) > 0: // a copier has just created it
		return nil
	case err == nil:
		return errNameTaken
	case exit.Code(err) != exit.NotFound:
		return err
	}
	req, err := buildCreation(t.name, cluster, t.settings, t.bounds)
	if err != nil {
		return err
	}
	req.Policy = s.policy
	_, err = session.Call(ctx, s.here, "create mirror", s.here.Mirrors().CheckMirror,
		&v1.CheckMirrorRequest{Creation: req})
	return err
}
