package access

import (
	"errors"
	"testing"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/storage"
)

const hour = storage.Time(time.Hour)

// startSessions returns a state with one user, and a function that creates tokens of that user.
func startSessions(t *testing.T) (State, func(nonce uint64, scope Action) *Proof) {
	t.Helper()
	_, key := testKey(1)
	st := Enforcing(Secret{1})
	st, err := st.Apply(Change{ExpectVersion: st.Version(), Put: &User{
		Name: "ann", Keys: []Key{{Hash: key}}, Claims: []string{"groups=sre"},
	}})
	if err != nil {
		t.Fatal(err)
	}
	return st, func(nonce uint64, scope Action) *Proof {
		token := Token{Key: key, Subject: "console", Scope: Grants{{Action: scope}}, Expires: 12 * hour, Nonce: nonce}
		text, _ := token.Sign(st.Secret())
		proof, err := ProveToken(text, st.Secret())
		if err != nil {
			t.Fatal(err)
		}
		return proof
	}
}

// signOut returns the state after a sign-out, as a restarted broker reads it.
func signOut(st State, p *Proof, now storage.Time) (State, error) {
	caller, err := st.Identify(p, nil, now)
	if err != nil {
		return st, err
	}
	entry, err := caller.SignOut(now)
	if err != nil {
		return st, err
	}
	if st, err = st.Apply(Change{ExpectVersion: st.Version(), Revoke: entry}); err != nil {
		return st, err
	}
	return StateOf(st.Record())
}

func oidcProof(id string, expires storage.Time) *Proof {
	return &Proof{Kind: ByOIDC, Claims: []string{"groups=sre"}, ID: HashToken([]byte(id)), Expires: expires}
}

func TestSignOutEndsOneTokenUntilItExpires(t *testing.T) {
	inv.Covers(t, "INV-E9")
	st, newToken := startSessions(t)
	own, other := newToken(1, Admin), newToken(2, Admin)
	long, otherLong := oidcProof("a", 48*hour), oidcProof("b", 48*hour)
	for _, step := range []struct {
		now              storage.Time
		ends             *Proof
		refused, allowed []*Proof
		entries          int
	}{
		{hour, own, []*Proof{own}, []*Proof{other, long}, 1},
		{2 * hour, long, []*Proof{own, long}, []*Proof{other, otherLong}, 2},
		// An OIDC token can outlast RevocationLifetime. The entries of expired tokens are dropped.
		{47 * hour, oidcProof("c", 48*hour), []*Proof{long}, []*Proof{otherLong}, 2},
		{49 * hour, oidcProof("d", 50*hour), nil, nil, 1},
	} {
		var err error
		if st, err = signOut(st, step.ends, step.now); err != nil {
			t.Fatal(err)
		}
		for want, proofs := range map[error][]*Proof{errSignedOut: step.refused, nil: step.allowed} {
			for i, p := range proofs {
				if _, got := st.Identify(p, nil, step.now); !errors.Is(got, want) {
					t.Errorf("hour %d, token %d: got %v, want %v", step.now/hour, i, got, want)
				}
			}
		}
		if got := len(st.revoked.records()); got != step.entries {
			t.Errorf("hour %d: got %d entries, want %d", step.now/hour, got, step.entries)
		}
	}
}

func TestOnlyATokenWithAllGrantsSignsOut(t *testing.T) {
	st, newToken := startSessions(t)
	narrow := newToken(1, View)
	for name, p := range map[string]*Proof{"narrow token": narrow, "key": {Kind: ByKey, Key: narrow.Key}} {
		if _, err := signOut(st, p, hour); !errors.Is(err, storage.ErrInvalid) {
			t.Errorf("%s: got %v, want ErrInvalid", name, err)
		}
	}
}
