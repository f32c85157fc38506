package admin

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/services/controlplane"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering"
)

// maxPreviewWarnings limits the warnings about the policies that inherit a change.
const maxPreviewWarnings = 10

// preview collects the effects of a change.
type preview struct {
	root.Change
	req        *v1.PreviewPolicyRequest
	how        controlplane.Confirmation
	bindings   map[string]string // assumed policies, by topic
	reductions []root.Reduction
	incomplete bool
	out        v1.PreviewPolicyResponse
}

// PreviewPolicy returns the topics that would keep less after a change, and the difference that it
// would make to the tiering planner.
func (s *Service) PreviewPolicy(ctx context.Context, req *v1.PreviewPolicyRequest) (*v1.PreviewPolicyResponse, error) {
	p, err := s.startPreview(ctx, req)
	if err != nil {
		return nil, err
	}
	if req.GetTopic() != "" {
		err = s.previewBinding(ctx, p)
	} else {
		err = cmp.Or(s.previewAllTopics(ctx, p), p.how.CheckCanHoldAll(p.Before.Level, p.reductions))
		p.out.Risks = p.listPolicyRisks()
	}
	if err != nil {
		return nil, err
	}
	out := &p.out
	out.RisksAssessed, out.Digest = true, digestReductions(p.reductions, p.incomplete)
	if req.GetOnlyReductions() {
		var listed []root.Reduction
		listed, out.NextPageToken, err = selectPage(cmp.Or(req.GetPage(), &v1.PageRequest{PageSize: namedReductions}),
			"k:", p.reductions, func(r root.Reduction) string { return r.Topic.Name }, strings.Compare)
		out.Reductions = reductionsToProto(p.reductions, listed)
		out.Reductions.Incomplete = p.incomplete
		return out, err
	}
	out.Reductions = firstReductions(p.reductions)
	out.Topics, out.NextPageToken, err = selectPage(req.GetPage(), "e:", out.Topics, (*v1.PolicyEffect).GetTopic,
		strings.Compare)
	s.estimateCompaction(ctx, out.Topics)
	return out, err
}

// parseAssumed returns up to limit assumed changes: those of policies, and the policies by topic.
func parseAssumed(
	changes []*v1.PreviewPolicyRequest, limit int,
) (updates []controlplane.PolicyUpdate, bindings map[string]string, _ error) {
	if n := len(changes); n > limit {
		return nil, nil, fmt.Errorf("assume has %d changes: want at most %d: %w", n, limit, storage.ErrInvalid)
	}
	bindings = map[string]string{}
	for _, a := range changes {
		set, err := parsePolicyChange(a.GetName(), a.GetSettings(), a.GetUnset())
		if err != nil {
			return nil, nil, err
		}
		if a.GetTopic() != "" {
			bindings[a.GetTopic()] = a.GetName()
		} else {
			updates = append(updates, controlplane.PolicyUpdate{
				Name: a.GetName(), Settings: set, Unset: a.GetUnset(), IsDeclarative: a.GetDeclarative(),
			})
		}
	}
	return updates, bindings, nil
}

func (s *Service) startPreview(ctx context.Context, req *v1.PreviewPolicyRequest) (*preview, error) {
	assumed, bindings, err := parseAssumed(req.GetAssume(), root.MaxPolicies)
	if err != nil {
		return nil, err
	}
	how := controlplane.Confirmation{Confirmed: req.GetConfirmDeletion(), IsDeclarative: req.GetDeclarative()}
	p := &preview{req: req, how: how, bindings: bindings}
	set, err := parsePolicyChange(req.GetName(), req.GetSettings(), req.GetUnset())
	if err != nil {
		return nil, err
	}
	if p.Change, err = s.deps.Cluster.PreviewPolicy(ctx, controlplane.PolicyUpdate{
		Name: req.GetName(), Create: req.GetCreate(), Settings: set, Unset: req.GetUnset(),
		Confirmation: p.how,
	}, assumed...); err != nil {
		return nil, err
	}
	return p, s.requireBuckets(p.Before, p.After)
}

