package provider

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/hashicorp/terraform-plugin-framework/diag"
	"github.com/hashicorp/terraform-plugin-framework/path"
	"github.com/hashicorp/terraform-plugin-framework/resource"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema/planmodifier"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema/stringplanmodifier"
	"github.com/hashicorp/terraform-plugin-framework/schema/validator"
	"github.com/hashicorp/terraform-plugin-framework/types"

	"github.com/malachilog/malachi/client"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/values"
	"github.com/malachilog/malachi/services/controlplane/metadata"
)

type groupModel struct {
	Topic types.String `tfsdk:"topic"`
	Group types.String `tfsdk:"group"`
	Start types.String `tfsdk:"start"`
}

func (m groupModel) String() string {
	return m.Group.ValueString() + " of topic " + m.Topic.ValueString()
}

// group manages the existence and start position of a consumer group, but not its progress.
type group struct{ managed }

// Metadata implements resource.Resource.
func (*group) Metadata(_ context.Context, _ resource.MetadataRequest, resp *resource.MetadataResponse) {
	resp.TypeName = "malachi_group"
}

// Schema implements resource.Resource.
func (*group) Schema(_ context.Context, _ resource.SchemaRequest, resp *resource.SchemaResponse) {
	requiresReplace := []planmodifier.String{stringplanmodifier.RequiresReplace()}
	resp.Schema = schema.Schema{
		Description: "A consumer group, created at a start position before any consumer joins. " +
			"Import it as `TOPIC/GROUP`. " +
			"To recreate it when its topic is replaced, " +
			"set `lifecycle { replace_triggered_by = [malachi_topic.orders.uid] }`.",
		Attributes: map[string]schema.Attribute{
			"topic": schema.StringAttribute{
				Required:      true,
				Validators:    []validator.String{rule(metadata.ValidTopicName)},
				PlanModifiers: requiresReplace,
				Description:   "Topic name.",
			},
			"group": schema.StringAttribute{
				Required:      true,
				Validators:    []validator.String{rule(metadata.ValidGroupName)},
				PlanModifiers: requiresReplace,
				Description:   "Group name. It follows the rules for topic names.",
			},
			"start": schema.StringAttribute{
				Optional:      true,
				Computed:      true,
				PlanModifiers: []planmodifier.String{stringplanmodifier.UseStateForUnknown()},
				Validators:    []validator.String{rule(validateStart)},
				Description: "Start position: `earliest` (the default), `latest`, " +
					"or a time such as `2026-01-31T12:00:00Z`. " +
					"A change resets the group, and requires stopped consumers. " +
					"The first value after an import resets nothing.",
			},
		},
	}
}

// earliest is the default start position.
const earliest = "earliest"

// parseStart parses the start attribute.
func parseStart(s string) (client.Start, error) {
	switch s {
	case earliest:
		return client.Earliest(), nil
	case "latest":
		return client.Latest(), nil
	}
	t, err := values.Time(s, time.Now())
	if err != nil {
		return client.Start{}, fmt.Errorf("start %q: %w; or earliest or latest", s, err)
	}
	return client.At(t), nil
}

// validateStart lets a time without a zone pass until it is used. An existing group could not get
// another spelling without being reset.
func validateStart(s string) error {
	if _, err := parseStart(s); !errors.Is(err, values.ErrNoZone) {
		return err
	}
	return nil
}

