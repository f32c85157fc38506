package access

import (
	"cmp"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/internal/testutil/testseed"
	"github.com/malachilog/malachi/storage"
)

func applyAll(t *testing.T, s State, changes ...Change) State {
	t.Helper()
	for _, c := range changes {
		c.ExpectVersion = s.Version()
		var err error
		if s, err = s.Apply(c); err != nil {
			t.Fatal(err)
		}
	}
	return s
}

func identify(t *testing.T, s State, p *Proof) Caller {
	t.Helper()
	c, err := s.Identify(p, nil, 0)
	if err != nil {
		t.Fatal(err)
	}
	return c
}

// callerWith returns the caller of a user that has only these ACLs.
func callerWith(t *testing.T, acls ...ACL) Caller {
	t.Helper()
	_, hash := testKey(1)
	for i := range acls {
		acls[i].Principal = cmp.Or(acls[i].Principal, "User:u")
	}
	s := applyAll(t, State{}, Change{CreateACLs: acls, Put: &User{Name: "u", Keys: []Key{{Hash: hash}}}})
	return identify(t, s, &Proof{Kind: ByKey, Key: hash})
}

var aclNames = []string{"*", "**", "a", "a*", "a%", "ab", "abc", "b"}

func generateACL(random *rand.Rand) ACL {
	a := ACL{
		Resource: ResourceTopic + Resource(random.IntN(4)), Operation: OpAll + Operation(random.IntN(11)),
		Prefixed: random.IntN(2) == 0, Name: aclNames[random.IntN(len(aclNames))],
	}
	if a.Resource == ResourceCluster {
		a.Name = ClusterName
	}
	return a
}

// authorizeNaively is a second definition of ACLs, from Kafka's documentation.
func authorizeNaively(all []ACL, r Resource, o Operation, name string) bool {
	implied := map[Operation][]Operation{
		OpDescribe: {OpRead, OpWrite, OpDelete, OpAlter}, OpDescribeConfigs: {OpAlterConfigs},
	}
	isAllowed := false
	for _, a := range all {
		matches := a.Name == name || a.Name == "*"
		if a.Prefixed {
			matches = strings.HasPrefix(name, a.Name)
		}
		switch {
		case a.Resource != r || !matches:
		case a.Deny && (a.Operation == o || a.Operation == OpAll):
			return false
		case !a.Deny && slices.Contains(append(implied[o], o, OpAll), a.Operation):
			isAllowed = true
		}
	}
	return isAllowed
}

func TestACLsAllowWhatTheyDoInKafka(t *testing.T) {
	inv.Covers(t, "INV-O12")
	random := rand.New(rand.NewPCG(testseed.For(t), 0))
	for range 300 {
		all := make([]ACL, 1+random.IntN(60))
		for i := range all {
			all[i] = generateACL(random)
			all[i].Deny = random.IntN(3) == 0
			if random.IntN(3) == 0 {
				all[i].Principal = Everyone
			}
		}
		c := callerWith(t, all...)
		for _, name := range aclNames {
			group := aclNames[random.IntN(len(aclNames))]
			onTopic := func(o Operation) bool { return authorizeNaively(all, ResourceTopic, o, name) }
			onGroup := func(o Operation) bool { return authorizeNaively(all, ResourceGroup, o, group) }
			for action, want := range map[Action]bool{
				TopicRead: onTopic(OpRead), TopicWrite: onTopic(OpWrite), TopicCreate: onTopic(OpCreate),
				TopicDelete: onTopic(OpDelete), TopicAlter: onTopic(OpAlter), TopicDescribe: onTopic(OpDescribe),
				TopicDescribeConfigs: onTopic(OpDescribeConfigs), TopicAlterConfigs: onTopic(OpAlterConfigs),
				GroupRead:              authorizeNaively(all, ResourceGroup, OpRead, name),
				OffsetsCommit:          onTopic(OpRead) && onGroup(OpRead),
				OffsetsDescribe:        onTopic(OpDescribe) && onGroup(OpDescribe),
				OffsetsDelete:          onTopic(OpRead) && onGroup(OpDelete),
				OffsetsDeleteWithGroup: onGroup(OpDelete),
				TransactionWrite:       authorizeNaively(all, ResourceTransactionalID, OpWrite, name),
				ClusterDescribe:        authorizeNaively(all, ResourceCluster, OpDescribe, ClusterName),
				// No ACL stands for a grant.
				Write: false, Read: false, Consume: false, Manage: false, Group: false, View: false, Admin: false,
			} {
				n := Need{Actions: []Action{action}, Name: EscapeGroup(name), Group: EscapeGroup(group)}
				if c.May(n) != want {
					t.Fatalf("%v, action %d on %q and %q: want %v", all, action, name, group, want)
				}
			}
		}
	}
}

