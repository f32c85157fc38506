package provider

import (
	"context"
	"crypto/rand"
	"fmt"
	"strconv"
	"strings"

	"github.com/hashicorp/terraform-plugin-framework/attr"
	"github.com/hashicorp/terraform-plugin-framework/diag"
	"github.com/hashicorp/terraform-plugin-framework/path"
	"github.com/hashicorp/terraform-plugin-framework/resource"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema/planmodifier"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema/stringplanmodifier"
	"github.com/hashicorp/terraform-plugin-framework/schema/validator"
	"github.com/hashicorp/terraform-plugin-framework/tfsdk"
	"github.com/hashicorp/terraform-plugin-framework/types"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/settings"
	"github.com/malachilog/malachi/services/controlplane/metadata"
)

// defaultPolicy always exists.
const defaultPolicy = "default"

// policy is the malachi_storage_policy resource. Each setting is an attribute, and null means
// inherited.
type policy struct{ managed }

// Metadata implements resource.Resource.
func (*policy) Metadata(_ context.Context, _ resource.MetadataRequest, resp *resource.MetadataResponse) {
	resp.TypeName = "malachi_storage_policy"
}

// Schema implements resource.Resource.
func (*policy) Schema(_ context.Context, _ resource.SchemaRequest, resp *resource.SchemaResponse) {
	attributes := map[string]schema.Attribute{
		"name": schema.StringAttribute{
			Required:      true,
			Validators:    []validator.String{rule(metadata.ValidPolicyName)},
			PlanModifiers: []planmodifier.String{stringplanmodifier.RequiresReplace()},
			Description:   "Policy name. It follows the rules for topic names. A change replaces the policy.",
		},
	}
	for _, f := range settings.All {
		description := strings.ToUpper(f.Usage[:1]) + f.Usage[1:] + "."
		switch f.Field().Kind() {
		case protoreflect.Int32Kind:
			attributes[f.Name] = schema.Int64Attribute{Optional: true, Description: description}
		case protoreflect.BoolKind:
			attributes[f.Name] = schema.BoolAttribute{
				Optional: true, Description: strings.Replace(description, ": on or off", "", 1),
			}
		default:
			attributes[f.Name] = schema.StringAttribute{
				Optional: true, Description: description, PlanModifiers: []planmodifier.String{sameMeaning(f)},
			}
		}
	}
	resp.Schema = schema.Schema{
		Description: "A policy. Unset attributes are inherited from `default`, " +
			"which always exists. A policy that turns compaction on inherits no retention. " +
			"Import a policy by its name.",
		Attributes: attributes,
	}
}

// attributeText formats an attribute for settings.Setting.Parse.
func attributeText(v attr.Value) string {
	switch v := v.(type) {
	case types.Int64:
		return strconv.FormatInt(v.ValueInt64(), 10)
	case types.Bool:
		return map[bool]string{true: "on", false: "off"}[v.ValueBool()]
	case types.String:
		return v.ValueString()
	}
	return ""
}

// settingValue converts a setting to an attribute value, or null if it is unset.
func settingValue(f settings.Setting, s *v1.PolicySettings) attr.Value {
	set, text := f.IsSet(s), ""
	if set {
		text = f.Text(s)
	}
	switch f.Field().Kind() {
	case protoreflect.Int32Kind:
		if n, err := strconv.ParseInt(text, 10, 64); err == nil {
			return types.Int64Value(n)
		}
		return types.Int64Null()
	case protoreflect.BoolKind:
		if set {
			return types.BoolValue(text == "on")
		}
		return types.BoolNull()
	}
	if set {
		return types.StringValue(text)
	}
	return types.StringNull()
}

// isEquivalent reports whether a and b parse to the same value, such as 1d and 24h.
func isEquivalent(f settings.Setting, a, b string) bool {
	x, y := &v1.PolicySettings{}, &v1.PolicySettings{}
	return f.Parse(x, a) == nil && f.Parse(y, b) == nil && proto.Equal(x, y)
}

// sameMeaning suppresses the diff between equivalent values.
type sameMeaning settings.Setting

// Description implements planmodifier.String.
func (sameMeaning) Description(context.Context) string { return "equivalent values cause no change" }

