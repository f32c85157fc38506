package provider

import (
	"cmp"
	"context"
	"crypto/rand"
	"fmt"
	"math/bits"
	"strings"
	"time"

	"github.com/hashicorp/terraform-plugin-framework/attr"
	"github.com/hashicorp/terraform-plugin-framework/diag"
	"github.com/hashicorp/terraform-plugin-framework/path"
	"github.com/hashicorp/terraform-plugin-framework/resource"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema/booldefault"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema/int64planmodifier"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema/mapdefault"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema/planmodifier"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema/stringdefault"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema/stringplanmodifier"
	"github.com/hashicorp/terraform-plugin-framework/schema/validator"
	"github.com/hashicorp/terraform-plugin-framework/types"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/services/controlplane/metadata"
)

type topicModel struct {
	Name               types.String `tfsdk:"name"`
	Ranges             types.Int64  `tfsdk:"ranges"`
	Labels             types.Map    `tfsdk:"labels"`
	DeletionProtection types.Bool   `tfsdk:"deletion_protection"`
	Policy             types.String `tfsdk:"policy"`
	UID                types.String `tfsdk:"uid"`
	CreateTime         types.String `tfsdk:"create_time"`
}

type topic struct{ managed }

// Metadata implements resource.Resource.
func (*topic) Metadata(_ context.Context, _ resource.MetadataRequest, resp *resource.MetadataResponse) {
	resp.TypeName = "malachi_topic"
}

// Schema implements resource.Resource.
func (*topic) Schema(_ context.Context, _ resource.SchemaRequest, resp *resource.SchemaResponse) {
	kept := []planmodifier.String{stringplanmodifier.UseStateForUnknown()}
	resp.Schema = schema.Schema{
		Description: "A topic. Import it by its name.",
		Attributes: map[string]schema.Attribute{
			"name": schema.StringAttribute{Required: true, Validators: []validator.String{rule(metadata.ValidTopicName)}, PlanModifiers: []planmodifier.String{stringplanmodifier.RequiresReplace()},
				Description: "1 to 249 of letters, digits, `.`, `_` and `-`. Another name is another topic: the old one is deleted with its records."},
			"ranges": schema.Int64Attribute{Optional: true, Computed: true, PlanModifiers: []planmodifier.Int64{int64planmodifier.UseStateForUnknown()},
				Description: "How many ranges share the work: a power of two, up to 256 for a new topic and 2048 later. A change splits or merges ranges while records are written and read. " +
					"That a topic has more because of its load is no change. Without it, a topic begins with 1."},
			"labels": schema.MapAttribute{Optional: true, Computed: true, ElementType: types.StringType, Default: mapdefault.StaticValue(types.MapValueMust(types.StringType, nil)),
				Description: "Free text for people and tools."},
			"deletion_protection": schema.BoolAttribute{Optional: true, Computed: true, Default: booldefault.StaticBool(true),
				Description: "Refuses to delete the topic, whoever asks. To delete it, set this to false and apply that first. Without it, a topic is protected."},
			"policy": schema.StringAttribute{Optional: true, Computed: true, Default: stringdefault.StaticString(defaultPolicy), Validators: []validator.String{rule(metadata.ValidPolicyName)},
				Description: "Name of the policy that says how it is kept. Without it, `default`."},
			"uid":         schema.StringAttribute{Computed: true, PlanModifiers: kept, Description: "Tells it from others that have had its name."},
			"create_time": schema.StringAttribute{Computed: true, PlanModifiers: kept, Description: "When it was created."},
		},
	}
}

// ValidateConfig implements resource.ResourceWithValidateConfig.
func (*topic) ValidateConfig(ctx context.Context, req resource.ValidateConfigRequest, resp *resource.ValidateConfigResponse) {
	var labels types.Map
	var ranges types.Int64
	resp.Diagnostics.Append(req.Config.GetAttribute(ctx, path.Root("labels"), &labels)...)
	resp.Diagnostics.Append(req.Config.GetAttribute(ctx, path.Root("ranges"), &ranges)...)
	if !ranges.IsNull() && !ranges.IsUnknown() {
		if err := metadata.ValidRanges(ranges.ValueInt64()); err != nil {
			resp.Diagnostics.AddAttributeError(path.Root("ranges"), errorText(err), "")
		}
	}
	known := map[string]string{}
	for key, v := range labels.Elements() {
		if v.IsNull() {
			resp.Diagnostics.AddAttributeError(path.Root("labels"), fmt.Sprintf("labels: %q is null: leave it out, or give it a text", key), "")
		} else if s, ok := v.(types.String); ok {
			known[key] = s.ValueString()
		}
	}
	if err := metadata.ValidLabels(known); err != nil {
		resp.Diagnostics.AddAttributeError(path.Root("labels"), "labels: "+errorText(err), "")
	}
}

