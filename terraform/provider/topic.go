package provider

import (
	"cmp"
	"context"
	"crypto/rand"
	"fmt"
	"math/bits"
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
	"google.golang.org/protobuf/proto"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/services/controlplane/metadata"
)

type topicModel struct {
	Name               types.String `tfsdk:"name"`
	Ranges             types.Int64  `tfsdk:"ranges"`
	KafkaPartitions    types.Int64  `tfsdk:"kafka_partitions"`
	Partitioner        types.String `tfsdk:"partitioner"`
	Labels             types.Map    `tfsdk:"labels"`
	DeletionProtection types.Bool   `tfsdk:"deletion_protection"`
	Policy             types.String `tfsdk:"policy"`
	Overrides          types.Map    `tfsdk:"overrides"`
	Accept             types.Set    `tfsdk:"accept"`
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
			"name": schema.StringAttribute{
				Required:      true,
				Validators:    []validator.String{rule(metadata.ValidTopicName)},
				PlanModifiers: []planmodifier.String{stringplanmodifier.RequiresReplace()},
				Description: "1 to 249 letters, digits, `.`, `_` or `-`, not starting with `.` or `-`. " +
					"A change replaces the topic and deletes its records.",
			},
			"ranges": schema.Int64Attribute{
				Optional:      true,
				Computed:      true,
				PlanModifiers: []planmodifier.Int64{int64planmodifier.UseStateForUnknown()},
				Description: "Minimum number of ranges: a power of two, up to 2048. Defaults to 1. " +
					"Raising it splits ranges if the topic has fewer. Lowering it merges the topic into that many. " +
					"Automatic splits are not drift.",
			},
			"kafka_partitions": schema.Int64Attribute{
				Optional: true, Computed: true, PlanModifiers: []planmodifier.Int64{unmanagedIfUnset{}},
				Description: "Number of Kafka partitions, 1 to 2048, instead of `ranges`. " +
					"Raising it converts the topic or adds partitions. " +
					"0 makes the topic elastic, which invalidates all Kafka offsets. " +
					"If it is unset, the partitions are not managed.",
			},
			"partitioner": schema.StringAttribute{
				Optional: true, Computed: true, PlanModifiers: []planmodifier.String{unmanagedIfUnset{}},
				Description: "How Malachi's writers choose the Kafka partition of a key: `murmur2` as in Java, " +
					"`crc32` as in librdkafka, `fnv1a`, or `xxhash`. Existing records stay in their partitions. " +
					"If it is unset, the partitioner is not managed.",
			},
			"labels": schema.MapAttribute{
				Optional:    true,
				Computed:    true,
				ElementType: types.StringType,
				Default:     mapdefault.StaticValue(types.MapValueMust(types.StringType, nil)),
				Description: "User-defined labels.",
			},
			"deletion_protection": schema.BoolAttribute{
				Optional: true, Computed: true, Default: booldefault.StaticBool(true),
				Description: "Refuse deletion by any client. Defaults to true; " +
					"apply false before you delete the topic.",
			},
			"policy": schema.StringAttribute{
				Optional:    true,
				Computed:    true,
				Default:     stringdefault.StaticString(defaultPolicy),
				Validators:  []validator.String{rule(metadata.ValidPolicyName)},
				Description: "Name of the topic's policy. Defaults to `default`.",
			},
			"overrides": schema.MapAttribute{
				Optional: true, Computed: true, ElementType: types.StringType,
				PlanModifiers: []planmodifier.Map{sameOverrides{}},
				Description: "All [overrides](overrides.md) of the policy, such as `retention_max_age`. " +
					"`{}` removes them. If it is unset, they are not managed.",
			},
			"accept": schema.SetAttribute{
				Optional: true, ElementType: types.StringType, Validators: []validator.Set{rule(validateRisk)},
				Description: "The [risks](consent.md) that changes of this topic may take: `moved-keys`, " +
					"`changed-offsets` or `unread-erasures`. A deletion uses the value that was last applied.",
			},
			"uid": schema.StringAttribute{
				Computed: true, PlanModifiers: kept, Description: "Unique ID, which changes if the topic is recreated.",
			},
			"create_time": schema.StringAttribute{Computed: true, PlanModifiers: kept, Description: "Creation time."},
		},
	}
}

