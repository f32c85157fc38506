package access

import (
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"path"
	"slices"
	"strings"
	"testing"

	"google.golang.org/protobuf/proto"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/storage"
)

func testKey(n byte) (string, KeyHash) {
	key := NewKey([32]byte{n})
	hash, err := HashKey(key)
	if err != nil {
		panic(err)
	}
	return key, hash
}

// universe returns every grant over a few patterns, and every need over names that tell them apart.
func universe() (grants Grants, needs []Need) {
	patterns, names := []string{"*", "a", "a*", "ab", "ab*", "b"}, []string{"", "a", "ab", "abc", "ac", "b", "c"}
	for a := Write; a <= Admin; a++ {
		of := func(all []string, applies bool) []string {
			if applies {
				return all
			}
			return []string{""}
		}
		for _, name := range of(patterns, !a.OnCluster()) {
			for _, group := range of(patterns, a == Consume) {
				grants = append(grants, Grant{a, name, group})
			}
		}
		for _, name := range of(names, !a.OnCluster()) {
			for _, group := range of(names, a == Consume) {
				needs = append(needs, Need{Actions: []Action{a}, Name: name, Group: group})
			}
		}
	}
	return grants, needs
}

// allows is a second, naive definition of a grant.
func allows(g Grant, n Need) bool {
	name, _ := path.Match(g.Name, n.Name)
	group, _ := path.Match(g.Group, n.Group)
	switch wanted := n.Actions[0]; g.Action {
	case Admin:
		return true
	case Operate:
		return wanted == Operate || wanted == View
	case View:
		return wanted == View
	case Consume:
		return name && (wanted == Read || (wanted == Consume && group))
	default:
		return name && wanted == g.Action
	}
}

func TestGrantsAllowExactlyTheirPatterns(t *testing.T) {
	grants, needs := universe()
	for _, g := range grants {
		if again, err := ParseGrant(g.Action, g.Pattern()); err != nil || again != g {
			t.Errorf("%v parses as %v: %v", g, again, err)
		}
		for _, n := range needs {
			if got := (Grants{g}).Meet(n); got != allows(g, n) {
				t.Errorf("%v for %v: %v", g, n, got)
			}
		}
		for _, other := range grants {
			wider := !slices.ContainsFunc(needs, func(n Need) bool { return allows(other, n) && !allows(g, n) })
			if g.Covers(other) != wider {
				t.Errorf("%v covers %v: %v", g, other, !wider)
			}
		}
	}
}

func TestTokenNeedsItsOwnGrantAndThatOfItsUser(t *testing.T) {
	inv.Covers(t, "INV-O4")
	grants, needs := universe()
	for _, own := range grants {
		for _, scope := range grants {
			c := Caller{Proof: &Proof{Kind: ByToken, scope: Grants{scope}}, Users: []*User{{Grants: Grants{own}}}}
			shown := c.Grants()
			for _, n := range needs {
				if want := allows(own, n) && allows(scope, n); c.May(n) != want || shown.Meet(n) != want {
					t.Fatalf("user %v, token %v, shown as %v: want %v for %v", own, scope, shown, want, n)
				}
			}
		}
	}
}

func TestInvalidUsersAreRefusedWithoutEchoingSecrets(t *testing.T) {
	key, hash := testKey(1)
	for name, u := range map[string]User{
		"no name":            {},
		"reserved name":      {Name: AdminKeyUser},
		"key as name":        {Name: key},
		"anonymous with key": {Name: Anonymous, Keys: []Key{{Hash: hash}}},
		"repeated key":       {Name: "u", Keys: []Key{{Hash: hash}, {Hash: hash, Expires: 1}}},
		"claim without =":    {Name: "u", Claims: []string{"sre"}},
		"claim with spaces":  {Name: "u", Claims: []string{"groups = sre"}},
		"star in the middle": {Name: "u", Grants: Grants{{Read, "a*b", ""}}},
		"regular expression": {Name: "u", Grants: Grants{{Read, ".*", ""}}},
		"list":               {Name: "u", Grants: Grants{{Read, "a,b", ""}}},
		"key as pattern":     {Name: "u", Grants: Grants{{Read, key, ""}}},
		"no group":           {Name: "u", Grants: Grants{{Consume, "a", ""}}},
		"unknown action":     {Name: "u", Grants: Grants{{Group + 1, "", ""}}},
	} {
		if err := u.Validate(); !errors.Is(err, storage.ErrInvalid) || strings.Contains(err.Error(), key[4:]) {
			t.Errorf("%s: got %v, want ErrInvalid, without the key", name, err)
		}
	}
}

