package ledger

import "slices"

// PlanPurge returns the snapshots to expire so that none holds erased rows, and the branches and
// tags that prevent it (INV-I2). It includes the older snapshots, so that the history has no hole.
func PlanPurge(snapshots []Snapshot, holdsRows func(id int64) bool) (ids []int64, blocking []string) {
	newest := int64(-1)
	for _, s := range snapshots {
		switch {
		case !holdsRows(s.ID):
		case len(s.Refs) > 0:
			blocking = append(blocking, s.Refs...)
		default:
			newest = max(newest, s.Sequence)
		}
	}
	for _, s := range snapshots {
		if s.Sequence <= newest && len(s.Refs) == 0 {
			ids = append(ids, s.ID)
		}
	}
	slices.Sort(blocking)
	return ids, blocking
}
