package access

import (
	"errors"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/internal/testutil/testseed"
)

func TestACLsOfEveryoneFollowTheCredential(t *testing.T) {
	inv.Covers(t, "INV-O12")
	_, appKey := testKey(1)
	_, adminKey := testKey(2)
	read := Grants{{Action: Read, Name: "shop.*"}}
	s := applyAll(t, State{},
		Change{CreateACLs: []ACL{
			{Everyone, ResourceTopic, false, "news", OpRead, false},
			{Everyone, ResourceTopic, false, "shop.cards", OpAll, true},
			{"User:CN=app", ResourceTopic, false, "news", OpRead, true},
			{"User:interns", ResourceTopic, true, "shop.", OpRead, true},
		}},
		Change{Put: &User{
			Name: "app", Grants: read, Keys: []Key{{Hash: appKey}}, Certificates: []string{"CN=app"},
			Claims: []string{"g=app"},
		}},
		Change{Put: &User{Name: "interns", Claims: []string{"g=interns"}}},
		Change{Put: &User{Name: Anonymous, Grants: read}},
		Change{Put: &User{Name: "root", Grants: Grants{{Action: Admin}}, Keys: []Key{{Hash: adminKey}}}})
	for name, test := range map[string]struct {
		proof Proof
		want  string
	}{
		"no credential":         {Proof{}, "shop.orders"},
		"key":                   {Proof{Kind: ByKey, Key: appKey}, "news shop.orders"},
		"token":                 {Proof{Kind: ByToken, Key: appKey, scope: read}, "shop.orders"},
		"token with all grants": {Proof{Kind: ByToken, Key: appKey, scope: adminKeyUser.Grants}, "news shop.orders"},
		"certificate":           {Proof{Kind: ByCertificate, Subject: "CN=app", Expires: 1}, "shop.orders"},
		"OIDC with two users":   {Proof{Kind: ByOIDC, Claims: []string{"g=app", "g=interns"}}, "news"},
		"OIDC without a user":   {Proof{Kind: ByOIDC}, ""},
		"admin":                 {Proof{Kind: ByKey, Key: adminKey}, "news shop.orders shop.cards"},

		"admin's token with some grants": {Proof{Kind: ByToken, Key: adminKey, scope: read}, "shop.orders"},
		"admin's token with all grants": {
			Proof{Kind: ByToken, Key: adminKey, scope: adminKeyUser.Grants}, "news shop.orders shop.cards",
		},
	} {
		c := identify(t, s, &test.proof)
		got := slices.DeleteFunc([]string{"news", "shop.orders", "shop.cards"}, func(topic string) bool {
			return !c.May(Need{Actions: ToRead, Name: topic})
		})
		if strings.Join(got, " ") != test.want {
			t.Errorf("%s: it reads %q, want %q", name, got, test.want)
		}
	}
	err := identify(t, s, &Proof{Kind: ByKey, Key: appKey}).Check(Need{Actions: ToRead, Name: "shop.cards"})
	if d, _ := errors.AsType[*Denial](err); d == nil || d.Grantable || !strings.Contains(d.Text, "denies User:* ALL") {
		t.Errorf("got %#v, want a denial that names the ACL and suggests no grant", err)
	}
}

// A public issuer gives a token to anybody, and DENY ACLs name the topics that matter most.
func TestOIDCCallerWithoutAUserLearnsNoACL(t *testing.T) {
	s := applyAll(t, State{}, Change{CreateACLs: []ACL{{Everyone, ResourceTopic, true, "shop.c", OpAll, true}}})
	c := identify(t, s, &Proof{Kind: ByOIDC})
	if got := c.ACLs(); len(got) > 0 {
		t.Errorf("got %v, want no ACLs", got)
	}
	err := c.Check(Need{Actions: ToRead, Name: "shop.cards"})
	if err == nil || !strings.Contains(err.Error(), "no user matches") {
		t.Errorf("got %v, want the denial of a caller without a user", err)
	}
}

func TestNobodyAllowsWhatTheyAreDenied(t *testing.T) {
	inv.Covers(t, "INV-O12")
	random := rand.New(rand.NewPCG(testseed.For(t), 0))
	for range 3000 {
		deny, wanted := generateACL(random), generateACL(random)
		deny.Resource, deny.Deny, wanted.Resource = ResourceGroup, true, ResourceGroup
		own := []ACL{{Resource: ResourceGroup, Name: wildcard, Operation: OpAll}, deny}
		allowsMore := false
		for o := OpAll; o <= OpIdempotentWrite; o++ {
			for _, name := range []string{wanted.Name, deny.Name} {
				isGiven := authorizeNaively([]ACL{wanted}, ResourceGroup, o, name)
				allowsMore = allowsMore || (isGiven && !authorizeNaively(own, ResourceGroup, o, name))
			}
		}
		c := callerWith(t, own...)
		if err := c.CheckCreating(wanted); (err != nil) != allowsMore {
			t.Fatalf("a user who is denied %v allows %v: got %v, want a denial: %v", deny, wanted, err, allowsMore)
		}
		if c.CheckDeleting(deny) == nil {
			t.Fatalf("a user may delete the ACL that denies %v, want only admins to", deny)
		}
	}
}

func TestACLsAllowWhatAGrantDoes(t *testing.T) {
	acls := SortACLs([]ACL{
		{Everyone, ResourceTopic, false, "news", OpRead, false},
		{"User:app", ResourceTopic, true, "shop.", OpAll, false},
		{"User:app", ResourceTopic, false, "shop.cards", OpRead, true},
		{"User:CN=app", ResourceTopic, false, "audit", OpWrite, false},
		{"User:CN=app", ResourceCluster, false, ClusterName, OpDescribe, false},
	})
	app := &User{Name: "app", Certificates: []string{"CN=app"}}
	for g, want := range map[Grant]bool{
		{Read, "news", ""}: true, {Write, "news", ""}: false, {Consume, "news", "g"}: false,
		{Read, "shop.*", ""}: true, {Read, "shop.cards", ""}: false, {Manage, "shop.a", ""}: true,
		{Write, "audit", ""}: true, {Subject, "shop.a", ""}: false,
		{Action: View}: true, {Action: Operate}: false, {Action: Admin}: false,
	} {
		if got := acls.Allow(app, g); got != want {
			t.Errorf("%s: got %t, want %t", g, got, want)
		}
	}
	if acls.Allow(&User{Name: Anonymous}, Grant{Read, "news", ""}) {
		t.Error("got an ACL of all users for anonymous callers, want none")
	}
}
