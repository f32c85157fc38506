package provider

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/hashicorp/terraform-plugin-framework/diag"
	"github.com/hashicorp/terraform-plugin-framework/path"
	"github.com/hashicorp/terraform-plugin-framework/resource"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema/planmodifier"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema/stringdefault"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema/stringplanmodifier"
	"github.com/hashicorp/terraform-plugin-framework/schema/validator"
	"google.golang.org/protobuf/proto"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/services/controlplane/metadata"
)

// The pattern types of an ACL.
const (
	literal  = "LITERAL"
	prefixed = "PREFIXED"
)

// The permissions of an ACL.
const (
	allowPermission = "ALLOW"
	denyPermission  = "DENY"
)

const aclIDFormat = "[DENY|]PRINCIPAL|OPERATION|RESOURCE_TYPE|PATTERN_TYPE|RESOURCE_NAME"

// aclModel holds a malachi_acl whose values are all known.
type aclModel struct {
	Principal    string `tfsdk:"principal"`
	Operation    string `tfsdk:"operation"`
	ResourceType string `tfsdk:"resource_type"`
	PatternType  string `tfsdk:"pattern_type"`
	ResourceName string `tfsdk:"resource_name"`
	Permission   string `tfsdk:"permission"`
}

func (m aclModel) denies() bool { return m.Permission == denyPermission }

// toLists puts the ACL into the list for its permission.
func (m aclModel) toLists() (allow, deny []*v1.Acl) {
	if m.denies() {
		return nil, []*v1.Acl{m.toAPI()}
	}
	return []*v1.Acl{m.toAPI()}, nil
}

func (m aclModel) toAPI() *v1.Acl {
	return &v1.Acl{
		Principal: m.Principal, ResourceName: m.ResourceName, Prefixed: m.PatternType == prefixed,
		Operation:    v1.Acl_Operation(v1.Acl_Operation_value[m.Operation]),
		ResourceType: v1.Acl_ResourceType(v1.Acl_ResourceType_value[m.ResourceType]),
	}
}

func (m aclModel) toACL() access.ACL {
	a := m.toAPI()
	return access.ACL{
		Principal: a.Principal, Name: a.ResourceName, Prefixed: a.Prefixed, Deny: m.denies(),
		Operation: access.Operation(a.Operation), Resource: access.Resource(a.ResourceType),
	}
}

// key identifies the ACL among the marks of a cluster.
func (m aclModel) key() string { return fmt.Sprintf("%q", m) }

// acl manages one Kafka ACL. An ACL has no identity besides its attributes, so two resources can
// stand for the same one: a resource and its replacement, neighbors under `count`, or duplicates.
type acl struct{ managed }

// The kinds under which ACLs are marked. Terraform starts one provider for the plan and another for
// the apply, which share no marks.
const (
	keptACL     = "kept acl"     // the plan leaves a resource unchanged
	releasedACL = "released acl" // the plan destroys or changes a resource
	addedACL    = "added acl"    // the plan creates a resource, or the replacement of one
	createdACL  = "created acl"  // the apply creates a resource
)

// Metadata implements resource.Resource.
func (*acl) Metadata(_ context.Context, _ resource.MetadataRequest, resp *resource.MetadataResponse) {
	resp.TypeName = "malachi_acl"
}

// Schema implements resource.Resource.
func (*acl) Schema(_ context.Context, _ resource.SchemaRequest, resp *resource.SchemaResponse) {
	replaces := []planmodifier.String{stringplanmodifier.RequiresReplace()}
	enum := func(attribute string, numbers map[string]int32) schema.StringAttribute {
		names := slices.DeleteFunc(slices.Sorted(maps.Keys(numbers)), func(s string) bool { return numbers[s] == 0 })
		return schema.StringAttribute{
			Required: true, PlanModifiers: replaces, Validators: []validator.String{oneOf(attribute, names...)},
			Description: "One of `" + strings.Join(names, "`, `") + "`.",
		}
	}
	resp.Schema = schema.Schema{
		Description: "A [Kafka ACL](../kafka/acls.md) that allows or denies one operation. " +
			"Any change replaces it. Import it as `" + aclIDFormat + "`.",
		Attributes: map[string]schema.Attribute{
			"principal": schema.StringAttribute{
				Required: true, PlanModifiers: replaces,
				Description: "`User:` and the name of a user or the subject of a certificate, or `User:*` for all.",
			},
			"operation":     enum("operation", v1.Acl_Operation_value),
			"resource_type": enum("resource_type", v1.Acl_ResourceType_value),
			"resource_name": schema.StringAttribute{
				Required: true, PlanModifiers: replaces,
				Description: "A name or a prefix, or `*` for all. The cluster's name is `kafka-cluster`. " +
					"The plan refuses a DENY ACL for a pattern such as `cards.*`.",
			},
			"permission": schema.StringAttribute{
				Optional: true, Computed: true, Default: stringdefault.StaticString(allowPermission),
				PlanModifiers: replaces,
				Validators:    []validator.String{oneOf("permission", allowPermission, denyPermission)},
				Description: "`ALLOW` (the default) or `DENY`. Give a DENY ACL `create_before_destroy`, " +
					"so that it also applies while it is replaced.",
			},
			"pattern_type": schema.StringAttribute{
				Optional: true, Computed: true, Default: stringdefault.StaticString(literal), PlanModifiers: replaces,
				Validators:  []validator.String{oneOf("pattern_type", literal, prefixed)},
				Description: "`LITERAL` (the default) or `PREFIXED`.",
			},
		},
	}
}

