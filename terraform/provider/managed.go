package provider

import (
	"context"
	"fmt"
	"strings"

	"github.com/hashicorp/terraform-plugin-framework/diag"
	"github.com/hashicorp/terraform-plugin-framework/path"
	"github.com/hashicorp/terraform-plugin-framework/resource"
	"github.com/hashicorp/terraform-plugin-framework/schema/validator"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/values"
)

// managed is what all resources have. The cluster is nil while Terraform only validates.
type managed struct{ cluster *cluster }

// Configure implements resource.ResourceWithConfigure.
func (m *managed) Configure(_ context.Context, req resource.ConfigureRequest, _ *resource.ConfigureResponse) {
	m.cluster, _ = req.ProviderData.(*cluster)
}

// ImportState implements resource.ResourceWithImportState for what has a name of its own.
func (*managed) ImportState(ctx context.Context, req resource.ImportStateRequest, resp *resource.ImportStateResponse) {
	if req.ID == "" {
		resp.Diagnostics.AddError("import \"\": want a name, such as orders", "")
		return
	}
	resource.ImportStatePassthroughID(ctx, path.Root("name"), req, resp)
}

// rule is a rule of the API on a text, as a validator. Its errors name what the text is, and quote it.
type rule func(string) error

// Description implements validator.String.
func (rule) Description(context.Context) string { return "what the API takes" }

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

// warnOfDataLoss warns of what a change deletes as soon as it is applied.
func warnOfDataLoss(diags *diag.Diagnostics, what string, topics []*v1.PolicyEffect) {
	var bytes uint64
	var of []string
	for _, t := range topics {
		if d := t.GetDeleted(); d.GetSegments() > 0 {
			bytes += d.GetBytes()
			of = append(of, fmt.Sprintf("%s (%s)", t.GetTopic(), values.RoughSize(d.GetBytes())))
		}
	}
	if len(of) == 0 {
		return
	}
	if n := len(of); n > 10 {
		of = append(of[:10], fmt.Sprintf("%d more", n-10))
	}
	diags.AddWarning(fmt.Sprintf("%s deletes %s of records at once: there is no way back", what, values.RoughSize(bytes)), "Topics: "+strings.Join(of, ", ")+".")
}
