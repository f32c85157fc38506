package journal

import (
	"slices"
	"time"
)

const (
	// maxBuilding is how many groups are built at a time. The transfers of some then keep the disk
	// busy during the barriers of the others.
	maxBuilding = 4
	// maxStarted also counts the built groups that wait for the writer, and bounds their buffers.
	maxStarted = 2 * maxBuilding
	// A disk that has never committed within slowBarrier is slow. Only its fastest write counts,
	// because a busy CPU can delay any number of writes.
	slowBarrier = time.Millisecond
	// A disk that has once committed within cheapBarrier can do tens of thousands of fsyncs a
	// second. Hard disks and network volumes cannot.
	cheapBarrier = 250 * time.Microsecond
	// The load is heavy after a loadWindow with heavyRate, in bytes per second. Written twice, that
	// takes half of a fast disk, and each checkpoint then delays appends.
	heavyRate, loadWindow = 500e6, 100 * time.Millisecond
)

// pipeline is the state machine that orders the groups between Append and the writer. A group is
// filled, built and then taken. Builds start in order and finish in any order, and groups are taken
// in order. It does no I/O.
type pipeline struct {
	groupBytes int      // Config.GroupBytes
	groups     []*group // oldest first
	started    int      // the number of leading groups that are built or being built
	building   int

	hasWritten   bool
	fastestWrite time.Duration

	isLoadHeavy bool // see heavyRate
	windowBegan time.Time
	windowBytes uint64 // appended before windowBegan
}

// noteLoad records the total bytes that have been appended by now.
func (p *pipeline) noteLoad(now time.Time, appended uint64) {
	if took := now.Sub(p.windowBegan); took >= loadWindow {
		p.isLoadHeavy = float64(appended-p.windowBytes) >= heavyRate*took.Seconds()
		p.windowBegan, p.windowBytes = now, appended
	}
}

// noteWrite records the time of a group's write and barrier.
func (p *pipeline) noteWrite(took time.Duration) {
	if !p.hasWritten || took < p.fastestWrite {
		p.hasWritten, p.fastestWrite = true, took
	}
}

// findTailWithRoom returns the newest group if it can take need more bytes, or nil.
func (p *pipeline) findTailWithRoom(need int) *group {
	if p.started == len(p.groups) { // a builder would miss the entry
		return nil
	}
	if g := p.groups[len(p.groups)-1]; g.maxSize+need <= p.groupBytes {
		return g
	}
	return nil
}

// canStartEarly reports whether the next group should be built before the writer needs it. That
// stops its growth, so it must be full or gain from placing its bodies now.
func (p *pipeline) canStartEarly() bool {
	if p.started == len(p.groups) || p.started >= maxStarted || p.building >= maxBuilding {
		return false
	}
	g, isFull := p.groups[p.started], p.started < len(p.groups)-1
	// An early start makes groups smaller, and smaller groups need more fsyncs, which cost CPU
	// time. The minimum size therefore grows with each build in progress. The journal write counts
	// like another build, unless the disk is slow.
	overlaps := p.building
	if p.fastestWrite < slowBarrier {
		overlaps++
	}
	isLarge := g.maxSize >= overlaps*p.groupBytes/maxBuilding
	return isFull || (isLarge && g.isMostlyRuns())
}

// startBuild closes the next group. The caller builds it, and then calls finishBuild.
func (p *pipeline) startBuild() *group {
	g := p.groups[p.started]
	p.started++
	p.building++
	// Under a heavy load, the disk's bandwidth is worth more barriers. If they slow the disk down
	// instead, the load is soon no longer heavy.
	g.placesSmallRuns = p.isLoadHeavy && p.fastestWrite < cheapBarrier
	return g
}

func (p *pipeline) finishBuild(g *group) {
	g.built = true
	p.building--
}

// takeBuilt removes the oldest group, which must be built, and the groups that can share its
// barrier. size is their joint size, without padding. room is the rest of the journal file.
func (p *pipeline) takeBuilt(room int) (first *group, joined []*group, size int) {
	first = p.groups[0]
	size = first.size
	for _, g := range p.groups[1:p.started] {
		// No group overtakes another, and no entry is written before its body is durable.
		if !g.built {
			break
		}
		// Append has checked that the groups fit if they are written separately. A joined group
		// needs no more space than that, provided that it fits in the current file.
		grown := size + g.size - groupHeaderSize
		if grown > room || grown > p.groupBytes {
			break
		}
		// An empty group must stay separate. It lets recovery distinguish corruption of a
		// neighboring group from a torn write or a new journal: see CloseGroup and leaveStaleFile.
		if len(first.entries) == 0 || len(g.entries) == 0 {
			break
		}
		joined, size = append(joined, g), grown
	}
	p.groups = slices.Delete(p.groups, 0, 1+len(joined))
	p.started -= 1 + len(joined)
	return first, joined, size
}

// takeAll removes all groups. No build may be in progress.
func (p *pipeline) takeAll() []*group {
	all := p.groups
	p.groups, p.started = nil, 0
	return all
}
