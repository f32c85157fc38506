package provider

import (
	"context"
	"fmt"
	"math"
	"strings"

	"github.com/hashicorp/terraform-plugin-framework/diag"
	"github.com/hashicorp/terraform-plugin-framework/path"
	"github.com/hashicorp/terraform-plugin-framework/resource"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema/planmodifier"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema/stringplanmodifier"
	"github.com/hashicorp/terraform-plugin-framework/schema/validator"
	"github.com/hashicorp/terraform-plugin-framework/tfsdk"
	"github.com/hashicorp/terraform-plugin-framework/types"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/access"
)

// user manages a user with all its grants, credentials and limits.
type user struct{ managed }

// Metadata implements resource.Resource.
func (*user) Metadata(_ context.Context, _ resource.MetadataRequest, resp *resource.MetadataResponse) {
	resp.TypeName = "malachi_user"
}

// parsedBy validates a string with a parser.
func parsedBy[T any](parse func(string) (T, error)) []validator.String {
	return []validator.String{rule(func(s string) error { _, err := parse(s); return err })}
}

func stringSet(description string, each rule) schema.SetAttribute {
	return schema.SetAttribute{
		Optional: true, ElementType: types.StringType, Validators: []validator.Set{each}, Description: description,
	}
}

func grantSet(action access.Action, description string) schema.SetAttribute {
	return stringSet(description, func(s string) error { _, err := access.ParseGrant(action, s); return err })
}

// Schema implements resource.Resource.
func (*user) Schema(_ context.Context, _ resource.SchemaRequest, resp *resource.SchemaResponse) {
	rate := func(what string) schema.StringAttribute {
		return schema.StringAttribute{
			Optional: true, Validators: parsedBy(parseRate),
			Description: "Bytes " + what + " per second on each broker, such as `20MB`. The default is `off`.",
		}
	}
	resp.Schema = schema.Schema{
		Description: "A [user](../security.md) with all its grants, keys and limits. The provider needs an admin's " +
			"key. A pattern is a name, a prefix followed by `*`, or `*`. The state holds no secret.",
		Attributes: map[string]schema.Attribute{
			"name": schema.StringAttribute{
				Required: true,
				Validators: []validator.String{
					rule(func(s string) error { return (&access.User{Name: s}).Validate() }),
				},
				PlanModifiers: []planmodifier.String{stringplanmodifier.RequiresReplace()},
				Description:   "User name. The grants of `anonymous` apply to callers without a credential.",
			},
			"write":   grantSet(access.Write, "Topic patterns to produce to."),
			"read":    grantSet(access.Read, "Topic patterns to read without a consumer group."),
			"consume": grantSet(access.Consume, "`TOPIC/GROUP` patterns to consume as a group member."),
			"group":   grantSet(access.Group, "Patterns of Kafka groups to use."),
			"manage":  grantSet(access.Manage, "Topic patterns to create, change and delete, with their groups."),
			"policy":  grantSet(access.Policy, "Patterns of policies that topics may be bound to, besides `default`."),
			"transaction": grantSet(
				access.Transaction,
				"Patterns of transactional IDs to use, as a Kafka producer or a named native one.",
			),
			"subject": grantSet(access.Subject, "Patterns of schema subjects to change."),
			"cluster": schema.StringAttribute{
				Optional: true, Validators: parsedBy(parseRole),
				Description: "Role on the whole cluster: `view`, `operate` or `admin`.",
			},
			"oidc": stringSet("An OIDC token that meets any of these conditions gets the grants. Each is "+
				"`CLAIM=VALUE`, or `CLAIM == VALUE && CLAIM == VALUE`, whose terms must all match.",
				func(s string) error { return (&access.User{Name: "user", Claims: []string{s}}).Validate() }),
			"keys": schema.SetNestedAttribute{
				Optional: true,
				Description: "API keys, each with the `hash` that `malachi key new` prints, and optionally the RFC 3339 " +
					"time or UTC date when it `expires`. An apply revokes all other keys of the user.",
				NestedObject: schema.NestedAttributeObject{Attributes: map[string]schema.Attribute{
					"hash":    schema.StringAttribute{Required: true, Validators: parsedBy(access.ParseKeyHash)},
					"expires": schema.StringAttribute{Optional: true, Validators: parsedBy(parseExpiry)},
				}},
			},
			// Terraform never shows a write-only value. Marking it as sensitive too would fail
			// every output of a whole user, even of one without a password.
			"password_wo": schema.StringAttribute{
				Optional:   true,
				WriteOnly:  true,
				Validators: parsedBy(parsePassword),
				Description: "[Password](../secure/passwords-and-certificates.md#passwords) for Kafka clients. It is write-only, so the state " +
					"does not have it. Needs Terraform 1.11.",
			},
			"password_wo_version": schema.Int64Attribute{
				Optional: true,
				Description: "Change it to send `password_wo` again. Removing both removes the password. " +
					"If they were never set, the password is not managed.",
			},
			"certificates": schema.SetAttribute{
				Optional:      true,
				Computed:      true,
				ElementType:   types.StringType,
				PlanModifiers: []planmodifier.Set{unmanagedIfUnset{}},
				Validators: []validator.Set{rule(func(s string) error {
					return (&access.User{Name: "user", Certificates: []string{s}}).Validate()
				})},
				Description: "Subjects of all [client certificates](../secure/passwords-and-certificates.md#client-certificates), such as " +
					"`CN=billing,O=Acme`. `[]` removes them. If it is unset, they are not managed.",
			},
			"write_rate": rate("produced"),
			"read_rate":  rate("read"),
			"open_calls": schema.Int64Attribute{
				Optional: true, Description: "Concurrent calls on each broker. The default, 0, is unlimited.",
			},
			"ranges": schema.Int64Attribute{
				Optional:    true,
				Description: "Active ranges of all topics that the user may manage. The default, 0, is unlimited.",
			},
			"version": schema.Int64Attribute{
				Computed: true, Description: "Changes with the user. An apply fails if it changed after the plan.",
			},
		},
	}
}