func (s *Service) previewBinding(ctx context.Context, p *preview) error {
	t, err := s.readTopic(ctx, p.req.GetTopic())
	if err != nil {
		return err
	}
	bound := new(*t)
	bound.Policy = storedPolicyName(p.req.GetName())
	if bound, err = withHold(p.Change, p.how, t, bound); err != nil {
		return err
	}
	p.out.Warnings = listTopicWarnings(p.After, bound)
	p.out.Risks = listKeepingRisks(p.Change, t, bound)
	return s.addEffect(ctx, p, t, bound)
}

func (s *Service) previewAllTopics(ctx context.Context, p *preview) error {
	for _, policy := range p.After.Policies {
		was, _ := p.Before.NamedPolicy(policy.Name)
		warnings := listPolicyWarnings(policy)
		if len(p.out.Warnings) < maxPreviewWarnings &&
			(policy.Name == p.req.GetName() || !slices.Equal(warnings, listPolicyWarnings(was))) {
			p.out.Warnings = append(p.out.Warnings, warnings...)
		}
	}
	var topicErr error
	add := func(t *metadata.Topic) {
		if policy, ok := p.bindings[t.Name]; ok {
			t = new(*t)
			t.Policy = policy
		}
		if topicErr == nil {
			topicErr = s.addEffect(ctx, p, t, t)
		}
	}
	if !p.req.GetOnlyReductions() {
		err := s.eachTopic(ctx, add)
		return cmp.Or(err, topicErr)
	}
	// Like the change itself, this does not depend on every metadata shard.
	topics, complete := s.deps.Cluster.ReadOrCachedTopics(ctx)
	if err := admission.From(ctx).CheckHealth(); err != nil && !complete { // the other brokers can read all
		return err
	}
	for t := range topics {
		add(t)
	}
	p.incomplete = !complete
	slices.SortFunc(p.reductions, root.Reduction.CompareNames)
	return nil
}

// addEffect adds the effect on a topic that changes from t to next. The plans show what happens
// once a hold has ended.
func (s *Service) addEffect(ctx context.Context, p *preview, t, next *metadata.Topic) error {
	before, _ := p.Before.PolicyOf(t)
	after, _ := p.After.PolicyOf(next)
	if r, less := p.Compare(t, next); less {
		p.reductions, before = append(p.reductions, r), p.Before.EnforcedPolicyOf(t, p.Time)
	}
	if p.req.GetOnlyReductions() || (before.Tiers() == after.Tiers() && before.TieringBucket == after.TieringBucket) {
		return nil
	}
	was, wasErr := s.deps.Plan(ctx, t, before)
	will, willErr := s.deps.Plan(ctx, t, after)
	if err := cmp.Or(wasErr, willErr); err != nil {
		return fmt.Errorf("preview topic %s: %w", t.Name, err)
	}
	if e := diffPlans(t, was, will, after.Compaction && !before.Compaction); e != nil {
		p.out.Topics = append(p.out.Topics, e)
	}
	return nil
}

// diffPlans returns the actions of after that are not in before, or nil.
func diffPlans(t *metadata.Topic, before, after tiering.Plan, startsCompaction bool) *v1.PolicyEffect {
	type step struct {
		kind tiering.Kind
		id   storage.SegmentID
	}
	steps := func(p tiering.Plan) map[step]bool {
		out := map[step]bool{}
		for _, a := range p.Actions {
			if a.Kind != tiering.Advance {
				out[step{a.Kind, a.Segment}] = true
			}
		}
		return out
	}
	old := steps(before)
	e := &v1.PolicyEffect{
		Topic: t.Name, Deleted: &v1.SegmentSum{}, Uploaded: &v1.SegmentSum{}, Evicted: &v1.SegmentSum{},
	}
	sums := map[tiering.Kind]*v1.SegmentSum{tiering.Upload: e.Uploaded, tiering.Evict: e.Evicted}
	any := false
	for r, will := range after.Expired { // both are prefixes of the range
		if was := before.Expired[r]; will.Segments > was.Segments {
			e.Deleted.Segments += int64(will.Segments - was.Segments)
			e.Deleted.Bytes += will.Bytes - was.Bytes
			any = true
		}
	}
	for st := range steps(after) {
		if old[st] {
			continue
		}
		_, bytes, _ := t.SegmentOrCompacted(st.id).Remaining()
		sums[st.kind].Segments++
		sums[st.kind].Bytes += bytes
		any = true
	}
	if startsCompaction {
		e.Compaction = &v1.CompactionEstimate{}
	} else if !any {
		return nil
	}
	return e
}
