package compactor_test

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/frontier"
	"github.com/malachilog/malachi/internal/core/group"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/tier/compactor"
	. "github.com/malachilog/malachi/services/tier/internal/tiertest"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/storage/compaction"
	"github.com/malachilog/malachi/tiering"
)

// skipDays completes the requests, and then lets days pass without running brokers.
func (f *fixture) skipDays(n int) {
	f.awaitRequests()
	f.KillAll()
	Pass(time.Duration(n) * 24 * time.Hour)
	f.StartAll()
	Pass(2 * time.Minute)
}

// expireMarkersAfter sets a tombstone retention without compaction.
func (f *fixture) expireMarkersAfter(days int) {
	f.Do(func() {
		f.expires, f.Policy.Compaction = true, false
		f.Policy.TombstoneRetention = tiering.Max(time.Duration(days) * 24 * time.Hour)
	})
}

// eraseWithoutRetention records an erasure as versions before 0.8.0 did. Those before 0.6.0 used
// compaction.MarkerKept.
func (f *fixture) eraseWithoutRetention(key string, state compaction.MarkerState) {
	at, err := f.AppendMarker(f.T.Context(), f.topic(), f.topic().Owners()[0], []byte(key))
	f.must(err)
	r, offset := at.Range, at.Offset
	f.MustApply(&metadata.Compact{
		TopicName: name, Topic: f.uid, Time: storage.Time(time.Now().UnixNano()),
		Step: metadata.RequestErasure{Erasure: compaction.Erasure{
			Key: compaction.DigestOf([]byte(key)), Timeline: r.Timeline, RangeSeq: r.Seq, Marker: offset,
			MarkerState: state,
		}},
	})
	f.addToTwin(f.topic().Range(r).Last().ID)
	f.twin[len(f.twin)-1].erasure = f.topic().FindErasure(r, offset).ID
	Pass(time.Millisecond)
}

func TestMarkerStaysUntilATombstoneRetentionIsSet(t *testing.T) {
	bubble(t, func(_ *testing.T, f *fixture) {
		f.StartAll()
		f.eraseWithoutRetention("a", compaction.MarkerExpiring)
		f.skipDays(30)
		f.expect("-a")
		f.expireMarkersAfter(1)
		f.skipDays(0)
		f.expect()
	})
}

func TestLaterRecordDoesNotSupersedeAMarker(t *testing.T) {
	inv.Covers(t, "INV-I2")
	bubble(t, func(_ *testing.T, f *fixture) {
		f.expires = true
		f.StartAll()
		f.write("a")
		f.erase("a")
		f.awaitRequests()
		f.write("a", "a")
		f.compact()
		f.expect("-a", "a")
		f.skipDays(8)
		f.expect("a")
	})
}

func TestMarkerInAPartitionIsSparedOnlyForGroups(t *testing.T) {
	inv.Covers(t, "INV-F5", "INV-I2")
	check := func(t *testing.T, hasGroup bool) {
		bubble(t, func(t *testing.T, f *fixture) {
			f.expires = true
			f.recreate(3)
			f.StartAll()
			home := f.topic().Partitions.HomeOf([]byte("k"))
			f.put(home, "k", "old")
			want := []string{fmt.Sprint(home, ":new")}
			if hasGroup {
				store := group.Change{Kind: group.Store, Offsets: group.Offsets{{Partition: home}}}
				f.MustApply(&metadata.ChangeGroups{Changes: []metadata.GroupChange{
					{TopicName: name, Topic: f.uid, Group: "g", Change: store},
				}})
				want = slices.Insert(want, 0, fmt.Sprint(home, ":deleted"))
			}
			f.erase("k")
			f.awaitRequests()
			f.put(home, "k", "new")
			f.compact()
			if got := f.readHistory("k"); !slices.Equal(got, want) {
				t.Errorf("got %v, want %v", got, want)
			}
			f.MustApply(&metadata.ChangeGroups{Changes: []metadata.GroupChange{
				{TopicName: name, Topic: f.uid, Group: "g", Change: group.Change{Kind: group.Delete}},
			}})
			f.skipDays(8)
			if got := f.readHistory("k"); len(got) != 1 {
				t.Errorf("got %v after the marker's retention", got)
			}
		})
	}
	t.Run("without a group", func(t *testing.T) { check(t, false) })
	t.Run("with a group", func(t *testing.T) { check(t, true) })
}

