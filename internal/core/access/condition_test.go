package access

import (
	"errors"
	"strings"
	"testing"

	"github.com/malachilog/malachi/storage"
)

func TestConditionsMatchAllTermsAndTheirIssuer(t *testing.T) {
	var st State
	put := func(name string, conditions ...string) {
		var err error
		if st, err = st.Apply(
			Change{ExpectVersion: st.Version(), Put: &User{Name: name, Claims: conditions}},
		); err != nil {
			t.Fatal(err)
		}
	}
	put("any", "repo=shop", "ref=main")
	put("both", "repo == shop && ref == main", "repo == shop && ref == a=b")
	put("literal", "repo=shop && ref=main")
	put("ci", "iss == ci && repo == shop")
	put("everyone", "iss=other")
	put("removed", "ref == main && repo == shop")
	put("removed")
	for _, c := range []struct{ issuer, claims, want string }{
		{"main", "repo=shop,ref=main", "any both"},
		{"main", "repo=shop,ref=a=b", "any both"},
		{"main", "repo=shop,ref=dev", "any"},
		{"main", "repo=stranger,ref=main", "any"},
		{"main", "repo=shop && ref=main", "literal"},
		{"ci", "repo=shop,ref=main", "ci"},
		{"ci", "repo=stranger,iss=other", ""},
		{"other", "repo=shop,iss=ci", "everyone"},
	} {
		caller, err := st.Identify(&Proof{
			Kind: ByOIDC, Issuer: c.issuer, ExtraIssuer: c.issuer != "main",
			Claims: append(strings.Split(c.claims, ","), "iss="+c.issuer),
		}, nil, 1)
		var names []string
		for _, u := range caller.Users {
			names = append(names, u.Name)
		}
		if got := strings.Join(names, " "); err != nil || got != c.want {
			t.Errorf("%+v: users %q, %v", c, got, err)
		}
	}
}

func TestMalformedConditionsAreRefused(t *testing.T) {
	for _, condition := range []string{
		"", "a", "=b", "a=", "a = b", " == b", "a == ", "a ==  b", "a == b && ", "a == b && c=d", "a == b &&c == d",
		"a == b || c == d", "a == b and c == d", "a == 'b'", "a == b && c=x == d", "a == \xff",
		"a == b && c == " + strings.Repeat("d", MaxClaim),
	} {
		if err := validateCondition(condition); !errors.Is(err, storage.ErrInvalid) {
			t.Errorf("%q: got %v, want ErrInvalid", condition, err)
		}
	}
}

func TestOnlyNewConditionsMustNotLookLikeExpressions(t *testing.T) {
	for _, condition := range []string{"a=b && c=d", "a=b&&c", "a=b || a=c", "a==b", `a="b"`, "a=b and c == d"} {
		conditions := []string{"x=y", condition}
		if err := CheckNewConditions(conditions, []string{"x=y"}); !errors.Is(err, storage.ErrInvalid) {
			t.Errorf("new %q: got %v, want ErrInvalid", condition, err)
		}
		if err := errors.Join(CheckNewConditions(conditions, conditions), validateCondition(condition)); err != nil {
			t.Errorf("stored %q: got %v, want no error", condition, err)
		}
	}
	ordinary := []string{"groups=R&D", "sub=auth0|1", "dn=CN=sre,OU=it", "id=YQ==", "name=O'Hara", "a == b && c == d"}
	if err := CheckNewConditions(ordinary, nil); err != nil {
		t.Errorf("got %v, want no error", err)
	}
}