func TestNobodyButAnAdminGivesMoreThanItHas(t *testing.T) {
	inv.Covers(t, "INV-O12")
	random := rand.New(rand.NewPCG(testseed.For(t), 0))
	admin, given := Caller{Proof: &Proof{}, Users: []*User{adminKeyUser}}, 0
	for range 3000 {
		own, wanted := generateACL(random), generateACL(random)
		if wanted.Resource != ResourceCluster && own.Resource != ResourceCluster {
			wanted.Resource = own.Resource
		}
		allowsMore := false
		for o := OpAll; o <= OpIdempotentWrite; o++ {
			names := []string{ClusterName}
			if wanted.Resource != ResourceCluster {
				names = []string{wanted.Name, wanted.Name + "z", "z"}
			}
			for _, name := range names {
				allowsMore = allowsMore || (authorizeNaively([]ACL{wanted}, wanted.Resource, o, name) &&
					!authorizeNaively([]ACL{own}, wanted.Resource, o, name))
			}
		}
		mayGive := callerWith(t, own).CheckCreating(wanted) == nil
		if mayGive {
			given++
		}
		// The cluster has one name, but its prefix counts as more.
		isRefusedForItsForm := wanted.Resource == ResourceCluster && wanted.Prefixed && !own.Prefixed
		if (mayGive && allowsMore) || (!mayGive && !allowsMore && !isRefusedForItsForm) {
			t.Fatalf("the owner of %v gives %v: %v", own, wanted, mayGive)
		}
		if admin.CheckCreating(wanted) != nil {
			t.Fatalf("an admin cannot give %v", wanted)
		}
	}
	if given < 50 {
		t.Errorf("only %d ACLs were given", given)
	}
}

func TestTokenNarrowsTheACLsOfItsUser(t *testing.T) {
	c := callerWith(t, ACL{Resource: ResourceTopic, Name: "a", Prefixed: true, Operation: OpAll})
	for _, g := range []Grant{{Action: Read, Name: "*"}, {Action: Manage, Name: "ab"}, {Consume, "ab", "g"}} {
		if c.May(g.Need()) {
			t.Errorf("the user can put %v into a token", g)
		}
	}
	scope := Grants{{Action: Read, Name: "ab*"}}
	if !c.May(scope[0].Need()) {
		t.Errorf("the user cannot put %v into a token", scope)
	}
	c.Proof = &Proof{Kind: ByToken, scope: scope}
	reads := func(name string) bool { return c.May(Need{Actions: ToRead, Name: name}) }
	if !reads("abc") || reads("a") || c.May(Need{Actions: ToWrite, Name: "abc"}) || c.ACLs() != nil ||
		!slices.Equal(c.Grants(), scope) {
		t.Errorf("the token has %v and %v", c.Grants(), c.ACLs())
	}
}

func TestACLsApplyOnlyToTheirPrincipal(t *testing.T) {
	inv.Covers(t, "INV-O12")
	principals := []string{"ANONYMOUS", "CN=app", "CN=other", "ap", "app", "app2"}
	var acls []ACL
	for _, name := range principals {
		acls = append(acls, ACL{PrincipalPrefix + name, ResourceTopic, false, name, OpRead, false})
	}
	_, hash := testKey(1)
	app := &User{Name: "app", Keys: []Key{{Hash: hash}}, Certificates: []string{"CN=app", "CN=other"}}
	s := applyAll(t, State{}, Change{CreateACLs: acls}, Change{Put: app}) // the ACLs come first
	for want, proof := range map[string]*Proof{
		"ANONYMOUS": {}, "app": {Kind: ByKey, Key: hash},
		"CN=app app": {Kind: ByCertificate, Subject: "CN=app", Expires: 1},
	} {
		c := identify(t, s, proof)
		got := slices.DeleteFunc(slices.Clone(principals), func(name string) bool {
			return !c.May(Need{Actions: ToRead, Name: name})
		})
		if strings.Join(got, " ") != want {
			t.Errorf("got %q, want %s", got, want)
		}
	}
	if got := s.ACLsOf(app); len(got) != 3 {
		t.Errorf("the user has %v", got)
	}
}