// MarkdownDescription implements planmodifier.String.
func (m sameMeaning) MarkdownDescription(ctx context.Context) string { return m.Description(ctx) }

// PlanModifyString implements planmodifier.String.
func (m sameMeaning) PlanModifyString(
	_ context.Context, req planmodifier.StringRequest, resp *planmodifier.StringResponse,
) {
	if !req.StateValue.IsNull() && !req.PlanValue.IsNull() && !req.PlanValue.IsUnknown() &&
		isEquivalent(settings.Setting(m), req.StateValue.ValueString(), req.PlanValue.ValueString()) {
		resp.PlanValue = req.StateValue
	}
}

// attributes is a configuration, plan or state.
type attributes interface {
	GetAttribute(ctx context.Context, p path.Path, target any) diag.Diagnostics
}

// policyModel is a policy as read from a configuration, plan or state.
type policyModel struct {
	name types.String
	set  *v1.PolicySettings
	// unknown is set if a setting is known only after the apply.
	unknown bool
}

func readPolicyModel(ctx context.Context, from attributes, diags *diag.Diagnostics) policyModel {
	w := policyModel{set: &v1.PolicySettings{}}
	diags.Append(from.GetAttribute(ctx, path.Root("name"), &w.name)...)
	for _, f := range settings.All {
		var v attr.Value
		at := path.Root(f.Name)
		diags.Append(from.GetAttribute(ctx, at, &v)...)
		if v == nil || v.IsNull() || v.IsUnknown() {
			w.unknown = w.unknown || (v != nil && v.IsUnknown())
			continue
		}
		if _, isState := from.(tfsdk.State); isState && attributeText(v) == inherited {
			v = types.StringValue("0") // any value makes the next update remove the setting
		}
		if err := f.Parse(w.set, attributeText(v)); err != nil {
			diags.AddAttributeError(at, fmt.Sprintf("%s %.100q: %s", f.Name, attributeText(v), errorText(err)), "")
		}
	}
	return w
}

// diffSettings returns the settings that next changes, and the names of those that it removes.
// Sending unchanged ones would revert changes that were made after the plan.
func diffSettings(now, next *v1.PolicySettings) (changed *v1.PolicySettings, unset []string) {
	changed = proto.CloneOf(next)
	for _, f := range settings.All {
		switch {
		case !f.IsSet(now):
		case !f.IsSet(next):
			unset = append(unset, f.Name)
		case now.ProtoReflect().Get(f.Field()).Equal(next.ProtoReflect().Get(f.Field())):
			changed.ProtoReflect().Clear(f.Field())
		}
	}
	return changed, unset
}

// ValidateConfig implements resource.ResourceWithValidateConfig.
func (*policy) ValidateConfig(
	ctx context.Context, req resource.ValidateConfigRequest, resp *resource.ValidateConfigResponse,
) {
	readPolicyModel(ctx, req.Config, &resp.Diagnostics)
}

// ModifyPlan implements resource.ResourceWithModifyPlan. It validates the change and warns of data
// loss.
func (p *policy) ModifyPlan(ctx context.Context, req resource.ModifyPlanRequest, resp *resource.ModifyPlanResponse) {
	diags := &resp.Diagnostics
	if p.cluster == nil {
		return
	}
	if !req.State.Raw.IsNull() {
		var name types.String
		diags.Append(req.State.GetAttribute(ctx, path.Root("name"), &name)...)
		p.cluster.markManaged("policy", name.ValueString())
	}
	if req.Plan.Raw.Equal(req.State.Raw) {
		return
	}
	now := policyModel{set: &v1.PolicySettings{}}
	if !req.State.Raw.IsNull() {
		now = readPolicyModel(ctx, req.State, diags)
	}
	if req.Plan.Raw.IsNull() {
		if now.name.ValueString() == defaultPolicy {
			diags.AddWarning("policy \"default\" always exists: it is removed from the state but not changed", "")
		}
		return
	}
	next := readPolicyModel(ctx, req.Plan, diags)
	if diags.HasError() || next.name.IsUnknown() {
		return
	}
	if !next.name.Equal(now.name) {
		now.set = &v1.PolicySettings{}
		if p.cluster.isManaged("policy", next.name.ValueString()) {
			return // a replacement affects no topics, because a policy in use cannot be deleted
		}
		if !p.planCreate(ctx, next.name.ValueString(), diags) {
			return
		}
	}
	if diags.HasError() {
		return
	}
	call := &v1.PreviewPolicyRequest{
		Name:        next.name.ValueString(),
		Create:      !next.name.Equal(now.name),
		Declarative: true,
	}
	if next.unknown {
		p.cluster.recordPlannedChange(call)
		diags.AddWarning(fmt.Sprintf("policy %s has settings that are known after the apply: "+
			"validity and data loss were not checked", next.name), "")
		return
	}
	call.Settings, call.Unset = diffSettings(now.set, next.set)
	err := p.cluster.planDataLoss(ctx, diags, fmt.Sprintf("the change of policy %s", next.name), call)
	if err != nil {
		addSettingErrors(err, diags)
		return
	}
	p.cluster.recheckTopicChanges(ctx, call.GetName(), diags)
}