// ModifyPlan implements resource.ResourceWithModifyPlan: it refuses what the apply would, and tells what would be lost.
func (t *topic) ModifyPlan(ctx context.Context, req resource.ModifyPlanRequest, resp *resource.ModifyPlanResponse) {
	var now, next topicModel
	create, destroy := req.State.Raw.IsNull(), req.Plan.Raw.IsNull()
	if !create {
		resp.Diagnostics.Append(req.State.Get(ctx, &now)...)
	}
	if !destroy {
		resp.Diagnostics.Append(req.Plan.Get(ctx, &next)...)
	}
	if resp.Diagnostics.HasError() || t.cluster == nil {
		return
	}
	if !create {
		t.cluster.markManaged("topic", now.Name.ValueString())
	}
	switch {
	case create:
		t.planCreate(ctx, next, &resp.Diagnostics)
	case destroy || !next.Name.Equal(now.Name):
		t.planDelete(ctx, now.Name.ValueString(), "", &resp.Diagnostics)
	default:
		if next.Policy.IsUnknown() {
			resp.Diagnostics.AddAttributeWarning(path.Root("policy"), fmt.Sprintf("the policy of topic %s is known after the apply: what it deletes is left out", now.Name.ValueString()), "")
		} else if !next.Policy.Equal(now.Policy) {
			t.planBind(ctx, now.Name.ValueString(), next.Policy.ValueString(), &resp.Diagnostics)
		}
		if !next.Ranges.Equal(now.Ranges) && !next.Ranges.IsUnknown() {
			t.planRanges(ctx, now.Name.ValueString(), next.Ranges, &resp.Diagnostics)
		}
	}
}

// planRanges refuses what a broker would pass over in silence, because it is older than splits, and what the cluster's level lacks.
func (t *topic) planRanges(ctx context.Context, name string, ranges types.Int64, diags *diag.Diagnostics) {
	found, err := callWithRetry(ctx, t.cluster, callTimeout, "describe topic", func(ctx context.Context) (*v1.DescribeTopicResponse, error) { return t.describe(ctx, name) })
	if err != nil {
		diags.AddError(errorText(err), "")
	} else if found.GetTopic().GetActiveRanges() == 0 {
		diags.AddAttributeError(path.Root("ranges"), fmt.Sprintf("ranges %s: the broker at %s cannot change the ranges of a topic, as it is older than the provider: upgrade it, or leave them at %d",
			ranges, t.cluster.servers, found.GetTopic().GetInitialRanges()), "")
	} else {
		t.cluster.requireLevel(ctx, metadata.LevelReplace, diags)
	}
}

func (t *topic) planCreate(ctx context.Context, next topicModel, diags *diag.Diagnostics) {
	if n := next.Ranges; !n.IsNull() && !n.IsUnknown() {
		if err := metadata.ValidInitialRanges(int(n.ValueInt64())); err != nil {
			diags.AddAttributeError(path.Root("ranges"), strings.TrimPrefix(errorText(err), "initial_"), "")
		}
	}
	if next.Name.IsUnknown() {
		return
	}
	name := next.Name.ValueString()
	if t.cluster.isManaged("topic", name) {
		t.planDelete(ctx, name, "; if Terraform calls it tainted, run terraform untaint instead; if two resources have this name, give one of them another", diags)
		return
	}
	_, answered, err := callIfReachable(ctx, t.cluster, diags, "describe topic", func(ctx context.Context) (*v1.DescribeTopicResponse, error) { return t.describe(ctx, name) })
	switch {
	case !answered:
	case reasonOf(err) == v1.Reason_TOPIC_NOT_FOUND:
		t.planPolicy(ctx, next.Policy, diags)
	case err != nil:
		diags.AddError(errorText(err), "")
	default:
		diags.AddAttributeError(path.Root("name"), fmt.Sprintf("name %q: there is a topic of that name: import it, or take another name", name), "")
	}
}

// planPolicy tells of a policy that is neither there nor planned already. The apply may come to it before the topic all the same.
func (t *topic) planPolicy(ctx context.Context, name types.String, diags *diag.Diagnostics) {
	if name.IsUnknown() || name.ValueString() == defaultPolicy || t.cluster.plannedChange(name.ValueString()).GetCreate() {
		return
	}
	_, _, err := callIfReachable(ctx, t.cluster, diags, "describe policy", func(ctx context.Context) (*v1.DescribePolicyResponse, error) {
		return t.cluster.Admin().DescribePolicy(ctx, &v1.DescribePolicyRequest{Name: name.ValueString()})
	})
	if reasonOf(err) == v1.Reason_POLICY_NOT_FOUND {
		diags.AddAttributeWarning(path.Root("policy"), fmt.Sprintf("policy %s is not there yet: %s", name, hints[v1.Reason_POLICY_NOT_FOUND]), "")
	}
}