func TestACLsFollowChangesAndSurviveASnapshot(t *testing.T) {
	random := rand.New(rand.NewPCG(testseed.For(t), 0))
	generate := func() (out []ACL) {
		for range random.IntN(20) {
			a := generateACL(random)
			a.Principal, a.Operation = fmt.Sprint("User:u", random.IntN(2)), OpRead
			a.Deny = random.IntN(2) == 0
			out = append(out, a)
		}
		return out
	}
	s, model := State{}, map[ACL]bool{}
	for range 200 {
		old, before := s, slices.Clone(s.ACLs())
		c, err := ChangeOf(Change{CreateACLs: generate(), DeleteACLs: generate()}.Record())
		if err != nil {
			t.Fatal(err)
		}
		s = applyAll(t, s, c)
		for _, a := range c.DeleteACLs {
			delete(model, a)
		}
		for _, a := range c.CreateACLs {
			model[a] = true
		}
		loaded, err := StateOf(s.Record())
		isWrong := len(s.ACLs()) != len(model) || slices.ContainsFunc(s.ACLs(), func(a ACL) bool { return !model[a] })
		if isWrong || err != nil || !slices.Equal(loaded.ACLs(), s.ACLs()) || loaded.bytes != s.bytes {
			t.Fatalf("the state has %v, and its snapshot %v: %v", s.ACLs(), loaded.ACLs(), err)
		}
		if !slices.Equal(old.ACLs(), before) {
			t.Fatal("the change has modified the earlier state")
		}
	}
}

func TestInvalidACLsAreRefusedWithoutEchoingSecrets(t *testing.T) {
	key, _ := testKey(1)
	for _, a := range []ACL{
		{"u", ResourceTopic, false, "t", OpRead, false},
		{"Group:u", ResourceTopic, false, "t", OpRead, false},
		{"User:", ResourceTopic, false, "t", OpRead, false},
		{"User:**", ResourceTopic, false, "t", OpRead, false},
		{"User:" + Anonymous, ResourceTopic, false, "t", OpRead, false},
		{"User:" + AdminKeyUser, ResourceTopic, false, "t", OpRead, false},
		{"User:CN=" + key, ResourceTopic, false, "t", OpRead, false},
		{"User:u", ResourceTransactionalID + 1, false, "t", OpRead, false},
		{"User:u", ResourceTopic, false, "t", OpAll - 1, false},
		{"User:u", ResourceTopic, false, "t", OpIdempotentWrite + 1, false},
		{"User:u", ResourceCluster, false, "*", OpAlter, false},
		{"User:u", ResourceTopic, true, "", OpRead, false},
		{"User:u", ResourceGroup, false, "\xff", OpRead, false},
		{"User:u", ResourceGroup, false, key, OpRead, false},
		{"User:u", ResourceGroup, false, strings.Repeat("g", MaxACLName+1), OpRead, false},
	} {
		_, err := new(State).Apply(Change{CreateACLs: []ACL{a}})
		if !errors.Is(err, storage.ErrInvalid) || strings.Contains(err.Error(), key) {
			t.Errorf("%v for %s: %v", a, a.Principal, err)
		}
	}
	var many []ACL
	for i := range MaxACLs + 1 {
		many = append(many, ACL{"User:u", ResourceTopic, false, fmt.Sprint("t", i), OpRead, false})
	}
	full := applyAll(t, State{}, Change{CreateACLs: many[1:]})
	if _, err := full.Apply(Change{ExpectVersion: 1, CreateACLs: many}); !errors.Is(err, storage.ErrTooLarge) {
		t.Errorf("one ACL too many: %v", err)
	}
}
