package group

import (
	"slices"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
)

// Page sizes, in records, of a member that does not choose its own.
const (
	firstPage = 10
	fullPage  = 1000
	// maxGrowth limits a page to a multiple of the records that were measured.
	maxGrowth = 10
)

// promptMS is the longest time for a page after which a member still counts as fast.
const promptMS = 1000

// Pace is what a member's cursor says about its speed. It lets any broker size the next page so
// that the member commits it within its session. The zero value is that of a new member.
//
// The times come from the clocks of different brokers, and the member can forge them. That is safe,
// because they decide only the size and the composition of a page.
type Pace struct {
	Limit     uint32 // the page size, or 0 before the first measurement
	Records   uint32 // on the page of the cursor
	IssuedMS  int64  // when those records were returned
	FastestMS uint32 // the shortest time for a page, or 0
}

// Measure returns the pace of a member that asks for its next page at nowMS.
func (p Pace) Measure(nowMS int64, sessionMS uint32) Pace {
	if p.Records == 0 {
		return p
	}
	session, elapsed := int64(sessionMS), p.elapsedMS(nowMS)
	if elapsed > session { // the member was not evicted, so it sends heartbeats
		return Pace{Limit: fullPage, FastestMS: p.FastestMS}
	}
	// The fastest page may consist entirely of time that a smaller page would not save, such as a
	// pause between polls. A page may take that time and a third of the remaining session. The rest
	// is for the long poll, and for slower records.
	fastest := elapsed
	if p.FastestMS > 0 {
		fastest = min(fastest, int64(p.FastestMS))
	}
	budget, records := fastest+(session-fastest)/3, int64(p.Records)
	// Rounding up lets even a page of one record grow.
	fitting := (records*budget + elapsed - 1) / elapsed
	limit := min(fitting, max(int64(p.Limit), maxGrowth*records), fullPage)
	return Pace{Limit: uint32(limit), FastestMS: uint32(fastest)}
}

func (p Pace) elapsedMS(nowMS int64) int64 { return max(nowMS-p.IssuedMS, 1) }

// IsPrompt reports whether a member that asks for its next page at nowMS is known to be fast.
func (p Pace) IsPrompt(nowMS int64) bool { return p.Records > 0 && p.elapsedMS(nowMS) <= promptMS }

// ChoosePageSize returns the number of records for the next page of m.
func (p Pace) ChoosePageSize(g *Group, m MemberID) int {
	if p.Limit > 0 {
		return int(min(p.Limit, fullPage))
	}
	// The previous owner may have been this consumer, with a first page that took too long.
	if slices.ContainsFunc(g.Positions, func(at Position) bool { return at.Owner == m && at.Interrupted }) {
		return 1
	}
	return firstPage
}

// Issue returns the pace for the cursor of a page that is returned at nowMS. p must come from
// Measure.
func (p Pace) Issue(records int, nowMS int64) Pace {
	if records > 0 {
		p.Records, p.IssuedMS = uint32(records), nowMS
	}
	return p
}

// toProto returns nil for the zero value, which versions without paces can read.
func (p Pace) toProto() *intrav1.MemberPace {
	if p == (Pace{}) {
		return nil
	}
	return &intrav1.MemberPace{Limit: p.Limit, Records: p.Records, IssuedMs: p.IssuedMS, FastestMs: p.FastestMS}
}

func paceFromProto(p *intrav1.MemberPace) Pace {
	return Pace{Limit: p.GetLimit(), Records: p.GetRecords(), IssuedMS: p.GetIssuedMs(), FastestMS: p.GetFastestMs()}
}