// planDelete is for a topic that goes, or is replaced by another one. How else it may have come to that is said where it is protected.
func (t *topic) planDelete(ctx context.Context, name, otherwise string, diags *diag.Diagnostics) {
	found, err := callWithRetry(ctx, t.cluster, callTimeout, "describe topic", func(ctx context.Context) (*v1.DescribeTopicResponse, error) { return t.describe(ctx, name) })
	if reasonOf(err) == v1.Reason_TOPIC_NOT_FOUND {
		return
	}
	if err != nil {
		diags.AddError(errorText(err), "")
		return
	}
	records := ""
	if n := countRecords(found); n > 0 {
		records = fmt.Sprintf(" with %d records", n)
	}
	if found.GetTopic().GetDeletionProtection() {
		diags.AddError(fmt.Sprintf("topic %s%s is protected: to delete it, set deletion_protection = false and run terraform apply first%s", name, records, otherwise), "")
	} else if records != "" {
		diags.AddWarning(fmt.Sprintf("topic %s%s is deleted: there is no way back", name, records), "")
	}
}

// countRecords is how many records a topic has. Offsets that hold none count, too.
func countRecords(d *v1.DescribeTopicResponse) (n uint64) {
	for _, r := range d.GetRanges() {
		n += max(r.GetCommittedEnd(), r.GetSealedEnd(), r.GetStart()) - r.GetStart()
	}
	return n
}

func (t *topic) planBind(ctx context.Context, name, policy string, diags *diag.Diagnostics) {
	call := t.cluster.plannedChange(policy)
	call.Topic = name
	resp, err := callWithRetry(ctx, t.cluster, callTimeout, "preview policy", func(ctx context.Context) (*v1.PreviewPolicyResponse, error) {
		return t.cluster.Admin().PreviewPolicy(ctx, call)
	})
	switch {
	case reasonOf(err) == v1.Reason_POLICY_NOT_FOUND:
		diags.AddAttributeWarning(path.Root("policy"), fmt.Sprintf("policy %q is not there yet: what it deletes of topic %s cannot be told. If Terraform creates it, refer to it, as in policy = malachi_storage_policy.week.name", policy, name), "")
	case err != nil:
		diags.AddAttributeError(path.Root("policy"), errorText(err), "")
	default:
		warnOfDataLoss(diags, fmt.Sprintf("policy %q", policy), resp.GetTopics())
	}
}

// describe is a call without patience.
func (t *topic) describe(ctx context.Context, name string) (*v1.DescribeTopicResponse, error) {
	return t.cluster.Admin().DescribeTopic(ctx, &v1.DescribeTopicRequest{Name: name})
}

// Create implements resource.Resource.
func (t *topic) Create(ctx context.Context, req resource.CreateRequest, resp *resource.CreateResponse) {
	var m topicModel
	labels := map[string]string{}
	resp.Diagnostics.Append(req.Plan.Get(ctx, &m)...)
	resp.Diagnostics.Append(m.Labels.ElementsAs(ctx, &labels, false)...)
	if resp.Diagnostics.HasError() {
		return
	}
	call := &v1.CreateTopicRequest{Name: m.Name.ValueString(), InitialRanges: int32(m.Ranges.ValueInt64()), Labels: labels,
		DeletionProtection: m.DeletionProtection.ValueBool(), Policy: m.Policy.ValueString(), Nonce: rand.Text()}
	made, err := callWithRetry(ctx, t.cluster, callTimeout, "create topic", func(ctx context.Context) (*v1.CreateTopicResponse, error) {
		return t.cluster.Admin().CreateTopic(ctx, call)
	})
	if err != nil {
		resp.Diagnostics.AddError(errorText(err), "")
		return
	}
	m.setFromTopic(made.GetTopic())
	resp.Diagnostics.Append(resp.State.Set(ctx, m)...)
}

// setFromTopic fills in what the broker says.
func (m *topicModel) setFromTopic(t *v1.Topic) {
	labels := map[string]attr.Value{}
	for k, v := range t.GetLabels() {
		labels[k] = types.StringValue(v)
	}
	m.Name, m.Labels = types.StringValue(t.GetName()), types.MapValueMust(types.StringType, labels)
	m.DeletionProtection, m.Policy = types.BoolValue(t.GetDeletionProtection()), types.StringValue(t.GetPolicy())
	m.UID, m.CreateTime = types.StringValue(t.GetUid()), types.StringValue(t.GetCreateTime().AsTime().Format(time.RFC3339Nano))
	if m.Ranges.IsNull() || m.Ranges.IsUnknown() {
		m.Ranges = rangesOf(t)
	}
}