// Each state is compared with a plain map of users, also after all later changes.
func TestStateFollowsChangesAndIsImmutable(t *testing.T) {
	random := rand.New(rand.NewPCG(1, 2))
	states, models := []State{{}}, []map[string]User{{}}
	for range 1000 {
		last, model := &states[len(states)-1], maps.Clone(models[len(models)-1])
		_, hash := testKey(byte(random.IntN(6)))
		u := User{
			Name: fmt.Sprint("u", random.IntN(5)), Keys: []Key{{Hash: hash}},
			Claims: []string{fmt.Sprint("g=", random.IntN(2))},
		}
		change, valid := Change{ExpectVersion: last.Version(), Put: &u}, true
		for _, other := range model {
			valid = valid && (other.Name == u.Name || other.Keys[0] != u.Keys[0])
		}
		model[u.Name] = u
		if random.IntN(3) == 0 {
			change.Put, change.Delete, valid = nil, u.Name, true
			delete(model, u.Name)
		}
		next, err := last.Apply(change)
		if valid != (err == nil) {
			t.Fatalf("%+v: got %v, want success: %t", change, err, valid)
		} else if !valid {
			continue
		}
		if _, err := next.Apply(change); !errors.Is(err, storage.ErrConflict) {
			t.Fatalf("a delayed duplicate: %v", err)
		}
		states, models = append(states, next), append(models, model)
	}
	for i, st := range states {
		loaded, err := StateOf(st.Record())
		if err != nil || !proto.Equal(loaded.Record(), st.Record()) || loaded.bytes != st.bytes {
			t.Fatalf("state %d changes when it is loaded: %v", i, err)
		}
		checkCallers(t, &st, models[i])
		checkCallers(t, &loaded, models[i])
	}
}

func checkCallers(t *testing.T, st *State, model map[string]User) {
	t.Helper()
	proofs := []*Proof{{Kind: ByOIDC, Claims: []string{"g=0"}}, {Kind: ByOIDC, Claims: []string{"g=1", "g=0"}}}
	for n := range byte(6) {
		_, hash := testKey(n)
		proofs = append(proofs, &Proof{Kind: ByKey, Key: hash})
	}
	for _, p := range proofs {
		var got, want []string
		for _, name := range slices.Sorted(maps.Keys(model)) {
			if u := model[name]; u.Keys[0].Hash == p.Key || slices.Contains(p.Claims, u.Claims[0]) {
				want = append(want, name)
			}
		}
		c, _ := st.Identify(p, nil, 1)
		for _, u := range c.Users {
			got = append(got, u.Name)
		}
		if !slices.Equal(got, want) {
			t.Fatalf("version %d: %+v is %v, want %v", st.Version(), p, got, want)
		}
	}
}

func TestStateIsBounded(t *testing.T) {
	large := make(Grants, MaxGrants)
	for i := range large {
		large[i] = Grant{Consume, fmt.Sprintf("%0249d", i), strings.Repeat("g", 249)}
	}
	for want, grants := range map[int]Grants{MaxUsers: nil, 254: large} {
		var st State
		for st.add(&User{Name: fmt.Sprintf("u%05d", len(st.users)), Grants: grants}) == nil {
		}
		if len(st.users) != want {
			t.Errorf("%d users with %d grants fit, want %d", len(st.users), len(grants), want)
		}
	}
}

