package compactor_test

import (
	"testing"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/internal/core/group"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	. "github.com/malachilog/malachi/services/tier/internal/tiertest"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering"
	"github.com/malachilog/malachi/tiering/manifest"
)

func TestKafkaCommitsHoldTombstonesBackAndAreBackedUp(t *testing.T) {
	inv.Covers(t, "INV-K3", "INV-W9")
	bubble(t, func(t *testing.T, f *fixture) {
		commit := func(next int64) {
			store := group.Change{Kind: group.Store, Offsets: group.Offsets{{Next: next}}}
			f.MustApply(&metadata.ChangeGroups{Changes: []metadata.GroupChange{
				{TopicName: name, Topic: f.uid, Group: "g", Change: store},
			}})
			Pass(5 * time.Minute)
			saved, _, err := manifest.NewestGroups(t.Context(), f.Store, ClusterID, f.uid)
			if err != nil || saved.Groups[0].Offsets.Find(0).Next != next {
				t.Fatalf("the backup of offset %d: %+v, %v", next, saved, err)
			}
		}
		f.expires, f.Policy.TombstoneRetention = true, tiering.Max(time.Minute)
		f.StartAll()
		f.write("a")
		f.MustApply(&metadata.ReplaceRanges{
			TopicName:  name,
			Topic:      f.uid,
			Ranges:     []storage.RangeID{f.topic().Owners()[0].ID},
			Partitions: new(uint32(1)),
		})
		commit(-1)
		f.write("-a", "b")
		f.compact()
		for _, next := range []int64{-1, 1} {
			commit(next)
			f.expect("-a", "b")
		}
		commit(2)
		f.expect("b")
	})
}