func TestConsumerLearnsOfASupersededMarker(t *testing.T) {
	inv.Covers(t, "INV-K3")
	bubble(t, func(t *testing.T, f *fixture) {
		f.recreate(3)
		f.StartAll()
		home := f.topic().Partitions.HomeOf([]byte("k"))
		f.put(home, "k", "old")
		slow, prompt := f.drain(&consumer{}), f.drain(&consumer{})
		f.erase("k")
		f.awaitRequests()
		f.drain(prompt)
		f.put(home, "k", "new")
		f.compact()
		for c, want := range map[*consumer][]v1.Gap_Kind{slow: {v1.Gap_COMPACTED}, prompt: nil, {}: nil} {
			f.drain(c)
			if !slices.Equal(c.gaps, want) {
				t.Errorf("consumer %+v: want the gaps %v", c, want)
			}
		}
	})
}

func TestPassStopsWhenASettingKeepsItsMarkers(t *testing.T) {
	inv.Covers(t, "INV-C15")
	bubble(t, func(_ *testing.T, f *fixture) {
		f.expires, f.Policy.Compaction = true, false
		f.StartAll()
		f.erase("a")
		f.awaitRequests()
		f.KillAll()
		Pass(8 * 24 * time.Hour)
		f.LoseResponse = func(cmd metadata.Command) bool {
			if _, isOfPass := cmd.(*metadata.Compact); isOfPass {
				f.Policy.SetsTombstones = true
			}
			return false
		}
		f.StartAll()
		Pass(2 * time.Minute)
		f.expect("-a")
		f.Do(func() { f.LoseResponse, f.Policy.SetsTombstones = nil, false })
		f.skipDays(0)
		f.expect()
	})
}

func TestMarkerThatRetentionHasDeletedIsForgotten(t *testing.T) {
	bubble(t, func(t *testing.T, f *fixture) {
		f.expires, f.Policy.Compaction, f.Policy.RetentionAge = true, false, tiering.Max(24*time.Hour)
		f.StartAll()
		f.erase("a")
		f.skipDays(2)
		if sets := f.topic().Compaction.Markers; len(sets) > 0 ||
			f.findErasure(1).MarkerState != compaction.MarkerRemoved {
			t.Errorf("sets %+v, erasure %+v", sets, f.findErasure(1))
		}
	})
}

func TestSlowConsumerLearnsOfRemovedMarkers(t *testing.T) {
	inv.Covers(t, "INV-K3")
	bubble(t, func(t *testing.T, f *fixture) {
		f.expireMarkersAfter(1)
		f.StartAll()
		f.write("other", "a", "-deleted")
		slow := f.drain(&consumer{})
		prompt, late := f.drain(&consumer{}), &consumer{}
		f.erase("a")
		f.skipDays(6)
		f.expect("other", "-deleted", "-a")
		f.drain(prompt)
		_, err := late.fetch(f.Brokers[BrokerA], 1) // it has never seen the value
		f.must(err)
		f.skipDays(1)
		f.expect("other", "-deleted")
		for c, want := range map[*consumer][]v1.Gap_Kind{slow: {v1.Gap_COMPACTED}, prompt: nil, late: nil} {
			f.drain(c)
			if !slices.Equal(c.gaps, want) {
				t.Errorf("consumer %+v: want the gaps %v", c, want)
			}
		}
	})
}

func TestLaterErasuresDoNotDelayTheOldestMarkers(t *testing.T) {
	bubble(t, func(_ *testing.T, f *fixture) {
		f.expireMarkersAfter(1)
		f.StartAll()
		for _, key := range []string{"a", "b", "c"} {
			f.erase(key)
			f.skipDays(3)
		}
		f.expect("-b", "-c")
		f.skipDays(3)
		f.expect("-b", "-c")
		f.skipDays(1)
		f.expect()
	})
}

func TestMarkerStaysForALongerTombstoneRetention(t *testing.T) {
	bubble(t, func(_ *testing.T, f *fixture) {
		f.expireMarkersAfter(30)
		f.StartAll()
		f.erase("a")
		f.skipDays(29)
		f.expect("-a")
	})
}

