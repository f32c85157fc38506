package root

import (
	"bytes"
	"testing"

	"pgregory.net/rapid"

	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering"
)

func claimOf(epoch uint64) tiering.Claim {
	return tiering.Claim{Epoch: epoch, Token: [16]byte{byte(epoch), 9}}
}

// goldenMoveCommands covers bucket moves, reversals and rejections.
func goldenMoveCommands() []Command {
	move := func(from, to string, version uint64, keep bool) *MoveBucket {
		return &MoveBucket{From: from, To: to, ExpectVersion: version, KeepClaim: keep}
	}
	return []Command{
		founding(2), &ClaimBucket{URL: "dir:/a", Next: claimOf(1)}, move("dir:/a", "dir:/b", 0, false),
		&PauseTiering{Paused: true}, move("dir:/a", "dir:/b", 0, false),
		move("dir:/a", "dir:/b", 1, false), move("dir:/a", "dir:/b", 1, false),
		&ClaimBucket{URL: "dir:/a", Next: claimOf(1)}, &ClaimBucket{URL: "dir:/b", Last: claimOf(1), Next: claimOf(2)},
		move("dir:/a", "dir:/c", 2, false), move("dir:/x", "dir:/a", 3, false), move("dir:/c", "dir:/a", 3, true),
		move("dir:/a", "dir:/a", 4, true), move("", "dir:/a", 4, true),
	}
}

func TestBucketMoveCarriesClaimAndIsReversible(t *testing.T) {
	m := New(storage.CurrentLevel)
	want(t, m, founding(2), OutcomeOK)
	want(t, m, &ClaimBucket{URL: "a", Next: claimOf(1)}, OutcomeOK)
	want(t, m, &MoveBucket{From: "a", To: "b"}, OutcomeConflict) // not paused
	want(t, m, &PauseTiering{Paused: true}, OutcomeOK)
	want(t, m, &MoveBucket{From: "a", To: "b"}, OutcomeConflict) // stale version
	want(t, m, &MoveBucket{From: "a", To: "b", ExpectVersion: 1}, OutcomeOK)
	if r := want(t, m, &MoveBucket{From: "a", To: "b", ExpectVersion: 1}, OutcomeOK); !r.Already {
		t.Error("it moved twice")
	}
	if st := m.State(); st.Claim("b") != claimOf(1) || st.Claim("a").Epoch != 0 ||
		st.Location("a") != (Location{"b", 1}) ||
		st.Location("b") != st.Location("a") {
		t.Errorf("got %+v, want bucket a and its claim moved to b", st.Buckets)
	}
	want(t, m, &ClaimBucket{URL: "a", Next: claimOf(1)}, OutcomeConflict)
	want(t, m, &MoveBucket{From: "a", To: "c", ExpectVersion: 2}, OutcomeOK)
	want(t, m, &MoveBucket{From: "x", To: "a", ExpectVersion: 3}, OutcomeConflict) // "a" means "c"
	want(t, m, &ClaimBucket{URL: "a2", Next: claimOf(5)}, OutcomeOK)
	want(t, m, &MoveBucket{From: "c", To: "a2", ExpectVersion: 3, KeepClaim: true}, OutcomeOK)
	if st := m.State(); st.Claim("a2") != claimOf(5) || st.Location("a").URL != "a2" {
		t.Errorf("got %+v, want bucket a moved to a2, with claim 5", st.Buckets)
	}
	want(t, m, &MoveBucket{From: "a2", To: "a", ExpectVersion: 4}, OutcomeOK) // moves it back
	if st := m.State(); st.Location("a") != (Location{"a", 1}) || st.Location("c") != st.Location("a") ||
		st.Location("a2") != st.Location("a") {
		t.Errorf("got %+v, want c and a2 to be aliases of a", st.Buckets)
	}
}

func TestBucketRedirectsNeverChain(t *testing.T) {
	moved := 0
	rapid.Check(t, func(t *rapid.T) {
		m := New(storage.CurrentLevel)
		apply(t, m, founding(2))
		apply(t, m, &PauseTiering{Paused: true})
		urls := []string{"a", "b", "c", "d"}
		for range 12 {
			before := m.State()
			c := &MoveBucket{
				From: rapid.SampledFrom(urls).Draw(t, "from"), To: rapid.SampledFrom(urls).Draw(t, "to"),
				ExpectVersion: before.TieringVersion,
			}
			r := apply(t, m, c)
			now := m.State()
			for _, u := range urls {
				if at := now.Location(u); now.Location(at.URL) != at {
					t.Fatalf("%s means %s, which means %s", u, at.URL, now.Location(at.URL).URL)
				}
				want := before.Location(u).URL
				if r.Outcome == OutcomeOK && want == before.Location(c.From).URL {
					want = c.To
				}
				if got := now.Location(u).URL; got != want {
					t.Fatalf("after %+v (%+v) %s means %s, not %s", c, r, u, got, want)
				}
			}
			if r.Outcome == OutcomeOK && !r.Already {
				moved++
			}
			again := New(storage.CurrentLevel)
			if err := again.Restore(bytes.NewReader(snapshot(t, m))); err != nil ||
				!bytes.Equal(snapshot(t, again), snapshot(t, m)) {
				t.Fatalf("the snapshot reads back as another: %v", err)
			}
		}
	})
	if moved == 0 {
		t.Error("nothing ever moved")
	}
}
