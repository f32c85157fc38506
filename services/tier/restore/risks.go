package restore

import (
	"context"
	"fmt"
	"maps"
	"math"
	"slices"

	"github.com/malachilog/malachi/internal/core/frontier"
	"github.com/malachilog/malachi/internal/core/group"
	"github.com/malachilog/malachi/internal/core/partition"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/tier/manifests"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/manifest"
	"github.com/malachilog/malachi/tiering/policy/topicconfig"
	"github.com/malachilog/malachi/tiering/watermark"
)

// Risks is what a restore may do to the transactions and pipelines that use a topic.
type Risks struct {
	Torn   []Torn
	Groups []GroupRisk
	// Restarted names the rewound groups that return to the earliest record, in the whole topic or
	// in some partitions, because the watermark has no position for them there.
	Restarted []string
}

// Torn is where the records of a range begin whose transactions may be torn.
type Torn struct {
	Range  storage.RangeID // of the source
	From   storage.Offset
	Cursor string // only in a partitioned topic
}

// GroupRisk is a consumer group that may skip or repeat input.
type GroupRisk struct{ Group, Why string }

const (
	whyInputDeleted = "some of its input has since been deleted, so that output cannot be produced again"
	whyElsewhere    = "it skips input if its output was lost in a topic that is not uploaded to this bucket"
	whyUnmatched    = "its position may not match the restored output of its transactions: see --rewind-groups"
	whyNotRewound   = "its topic is already restored, and the group is not at its rewound position"
)

// applyWatermark returns the risks of a plan, given a watermark that the restore reaches. With
// rewind, it first returns the plan's groups to that watermark. uid is that of the source.
// isFlushed means that the topic ends at a flush, and has no record that is newer than w.
func (t *Topic) applyWatermark(w *watermark.Watermark, uid storage.TopicUID, rewind, isFlushed bool) (*Risks, error) {
	out := &Risks{}
	if !rewind && t.State.Transactions == 0 {
		return out, nil
	}
	atWatermark, err := t.readGroupsAt(w, uid)
	if err != nil {
		return nil, err
	}
	bare, ranges := toMetadata(t)
	restored := bare.WithRecoveredRanges(ranges, 0)
	if t.State.Transactions.Has(topicconfig.Output) {
		out.Torn = describeTorn(restored, w.FindTorn(uid, t.extents))
	}
	if !rewind {
		if t.State.Transactions.Has(topicconfig.Input) {
			out.Groups = t.findUnmatched(atWatermark, w.HasTransactionsElsewhere())
		}
		return out, nil
	}
	latest := map[string]group.Offsets{}
	for _, g := range t.Groups {
		latest[g.Name] = g.Offsets
	}
	isNew := t.rewindGroups(restored, atWatermark)
	hasRecordsElsewhere := w.HasRecordsElsewhere()
	for i, g := range t.Groups {
		var starts group.Offsets
		if len(g.Offsets) > 0 {
			// In a flushed topic, a group that has not committed since the watermark is already
			// where it stopped. A new offset could only return it to records that it chose to skip.
			hasStopped := isFlushed && slices.Equal(g.Offsets, latest[g.Name])
			if !hasStopped {
				starts = listMissingStarts(restored, g.Offsets)
			}
			t.Groups[i].Offsets = g.Offsets.With(starts)
		}
		if isNew[g.Name] || t.hasRecordsIn(restored, starts) {
			out.Restarted = append(out.Restarted, g.Name)
		}
		if t.lacksInput(restored, g, starts) {
			out.Groups = append(out.Groups, GroupRisk{g.Name, whyInputDeleted})
		} else if hasRecordsElsewhere {
			out.Groups = append(out.Groups, GroupRisk{g.Name, whyElsewhere})
		}
	}
	return out, nil
}

// readGroupsAt returns, by name, the positions that a watermark has for the source topic uid.
func (t *Topic) readGroupsAt(w *watermark.Watermark, uid storage.TopicUID) (map[string]manifest.GroupPosition, error) {
	positions := map[string]manifest.GroupPosition{}
	if file := w.Find(uid).Groups; len(file) > 0 {
		backup, err := manifest.DecodeGroups(file)
		if err != nil {
			return nil, fmt.Errorf("consumer groups of topic %s in a watermark: %w", t.State.Name, err)
		}
		for _, g := range backup.Groups {
			positions[g.Name] = moveToTopic(g, t.State.UID)
		}
	}
	return positions, nil
}

func describeTorn(restored *metadata.Topic, from map[storage.RangeID]storage.Offset) (out []Torn) {
	for _, id := range slices.SortedFunc(maps.Keys(from), manifest.CompareRanges) {
		torn := Torn{Range: id, From: from[id]}
		if restored.Partitions.Count > 0 {
			id.Topic = restored.UID
			p := restored.Range(id).Partition
			torn.Cursor = partition.Cursor{Number: p.Number, Offset: p.OffsetOf(torn.From)}.String()
		}
		out = append(out, torn)
	}
	return out
}