// ValidateConfig implements resource.ResourceWithValidateConfig.
func (*topic) ValidateConfig(
	ctx context.Context, req resource.ValidateConfigRequest, resp *resource.ValidateConfigResponse,
) {
	var labels types.Map
	var ranges types.Int64
	resp.Diagnostics.Append(req.Config.GetAttribute(ctx, path.Root("labels"), &labels)...)
	resp.Diagnostics.Append(req.Config.GetAttribute(ctx, path.Root("ranges"), &ranges)...)
	if !ranges.IsNull() && !ranges.IsUnknown() {
		if err := metadata.ValidRanges(ranges.ValueInt64()); err != nil {
			resp.Diagnostics.AddAttributeError(path.Root("ranges"), errorText(err), "")
		}
	}
	validatePartitions(ctx, req.Config, ranges, &resp.Diagnostics)
	validateOverrides(ctx, req.Config, &resp.Diagnostics)
	known := map[string]string{}
	for key, v := range labels.Elements() {
		if v.IsNull() {
			resp.Diagnostics.AddAttributeError(path.Root("labels"),
				fmt.Sprintf("labels: %q is null: remove it, or give it a value", key), "")
		} else if s, ok := v.(types.String); ok {
			known[key] = s.ValueString()
		}
	}
	if err := metadata.ValidLabels(known); err != nil {
		resp.Diagnostics.AddAttributeError(path.Root("labels"), "labels: "+errorText(err), "")
	}
}

// ModifyPlan implements resource.ResourceWithModifyPlan. It validates the change and warns of data
// loss.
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
		if err := t.cluster.checkDeletion(ctx, now); err != nil {
			resp.Diagnostics.AddError(errorText(err), "")
		}
		if !destroy { // Terraform hides the warnings of the creation that follows
			t.cluster.warnOfDeletedTopic(ctx, next.Name.ValueString(), &resp.Diagnostics)
		}
	default:
		if next.Policy.IsUnknown() {
			resp.Diagnostics.AddAttributeWarning(path.Root("policy"),
				fmt.Sprintf("the policy of topic %s is known after the apply: data loss was not checked",
					now.Name.ValueString()), "")
		} else if !next.Policy.Equal(now.Policy) {
			t.planBind(ctx, now.Name.ValueString(), next.Policy.ValueString(), &resp.Diagnostics)
		}
		call := &v1.UpdateTopicRequest{Overrides: planOverrides(ctx, req.Config, now, next, &resp.Diagnostics)}
		if now.DeletionProtection.ValueBool() && !next.DeletionProtection.ValueBool() {
			call.DeletionProtection = new(false)
			t.planUnprotect(ctx, now.Name.ValueString(), &resp.Diagnostics)
		}
		t.planPartitions(ctx, now, next, call, &resp.Diagnostics)
		if proto.Size(call) > 0 {
			call.Name, call.AllowHold = now.Name.ValueString(), len(call.GetOverrides()) > 0
			call.Declarative, call.Accept = true, next.listAccepted()
			if !next.Policy.IsUnknown() && !next.Policy.Equal(now.Policy) {
				call.Policy = next.Policy.ValueStringPointer()
			}
			t.cluster.planTopicChange(ctx, topicChange{call, next.Policy.ValueString()}, &resp.Diagnostics)
		}
		if !next.Ranges.Equal(now.Ranges) {
			t.planRanges(ctx, now, next, req.Private, &resp.Diagnostics)
		}
	}
}

