package provider

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/hashicorp/terraform-plugin-framework/diag"
	"google.golang.org/protobuf/proto"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/values"
)

// maxNamedTopics limits the topics in a warning.
const maxNamedTopics = 10

// changeKey identifies a planned change of a policy, or of a topic's binding.
type changeKey struct{ policy, topic string }

func keyOf(r *v1.PreviewPolicyRequest) changeKey {
	if r.GetTopic() != "" {
		return changeKey{topic: r.GetTopic()}
	}
	return changeKey{policy: r.GetName()}
}

// plannedChange returns a copy of a policy's planned change. Terraform plans the policy first if
// the topic references it.
func (c *cluster) plannedChange(policy string) *v1.PreviewPolicyRequest {
	c.mu.Lock()
	defer c.mu.Unlock()
	return proto.CloneOf(cmp.Or(c.changes[changeKey{policy: policy}], &v1.PreviewPolicyRequest{Name: policy}))
}

// clearPlannedChange forgets an applied change, because Terraform plans dependent resources again
// during the apply.
func (c *cluster) clearPlannedChange(key changeKey) {
	c.mu.Lock()
	defer c.mu.Unlock()
	delete(c.changes, key)
	delete(c.topicChanges, key.topic)
}

// recordPlannedChange returns the changes that were planned before r and can combine with it.
// Terraform plans resources concurrently, so whichever comes last sees all of them.
func (c *cluster) recordPlannedChange(r *v1.PreviewPolicyRequest) (earlier []*v1.PreviewPolicyRequest) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for key, other := range c.changes {
		switch {
		case key == keyOf(r):
		case key.policy == defaultPolicy, // all others inherit from it
			r.GetTopic() == "" && (r.GetName() == defaultPolicy || r.GetName() == other.GetName()):
			earlier = append(earlier, other)
		}
	}
	if c.changes == nil {
		c.changes = map[changeKey]*v1.PreviewPolicyRequest{}
	}
	c.changes[keyOf(r)] = proto.CloneOf(r)
	return earlier
}

func (c *cluster) preview(ctx context.Context, call *v1.PreviewPolicyRequest) (*v1.PreviewPolicyResponse, error) {
	return callWithRetry(ctx, c, callTimeout, "preview policy",
		func(ctx context.Context) (*v1.PreviewPolicyResponse, error) {
			return c.Admin().PreviewPolicy(ctx, call)
		})
}

// planDataLoss validates a change, and warns of the records that it deletes, alone or after the
// plan's other changes. what is the subject of the warnings.
func (c *cluster) planDataLoss(
	ctx context.Context, diags *diag.Diagnostics, what string, call *v1.PreviewPolicyRequest,
) error {
	earlier := c.recordPlannedChange(call)
	alone, err := c.preview(ctx, call)
	if err != nil {
		return err
	}
	warnOfRisks(diags, what, alone.GetRisks(), alone.GetReductions())
	warnOfDeletions(diags, what, alone)
	if len(earlier) == 0 {
		return nil
	}
	call = proto.CloneOf(call)
	call.Assume, call.OnlyReductions = earlier, true
	together, err := c.preview(ctx, call)
	if err != nil {
		diags.AddWarning(what+" was not checked for data loss together with the plan's other policy changes",
			"Apply the change of policy \"default\" separately, and plan again.")
		return nil //nolint:nilerr // Terraform may apply the changes in an order that is valid
	}
	if !slices.Equal(describeReductions(together.GetReductions()), describeReductions(alone.GetReductions())) {
		warnOfRisks(diags, "with the plan's other changes, "+what, together.GetRisks(), together.GetReductions())
	}
	for _, w := range together.GetWarnings() {
		diags.AddWarning(w, "") // duplicates are dropped
	}
	return nil
}

// warnOfDeletions adds a warning if a change would delete records that are stored now.
func warnOfDeletions(diags *diag.Diagnostics, what string, preview *v1.PreviewPolicyResponse) {
	var bytes uint64
	var losing []string
	when := ""
	if r := preview.GetReductions(); r.GetHeldCount() < r.GetCount() { // at a broker of the last release
		when = "immediately "
	}
	for _, t := range preview.GetTopics() {
		if d := t.GetDeleted(); d.GetSegments() > 0 {
			bytes += d.GetBytes()
			losing = append(losing, fmt.Sprintf("%s (%s)", t.GetTopic(), values.RoughSize(d.GetBytes())))
		}
	}
	if len(losing) > 0 {
		diags.AddWarning(fmt.Sprintf("%s %sdeletes %s of records; this cannot be undone",
			what, when, values.RoughSize(bytes)), summarizeTopics(losing))
	}
	for _, w := range preview.GetWarnings() {
		diags.AddWarning(w, "")
	}
}

// warnOfRisks shows the risks of a change, and names the topics that keep less.
func warnOfRisks(diags *diag.Diagnostics, what string, risks []*v1.Risk, r *v1.Reductions) {
	for _, risk := range risks {
		if risk.GetKind() == v1.Risk_KEEPS_LESS && r.GetCount() > 0 {
			diags.AddWarning(what+": "+risk.GetText(), explainReductions(r))
		} else {
			diags.AddWarning(risk.GetText(), "")
		}
	}
}

func explainReductions(r *v1.Reductions) string {
	detail := strings.Join(describeReductions(r), "\n")
	if slices.ContainsFunc(r.GetTopics(), (*v1.Reduction).GetHeldUntilConfirmed) {
		detail += "\nCompacted topics keep their inherited retention until you confirm the change with the CLI and " +
			"--yes, or set the retention where their compaction is set."
	}
	if slices.ContainsFunc(r.GetTopics(), func(t *v1.Reduction) bool { return t.GetHoldEndTime() != nil }) {
		detail += "\nThe deletion is held for a day after the apply, and reverting the change within that day " +
			"loses no records. To delete them sooner, run `malachi topic bind TOPIC POLICY --yes`."
	}
	return detail
}

func describeReductions(r *v1.Reductions) (lines []string) {
	for _, t := range r.GetTopics()[:min(len(r.GetTopics()), maxNamedTopics)] {
		lines = append(
			lines,
			fmt.Sprintf("Topic %s keeps %s, instead of %s.", t.GetTopic(), t.GetAfter(), t.GetBefore()),
		)
	}
	if more := int(r.GetCount()) - len(lines); more > 0 {
		lines = append(lines, fmt.Sprintf("%d more topics keep fewer records.", more))
	}
	return lines
}

func summarizeTopics(names []string) string {
	if n := len(names); n > maxNamedTopics {
		names = append(names[:maxNamedTopics], fmt.Sprintf("%d more", n-maxNamedTopics))
	}
	return "Topics: " + strings.Join(names, ", ") + "."
}
