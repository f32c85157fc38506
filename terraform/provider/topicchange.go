package provider

import (
	"context"
	"maps"
	"slices"

	"github.com/hashicorp/terraform-plugin-framework/diag"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

// topicChange is a planned change of a topic's overrides, partitions or protection.
type topicChange struct {
	update *v1.UpdateTopicRequest
	policy string // after the change
}

// planTopicChange records a change before it checks it. A policy does the same, so whichever of the
// two is planned last sees the other.
func (c *cluster) planTopicChange(ctx context.Context, change topicChange, diags *diag.Diagnostics) {
	c.mu.Lock()
	if c.topicChanges == nil {
		c.topicChanges = map[string]topicChange{}
	}
	c.topicChanges[change.update.GetName()] = change
	c.mu.Unlock()
	c.checkTopicChange(ctx, change, diags)
}

// recheckTopicChanges checks the planned changes of topics again, after a policy's is planned.
func (c *cluster) recheckTopicChanges(ctx context.Context, policy string, diags *diag.Diagnostics) {
	c.mu.Lock()
	planned := slices.Collect(maps.Values(c.topicChanges))
	c.mu.Unlock()
	for _, change := range planned {
		if policy == defaultPolicy || policy == change.policy {
			c.checkTopicChange(ctx, change, diags)
		}
	}
}

// checkTopicChange shows the broker's risks of a change together with the planned changes of the
// topic's policies. It fails if the broker would refuse the change.
func (c *cluster) checkTopicChange(ctx context.Context, change topicChange, diags *diag.Diagnostics) {
	call := &v1.PreviewTopicRequest{Update: change.update}
	for _, policy := range slices.Compact([]string{defaultPolicy, change.policy}) {
		if planned := c.plannedChange(policy); planned.GetCreate() || planned.GetSettings() != nil {
			call.Assume = append(call.Assume, planned)
		}
	}
	preview, err := callWithRetry(ctx, c, callTimeout, "preview topic",
		func(ctx context.Context) (*v1.PreviewTopicResponse, error) { return c.Admin().PreviewTopic(ctx, call) })
	if err == nil {
		err = c.checkAccepted(ctx, change.update, preview)
	}
	if err != nil && reasonOf(err) != v1.Reason_POLICY_NOT_FOUND { // planBind has warned of that
		diags.AddError(errorText(err), "")
		return
	}
	warnOfRisks(diags, "the change of the topic", preview.GetRisks(), preview.GetReductions())
}
