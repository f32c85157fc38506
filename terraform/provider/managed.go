package provider

import (
	"context"

	"github.com/hashicorp/terraform-plugin-framework/path"
	"github.com/hashicorp/terraform-plugin-framework/resource"
	"github.com/hashicorp/terraform-plugin-framework/schema/validator"
	"github.com/hashicorp/terraform-plugin-framework/types"
)

// managed is embedded in all resources. Its cluster is nil during validation.
type managed struct{ cluster *cluster }

// Configure implements resource.ResourceWithConfigure.
func (m *managed) Configure(_ context.Context, req resource.ConfigureRequest, _ *resource.ConfigureResponse) {
	m.cluster, _ = req.ProviderData.(*cluster)
}

// ImportState implements resource.ResourceWithImportState for resources identified by name.
func (*managed) ImportState(ctx context.Context, req resource.ImportStateRequest, resp *resource.ImportStateResponse) {
	if req.ID == "" {
		resp.Diagnostics.AddError("import \"\": want a name, such as orders", "")
		return
	}
	resource.ImportStatePassthroughID(ctx, path.Root("name"), req, resp)
}

// rule adapts one of the API's validation functions to validator.String.
type rule func(string) error

// Description implements validator.String.
func (rule) Description(context.Context) string { return "must be valid for the Malachi API" }

// MarkdownDescription implements validator.String.
func (r rule) MarkdownDescription(ctx context.Context) string { return r.Description(ctx) }

// ValidateString implements validator.String.
func (r rule) ValidateString(_ context.Context, req validator.StringRequest, resp *validator.StringResponse) {
	if req.ConfigValue.IsNull() || req.ConfigValue.IsUnknown() {
		return
	}
	if err := r(req.ConfigValue.ValueString()); err != nil {
		resp.Diagnostics.AddAttributeError(req.Path, errorText(err), "")
	}
}

// ValidateSet implements validator.Set for a set of strings.
func (r rule) ValidateSet(ctx context.Context, req validator.SetRequest, resp *validator.SetResponse) {
	for _, element := range req.ConfigValue.Elements() {
		var checked validator.StringResponse
		r.ValidateString(ctx, validator.StringRequest{Path: req.Path, ConfigValue: element.(types.String)}, &checked)
		resp.Diagnostics.Append(checked.Diagnostics...)
	}
}