func (t *topic) planCreate(ctx context.Context, next topicModel, diags *diag.Diagnostics) {
	if next.Name.IsUnknown() {
		return
	}
	name := next.Name.ValueString()
	if t.cluster.isManaged("topic", name) {
		t.planDelete(ctx, name,
			"; if it is tainted, run terraform untaint instead; if two resources have this name, rename one", diags)
		return
	}
	_, answered, err := callIfReachable(ctx, t.cluster, diags, "describe topic",
		func(ctx context.Context) (*v1.DescribeTopicResponse, error) { return t.describe(ctx, name) })
	switch {
	case !answered:
	case reasonOf(err) == v1.Reason_TOPIC_NOT_FOUND:
		t.planPolicy(ctx, next.Policy, diags)
		t.cluster.warnOfDeletedTopic(ctx, name, diags)
	case err != nil:
		diags.AddError(errorText(err), "")
	default:
		diags.AddAttributeError(path.Root("name"),
			fmt.Sprintf("topic %q already exists: import it, or choose another name", name), "")
	}
}

// planPolicy warns of a policy that neither exists nor is planned. It is not an error, because the
// apply may still create the policy first.
func (t *topic) planPolicy(ctx context.Context, name types.String, diags *diag.Diagnostics) {
	if name.IsUnknown() || name.ValueString() == defaultPolicy ||
		t.cluster.plannedChange(name.ValueString()).GetCreate() {
		return
	}
	_, _, err := callIfReachable(ctx, t.cluster, diags, "describe policy",
		func(ctx context.Context) (*v1.DescribePolicyResponse, error) {
			return t.cluster.Admin().DescribePolicy(ctx, &v1.DescribePolicyRequest{Name: name.ValueString()})
		})
	if reasonOf(err) == v1.Reason_POLICY_NOT_FOUND {
		diags.AddAttributeWarning(path.Root("policy"),
			fmt.Sprintf("policy %s does not exist yet: %s", name, hints[v1.Reason_POLICY_NOT_FOUND]), "")
	}
}

// planDelete rejects the deletion of a protected topic, appending alternative to the error, and
// warns if records would be lost.
func (t *topic) planDelete(ctx context.Context, name, alternative string, diags *diag.Diagnostics) {
	found, err := t.describeWithRetry(ctx, name)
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
		diags.AddError(fmt.Sprintf("topic %s%s is protected: to delete it, "+
			"set deletion_protection = false and run terraform apply first%s", name, records, alternative), "")
	} else if records != "" {
		diags.AddWarning(fmt.Sprintf("topic %s%s will be deleted", name, records),
			"Only records in a bucket can be restored, with `malachi topic undelete` and before delete_grace ends.")
	}
}

// countRecords estimates a topic's records by counting offsets.
func countRecords(d *v1.DescribeTopicResponse) (n uint64) {
	for _, r := range d.GetRanges() {
		n += max(r.GetCommittedEnd(), r.GetSealedEnd(), r.GetStart()) - r.GetStart()
	}
	return n
}

func (t *topic) planBind(ctx context.Context, name, policy string, diags *diag.Diagnostics) {
	call := t.cluster.plannedChange(policy)
	call.Topic, call.Declarative = name, true
	switch err := t.cluster.planDataLoss(ctx, diags, fmt.Sprintf("policy %q", policy), call); {
	case reasonOf(err) == v1.Reason_POLICY_NOT_FOUND:
		diags.AddAttributeWarning(path.Root("policy"),
			fmt.Sprintf("policy %q does not exist yet, so data loss in topic %s was not checked. "+
				"If Terraform creates it, reference it as in policy = malachi_storage_policy.week.name", policy, name),
			"")
	case err != nil:
		diags.AddAttributeError(path.Root("policy"), errorText(err), "")
	}
}

// planUnprotect warns if removing a topic's protection exposes records.
func (t *topic) planUnprotect(ctx context.Context, name string, diags *diag.Diagnostics) {
	found, err := t.describeWithRetry(ctx, name)
	if err != nil {
		diags.AddError(errorText(err), "")
	}
	// This is the last chance to warn. For -replace, Terraform first asks for an ordinary plan, and
	// then for the replacement, of which it shows only the errors.
	if countRecords(found) > 0 {
		diags.AddAttributeWarning(path.Root("deletion_protection"), fmt.Sprintf(
			"without protection, -replace deletes the records of topic %s with no warning in its plan", name),
			"Unless you are deleting the topic, turn the protection on again afterwards.")
	}
}