func TestOnlyMarkersThatAreRecordedAsExpiringExpire(t *testing.T) {
	inv.Covers(t, "INV-K3")
	bubble(t, func(t *testing.T, f *fixture) {
		f.expireMarkersAfter(1)
		f.StartAll()
		f.write("old", "a", "failed", "b")
		f.eraseWithoutRetention("old", compaction.MarkerKept)
		f.eraseWithoutRetention("a", compaction.MarkerExpiring)
		_, err := f.AppendMarker(t.Context(), f.topic(), f.topic().Owners()[0], []byte("failed"))
		f.must(err)
		f.addToTwin(f.topic().Owners()[0].Last().ID)
		f.eraseWithoutRetention("b", compaction.MarkerExpiring)
		f.skipDays(1)
		f.KillAll()
		f.restoreWith(func() { f.StartAll() })
		f.skipDays(6) // the restore has restarted the week
		f.expect("failed", "-old", "-a", "-failed", "-b")
		f.skipDays(1)
		f.expect("failed", "-old", "-failed")
	})
}

func TestConsumerGroupHoldsMarkersBack(t *testing.T) {
	inv.Covers(t, "INV-K3")
	bubble(t, func(_ *testing.T, f *fixture) {
		moveGroup := func(o storage.Offset) {
			at := []frontier.Position{{Range: f.topic().Ranges()[0].ID, Offset: o}}
			f.MustApply(&metadata.ChangeGroups{Changes: []metadata.GroupChange{
				{TopicName: name, Topic: f.uid, Group: "g", Change: group.Change{Kind: group.Reset, Start: at}},
			}})
		}
		f.expireMarkersAfter(1)
		f.StartAll()
		f.write("a")
		moveGroup(1)
		f.erase("a")
		f.skipDays(8)
		f.expect("-a")
		f.expectActivity("every consumer group")
		moveGroup(2)
		Pass(time.Minute)
		f.expect()
	})
}

func TestMarkerStaysWhileItHidesAValueInAnotherPartition(t *testing.T) {
	inv.Covers(t, "INV-F5")
	bubble(t, func(t *testing.T, f *fixture) {
		f.expireMarkersAfter(1)
		holder := f.putAwayFromHome("k", "hidden")
		f.put(holder, "erased", "v")
		// This request has reached only one partition.
		owners := f.topic().Owners()
		other := slices.IndexFunc(owners, func(r *metadata.Range) bool { return r.Partition.Number != holder })
		at, err := f.AppendMarker(t.Context(), f.topic(), owners[other], []byte("k"))
		f.must(err)
		f.MustApply(&metadata.Compact{
			TopicName: name, Topic: f.uid, Time: storage.Time(time.Now().UnixNano()),
			Step: metadata.RequestErasure{Erasure: compaction.Erasure{
				Key: compaction.DigestOf([]byte("k")), Timeline: at.Range.Timeline, RangeSeq: at.Range.Seq,
				Marker: at.Offset, MarkerState: compaction.MarkerExpiring,
			}},
		})
		_, err = f.service().Erase(t.Context(), f.topic(), 0,
			compactor.Key{Bytes: []byte("erased"), Headers: []batch.RecordHeader{{Key: []byte("schema")}}})
		f.must(err)
		f.skipDays(8)
		if got := f.readHistory("k"); len(got) != 2 || f.findErasure(1).MarkerState != compaction.MarkerKept {
			t.Errorf("want the value and a kept marker: %v, %+v", got, f.findErasure(1))
		}
		if got := f.readHistory("erased"); len(got) > 0 {
			t.Errorf("the key that was erased everywhere has %v", got)
		}
	})
}

func TestEachMarkerHasTheRetentionOfItsRequest(t *testing.T) {
	inv.Covers(t, "INV-K3")
	bubble(t, func(_ *testing.T, f *fixture) {
		const day = 24 * time.Hour
		f.expires, f.Policy.Compaction, f.Policy.SetsTombstones = true, false, true
		f.StartAll()
		for i, retention := range []time.Duration{0, 2 * day, 10 * day, 0, 2 * day} {
			f.eraseWithRetention(fmt.Sprint(i), retention)
			f.awaitRequests()
		}
		f.skipDays(1)
		f.expect("-0", "-1", "-2", "-3", "-4")
		f.skipDays(2)
		f.expect("-0", "-2", "-3")
		f.skipDays(8)
		f.expect("-0", "-3")
	})
}
