package provider

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/hashicorp/terraform-plugin-framework/resource"
	"github.com/hashicorp/terraform-plugin-framework/tfsdk"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/testcluster"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
)

// aclsOf declares an ALLOW and a DENY ACL for each user, by its index.
func aclsOf(createsFirst bool, users ...string) string {
	return countACLs(allowPermission, createsFirst, users...) + countACLs(denyPermission, createsFirst, users...)
}

func countACLs(permission string, createsFirst bool, users ...string) string {
	return fmt.Sprintf(`
resource "malachi_acl" %q {
  count         = %d
  principal     = "User:${["%s"][count.index]}"
  permission    = %[1]q
  operation     = "READ"
  resource_type = "TOPIC"
  resource_name = "cards"
  lifecycle { create_before_destroy = %[4]t }
}`, permission, len(users), strings.Join(users, `", "`), createsFirst)
}

func wantACLsOf(t *testing.T, c *client.Client, want ...string) {
	t.Helper()
	listed := testcluster.Call(t, c.Access().ListAcls, &v1.ListAclsRequest{AcceptDeny: true})
	for permission, acls := range map[string][]*v1.Acl{"ALLOW": listed.GetAcls(), "DENY": listed.GetDenyAcls()} {
		var got []string
		for _, a := range acls {
			got = append(got, strings.TrimPrefix(a.GetPrincipal(), "User:"))
		}
		if !slices.Equal(got, want) {
			t.Errorf("got %s ACLs for %v, want them for %v", permission, got, want)
		}
	}
}

func TestDeclaredACLSurvivesReplacements(t *testing.T) {
	for _, createsFirst := range []bool{true, false} {
		t.Run(fmt.Sprint("create_before_destroy=", createsFirst), func(t *testing.T) {
			w, s := startEnforcing(t)
			t.Setenv("MALACHI_KEY", s.AdminKey())
			c := s.Client(t)
			w.apply(countACLs(allowPermission, createsFirst, "a", "b", "c") +
				countACLs(denyPermission, createsFirst, "b", "c"))
			w.configure(aclsOf(createsFirst, "b", "c"))
			w.terraform(0, "apply", "-auto-approve")
			wantACLsOf(t, c, "b", "c")
			w.terraform(0, "apply", "-auto-approve", "-replace=malachi_acl.ALLOW[0]", "-replace=malachi_acl.DENY[0]")
			wantACLsOf(t, c, "b", "c")
			w.terraform(0, "destroy", "-auto-approve")
			wantACLsOf(t, c)
		})
	}
}

func TestPlanRefusesToMoveADenyACL(t *testing.T) {
	w, s := startEnforcing(t)
	t.Setenv("MALACHI_KEY", s.AdminKey())
	w.apply(countACLs(denyPermission, true, "a", "b"))
	shifted := countACLs(denyPermission, true, "b")
	renamed := strings.Replace(countACLs(denyPermission, true, "a", "b"), `_acl" "DENY"`, `_acl" "cards"`, 1)
	for _, hcl := range []string{shifted, renamed} {
		w.configure(hcl)
		w.wants(w.plan(failed), `delete a DENY ACL and create it again: READ on the topic "cards" for User:b`)
	}
	w.configure(renamed + "\nmoved {\n  from = malachi_acl.DENY\n  to = malachi_acl.cards\n}")
	w.terraform(0, "apply", "-auto-approve")
}

func TestPlanRefusesToDeleteTheACLOfADuplicate(t *testing.T) {
	w, s := startEnforcing(t)
	t.Setenv("MALACHI_KEY", s.AdminKey())
	w.apply(aclsOf(true, "a", "a"))
	for _, users := range [][]string{{"a"}, {"a", "b"}} {
		w.configure(aclsOf(true, users...))
		w.wants(w.plan(failed), "terraform state rm",
			`another resource still declares: ALLOW READ on the topic "cards" for User:a`,
			`another resource still declares: DENY READ on the topic "cards" for User:a`)
	}
	w.terraform(0, "state", "rm", "malachi_acl.ALLOW[1]", "malachi_acl.DENY[1]")
	w.apply(aclsOf(true, "a", "b"))
	wantACLsOf(t, s.Client(t), "a", "b")
}

// slowDeletion is a broker with one ACL, which calls meanwhile before it applies a deletion.
type slowDeletion struct {
	malachiv1connect.UnimplementedAccessServiceHandler
	exists      atomic.Bool
	meanwhile   func()
	unconfirmed []string // of a deletion
}

func (b *slowDeletion) ChangeAcls(_ context.Context, req *v1.ChangeAclsRequest) (*v1.ChangeAclsResponse, error) {
	out := &v1.ChangeAclsResponse{}
	if len(req.GetDelete()) > 0 {
		b.meanwhile()
		out.UnconfirmedBrokers = b.unconfirmed
	}
	b.exists.Store(len(req.GetCreate()) > 0)
	return out, nil
}

func TestACLSurvivesADeletionThatItsCreationOvertakes(t *testing.T) {
	for _, unconfirmed := range [][]string{nil, {"b2"}} {
		ctx, state, broker := t.Context(), newACLState(t, allowPermission), &slowDeletion{unconfirmed: unconfirmed}
		a := &acl{}
		broker.meanwhile = func() {
			a.Create(ctx, resource.CreateRequest{Plan: tfsdk.Plan(state)}, &resource.CreateResponse{})
		}
		a.managed = connectTo(t, broker)
		var deleted resource.DeleteResponse
		a.Delete(ctx, resource.DeleteRequest{State: state}, &deleted)
		if !broker.exists.Load() || deleted.Diagnostics.ErrorsCount() != len(unconfirmed) {
			t.Errorf("got exists = %t and %v, want the ACL and %d errors",
				broker.exists.Load(), deleted.Diagnostics, len(unconfirmed))
		}
	}
}

func TestPlanRefusesADenyThatMatchesNothing(t *testing.T) {
	w, s := startEnforcing(t)
	t.Setenv("MALACHI_KEY", s.AdminKey())
	deny := func(resourceType, patternType, name string) string {
		return fmt.Sprintf(`
resource "malachi_acl" "%s_%s" {
  principal     = "User:a"
  permission    = "DENY"
  operation     = "READ"
  resource_type = %[1]q
  pattern_type  = %[2]q
  resource_name = %[3]q
}`, resourceType, patternType, name)
	}
	effective := deny("TOPIC", literal, "*") + deny("TOPIC", prefixed, "c.") + deny("GROUP", literal, "a b")
	w.wantNoWarning(w.apply(effective))
	w.configure(deny("TOPIC", literal, "c.*") + deny("TOPIC", prefixed, "*") + deny("GROUP", literal, "g*"))
	w.wants(w.plan(failed), `"c.*" would deny nothing`, `"*" would deny nothing`, `"g*" would deny nothing`, prefixed)
	w.configure(strings.Replace(deny("TOPIC", literal, "a b"), "User:a", "User:a*", 1))
	w.wants(w.plan(failed), `"a b" would deny nothing`, `"User:a*" would deny nothing`)
}