// rangesOf is how many ranges a topic has, as they can be asked for: what somebody has split by hand is no power of two. A broker that cannot split says only how many
// there were at first.
func rangesOf(t *v1.Topic) types.Int64 {
	return types.Int64Value(int64(1) << (bits.Len32(uint32(max(cmp.Or(t.GetActiveRanges(), t.GetInitialRanges()), 1))) - 1))
}

// Read implements resource.Resource.
func (t *topic) Read(ctx context.Context, req resource.ReadRequest, resp *resource.ReadResponse) {
	var m topicModel
	if resp.Diagnostics.Append(req.State.Get(ctx, &m)...); resp.Diagnostics.HasError() {
		return
	}
	// One range is enough: the page bounds what a topic with thousands of them costs.
	found, err := callWithRetry(ctx, t.cluster, callTimeout, "describe topic", func(ctx context.Context) (*v1.DescribeTopicResponse, error) {
		return t.cluster.Admin().DescribeTopic(ctx, &v1.DescribeTopicRequest{Name: m.Name.ValueString(), Page: &v1.PageRequest{PageSize: 1}})
	})
	switch {
	case reasonOf(err) == v1.Reason_TOPIC_NOT_FOUND:
		resp.State.RemoveResource(ctx)
	case err != nil:
		resp.Diagnostics.AddError(errorText(err), "")
	default:
		t.cluster.markManaged("topic", m.Name.ValueString())
		m.setFromTopic(found.GetTopic())
		if has := rangesOf(found.GetTopic()); has.ValueInt64() < m.Ranges.ValueInt64() { // more is what its load has made, and no drift
			m.Ranges = has
		}
		resp.Diagnostics.Append(resp.State.Set(ctx, m)...)
	}
}

// Update implements resource.Resource.
func (t *topic) Update(ctx context.Context, req resource.UpdateRequest, resp *resource.UpdateResponse) {
	var now, next topicModel
	labels := map[string]string{}
	resp.Diagnostics.Append(req.State.Get(ctx, &now)...)
	resp.Diagnostics.Append(req.Plan.Get(ctx, &next)...)
	resp.Diagnostics.Append(next.Labels.ElementsAs(ctx, &labels, false)...)
	if resp.Diagnostics.HasError() {
		return
	}
	call, most := &v1.UpdateTopicRequest{Name: next.Name.ValueString()}, callTimeout
	if !next.Labels.Equal(now.Labels) {
		call.Labels = &v1.LabelSet{Labels: labels}
	}
	if !next.DeletionProtection.Equal(now.DeletionProtection) {
		call.DeletionProtection = next.DeletionProtection.ValueBoolPointer()
	}
	if !next.Policy.Equal(now.Policy) {
		call.Policy = next.Policy.ValueStringPointer()
	}
	if !next.Ranges.Equal(now.Ranges) {
		n := int32(next.Ranges.ValueInt64())
		call.Ranges, most = &n, longCall
	}
	done, err := callWithRetry(ctx, t.cluster, most, "update topic", func(ctx context.Context) (*v1.UpdateTopicResponse, error) {
		return t.cluster.Admin().UpdateTopic(ctx, call)
	})
	if err != nil {
		resp.Diagnostics.AddError(errorText(err), "")
		return
	}
	next.setFromTopic(done.GetTopic())
	resp.Diagnostics.Append(resp.State.Set(ctx, next)...)
}

// Delete implements resource.Resource. The uid: what is deleted is what was planned, not a topic made under the name since.
func (t *topic) Delete(ctx context.Context, req resource.DeleteRequest, resp *resource.DeleteResponse) {
	var m topicModel
	if resp.Diagnostics.Append(req.State.Get(ctx, &m)...); resp.Diagnostics.HasError() {
		return
	}
	_, err := callWithRetry(ctx, t.cluster, callTimeout, "delete topic", func(ctx context.Context) (*v1.DeleteTopicResponse, error) {
		return t.cluster.Admin().DeleteTopic(ctx, &v1.DeleteTopicRequest{Name: m.Name.ValueString(), Uid: m.UID.ValueString()})
	})
	if err != nil && reasonOf(err) != v1.Reason_TOPIC_NOT_FOUND {
		resp.Diagnostics.AddError(errorText(err), "")
	}
}
