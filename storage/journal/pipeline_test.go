package journal

import (
	"hash/crc32"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/malachilog/malachi/internal/testutil/testseed"
	"github.com/malachilog/malachi/storage"
)

// pipelineSim drives a pipeline with random steps. An entry's Segment.Seq is its number.
type pipelineSim struct {
	pipeline
	t      *testing.T
	random *rand.Rand

	appended, committed uint32
	inProgress          []*group
	seen                map[*group]int // the number of entries that each builder got
	joins, reorderings  int
}

func (s *pipelineSim) appendEntry() {
	e := Entry{Segment: storage.SegmentID{Seq: s.appended}, Data: make([]byte, s.random.IntN(s.groupBytes/2))}
	e.Extent.To = int64(len(e.Data))
	g := s.findTailWithRoom(entryHeaderSize + len(e.Data))
	if g == nil {
		g = s.queueEmpty()
	}
	g.add(e)
	g.countRun(&e, int64(s.groupBytes/4))
	s.appended++
}

func (s *pipelineSim) queueEmpty() *group {
	g := &group{maxSize: groupHeaderSize}
	s.groups = append(s.groups, g)
	return g
}

func (s *pipelineSim) start() {
	g := s.startBuild()
	s.inProgress, s.seen[g] = append(s.inProgress, g), len(g.entries)
	if len(s.inProgress) > maxBuilding || len(s.seen) > maxStarted {
		s.t.Fatalf("%d of %d started groups are being built", len(s.inProgress), len(s.seen))
	}
}

func (s *pipelineSim) finishAny() {
	if len(s.inProgress) == 0 {
		return
	}
	i := s.random.IntN(len(s.inProgress))
	g := s.inProgress[i]
	s.inProgress = slices.Delete(s.inProgress, i, i+1)
	s.reorderings += min(i, 1)
	g.size = g.maxSize - s.random.IntN(int(g.bytes)+1)
	s.finishBuild(g)
}

func (s *pipelineSim) write() {
	if len(s.groups) > 0 && s.started == 0 {
		s.start()
	}
	if len(s.groups) == 0 || !s.groups[0].built {
		return
	}
	room := s.groups[0].size + s.random.IntN(s.groupBytes)
	first, joined, size := s.takeBuilt(room)
	s.joins += len(joined)
	want := groupHeaderSize
	for _, g := range append([]*group{first}, joined...) {
		switch {
		case slices.Contains(s.inProgress, g):
			s.t.Fatal("a group is committed during its build")
		case s.seen[g] != len(g.entries):
			s.t.Fatal("a group has grown after its build began")
		case len(g.entries) == 0 && len(joined) > 0:
			s.t.Fatal("an empty group was joined")
		}
		for _, e := range g.entries {
			if e.Segment.Seq != s.committed {
				s.t.Fatalf("entry %d is committed in the place of %d", e.Segment.Seq, s.committed)
			}
			s.committed++
		}
		want += g.size - groupHeaderSize
		delete(s.seen, g)
	}
	if size != want || size > min(room, s.groupBytes) {
		s.t.Fatalf("a group of %d bytes claims %d, and has room for %d", want, size, room)
	}
}

func TestPipelineCommitsBuiltGroupsInOrder(t *testing.T) {
	s := &pipelineSim{
		pipeline: pipeline{groupBytes: 1000}, t: t, seen: map[*group]int{},
		random: rand.New(rand.NewPCG(testseed.For(t), 0)),
	}
	for range 50_000 {
		switch n := s.random.IntN(100); {
		case n == 0:
			s.queueEmpty()
		case n < 35:
			s.appendEntry()
		case n < 55:
			s.finishAny()
		case n < 75:
			s.write()
		case s.canStartEarly():
			s.start()
		}
	}
	for range 3 * len(s.groups) {
		s.finishAny()
		s.write()
	}
	if s.committed != s.appended || s.joins == 0 || s.reorderings == 0 {
		t.Errorf("committed %d of %d entries, with %d joins and %d reorderings",
			s.committed, s.appended, s.joins, s.reorderings)
	}
}

func TestSmallGroupIsBuiltEarlyOnlyOnASlowDisk(t *testing.T) {
	const size = 200 << 10
	p := pipeline{groupBytes: 4 << 20, groups: []*group{{maxSize: size, bytes: size, runBytes: size}}}
	p.noteWrite(slowBarrier)
	if !p.canStartEarly() {
		t.Error("the group waits for a slow disk")
	}
	p.noteWrite(slowBarrier / 2)
	for range 100 {
		p.noteWrite(slowBarrier)
	}
	if p.canStartEarly() {
		t.Error("delayed writes have made a fast disk count as slow")
	}
}

func TestCombinedCRCIsThatOfTheConcatenation(t *testing.T) {
	data := make([]byte, maxGroupBytes)
	rand.NewChaCha8([32]byte{}).Read(data)
	for _, n := range []int{0, 1, 2, 255, blockSize, 1<<23 - 1, len(data)} {
		first, second := data[:len(data)-n], data[len(data)-n:]
		got := combineCRCs(crc32.Checksum(first, castagnoli), crc32.Checksum(second, castagnoli), n)
		if want := crc32.Checksum(data, castagnoli); got != want {
			t.Errorf("with a second part of %d bytes: %x, want %x", n, got, want)
		}
	}
}
