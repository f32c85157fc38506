package provider

import (
	"context"
	"log/slog"
	"net/http/httptest"
	"strings"
	"testing"

	"github.com/hashicorp/terraform-plugin-framework/diag"
	"github.com/hashicorp/terraform-plugin-framework/resource"
	"github.com/hashicorp/terraform-plugin-framework/tfsdk"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/testcluster"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
	"github.com/malachilog/malachi/services/api/rpc"
)

// partitionedAccess is the AccessService of a cluster in which the broker b2 confirms nothing.
type partitionedAccess struct {
	malachiv1connect.UnimplementedAccessServiceHandler
}

func (partitionedAccess) PutUser(context.Context, *v1.PutUserRequest) (*v1.PutUserResponse, error) {
	return &v1.PutUserResponse{User: &v1.User{Version: 2}, UnconfirmedBrokers: []string{"b2"}}, nil
}

func (partitionedAccess) DeleteUser(context.Context, *v1.DeleteUserRequest) (*v1.DeleteUserResponse, error) {
	return &v1.DeleteUserResponse{UnconfirmedBrokers: []string{"b2"}}, nil
}

func (partitionedAccess) ChangeAcls(context.Context, *v1.ChangeAclsRequest) (*v1.ChangeAclsResponse, error) {
	return &v1.ChangeAclsResponse{UnconfirmedBrokers: []string{"b2"}}, nil
}

// connectTo returns a provider's connection to a fake AccessService.
func connectTo(t *testing.T, service malachiv1connect.AccessServiceHandler) managed {
	t.Helper()
	web := httptest.NewServer(rpc.Handler(rpc.Services{Access: service}, rpc.Deps{
		Logger: slog.New(slog.DiscardHandler),
	}))
	t.Cleanup(web.Close)
	return managed{&cluster{Client: testcluster.OpenClient(t, client.Config{Servers: []string{web.URL}})}}
}

func newState(t *testing.T, r resource.Resource, model any) tfsdk.State {
	t.Helper()
	var described resource.SchemaResponse
	r.Schema(t.Context(), resource.SchemaRequest{}, &described)
	state := tfsdk.State{Schema: described.Schema}
	if diags := state.Set(t.Context(), model); diags.HasError() {
		t.Fatal(diags)
	}
	return state
}

func newACLState(t *testing.T, permission string) tfsdk.State {
	t.Helper()
	return newState(t, &acl{}, aclModel{
		Principal: "User:a", Operation: "READ", ResourceType: "TOPIC", PatternType: literal, ResourceName: "cards",
		Permission: permission,
	})
}

func TestUnconfirmedRevocationFails(t *testing.T) {
	ctx, connection := t.Context(), connectTo(t, partitionedAccess{})
	u, a := &user{connection}, &acl{connection}
	ann := newState(t, u, userModel{Name: "ann"})
	updated, denied := resource.UpdateResponse{State: ann}, resource.CreateResponse{}
	var deleted, disallowed resource.DeleteResponse
	u.Update(ctx, resource.UpdateRequest{Config: tfsdk.Config(ann), Plan: tfsdk.Plan(ann), State: ann}, &updated)
	u.Delete(ctx, resource.DeleteRequest{State: ann}, &deleted)
	a.Create(ctx, resource.CreateRequest{Plan: tfsdk.Plan(newACLState(t, denyPermission))}, &denied)
	a.Delete(ctx, resource.DeleteRequest{State: newACLState(t, allowPermission)}, &disallowed)
	for change, diags := range map[string]diag.Diagnostics{
		"update a user": updated.Diagnostics, "delete a user": deleted.Diagnostics,
		"create a DENY ACL": denied.Diagnostics, "delete an ALLOW ACL": disallowed.Diagnostics,
	} {
		if errs := diags.Errors(); len(errs) != 1 || !strings.Contains(errs[0].Detail(), "b2") {
			t.Errorf("%s: got %v, want an error that names the broker", change, diags)
		}
	}
	if !denied.State.Raw.IsNull() {
		t.Error("got the DENY ACL in the state, where it would be tainted, want none")
	}
}