func TestCredentialsEnd(t *testing.T) {
	inv.Covers(t, "INV-O4")
	_, hash := testKey(1)
	apply := func(st State, c Change) State {
		c.ExpectVersion = st.Version()
		next, err := st.Apply(c)
		if err != nil {
			t.Fatal(err)
		}
		return next
	}
	st := apply(Enforcing(Secret{1}), Change{Put: &User{Name: "u", Keys: []Key{{Hash: hash, Expires: 200}}}})
	token := func(expires storage.Time) *Proof {
		text, err := Token{Key: hash, Expires: expires, Scope: Grants{{Action: Admin}}}.Sign(st.Secret())
		proof, proveErr := ProveToken(text, st.Secret())
		if err := errors.Join(err, proveErr); err != nil {
			t.Fatal(err)
		}
		return proof
	}
	key := &Proof{Kind: ByKey, Key: hash}
	for name, c := range map[string]struct {
		st    State
		proof *Proof
		now   storage.Time
		want  Cause
	}{
		"key":                  {st, key, 199, 0},
		"expired key":          {st, key, 200, NotAuthenticated},
		"token":                {st, token(100), 99, 0},
		"expired token":        {st, token(100), 100, TokenExpired},
		"token of expired key": {st, token(300), 200, NotAuthenticated},
		"token of revoked key": {apply(st, Change{Put: &User{Name: "u"}}), token(100), 1, NotAuthenticated},
		"deleted user":         {apply(st, Change{Delete: "u"}), key, 1, NotAuthenticated},
		"replaced secret":      {apply(st, Change{Secret: Secret{2}}), token(100), 1, NotAuthenticated},
	} {
		_, err := c.st.Identify(c.proof, nil, c.now)
		if d, _ := errors.AsType[*Denial](err); (err == nil) != (c.want == 0) || (d != nil && d.Cause != c.want) {
			t.Errorf("%s: got %v, want the cause %v", name, err, c.want)
		}
	}
}

func TestStateDoesNotPrintItsSecret(t *testing.T) {
	inv.Covers(t, "INV-O3")
	secret := Secret{201, 202}
	text := fmt.Sprintf("%v %+v %#v %x", secret, Change{Secret: secret}, secret, secret)
	if strings.Contains(text, "201") || strings.Contains(text, "c9") {
		t.Errorf("got %q, want no byte of the secret", text)
	}
}

func FuzzKey(f *testing.F) {
	key, hash := testKey(1)
	for _, seed := range []string{key, key[:40], key + "\n", strings.ToUpper(key), hash.String(), "", "mlk_mlt_"} {
		f.Add(seed)
	}
	f.Fuzz(func(t *testing.T, text string) {
		got, err := HashKey(text)
		if (err == nil && got == hash) != (text == key) {
			t.Fatalf("%q is taken for the key, or the key is not: %v", text, err)
		}
		parsed, parseErr := ParseKeyHash(text)
		if parseErr == nil && (err == nil || !strings.EqualFold(parsed.String(), strings.TrimSpace(text))) {
			t.Fatalf("%q parses as %v", text, parsed)
		}
		if shown := fmt.Sprint(err, parseErr, Redact(text+key+text)); strings.Contains(shown, key[len(KeyPrefix):]) &&
			!strings.Contains(text, key[len(KeyPrefix):]) {
			t.Fatalf("the key shows in %q", shown)
		}
	})
}

func TestEveryTypoInAKeyIsDetected(t *testing.T) {
	key, _ := testKey(1)
	for i := range key {
		for _, c := range "0123456789abcdef" {
			if typo := key[:i] + string(c) + key[i+1:]; typo != key {
				if _, err := HashKey(typo); !errors.Is(err, storage.ErrInvalid) {
					t.Fatalf("%s is accepted", typo)
				}
			}
		}
	}
}

func FuzzToken(f *testing.F) {
	_, hash := testKey(1)
	secret := Secret{1}
	issued := Token{Key: hash, Expires: 100, Subject: "ann", Scope: Grants{{Consume, "shop.*", "g"}}}
	sign := func(s Secret) string {
		text, err := issued.Sign(s)
		if err != nil {
			f.Fatal(err)
		}
		return text
	}
	valid := sign(secret)
	for _, seed := range []string{valid, sign(Secret{2}), valid[:60], valid + "=", valid[:9] + "\n" + valid[9:], "mlt_"} {
		f.Add(seed)
	}
	f.Fuzz(func(t *testing.T, text string) {
		p, err := ProveToken(text, secret)
		if (err == nil) != (text == valid) {
			t.Fatalf("%q: got %v, want success: %t", text, err, text == valid)
		}
		if err == nil && (p.Key != hash || p.Expires != 100 || p.Subject != "ann" || p.scope[0] != issued.Scope[0]) {
			t.Fatalf("the token says %+v", p)
		}
		if _, err := ProveToken(text, Secret{}); err == nil {
			t.Fatal("a cluster without a secret accepts a token")
		}
	})
}