// ModifyPlan implements resource.ResourceWithModifyPlan.
func (a *acl) ModifyPlan(ctx context.Context, req resource.ModifyPlanRequest, resp *resource.ModifyPlanResponse) {
	if a.cluster == nil {
		return
	}
	var m aclModel
	// Terraform plans again during the apply, when all values are known.
	if !req.Plan.Raw.IsNull() && req.Plan.Raw.IsFullyKnown() {
		resp.Diagnostics.Append(req.Plan.Get(ctx, &m)...)
		refuseIneffectiveDeny(m, &resp.Diagnostics)
		if req.State.Raw.IsNull() {
			a.planNew(m, &resp.Diagnostics)
		}
	}
	if !req.State.Raw.IsNull() {
		resp.Diagnostics.Append(req.State.Get(ctx, &m)...)
		a.planExisting(m, req.Plan.Raw.Equal(req.State.Raw), &resp.Diagnostics)
	}
}

// refuseIneffectiveDeny refuses a DENY ACL that is written like a grant's pattern, or that no topic
// can match. Every prefix of a valid name is a valid name, so one check serves both pattern types.
func refuseIneffectiveDeny(m aclModel, diags *diag.Diagnostics) {
	if !m.denies() {
		return
	}
	refuse := func(attribute, value, advice string) {
		summary := fmt.Sprintf("the DENY ACL for %q would deny nothing", value)
		diags.AddAttributeError(path.Root(attribute), summary, advice)
	}
	if m.Principal != access.Everyone && strings.HasSuffix(m.Principal, "*") {
		refuse("principal", m.Principal, `A principal is not a pattern. Declare an ACL for each user, or use "User:*".`)
	}
	switch err := metadata.ValidTopicName(m.ResourceName); {
	case m.ResourceName == "*" && m.PatternType == literal:
	case strings.HasSuffix(m.ResourceName, "*"):
		refuse("resource_name", m.ResourceName, `A name is not a pattern. For a prefix, set pattern_type = "PREFIXED" `+
			`and omit the "*". For all names, use the LITERAL name "*".`)
	case m.ResourceType == v1.Acl_TOPIC.String() && err != nil:
		refuse("resource_name", m.ResourceName, "No topic can match it: "+errorText(err)+".")
	}
}

func (a *acl) planNew(m aclModel, diags *diag.Diagnostics) {
	if err := m.toACL().Validate(); err != nil {
		diags.AddError(errorText(err), "")
	}
	a.cluster.markManaged(addedACL, m.key())
	a.refuseMovedDeny(m, diags)
}

// refuseMovedDeny refuses a plan that deletes a DENY ACL at one address and creates it at another,
// because Terraform may do that in this order. The caller has set its own mark, so whichever
// resource is planned last sees both.
func (a *acl) refuseMovedDeny(m aclModel, diags *diag.Diagnostics) {
	moves := a.cluster.isManaged(addedACL, m.key()) && a.cluster.isManaged(releasedACL, m.key())
	// Under create_before_destroy, the apply plans the deletion again, which Delete then skips.
	if m.denies() && moves && !a.cluster.isManaged(createdACL, m.key()) {
		diags.AddError(
			fmt.Sprintf("this plan would delete a DENY ACL and create it again: %s for %s", m.toACL(), m.Principal),
			"The ACL moves to another resource, and would deny nothing in between. Add a `moved` block from its old "+
				"address to its new one. For a list of ACLs, use `for_each` instead of `count`.")
	}
}

// planExisting refuses a plan that deletes the ACL of an unchanged resource. Delete cannot protect
// that ACL, because the apply makes no call for unchanged resources. Each resource sets its mark
// before it checks, so whichever is planned last sees the other.
func (a *acl) planExisting(m aclModel, isUnchanged bool, diags *diag.Diagnostics) {
	own, other := releasedACL, keptACL
	if isUnchanged {
		own, other = keptACL, releasedACL
	}
	a.cluster.markManaged(own, m.key())
	if a.cluster.isManaged(other, m.key()) {
		diags.AddError(
			fmt.Sprintf("this plan would delete an ACL that another resource still declares: %s %s for %s",
				m.Permission, m.toACL(), m.Principal),
			"Two resources in the state have this ACL. Run `terraform state rm` for the resource that you are "+
				"removing or changing, and plan again.")
	}
	a.refuseMovedDeny(m, diags)
}