// describe fetches a topic without retries.
func (t *topic) describe(ctx context.Context, name string) (*v1.DescribeTopicResponse, error) {
	return t.cluster.Admin().DescribeTopic(ctx, &v1.DescribeTopicRequest{Name: name})
}

func (t *topic) describeWithRetry(ctx context.Context, name string) (*v1.DescribeTopicResponse, error) {
	return callWithRetry(ctx, t.cluster, callTimeout, "describe topic",
		func(ctx context.Context) (*v1.DescribeTopicResponse, error) { return t.describe(ctx, name) })
}

// describeSame fetches a topic, and fails if it is no longer the one that was planned.
func (t *topic) describeSame(ctx context.Context, name, uid string) (*v1.DescribeTopicResponse, error) {
	found, err := t.describeWithRetry(ctx, name)
	if err == nil && found.GetTopic().GetUid() != uid {
		return nil, fmt.Errorf("topic %s was deleted and created again since the plan: plan again", name)
	}
	return found, err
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
	ranges := int32(m.Ranges.ValueInt64())
	call := &v1.CreateTopicRequest{
		Name: m.Name.ValueString(), InitialRanges: min(ranges, maxInitialRanges), Labels: labels,
		DeletionProtection: m.DeletionProtection.ValueBool(), Policy: m.Policy.ValueString(), Nonce: rand.Text(),
		KafkaPartitions: int32(m.KafkaPartitions.ValueInt64()), Partitioner: m.Partitioner.ValueString(),
		Overrides: normalizeOverrides(m.Overrides),
	}
	created, err := callWithRetry(ctx, t.cluster, callTimeout, "create topic",
		func(ctx context.Context) (*v1.CreateTopicResponse, error) {
			return t.cluster.Admin().CreateTopic(ctx, call)
		})
	if err != nil {
		resp.Diagnostics.AddError(errorText(err), "")
		return
	}
	showWarnings(created.GetTopic(), &resp.Diagnostics)
	m.setFromTopic(created.GetTopic())
	resp.Diagnostics.Append(resp.State.Set(ctx, m)...)
	if ranges > maxInitialRanges {
		t.growNewTopic(ctx, created.GetTopic(), ranges, &resp.Diagnostics)
	}
}

// showWarnings reports the settings that the broker has accepted, but that may not do what their
// author expects.
func showWarnings(t *v1.Topic, diags *diag.Diagnostics) {
	for _, text := range t.GetWarnings() {
		diags.AddWarning(text, "")
	}
}

func stringMap(from map[string]string) types.Map {
	elements := map[string]attr.Value{}
	for k, v := range from {
		elements[k] = types.StringValue(v)
	}
	return types.MapValueMust(types.StringType, elements)
}

// setFromTopic copies the broker's values into the model.
func (m *topicModel) setFromTopic(t *v1.Topic) {
	m.Name, m.Labels = types.StringValue(t.GetName()), stringMap(t.GetLabels())
	m.Overrides = refreshOverrides(m.Overrides, t.GetOverrides())
	m.DeletionProtection, m.Policy = types.BoolValue(t.GetDeletionProtection()), types.StringValue(t.GetPolicy())
	m.UID, m.CreateTime = types.StringValue(t.GetUid()),
		types.StringValue(t.GetCreateTime().AsTime().Format(time.RFC3339Nano))
	if !m.KafkaPartitions.IsNull() {
		m.KafkaPartitions = types.Int64Value(int64(t.GetKafkaPartitions()))
	}
	if !m.Partitioner.IsNull() {
		m.Partitioner = types.StringValue(partitionerOf(t))
	}
	if m.Ranges.IsNull() || m.Ranges.IsUnknown() {
		m.Ranges = rangesOf(t)
	}
}