// ModifyPlan implements resource.ResourceWithModifyPlan.
func (g *group) ModifyPlan(ctx context.Context, req resource.ModifyPlanRequest, resp *resource.ModifyPlanResponse) {
	var now, next groupModel
	if g.cluster == nil {
		return
	}
	destroy := req.Plan.Raw.IsNull()
	if !destroy {
		resp.Diagnostics.Append(req.Plan.Get(ctx, &next)...)
	}
	if !req.State.Raw.IsNull() {
		resp.Diagnostics.Append(req.State.Get(ctx, &now)...)
		g.cluster.markManaged("group", now.Topic.ValueString(), now.Group.ValueString())
	}
	isSameGroup := next.Topic.Equal(now.Topic) && next.Group.Equal(now.Group)
	if !req.State.Raw.IsNull() && !isSameGroup {
		g.planDelete(ctx, now, &resp.Diagnostics)
	}
	switch {
	case destroy || resp.Diagnostics.HasError() || next.Topic.IsUnknown() || next.Group.IsUnknown():
		return
	case !isSameGroup:
		g.planCreate(ctx, next, &resp.Diagnostics)
		return
	case !next.needsReset(now):
		return
	case next.Start.IsUnknown():
		resp.Diagnostics.AddAttributeWarning(path.Root("start"),
			fmt.Sprintf("the start of group %s is known after the apply: a value other than %s resets the group",
				next, now.Start), "")
		return
	}
	if moved := g.reset(ctx, next, true, &resp.Diagnostics); moved != nil {
		resp.Diagnostics.AddWarning(fmt.Sprintf("group %s will be reset to %s, with a lag of %d records",
			next, next.Start.ValueString(), moved.GetLag()), "")
	}
}

func (g *group) planCreate(ctx context.Context, m groupModel, diags *diag.Diagnostics) {
	if _, err := parseStart(m.Start.ValueString()); errors.Is(err, values.ErrNoZone) {
		diags.AddAttributeError(path.Root("start"), errorText(err), "")
	}
	if g.cluster.isManaged("group", m.Topic.ValueString(), m.Group.ValueString()) {
		return
	}
	_, answered, err := callIfReachable(ctx, g.cluster, diags, "describe group",
		func(ctx context.Context) (*v1.DescribeGroupResponse, error) { return g.describe(ctx, m) })
	switch {
	case !answered:
	case err == nil:
		m.reportNameTaken(diags)
	case !isGroupAbsent(err):
		diags.AddError(errorText(err), "")
	}
}

// planDelete warns that a group's position will be lost.
func (g *group) planDelete(ctx context.Context, m groupModel, diags *diag.Diagnostics) {
	if at, exists := g.readPosition(ctx, m); exists {
		diags.AddWarning(fmt.Sprintf("group %s will be deleted with its position", m), at.explainRestore(m))
	}
}

func (m groupModel) reportNameTaken(diags *diag.Diagnostics) {
	topic, name := m.Topic.ValueString(), m.Group.ValueString()
	diags.AddAttributeError(path.Root("group"),
		fmt.Sprintf("group %q already exists in topic %s: import it as %[2]s/%[1]s, or choose another name",
			name, topic), "")
}

// describe fetches a group without retries.
func (g *group) describe(ctx context.Context, m groupModel) (*v1.DescribeGroupResponse, error) {
	return g.cluster.Groups().DescribeGroup(ctx,
		&v1.DescribeGroupRequest{Topic: m.Topic.ValueString(), Group: m.Group.ValueString()})
}

// needsReset reports whether the start position changed. An imported state has none.
func (m groupModel) needsReset(now groupModel) bool {
	return !now.Start.IsNull() && !m.Start.Equal(now.Start)
}

// reset creates the group or moves it to its start position. It returns nil on failure.
func (g *group) reset(ctx context.Context, m groupModel, dryRun bool, diags *diag.Diagnostics) *v1.ResetGroupResponse {
	to, err := parseStart(m.Start.ValueString())
	if err == nil {
		var resp *v1.ResetGroupResponse
		resp, err = callWithRetry(ctx, g.cluster, callTimeout, "reset group",
			func(ctx context.Context) (*v1.ResetGroupResponse, error) {
				return g.cluster.ResetGroup(ctx, m.Topic.ValueString(), m.Group.ValueString(),
					client.GroupReset{To: to, DryRun: dryRun})
			})
		if err == nil {
			return resp
		}
	}
	diags.AddError(errorText(err), "")
	return nil
}

// exists reports whether the group and its topic exist. A list could not tell, because it omits the
// groups that the caller may not see.
func (g *group) exists(ctx context.Context, m groupModel, diags *diag.Diagnostics) bool {
	_, err := callWithRetry(ctx, g.cluster, callTimeout, "describe group",
		func(ctx context.Context) (*v1.DescribeGroupResponse, error) { return g.describe(ctx, m) })
	if err != nil && !isGroupAbsent(err) {
		diags.AddError(errorText(err), "")
	}
	return err == nil
}