func (a *acl) change(ctx context.Context, m aclModel, req *v1.ChangeAclsRequest, diags *diag.Diagnostics) {
	resp, err := callWithRetry(ctx, a.cluster, callTimeout, "change ACLs",
		func(ctx context.Context) (*v1.ChangeAclsResponse, error) {
			return a.cluster.Access().ChangeAcls(ctx, req)
		})
	if err != nil {
		diags.AddError(errorText(err), "")
	}
	requireConfirmed(diags, strings.TrimPrefix(m.Principal, access.PrincipalPrefix), resp.GetUnconfirmedBrokers())
}

// Create implements resource.Resource. As in Kafka, it succeeds if the ACL exists.
func (a *acl) Create(ctx context.Context, req resource.CreateRequest, resp *resource.CreateResponse) {
	var m aclModel
	resp.Diagnostics.Append(req.Plan.Get(ctx, &m)...)
	if resp.Diagnostics.HasError() {
		return
	}
	a.cluster.markManaged(createdACL, m.key()) // before the call: see Delete
	a.create(ctx, m, &resp.Diagnostics)
	// An unconfirmed DENY ACL stays out of the state too. Terraform would taint it there, and the
	// next apply would delete it before creating it again.
	if !resp.Diagnostics.HasError() {
		resp.State.Raw = req.Plan.Raw
	}
}

func (a *acl) create(ctx context.Context, m aclModel, diags *diag.Diagnostics) {
	allow, deny := m.toLists()
	a.change(ctx, m, &v1.ChangeAclsRequest{Create: allow, CreateDeny: deny}, diags)
}

// Read implements resource.Resource.
func (a *acl) Read(ctx context.Context, req resource.ReadRequest, resp *resource.ReadResponse) {
	var m aclModel
	resp.Diagnostics.Append(req.State.Get(ctx, &m)...)
	if resp.Diagnostics.HasError() {
		return
	}
	wanted, list := m.toAPI(), &v1.ListAclsRequest{Principal: m.Principal, Page: &v1.PageRequest{}}
	for {
		page, err := callWithRetry(ctx, a.cluster, callTimeout, "list ACLs",
			func(ctx context.Context) (*v1.ListAclsResponse, error) { return a.cluster.Access().ListAcls(ctx, list) })
		listed := page.GetAcls()
		if m.denies() {
			listed = page.GetDenyAcls()
		}
		switch {
		case err != nil:
			resp.Diagnostics.AddError(errorText(err), "")
			return
		case slices.ContainsFunc(listed, func(stored *v1.Acl) bool { return proto.Equal(stored, wanted) }):
			return
		case page.GetNextPageToken() == "":
			resp.State.RemoveResource(ctx)
			return
		}
		list.Page.PageToken = page.GetNextPageToken()
	}
}

// Update implements resource.Resource. Terraform never calls it, because every change replaces the
// ACL.
func (*acl) Update(context.Context, resource.UpdateRequest, *resource.UpdateResponse) {}

// Delete implements resource.Resource. It leaves an ACL that this apply creates for any resource.
func (a *acl) Delete(ctx context.Context, req resource.DeleteRequest, resp *resource.DeleteResponse) {
	var m aclModel
	resp.Diagnostics.Append(req.State.Get(ctx, &m)...)
	if resp.Diagnostics.HasError() || a.cluster.isManaged(createdACL, m.key()) {
		return
	}
	allow, deny := m.toLists()
	a.change(ctx, m, &v1.ChangeAclsRequest{Delete: allow, DeleteDeny: deny}, &resp.Diagnostics)
	// A Create that began during the deletion may have reached the broker first. A Create that has
	// not set its mark yet reaches the broker after the deletion. A deletion that has failed can be
	// stored too.
	if a.cluster.isManaged(createdACL, m.key()) {
		a.create(ctx, m, &resp.Diagnostics)
	}
}

// ImportState implements resource.ResourceWithImportState.
func (*acl) ImportState(ctx context.Context, req resource.ImportStateRequest, resp *resource.ImportStateResponse) {
	permission := allowPermission
	id, denies := strings.CutPrefix(req.ID, denyPermission+"|")
	if denies {
		permission = denyPermission
	}
	parts := strings.SplitN(id, "|", 5)
	if len(parts) != 5 || (parts[3] != literal && parts[3] != prefixed) {
		resp.Diagnostics.AddError(
			fmt.Sprintf("import %q: want %s, such as User:billing|READ|TOPIC|LITERAL|orders", req.ID, aclIDFormat), "")
		return
	}
	m := aclModel{
		Principal: parts[0], Operation: parts[1], ResourceType: parts[2], PatternType: parts[3], ResourceName: parts[4],
		Permission: permission,
	}
	if err := m.toACL().Validate(); err != nil {
		resp.Diagnostics.AddError(fmt.Sprintf("import %q: %s", req.ID, errorText(err)), "")
		return
	}
	resp.Diagnostics.Append(resp.State.Set(ctx, m)...)
}
