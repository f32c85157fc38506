package restore

import (
	"cmp"
	"fmt"
	"maps"
	"slices"

	"github.com/malachilog/malachi/internal/core/frontier"
	"github.com/malachilog/malachi/internal/core/group"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/manifest"
	"github.com/malachilog/malachi/tiering/watermark"
)

// The remarks of a rewind that nobody has asked for.
const (
	whyStays     = "no earlier position is known, so it stays where it is, and can skip input whose output is lost"
	whyPartStays = "no earlier position is known in partitions %s, so it stays where it is there, " +
		"and can skip input whose output is lost"
	whyWasReset = "it was reset since, so it stays where it is, and can skip input whose output is lost"
	whyReturns  = "it is not in the last backup of the groups: delete it again if that was intended"
	whyRewound  = "it is rewound, so it can repeat the restored output of its transactions"
)

// rewindKnownGroups returns the planned groups to a watermark that the whole restore reaches, so
// that they skip no input whose output is lost (INV-B2). Unlike Options.RewindGroups, it never
// restarts at the earliest record, which can repeat years of work. isFlushed is as in
// applyWatermark.
func (r *Restorable) rewindKnownGroups(w *watermark.Watermark, isFlushed bool) error {
	t := r.Plan
	rewound, err := t.readGroupsAt(w, r.UID)
	if isUnusable(err) { // the topic is restored all the same, and its groups are named
		rewound, err = map[string]manifest.GroupPosition{}, nil
	}
	if err != nil {
		return err
	}
	bare, ranges := toMetadata(t)
	restored := bare.WithRecoveredRanges(ranges, 0)
	remarks, stays := map[string]string{}, map[string]bool{}
	for name := range rewound { // a replicated bucket can also lack the backup that has the group
		remarks[name] = whyReturns
	}
	for _, latest := range t.Groups {
		delete(remarks, latest.Name)
		g, existed := rewound[latest.Name]
		if !existed || (len(latest.Offsets) > 0) != (len(g.Offsets) > 0) {
			rewound[latest.Name], remarks[latest.Name], stays[latest.Name] = latest, whyStays, true
			continue
		}
		if isBehind, isAhead := t.compareFrontiers(restored, latest, g); isBehind { // a rewind never skips
			rewound[latest.Name], stays[latest.Name] = latest, true
			if isAhead {
				remarks[latest.Name] = whyWasReset
			}
			continue
		}
		g.Generation = max(g.Generation, latest.Generation) // still fences the members of the source
		if unknown := t.listUnknownPartitions(restored, g.Offsets, latest.Offsets, isFlushed); len(unknown) > 0 {
			remarks[g.Name] = fmt.Sprintf(whyPartStays, listSome(unknown))
		}
		if t.lacksInput(restored, g, nil) && !isSamePosition(g, latest) {
			remarks[g.Name] = cmp.Or(remarks[g.Name], whyInputDeleted)
		}
		g.Offsets = rewindOffsets(restored, g.Offsets, latest.Offsets)
		rewound[g.Name] = g
	}
	t.Groups = nil
	hasRecordsElsewhere := w.HasRecordsElsewhere()
	for _, name := range slices.Sorted(maps.Keys(rewound)) {
		t.Groups = append(t.Groups, rewound[name])
		if remarks[name] != "" || hasRecordsElsewhere {
			r.RewindRemarks = append(r.RewindRemarks, GroupRisk{name, cmp.Or(remarks[name], whyElsewhere)})
		}
	}
	if r.Risks != nil {
		for i, risk := range r.Risks.Groups {
			if risk.Why == whyUnmatched && !stays[risk.Group] {
				r.Risks.Groups[i].Why = whyRewound
			}
		}
	}
	return nil
}

// compareFrontiers reports whether a native group's position a is before b in some restored range,
// and whether it is after b in another.
func (t *Topic) compareFrontiers(restored *metadata.Topic, a, b manifest.GroupPosition) (isBehind, isAhead bool) {
	if len(a.Offsets) > 0 {
		return false, false
	}
	view := metadata.Lineage{Topic: restored}
	for id, have := range t.extents {
		id.Topic = restored.UID
		at := frontier.Position{Range: id, Slice: restored.Range(id).Slice}
		findNext := func(g manifest.GroupPosition) storage.Offset {
			return min(max(g.Frontier.Bound(at, view), have.Start), have.End.Next())
		}
		isBehind, isAhead = isBehind || findNext(a) < findNext(b), isAhead || findNext(a) > findNext(b)
	}
	return isBehind, isAhead
}

// rewindOffsets returns a Kafka group's latest offsets, replaced by the earlier ones that are known
// and lower. It moves none below its partition's start, where a consumer could reset itself to the
// end.
func rewindOffsets(restored *metadata.Topic, earlier, latest group.Offsets) group.Offsets {
	var moved group.Offsets
	for _, o := range earlier {
		last := latest.Find(o.Partition).Next
		if p := restored.Partition(o.Partition); p != nil && last >= 0 && o.Next >= 0 {
			o.Next = max(o.Next, p.Start())
		}
		if o.Next >= 0 && (last < 0 || o.Next < last) {
			moved = append(moved, o)
		}
	}
	if len(moved) == 0 {
		return latest
	}
	return latest.With(moved)
}

// listUnknownPartitions returns the partitions in which a Kafka group had no offset at a watermark,
// and can have processed records since.
func (t *Topic) listUnknownPartitions(
	restored *metadata.Topic, earlier, latest group.Offsets, isFlushed bool,
) (numbers []int32) {
	if len(latest) == 0 {
		return nil
	}
	withRecords := map[int32]bool{}
	for id, have := range t.extents {
		id.Topic = restored.UID
		if !isFlushed && have.End.Holds(have.Start) {
			withRecords[restored.Range(id).Partition.Number] = true
		}
	}
	for _, o := range listMissingStarts(restored, earlier) {
		if latest.Find(o.Partition).Next >= 0 || withRecords[o.Partition] {
			numbers = append(numbers, o.Partition)
		}
	}
	return numbers
}