// Create implements resource.Resource.
func (g *group) Create(ctx context.Context, req resource.CreateRequest, resp *resource.CreateResponse) {
	var m groupModel
	resp.Diagnostics.Append(req.Plan.Get(ctx, &m)...)
	if resp.Diagnostics.HasError() {
		return
	}
	if m.Start.IsUnknown() {
		m.Start = types.StringValue(earliest)
	}
	if g.exists(ctx, m, &resp.Diagnostics) { // a reset would discard its position
		m.reportNameTaken(&resp.Diagnostics)
	}
	if !resp.Diagnostics.HasError() && g.reset(ctx, m, false, &resp.Diagnostics) != nil {
		resp.Diagnostics.Append(resp.State.Set(ctx, m)...)
	}
}

// Read implements resource.Resource.
func (g *group) Read(ctx context.Context, req resource.ReadRequest, resp *resource.ReadResponse) {
	var m groupModel
	resp.Diagnostics.Append(req.State.Get(ctx, &m)...)
	if resp.Diagnostics.HasError() {
		return
	}
	if g.exists(ctx, m, &resp.Diagnostics) {
		g.cluster.markManaged("group", m.Topic.ValueString(), m.Group.ValueString())
	} else if !resp.Diagnostics.HasError() {
		resp.State.RemoveResource(ctx)
	}
}

// Update implements resource.Resource.
func (g *group) Update(ctx context.Context, req resource.UpdateRequest, resp *resource.UpdateResponse) {
	var now, next groupModel
	resp.Diagnostics.Append(req.State.Get(ctx, &now)...)
	resp.Diagnostics.Append(req.Plan.Get(ctx, &next)...)
	if resp.Diagnostics.HasError() || (next.needsReset(now) && g.reset(ctx, next, false, &resp.Diagnostics) == nil) {
		return
	}
	resp.State.Raw = req.Plan.Raw
}

// Delete implements resource.Resource.
func (g *group) Delete(ctx context.Context, req resource.DeleteRequest, resp *resource.DeleteResponse) {
	var m groupModel
	resp.Diagnostics.Append(req.State.Get(ctx, &m)...)
	if resp.Diagnostics.HasError() {
		return
	}
	at, existed := g.readPosition(ctx, m)
	deleted, err := callWithRetry(ctx, g.cluster, callTimeout, "delete group",
		func(ctx context.Context) (*v1.DeleteGroupResponse, error) {
			return g.cluster.Groups().DeleteGroup(ctx, &v1.DeleteGroupRequest{
				Topic: m.Topic.ValueString(), Group: m.Group.ValueString(),
			})
		})
	if err != nil && !isGroupAbsent(err) {
		resp.Diagnostics.AddError(errorText(err), "")
	} else if existed { // also if a retry has found the group deleted
		// The response has the last commit, which can be later than the position that was read.
		at.cursor = cmp.Or(deleted.GetCursor(), at.cursor)
		g.cluster.rememberDeletedGroup(m, at.cursor)
		resp.Diagnostics.AddWarning(fmt.Sprintf("group %s was deleted with its position", m), at.explainRestore(m))
	}
}

func isGroupAbsent(err error) bool {
	return reasonOf(err) == v1.Reason_GROUP_NOT_FOUND || reasonOf(err) == v1.Reason_TOPIC_NOT_FOUND
}

// ImportState implements resource.ResourceWithImportState.
func (*group) ImportState(ctx context.Context, req resource.ImportStateRequest, resp *resource.ImportStateResponse) {
	topic, name, ok := strings.Cut(req.ID, "/")
	if !ok || topic == "" || name == "" {
		resp.Diagnostics.AddError(fmt.Sprintf("import %q: want TOPIC/GROUP, such as orders/billing", req.ID), "")
		return
	}
	resp.Diagnostics.Append(resp.State.SetAttribute(ctx, path.Root("topic"), topic)...)
	resp.Diagnostics.Append(resp.State.SetAttribute(ctx, path.Root("group"), name)...)
}
