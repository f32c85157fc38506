package provider

import (
	"context"

	"github.com/hashicorp/terraform-plugin-framework/resource/schema/planmodifier"
)

// unmanagedIfUnset plans no change for a computed attribute that the configuration omits. An import
// can thus put its value into the state, from which Terraform generates a configuration.
type unmanagedIfUnset struct{}

// Description implements planmodifier.Describer.
func (unmanagedIfUnset) Description(context.Context) string { return "if unset, it causes no change" }

// MarkdownDescription implements planmodifier.Describer.
func (m unmanagedIfUnset) MarkdownDescription(ctx context.Context) string { return m.Description(ctx) }

// PlanModifyInt64 implements planmodifier.Int64.
func (unmanagedIfUnset) PlanModifyInt64(
	_ context.Context, req planmodifier.Int64Request, resp *planmodifier.Int64Response,
) {
	if req.ConfigValue.IsNull() {
		resp.PlanValue = req.StateValue
	}
}

// PlanModifyString implements planmodifier.String.
func (unmanagedIfUnset) PlanModifyString(
	_ context.Context, req planmodifier.StringRequest, resp *planmodifier.StringResponse,
) {
	if req.ConfigValue.IsNull() {
		resp.PlanValue = req.StateValue
	}
}

// PlanModifySet implements planmodifier.Set.
func (unmanagedIfUnset) PlanModifySet(_ context.Context, req planmodifier.SetRequest, resp *planmodifier.SetResponse) {
	if req.ConfigValue.IsNull() {
		resp.PlanValue = req.StateValue
	}
}