// importPartitions sets the attributes from which Terraform generates the configuration of a
// partitioned topic. That must have no ranges.
func (m *topicModel) importPartitions(t *v1.Topic) {
	if t.GetKafkaPartitions() > 0 {
		m.KafkaPartitions, m.Ranges = types.Int64Value(int64(t.GetKafkaPartitions())), types.Int64Null()
	}
	if t.GetPartitioner() != "" && !t.GetPartitionerProvisional() {
		m.Partitioner = types.StringValue(t.GetPartitioner())
	}
}

// rangesOf returns the number of active ranges, rounded down to a power of two.
func rangesOf(t *v1.Topic) types.Int64 {
	return types.Int64Value(int64(1) << (bits.Len32(uint32(max(t.GetActiveRanges(), 1))) - 1))
}

// Read implements resource.Resource.
func (t *topic) Read(ctx context.Context, req resource.ReadRequest, resp *resource.ReadResponse) {
	var m topicModel
	resp.Diagnostics.Append(req.State.Get(ctx, &m)...)
	if resp.Diagnostics.HasError() {
		return
	}
	// One range is enough: the page bounds what a topic with thousands of them costs.
	found, err := callWithRetry(ctx, t.cluster, callTimeout, "describe topic",
		func(ctx context.Context) (*v1.DescribeTopicResponse, error) {
			// A user without the role view may learn the level only from a topic.
			if err := t.cluster.CheckLevel(ctx, m.Name.ValueString()); err != nil {
				return nil, err
			}
			return t.cluster.Admin().DescribeTopic(ctx, &v1.DescribeTopicRequest{
				Name: m.Name.ValueString(), Page: &v1.PageRequest{PageSize: 1},
			})
		})
	switch {
	case reasonOf(err) == v1.Reason_TOPIC_NOT_FOUND:
		resp.State.RemoveResource(ctx)
	case err != nil:
		resp.Diagnostics.AddError(errorText(err), "")
	default:
		t.cluster.markManaged("topic", m.Name.ValueString())
		if m.Ranges.IsNull() {
			resp.Diagnostics.Append(resp.Private.SetKey(ctx, importedRanges, []byte("true"))...)
		}
		before, isImport := m, m.UID.IsNull()
		m.setFromTopic(found.GetTopic())
		if isImport {
			m.importPartitions(found.GetTopic())
		}
		if isMirror(found.GetTopic()) {
			m.omitMirroredSettings(before)
		}
		if has := rangesOf(found.GetTopic()); has.ValueInt64() < m.Ranges.ValueInt64() {
			// More ranges come from automatic splits and are not drift.
			m.Ranges = has
		}
		resp.Diagnostics.Append(resp.State.Set(ctx, m)...)
	}
}

// Update implements resource.Resource. It changes only what the plan showed, and stores the planned
// values. The next refresh finds what others have changed since the plan.
func (t *topic) Update(ctx context.Context, req resource.UpdateRequest, resp *resource.UpdateResponse) {
	var now, next topicModel
	resp.Diagnostics.Append(req.State.Get(ctx, &now)...)
	resp.Diagnostics.Append(req.Plan.Get(ctx, &next)...)
	if resp.Diagnostics.HasError() {
		return
	}
	merge := mergesRanges(ctx, now.Ranges, next.Ranges, req.Private)
	if err := t.update(ctx, now, next, merge, &resp.Diagnostics); err != nil {
		resp.Diagnostics.AddError(errorText(err), "")
		return
	}
	if !next.Ranges.Equal(now.Ranges) {
		resp.Diagnostics.Append(resp.Private.SetKey(ctx, importedRanges, nil)...)
	}
	resp.State.Raw = req.Plan.Raw
}

