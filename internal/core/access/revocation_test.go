package access

import (
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"testing"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/storage"
)

func revoke(st State, user, subject string, at time.Duration) (State, error) {
	entry := &Revocation{User: user, Subject: HashSubject(subject), Time: storage.Time(at)}
	return st.Apply(Change{ExpectVersion: st.Version(), Revoke: entry})
}

// The brokers' clocks differ by up to half an hour, and the state is often saved and loaded.
func TestRevocationSimulation(t *testing.T) {
	inv.Covers(t, "INV-E9")
	type holder struct{ user, subject string }
	type issued struct {
		holder
		proof     *Proof
		isRevoked bool
	}
	for seed := range uint64(100) {
		rng, now := rand.New(rand.NewPCG(seed, 0)), 100*time.Hour
		st, keys := Enforcing(Secret{1}), map[string]KeyHash{}
		for i, name := range []string{"shop", "bank"} {
			_, keys[name] = testKey(byte(i))
			st, _ = st.Apply(
				Change{ExpectVersion: st.Version(), Put: &User{Name: name, Keys: []Key{{Hash: keys[name]}}}},
			)
		}
		var tokens []*issued
		for range 200 {
			now += time.Duration(rng.Int64N(int64(time.Hour) >> rng.IntN(20)))
			clock := now + time.Duration(rng.Int64N(int64(30*time.Minute)))
			who := holder{[]string{"shop", "bank"}[rng.IntN(2)], fmt.Sprint(rng.IntN(12))}
			var err error
			switch rng.IntN(4) {
			case 0:
				st, err = revoke(st, who.user, who.subject, clock)
				for _, token := range tokens {
					token.isRevoked = token.isRevoked || token.holder == who
				}
			case 1:
				st, err = StateOf(st.Record())
			default:
				text, _ := Token{
					Key:     keys[who.user],
					Subject: who.subject,
					Scope:   Grants{{Action: Read, Name: "t"}},
					Expires: storage.Time(
						clock + MaxTokenLifetime,
					),
					AfterRevocation: st.FindRevocation(who.user, who.subject),
				}.Sign(st.Secret())
				token := &issued{holder: who}
				token.proof, err = ProveToken(text, st.Secret())
				tokens = append(tokens, token)
			}
			if err != nil {
				t.Fatal(err)
			}
			for _, token := range tokens {
				want := !token.isRevoked && storage.Time(now) < token.proof.Expires
				if _, err := st.Identify(token.proof, nil, storage.Time(now)); (err == nil) != want {
					t.Fatalf("seed %d, %+v: got %v, want it accepted: %t", seed, token.holder, err, want)
				}
			}
		}
	}
}

func TestFullListOfRevocationsRefusesOnlyNewSubjectsOfItsUser(t *testing.T) {
	inv.Covers(t, "INV-E9")
	full := State{revoked: revocations{}}
	for i := range MaxRevocations {
		if err := full.revoked.put(Revocation{User: "shop", Subject: HashSubject(fmt.Sprint(i)), Time: 1}); err != nil {
			t.Fatal(err)
		}
	}
	before := maps.Clone(full.revoked)
	if _, err := revoke(full, "shop", "new", RevocationLifetime); !errors.Is(err, storage.ErrTooLarge) {
		t.Errorf("one more subject: got %v, want ErrTooLarge", err)
	}
	for _, who := range [][2]string{{"shop", "0"}, {"bank", "new"}} {
		if next, err := revoke(full, who[0], who[1], 2); err != nil || len(next.revoked["shop"]) != MaxRevocations {
			t.Errorf("%v: got %v and %d entries, want all to stay", who, err, len(next.revoked["shop"]))
		}
	}
	if next, err := revoke(full, "shop", "new", RevocationLifetime+1); err != nil || len(next.revoked["shop"]) != 1 {
		t.Errorf("after their lifetime: got %v and %d entries, want one", err, len(next.revoked["shop"]))
	}
	if full.FindRevocation("shop", "0") != 1 || len(full.revoked) != len(before) {
		t.Error("a revocation has changed the earlier state")
	}
}

func TestCrowdedClusterLeavesEachUserSomeRevocations(t *testing.T) {
	st := State{revoked: revocations{"crowd": make([]Revocation, manyRevocations)}}
	for i := range assuredRevocations {
		var err error
		if st, err = revoke(st, "shop", fmt.Sprint(i), 1); err != nil {
			t.Fatalf("revocation %d: %v", i, err)
		}
	}
	if _, err := revoke(st, "shop", "new", 1); !errors.Is(err, storage.ErrTooLarge) {
		t.Errorf("one more subject: got %v, want ErrTooLarge", err)
	}
}

func TestUsersVersionIgnoresRevocations(t *testing.T) {
	st := Enforcing(Secret{1})
	revoke := &Revocation{User: "web", Time: 1}
	for i, step := range []struct {
		change Change
		want   uint64
	}{
		{Change{Revoke: revoke}, 1},
		{Change{Revoke: revoke}, 1},
		{Change{Revoke: revoke, Mode: Audit}, 4},
		{Change{Revoke: revoke}, 4},
		{Change{Delete: "web"}, 6},
	} {
		step.change.ExpectVersion = st.Version()
		next, err := st.Apply(step.change)
		if err == nil {
			st, err = StateOf(next.Record())
		}
		if err != nil || st.UsersVersion() != step.want {
			t.Fatalf("step %d: version %d, want %d: %v", i, st.UsersVersion(), step.want, err)
		}
	}
}