// planCreate reports whether a broker confirms that the name is unused.
func (p *policy) planCreate(ctx context.Context, name string, diags *diag.Diagnostics) bool {
	_, answered, err := callIfReachable(ctx, p.cluster, diags, "describe policy",
		func(ctx context.Context) (*v1.Policy, error) { return p.describe(ctx, name) })
	switch {
	case !answered:
		return false
	case reasonOf(err) == v1.Reason_POLICY_NOT_FOUND:
		return true
	case err != nil:
		diags.AddError(errorText(err), "")
	default:
		diags.AddAttributeError(path.Root("name"),
			fmt.Sprintf("policy %q already exists: import it, or choose another name", name), "")
	}
	return false
}

// describe fetches a policy without retries.
func (p *policy) describe(ctx context.Context, name string) (*v1.Policy, error) {
	resp, err := p.cluster.Admin().DescribePolicy(ctx, &v1.DescribePolicyRequest{Name: name})
	return resp.GetPolicy(), err
}

// addSettingErrors attaches each validation error to the first attribute that it names.
func addSettingErrors(err error, diags *diag.Diagnostics) {
	text, blamed := errorText(err), false
	for part := range strings.SplitSeq(text, "; ") {
		name, at := "", len(part)
		for _, f := range settings.All {
			if i := strings.Index(part, f.Name); i >= 0 && i < at && (i == 0 || strings.HasSuffix(part[:i], ": ")) {
				name, at = f.Name, i
			}
		}
		if name != "" {
			blamed = true
			diags.AddAttributeError(path.Root(name), part[at:], "")
		}
	}
	if !blamed {
		diags.AddError(text, "")
	}
}

// Create implements resource.Resource.
func (p *policy) Create(ctx context.Context, req resource.CreateRequest, resp *resource.CreateResponse) {
	next := readPolicyModel(ctx, req.Plan, &resp.Diagnostics)
	if resp.Diagnostics.HasError() {
		return
	}
	call := &v1.CreatePolicyRequest{Name: next.name.ValueString(), Settings: next.set, Nonce: rand.Text()}
	created, err := callWithRetry(ctx, p.cluster, callTimeout, "create policy",
		func(ctx context.Context) (*v1.CreatePolicyResponse, error) {
			return p.cluster.Admin().CreatePolicy(ctx, call)
		})
	if err != nil {
		addSettingErrors(err, &resp.Diagnostics)
		return
	}
	p.cluster.clearPlannedChange(changeKey{policy: call.GetName()})
	resp.Diagnostics.Append(storeImplied(ctx, resp.Private, listImplied(created.GetPolicy()))...)
	resp.State.Raw = req.Plan.Raw // nothing of a policy is computed
}