func (t *topic) update(ctx context.Context, now, next topicModel, merge bool, diags *diag.Diagnostics) error {
	found, err := t.describeSame(ctx, now.Name.ValueString(), now.UID.ValueString())
	if err != nil {
		return err
	}
	call, timeout := &v1.UpdateTopicRequest{Overrides: diffOverrides(now.Overrides, next.Overrides)}, callTimeout
	if !next.Labels.Equal(now.Labels) {
		call.Labels = &v1.LabelSet{Labels: patchLabels(found.GetTopic().GetLabels(), now.Labels, next.Labels)}
	}
	if !next.DeletionProtection.Equal(now.DeletionProtection) {
		call.DeletionProtection = next.DeletionProtection.ValueBoolPointer()
	}
	if !next.Policy.Equal(now.Policy) {
		call.Policy = next.Policy.ValueStringPointer()
	}
	// Naming the present partitioner confirms it, if a broker has picked it.
	if p := next.Partitioner; !p.IsNull() && !p.Equal(now.Partitioner) {
		call.Partitioner = p.ValueStringPointer()
	}
	if merge {
		call.Ranges, timeout = new(int32(next.Ranges.ValueInt64())), longCall
	}
	if n := next.KafkaPartitions; !n.IsNull() && !n.Equal(now.KafkaPartitions) {
		call.KafkaPartitions, timeout = new(int32(n.ValueInt64())), longCall
		if n.ValueInt64() == 0 && found.GetTopic().GetKafkaPartitions() > 0 { // that leaves one range
			// The plan that imports a partitioned topic has no ranges.
			call.Ranges = new(int32(cmp.Or(next.Ranges.ValueInt64(), rangesOf(found.GetTopic()).ValueInt64())))
		}
	}
	if proto.Size(call) > 0 {
		call.Name, call.Uid = now.Name.ValueString(), found.GetTopic().GetUid()
		call.AllowHold, call.Declarative, call.Accept = len(call.GetOverrides()) > 0, true, next.listAccepted()
		var updated *v1.UpdateTopicResponse
		updated, err = callWithRetry(ctx, t.cluster, timeout, "update topic",
			func(ctx context.Context) (*v1.UpdateTopicResponse, error) {
				return t.cluster.Admin().UpdateTopic(ctx, call)
			})
		t.cluster.clearPlannedChange(changeKey{topic: call.GetName()})
		showWarnings(updated.GetTopic(), diags)
	}
	if err != nil || call.Ranges != nil || next.Ranges.Equal(now.Ranges) {
		return err
	}
	return t.growTopic(ctx, found, int(next.Ranges.ValueInt64()))
}

// patchLabels returns the current labels with the difference between now and next applied.
func patchLabels(current map[string]string, now, next types.Map) map[string]string {
	labels, before, after := map[string]string{}, now.Elements(), next.Elements()
	for key, value := range current {
		if before[key] == nil || after[key] != nil {
			labels[key] = value
		}
	}
	for key, value := range after {
		if !value.Equal(before[key]) {
			labels[key] = attributeText(value)
		}
	}
	return labels
}

// Delete implements resource.Resource. It deletes by UID, which protects a topic recreated since
// the plan.
func (t *topic) Delete(ctx context.Context, req resource.DeleteRequest, resp *resource.DeleteResponse) {
	var m topicModel
	resp.Diagnostics.Append(req.State.Get(ctx, &m)...)
	if resp.Diagnostics.HasError() {
		return
	}
	// A plan cannot warn of -replace, so the apply reports the loss if it can count it.
	counting, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	found, _ := t.describe(counting, m.Name.ValueString())
	if found == nil || found.GetTopic().GetUid() == m.UID.ValueString() {
		if err := t.cluster.restoreDeletedGroups(ctx, m.Name.ValueString()); err != nil {
			resp.Diagnostics.AddError(errorText(err), "")
			return
		}
	}
	deleted, err := callWithRetry(ctx, t.cluster, callTimeout, "delete topic",
		func(ctx context.Context) (*v1.DeleteTopicResponse, error) {
			return t.cluster.Admin().DeleteTopic(ctx, &v1.DeleteTopicRequest{
				Name: m.Name.ValueString(), Uid: m.UID.ValueString(), Accept: m.listAccepted(),
			})
		})
	if err != nil && reasonOf(err) != v1.Reason_TOPIC_NOT_FOUND {
		resp.Diagnostics.AddError(errorText(err), "")
	} else if err == nil {
		reportDeletion(m.Name.ValueString(), found, deleted, &resp.Diagnostics)
	}
}