// findUnmatched returns the groups that are not restored where the watermark has them, or all. A
// position is part of its transaction, so it can be torn from the output in either direction.
func (t *Topic) findUnmatched(atWatermark map[string]manifest.GroupPosition, all bool) (out []GroupRisk) {
	unmatched := maps.Clone(atWatermark)
	for _, g := range t.Groups {
		if !all && isSamePosition(g, atWatermark[g.Name]) {
			delete(unmatched, g.Name)
		} else {
			unmatched[g.Name] = g
		}
	}
	for _, name := range slices.Sorted(maps.Keys(unmatched)) {
		out = append(out, GroupRisk{name, whyUnmatched})
	}
	return out
}

func isSamePosition(a, b manifest.GroupPosition) bool {
	return slices.Equal(a.Offsets, b.Offsets) && slices.Equal(a.Frontier.Positions, b.Frontier.Positions)
}

// rewindGroups replaces the plan's positions by earlier ones. A group without one goes to the
// beginning, because a consumer without a position could start at the end. It returns the names
// of those groups.
func (t *Topic) rewindGroups(
	restored *metadata.Topic, atWatermark map[string]manifest.GroupPosition,
) map[string]bool {
	restarted := map[string]bool{}
	rewound := maps.Clone(atWatermark)
	for _, latest := range t.Groups {
		g, existed := atWatermark[latest.Name]
		isKafka := len(latest.Offsets) > 0
		if !existed || isKafka != (len(g.Offsets) > 0) {
			restarted[latest.Name] = true
			g = latest
			g.Offsets = nil
			if !isKafka {
				g.Frontier = metadata.Lineage{Topic: restored}.Beginning()
			}
		}
		g.Generation = max(g.Generation, latest.Generation) // still fences the members of the source
		if isKafka && len(g.Offsets) == 0 {
			g.Offsets = group.Offsets{{Next: -1}} // see listMissingStarts
		}
		rewound[g.Name] = g
	}
	t.Groups = nil
	for _, name := range slices.Sorted(maps.Keys(rewound)) {
		t.Groups = append(t.Groups, rewound[name])
	}
	return restarted
}

// listMissingStarts returns the start of each partition that has no offset. Without an offset, a
// consumer could start at the end, and skip input whose output is lost (INV-B2).
func listMissingStarts(t *metadata.Topic, known group.Offsets) (starts group.Offsets) {
	for number := range int32(t.Partitions.Count) {
		if o := known.Find(number); o.Next < 0 {
			o.Next = t.Partition(number).Start()
			starts = append(starts, o)
		}
	}
	return starts
}

// hasRecordsIn reports whether the plan restores records in the partition of any of the offsets.
func (t *Topic) hasRecordsIn(restored *metadata.Topic, offsets group.Offsets) bool {
	for id, have := range t.extents {
		id.Topic = restored.UID
		if have.End.Holds(have.Start) && offsets.Has(restored.Range(id).Partition.Number) {
			return true
		}
	}
	return false
}

// lacksInput reports whether records that a group has yet to process are deleted. g must not
// include starts, the offsets that the rewind adds, which would hide what was deleted before them.
func (t *Topic) lacksInput(restored *metadata.Topic, g manifest.GroupPosition, starts group.Offsets) bool {
	for id, have := range t.extents {
		id.Topic = restored.UID
		r := restored.Range(id)
		var next storage.Offset
		if len(g.Offsets) > 0 {
			var isCommitted bool
			next, isCommitted = restored.FindUncommitted(r, g.Offsets)
			if !isCommitted && !starts.Has(r.Partition.Number) {
				continue // its consumers choose where to start, as they did in the source
			}
		} else {
			next = g.Frontier.Bound(frontier.Position{Range: id, Slice: r.Slice}, metadata.Lineage{Topic: restored})
		}
		if next < have.Start {
			return true
		}
	}
	return false
}

// listUnmoved returns the groups that an earlier restore has left at another position.
func (s *Service) listUnmoved(ctx context.Context, local *metadata.Topic, r *Restorable) (out []GroupRisk, _ error) {
	groups, _, err := s.deps.ControlPlane.ReadGroups(ctx, local.Name, "", "", math.MaxInt)
	if err != nil {
		return nil, err
	}
	view := metadata.Lineage{Topic: local}
	now := map[string]manifest.GroupPosition{}
	for _, g := range groups {
		at := manifests.PositionOf(local.UID, g.Name, g.Group)
		at.Frontier.Resolve(view)
		now[g.Name] = at
	}
	for _, g := range r.Plan.Groups {
		g = moveToTopic(g, local.UID)
		g.Frontier.Resolve(view)
		if !isSamePosition(g, now[g.Name]) {
			out = append(out, GroupRisk{g.Name, whyNotRewound})
		}
	}
	return out, nil
}
