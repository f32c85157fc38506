package scenarios

import (
	"slices"
	"testing"

	"connectrpc.com/connect/v2"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

func TestCrowdedRangeIsReadAfterTheOthers(t *testing.T) {
	simulate(t, setup{}, func(f *fixture) {
		f.writeBacklog(20, 5, 5)
		p := f.newPoller(100)
		p.request.ShareRanges, p.request.Crowded = true, []*v1.KeySlice{{Depth: 3}}
		for _, want := range [][polledRanges]int{{0, 5, 5}, {20}} {
			if got := countByRange(p.poll()); got != want {
				f.t.Errorf("records by range: %v, want %v", got, want)
			}
		}
		p.request.Crowded[0].Depth = 259
		if _, err := p.tryPoll(); connect.CodeOf(err) != connect.CodeInvalidArgument {
			f.t.Errorf("an invalid slice: %v", err)
		}
	})
}

func TestReleaseCommitsOnlyALeavingRangeInItsGeneration(t *testing.T) {
	simulate(t, setup{}, func(f *fixture) {
		f.writeBacklog(slices.Repeat([]int{1}, polledRanges)...)
		p, groups := f.newPoller(100), f.Client.Groups()
		p.poll()
		generation := call(f, groups.Join, &v1.JoinRequest{Topic: topic, Group: "g"}).GetAssignment().GetGeneration()
		release := &v1.RangeRelease{Cursor: p.request.GetCursor()}
		req := &v1.CommitRequest{
			Topic: topic, Group: "g", Member: p.request.GetMember(), Releases: []*v1.RangeRelease{release},
		}
		const staying, leaving = 0, polledRanges - 1
		for _, c := range []struct {
			prefix     uint32
			generation uint64
			left       int
		}{{staying, generation, 8}, {leaving, generation - 1, 8}, {leaving, generation, 7}} {
			release.Slice, req.Generation = &v1.KeySlice{Prefix: c.prefix, Depth: 3}, c.generation
			owned := len(call(f, groups.Commit, req).GetAssignment().GetRanges())
			if lag := f.describePolled().GetLag(); owned != c.left || int(lag) != c.left {
				f.t.Errorf("%+v: the member has %d ranges, and the lag is %d", c, owned, lag)
			}
		}
		req.Releases = slices.Repeat(req.Releases, 17)
		if _, err := groups.Commit(f.within(callTimeout), req); connect.CodeOf(err) != connect.CodeInvalidArgument {
			f.t.Errorf("too many releases: %v", err)
		}
	})
}
