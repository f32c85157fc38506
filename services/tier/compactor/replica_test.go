package compactor_test

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	. "github.com/malachilog/malachi/services/tier/internal/tiertest"
	"github.com/malachilog/malachi/services/tier/topics"
	"github.com/malachilog/malachi/tiering"
	"github.com/malachilog/malachi/tiering/objectstore/memstore"
)

// replicate copies the bucket to a replica that never receives a deletion.
func (f *fixture) replicate(to *memstore.Store) {
	f.must(f.Brokers[BrokerA].Service.Flush(f.T.Context(), name, nil))
	Pass(time.Millisecond)
	for _, key := range ListKeys(f.T, f.Store, "") {
		CopyObject(f.T.(*testing.T), f.Store, to, key)
	}
}

// restoreLagging restores from a replica that lacks the compacted objects that isLate selects, and
// reports whether the topic is whole.
func (f *fixture) restoreLagging(replica *memstore.Store, isLate func(*metadata.Segment) bool) bool {
	f.replicate(replica)
	f.KillAll()
	for seg := range topics.SealedSegments(f.topic()) {
		if seg.Compacted() != nil && isLate(seg) {
			DeleteKeysWith(f.T, replica, f.KeyOf(seg))
		}
	}
	f.Store = replica
	f.restoreWith(func() { f.StartAll() })
	return !slices.ContainsFunc(slices.Collect(topics.SealedSegments(f.topic())), func(seg *metadata.Segment) bool {
		return seg.Loss() != nil && seg.LossKnown()
	})
}

func isAnySegment(*metadata.Segment) bool { return true }

// The erasure and the purge precede the inputs, so they forbid nothing.
func TestRestoreUsesTheInputsOfALateObject(t *testing.T) {
	inv.Covers(t, "INV-B21")
	bubble(t, func(t *testing.T, f *fixture) {
		f.expires, f.Policy.TombstoneRetention = true, tiering.Max(10*time.Minute)
		f.StartAll()
		f.write("a", "purged", "-purged", "erased")
		f.erase("erased")
		f.compact()
		Pass(30 * time.Minute)
		f.write("a", "b")
		f.compact()
		f.write("b", "c")
		f.write("c")
		f.compact()
		if !f.restoreLagging(memstore.New(memstore.Config{}), isAnySegment) {
			t.Fatal("the topic has a hole")
		}
		f.expect("a", "b", "b", "c", "c")
		f.must(f.Brokers[BrokerA].Service.Restore.Adopt(t.Context(), name, nil))
		f.compact()
		f.expect("a", "b", "c")
	})
}

func TestLateObjectRevivesNoDeletedValue(t *testing.T) {
	inv.Covers(t, "INV-B21")
	for _, how := range []string{"erased", "purged", "purged in a child", "aging", "aging in a child"} {
		t.Run(how, func(t *testing.T) {
			bubble(t, func(t *testing.T, f *fixture) {
				f.expires, f.Policy.TombstoneRetention = true, tiering.Max(10*time.Minute)
				f.Compact.SegmentBytes = 1 // the value and its tombstone stay in separate objects
				replica := memstore.New(memstore.Config{})
				f.StartAll()
				f.write("a", "b")
				f.replicate(replica)
				first := f.topic().Ranges()[0].Sealed[0].ID
				if strings.HasSuffix(how, "child") {
					f.reshape(f.topic().Owners()...)
				}
				if how == "erased" {
					f.erase("a")
				} else {
					f.write("-a")
				}
				f.compact()
				if strings.HasPrefix(how, "purged") {
					Pass(12 * time.Minute)
				}
				isWhole := f.restoreLagging(replica, func(seg *metadata.Segment) bool { return seg.ID == first })
				if isWhole != strings.HasPrefix(how, "aging") {
					t.Fatalf("the input was restored: %t", isWhole)
				}
				if isWhole {
					Pass(12 * time.Minute)
					f.check()
					f.compact()
					Pass(12 * time.Minute)
					f.expect("b")
				}
			})
		})
	}
}

func TestLaggingReplicaSimulation(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-B21")
	seeds := uint64(100)
	if testing.Short() {
		seeds = 8
	}
	for seed := range seeds {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			bubble(t, func(t *testing.T, f *fixture) {
				s := &simulation{fixture: f, rng: rand.New(rand.NewPCG(seed, 1))}
				f.expires = seed%2 == 0
				f.Policy.TombstoneRetention = tiering.Limit[time.Duration]{On: f.expires, Value: time.Minute}
				f.Compact.SegmentBytes = 50 << s.rng.IntN(6)
				steps := []func(){s.writeSome, s.reshapeAny, f.compact, func() { Pass(2 * time.Minute) }}
				erases := seed%3 == 0
				if erases {
					steps = append(steps, func() { f.erase(s.pickKey()); f.awaitRequests() })
				}
				replica := memstore.New(memstore.Config{})
				f.StartAll()
				for range 8 {
					s.writeSome()
					f.replicate(replica)
					steps[s.rng.IntN(len(steps))]()
				}
				f.compact()
				if !f.restoreLagging(replica, func(*metadata.Segment) bool { return s.rng.IntN(2) == 0 }) {
					if !f.expires && !erases {
						t.Fatal("the topic has a hole, although the replica has all inputs")
					}
					return
				}
				for _, next := range []func(){func() {}, func() { Pass(2 * time.Minute) }, f.compact} {
					next()
					f.check()
				}
			})
		})
	}
}