// ValidateConfig implements resource.ResourceWithValidateConfig.
func (*user) ValidateConfig(
	ctx context.Context, req resource.ValidateConfigRequest, resp *resource.ValidateConfigResponse,
) {
	validatePassword(ctx, req.Config, &resp.Diagnostics)
	for _, name := range []string{"open_calls", "ranges"} {
		var limit types.Int64
		resp.Diagnostics.Append(req.Config.GetAttribute(ctx, path.Root(name), &limit)...)
		if n := limit.ValueInt64(); n < 0 || n > math.MaxUint32 {
			resp.Diagnostics.AddAttributeError(path.Root(name),
				fmt.Sprintf("%s %d: want 0 to %d", name, n, uint32(math.MaxUint32)), "")
		}
	}
}

func (u *user) find(ctx context.Context, name string) (*v1.ListUsersResponse, error) {
	return u.cluster.Access().ListUsers(ctx, &v1.ListUsersRequest{Name: name})
}

// ModifyPlan implements resource.ResourceWithModifyPlan.
func (u *user) ModifyPlan(ctx context.Context, req resource.ModifyPlanRequest, resp *resource.ModifyPlanResponse) {
	if u.cluster == nil || req.Plan.Raw.IsNull() {
		return
	}
	var now, next types.String
	resp.Diagnostics.Append(req.Plan.GetAttribute(ctx, path.Root("name"), &next)...)
	if !req.State.Raw.IsNull() {
		resp.Diagnostics.Append(req.State.GetAttribute(ctx, path.Root("name"), &now)...)
		u.cluster.markManaged("user", now.ValueString())
	}
	if resp.Diagnostics.HasError() || next.IsUnknown() || u.cluster.isManaged("user", next.ValueString()) {
		return
	}
	_, answered, err := callIfReachable(ctx, u.cluster, &resp.Diagnostics, "read user",
		func(ctx context.Context) (*v1.ListUsersResponse, error) { return u.find(ctx, next.ValueString()) })
	switch {
	case !answered:
	case err == nil:
		reportUserExists(next.ValueString(), &resp.Diagnostics)
	case reasonOf(err) != v1.Reason_USER_NOT_FOUND:
		resp.Diagnostics.AddError(errorText(err), "")
	}
}

func reportUserExists(name string, diags *diag.Diagnostics) {
	diags.AddAttributeError(path.Root("name"),
		fmt.Sprintf("user %q already exists: import it, or choose another name", name), "")
}