// Read implements resource.Resource. It keeps the state's spelling of equivalent values.
func (p *policy) Read(ctx context.Context, req resource.ReadRequest, resp *resource.ReadResponse) {
	var name types.String
	resp.Diagnostics.Append(req.State.GetAttribute(ctx, path.Root("name"), &name)...)
	if resp.Diagnostics.HasError() {
		return
	}
	found, err := callWithRetry(ctx, p.cluster, callTimeout, "describe policy",
		func(ctx context.Context) (*v1.Policy, error) { return p.describe(ctx, name.ValueString()) })
	if reasonOf(err) == v1.Reason_POLICY_NOT_FOUND {
		resp.State.RemoveResource(ctx)
		return
	}
	if err != nil {
		resp.Diagnostics.AddError(errorText(err), "")
		return
	}
	p.cluster.markManaged("policy", name.ValueString())
	implied := append(loadImplied(ctx, req.Private), listImplied(found)...)
	resp.Diagnostics.Append(storeImplied(ctx, resp.Private, implied)...)
	for _, f := range settings.All {
		if hasStartedToInherit(found, f.Name, implied) {
			resp.Diagnostics.Append(resp.State.SetAttribute(ctx, path.Root(f.Name), inherited)...)
			continue
		}
		var v attr.Value
		resp.Diagnostics.Append(req.State.GetAttribute(ctx, path.Root(f.Name), &v)...)
		if set := f.IsSet(found.GetSettings()); v == nil || v.IsNull() == set ||
			(set && !isEquivalent(f, attributeText(v), f.Text(found.GetSettings()))) {
			resp.Diagnostics.Append(resp.State.SetAttribute(ctx, path.Root(f.Name),
				settingValue(f, found.GetSettings()))...)
		}
	}
}

// Update implements resource.Resource.
func (p *policy) Update(ctx context.Context, req resource.UpdateRequest, resp *resource.UpdateResponse) {
	now, next := readPolicyModel(ctx, req.State, &resp.Diagnostics), readPolicyModel(ctx, req.Plan, &resp.Diagnostics)
	if resp.Diagnostics.HasError() {
		return
	}
	call := &v1.UpdatePolicyRequest{Name: next.name.ValueString(), Declarative: true}
	call.Settings, call.Unset = diffSettings(now.set, next.set)
	updated, err := callWithRetry(ctx, p.cluster, callTimeout, "update policy",
		func(ctx context.Context) (*v1.UpdatePolicyResponse, error) {
			return p.cluster.Admin().UpdatePolicy(ctx, call)
		})
	if err != nil {
		addSettingErrors(err, &resp.Diagnostics)
		return
	}
	p.cluster.clearPlannedChange(changeKey{policy: call.GetName()})
	implied := listImplied(updated.GetPolicy())
	if updated.GetPolicy().GetSettings().GetCompaction() { // a saved plan may have missed some drift
		implied = append(implied, loadImplied(ctx, req.Private)...)
	}
	resp.Diagnostics.Append(storeImplied(ctx, resp.Private, implied)...)
	// Topics may have been created or bound since the plan.
	if r := updated.GetReductions(); r.GetCount() > 0 {
		resp.Diagnostics.AddWarning(
			fmt.Sprintf("the applied change of policy %s makes topics keep fewer records", next.name),
			explainReductions(r))
	}
	resp.State.Raw = req.Plan.Raw
}

// Delete implements resource.Resource.
func (p *policy) Delete(ctx context.Context, req resource.DeleteRequest, resp *resource.DeleteResponse) {
	var name types.String
	resp.Diagnostics.Append(req.State.GetAttribute(ctx, path.Root("name"), &name)...)
	if resp.Diagnostics.HasError() || name.ValueString() == defaultPolicy {
		return
	}
	_, err := callWithRetry(ctx, p.cluster, callTimeout, "delete policy",
		func(ctx context.Context) (*v1.DeletePolicyResponse, error) {
			return p.cluster.Admin().DeletePolicy(ctx, &v1.DeletePolicyRequest{Name: name.ValueString()})
		})
	switch reasonOf(err) {
	case v1.Reason_POLICY_NOT_FOUND:
	case v1.Reason_CONFLICT:
		resp.Diagnostics.AddError(errorText(err)+": bind them to another policy and apply that first. "+
			"To do both in one apply, or to rename the policy, "+
			"first apply lifecycle { create_before_destroy = true }. "+
			"To destroy the topics too, reference the policy in them", "")
	default:
		if err != nil {
			resp.Diagnostics.AddError(errorText(err), "")
		}
	}
}
