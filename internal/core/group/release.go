package group

import (
	"slices"

	"github.com/malachilog/malachi/internal/core/frontier"
	"github.com/malachilog/malachi/storage"
)

// A poll releases a range only if the member has processed all that it has fetched of it. A member
// that handles records concurrently would have to finish the work of all its ranges to get there.
// It releases each range explicitly instead, and discards the rest of that range's records. Its
// cursors still name the range, but commit nothing there: see Cursor.ownedFrontier.

// MaxReleases limits the releases of one call, because each has its own cursors.
const MaxReleases = 16

// Release is a member's offer of a revoked slice.
type Release struct {
	Slice storage.Slice
	// Processed is valid only within Slice. Elsewhere it can be past unfinished records.
	Processed Cursor
}

// CanRelease reports whether m has revoked positions, and can release each of them by itself. That
// is not possible before a merge, because m may hold records of the merged range, which also has
// keys that stay.
func CanRelease(g *Group, m MemberID, v frontier.View) bool {
	revoked := SelectPositions(g, func(p *Position) bool { return p.Owner == m && !p.Next.IsZero() }).Positions
	return len(revoked) > 0 && !slices.ContainsFunc(revoked, func(p frontier.Position) bool { return widens(p, v) })
}

// widens reports whether the range of p, or one of its descendants, has keys outside p's slice.
func widens(p frontier.Position, v frontier.View) bool {
	seen := map[storage.RangeID]bool{}
	for queue := []storage.RangeID{p.Range}; len(queue) > 0; queue = queue[1:] {
		if seen[queue[0]] {
			continue
		}
		seen[queue[0]] = true
		r, ok := v.Range(queue[0])
		if !ok || !p.Slice.Covers(r.Slice) {
			return true
		}
		queue = append(queue, r.Children...)
	}
	return false
}

// ListReleases is ListCommits for a member that also releases slices, which it saw revoked in the
// given generation.
func ListReleases(g *Group, processed Cursor, releases []Release, generation uint64, v frontier.View) []Commit {
	out := ListCommits(g, processed, v)
	// In a later generation, this can be a delayed request. The member may have kept or regained
	// the range, and be working on it again (INV-G1).
	if generation != g.Generation || !CanRelease(g, processed.Member, v) {
		return out
	}
	for _, r := range releases {
		isRevoked := g.anyOverlaps(r.Slice, func(p Position) bool { return p.Slice == r.Slice && !p.Next.IsZero() })
		if !isRevoked {
			continue
		}
		// The release has the later position, and a commit after it would be refused.
		out = slices.DeleteFunc(out, func(w Commit) bool { return r.Slice.Covers(w.Slice) })
		for _, p := range r.Processed.ownedFrontier(g, v).Positions {
			if r.Slice.Covers(p.Slice) {
				out = append(out, Commit{Position: p, Idle: true})
			}
		}
	}
	return out
}