// put stores the planned user if the stored one is still now, so that a stale plan cannot bring
// back a key or grant that was revoked in the meantime.
func (u *user) put(
	ctx context.Context, config tfsdk.Config, plan tfsdk.Plan, now userModel, state *tfsdk.State,
	diags *diag.Diagnostics,
) {
	var m userModel
	password, _ := readPassword(ctx, config, diags)
	diags.Append(plan.Get(ctx, &m)...)
	if diags.HasError() {
		return
	}
	var resp *v1.PutUserResponse
	wanted, err := m.toAPI()
	if err == nil && !m.PasswordVersion.Equal(now.PasswordVersion) {
		wanted.Passwords, err = newPasswords(password)
	}
	if err == nil {
		version := uint64(now.Version.ValueInt64())
		resp, err = callWithRetry(ctx, u.cluster, callTimeout, "put user",
			func(ctx context.Context) (*v1.PutUserResponse, error) {
				return u.cluster.Access().PutUser(ctx, &v1.PutUserRequest{User: wanted, ExpectVersion: &version})
			})
	}
	switch {
	case reasonOf(err) == v1.Reason_USER_EXISTS:
		reportUserExists(m.Name, diags)
	case err != nil:
		diags.AddError(errorText(err), "")
	default:
		m.Version = types.Int64Value(int64(resp.GetUser().GetVersion()))
		diags.Append(state.Set(ctx, m)...)
		requireConfirmed(diags, m.Name, resp.GetUnconfirmedBrokers())
	}
}

// requireConfirmed fails a change that has removed access, unless every broker has confirmed it.
func requireConfirmed(diags *diag.Diagnostics, name string, unconfirmed []string) {
	if len(unconfirmed) > 0 {
		diags.AddError(fmt.Sprintf("some brokers may honor the old rights of user %s until they reconnect", name),
			"The change is stored, but these brokers did not confirm it: "+strings.Join(unconfirmed, ", ")+
				". Stop them if that is urgent. Then apply again, to make the changes that this error has held back.")
	}
}

// Create implements resource.Resource.
func (u *user) Create(ctx context.Context, req resource.CreateRequest, resp *resource.CreateResponse) {
	u.put(ctx, req.Config, req.Plan, userModel{}, &resp.State, &resp.Diagnostics)
}

// Update implements resource.Resource.
func (u *user) Update(ctx context.Context, req resource.UpdateRequest, resp *resource.UpdateResponse) {
	var now userModel
	resp.Diagnostics.Append(req.State.Get(ctx, &now)...)
	if !resp.Diagnostics.HasError() {
		u.put(ctx, req.Config, req.Plan, now, &resp.State, &resp.Diagnostics)
	}
}

// Read implements resource.Resource.
func (u *user) Read(ctx context.Context, req resource.ReadRequest, resp *resource.ReadResponse) {
	var m userModel
	resp.Diagnostics.Append(req.State.Get(ctx, &m)...)
	if resp.Diagnostics.HasError() {
		return
	}
	found, err := callWithRetry(ctx, u.cluster, callTimeout, "read user",
		func(ctx context.Context) (*v1.ListUsersResponse, error) { return u.find(ctx, m.Name) })
	switch {
	case reasonOf(err) == v1.Reason_USER_NOT_FOUND:
		resp.State.RemoveResource(ctx)
	case err != nil:
		resp.Diagnostics.AddError(errorText(err), "")
	case len(found.GetUsers()) != 1:
		resp.Diagnostics.AddError(
			fmt.Sprintf("the broker returned %d users named %s", len(found.GetUsers()), m.Name),
			"",
		)
	default:
		u.cluster.markManaged("user", m.Name)
		resp.Diagnostics.Append(resp.State.Set(ctx, m.refreshedFrom(found.GetUsers()[0]))...)
	}
}

// Delete implements resource.Resource.
func (u *user) Delete(ctx context.Context, req resource.DeleteRequest, resp *resource.DeleteResponse) {
	var m userModel
	resp.Diagnostics.Append(req.State.Get(ctx, &m)...)
	if resp.Diagnostics.HasError() {
		return
	}
	deleted, err := callWithRetry(ctx, u.cluster, callTimeout, "delete user",
		func(ctx context.Context) (*v1.DeleteUserResponse, error) {
			// Another resource or tool has declared the user's ACLs, and expects them to survive a
			// replacement.
			return u.cluster.Access().DeleteUser(ctx, &v1.DeleteUserRequest{Name: m.Name, KeepAcls: true})
		})
	if err != nil && reasonOf(err) != v1.Reason_USER_NOT_FOUND {
		resp.Diagnostics.AddError(errorText(err), "")
	}
	requireConfirmed(&resp.Diagnostics, m.Name, deleted.GetUnconfirmedBrokers())
}
