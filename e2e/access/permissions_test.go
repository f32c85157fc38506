package access

import (
	"fmt"
	"slices"
	"testing"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

func TestPermissionsFollowGrantsAndACLs(t *testing.T) {
	t.Parallel()
	c := startCluster(t, 1)
	users := map[string]caller{}
	for name, operation := range map[string]v1.Acl_Operation{"describer": v1.Acl_DESCRIBE, "owner": v1.Acl_ALL} {
		users[name] = c.as(c.addUser(&v1.User{Name: name}), 0)
		for _, resource := range []v1.Acl_ResourceType{v1.Acl_TOPIC, v1.Acl_GROUP} {
			asAdmin(c, caller.ChangeAcls, &v1.ChangeAclsRequest{Create: []*v1.Acl{{
				Principal: "User:" + name, ResourceType: resource, ResourceName: "shop.", Prefixed: true,
				Operation: operation,
			}}})
		}
	}
	users["reader"] = c.as(c.addUser(&v1.User{Name: "reader", Grants: &v1.Grants{Read: []string{"shop.*"}}}), 0)
	consume := &v1.Grants{Consume: []string{"shop.a/team/app"}}
	users["member"] = c.as(c.addUser(&v1.User{Name: "member", Grants: consume}), 0)
	const ownTopic = "SEE_TOPIC CREATE_TOPIC ADD_PARTITIONS CHANGE_OVERRIDES DELETE_TOPIC READ_RECORDS WRITE_RECORDS "
	for _, q := range []struct{ user, topic, group, want string }{
		{"describer", "", "", "SEE_TOPIC SEE_GROUP"},
		{"describer", "bank.a", "", ""},
		{"owner", "", "", ownTopic + "SEE_GROUP RESET_GROUP SEE_SCHEMAS"},
		{"owner", "shop.a", "bank.g", ownTopic + "SEE_SCHEMAS"},
		{"member", "shop.a", "team/app", "SEE_TOPIC READ_RECORDS SEE_GROUP RESET_GROUP SEE_SCHEMAS"},
		{"member", "shop.a", "team", "SEE_TOPIC READ_RECORDS SEE_SCHEMAS"},
		{"reader", "shop.a", "", "SEE_TOPIC READ_RECORDS SEE_SCHEMAS"},
	} {
		me, err := users[q.user].WhoAmI(t.Context(), &v1.WhoAmIRequest{Topic: q.topic, Group: q.group})
		check(t, err)
		if got := fmt.Sprint(me.GetPermissions().GetAllowed()); got != "["+q.want+"]" {
			t.Errorf("%s on %q and %q may %s, want %s", q.user, q.topic, q.group, got, q.want)
		}
	}
	all := asAdmin(c, caller.WhoAmI, &v1.WhoAmIRequest{}).GetPermissions().GetAllowed()
	if len(all) != len(v1.Permissions_Action_name)-1 {
		t.Errorf("an admin may %v, want every action", all)
	}
	c.setMode(v1.AccessMode_AUDIT)
	me, err := users["reader"].WhoAmI(t.Context(), &v1.WhoAmIRequest{})
	check(t, err)
	p := me.GetPermissions()
	if !slices.Contains(p.GetAudited(), v1.Permissions_VIEW_CLUSTER) || len(p.GetAllowed()) != len(all)-1 {
		t.Errorf("got %v, want all but MANAGE_USERS, with VIEW_CLUSTER audited", p)
	}
}
