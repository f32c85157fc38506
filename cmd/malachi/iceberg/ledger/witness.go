package ledger

import (
	"maps"
	"slices"
)

// Witness is an erased row that old snapshots hold. If another engine rolls the table back to one
// of them, commits, and expires the history, only the return of this row shows the rollback.
type Witness struct {
	// Row is its `_sequence`.
	Row int64 `json:"row"`
	// From and Through are the lowest and the highest sequence number of the snapshots for which
	// the row was chosen.
	From    int64 `json:"from"`
	Through int64 `json:"through"`
}

// ChooseWitnesses returns a few rows, of which each snapshot has one. erased has some erased rows
// of each snapshot that has any, by its sequence number.
func ChooseWitnesses(erased map[int64][]int64) (chosen []Witness) {
	for _, snapshot := range slices.Sorted(maps.Keys(erased)) {
		rows := erased[snapshot]
		i := slices.IndexFunc(chosen, func(w Witness) bool { return slices.Contains(rows, w.Row) })
		if i >= 0 {
			chosen[i].Through = snapshot
		} else {
			chosen = append(chosen, Witness{Row: slices.Min(rows), From: snapshot, Through: snapshot})
		}
	}
	return chosen
}

// UpdateWitnesses adds some witnesses, and drops those whose snapshots have expired. The current
// snapshot must be known to have none of their rows.
func (p *Pending) UpdateWitnesses(added []Witness, snapshots []Lineage) {
	p.Witnesses = slices.DeleteFunc(slices.Concat(p.Witnesses, added), func(w Witness) bool {
		return !slices.ContainsFunc(snapshots, func(s Lineage) bool {
			return w.From <= s.Sequence && s.Sequence <= w.Through
		})
	})
}

// AbandonPurges follows the return of a witness. The digests of the purges are gone, so their
// erasures become a gap (INV-I2).
func (s *State) AbandonPurges() {
	p := &s.Erasures
	if len(p.Purges) > 0 {
		s.loseErasures(p.Count-p.CountListed(), p.Purges[0].Since)
	}
	p.Purges, p.Witnesses = nil, nil
}
