package scenarios

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"

	"github.com/malachilog/malachi/e2e/inv"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

// layout compares the listed brokers, voters and replicas with the brokers that run. It ignores the
// cluster's own verdict on its redundancy.
type layout struct {
	zones     map[string]string // of the running brokers, by ID
	abandoned []string          // IDs that stay registered until an operator decommissions them
	err       error
}

func (l *layout) require(ok bool, format string, args ...any) {
	if !ok && l.err == nil {
		l.err = fmt.Errorf(format, args...)
	}
}

// checkSpread requires exactly want running brokers, in as many zones as possible.
func (l *layout) checkSpread(what any, ids []string, want int) {
	reached := map[string]bool{}
	for _, id := range ids {
		zone, running := l.zones[id]
		reached[zone] = true
		l.require(running, "the old ID %s is in %v", id, what)
	}
	zones := slices.Compact(slices.Sorted(maps.Values(l.zones)))
	l.require(len(ids) == want && len(reached) == min(want, len(zones)), "want %d spread brokers in %v", want, what)
}

func (l *layout) checkNoLeftover(what any, ids ...string) {
	for _, id := range ids {
		_, running := l.zones[id]
		l.require(running || slices.Contains(l.abandoned, id), "the leftover ID %s is in %v", id, what)
	}
}

func (l *layout) checkStatus(status *v1.GetClusterStatusResponse) {
	active := 0
	for _, b := range status.GetBrokers() {
		l.checkNoLeftover("the list of brokers", b.GetId())
		if _, running := l.zones[b.GetId()]; running {
			active++
			l.require(b.GetAlive() && b.GetAdministrativeState() == "active" && len(b.GetWaits()) == 0, "broker %v", b)
		}
	}
	l.require(active == len(l.zones), "a running broker is not listed")
	l.require(len(status.GetGroups()) > int(status.GetVnodes()), "a Raft group is not listed")
	voters := 1
	if len(l.zones) >= 3 {
		voters = 3
	}
	for _, g := range status.GetGroups() {
		l.checkSpread(g, g.GetVoters(), voters)
		l.checkNoLeftover(g, g.GetNonVoting()...)
		l.require(g.GetLeader() != "" && g.GetWaits() == "", "Raft group %v", g)
	}
}

func (l *layout) checkSegment(s *v1.Segment, replicas int) {
	if s.GetObject() != nil {
		l.checkNoLeftover(s, s.GetReplicas()...)
	} else {
		l.checkSpread(s, s.GetReplicas(), replicas)
	}
}

// awaitSettled waits until the cluster consists of the running brokers, has its full redundancy by
// its own verdict and by that of layout, and has no pending work.
func (f *fixture) awaitSettled(abandoned ...string) {
	f.t.Helper()
	f.must(f.AwaitReady())
	f.await("the cluster has settled", func() error {
		l := &layout{zones: map[string]string{}, abandoned: abandoned}
		for _, b := range f.Running() {
			l.zones[idOf(b)] = b.Zone
		}
		for _, b := range f.Running() {
			status := f.statusAt(b)
			l.checkStatus(status)
			c, r := status.GetCopies(), status.GetRedundancy()
			i := r.GetImprovable()
			l.require(len(r.GetBrokers()) == len(l.zones) && i.GetRaftGroups()+i.GetRanges()+i.GetSealedSegments() == 0,
				"the redundancy is %v", r)
			l.require(c.GetShortSegments()+c.GetComing()+c.GetShortOpen() == 0, "replicas are missing: %v", c)
		}
		if l.err != nil {
			return l.err
		}
		// This request needs a quorum of every Raft group.
		blocked := call(f, f.admin().ListBlockedRanges, &v1.ListBlockedRangesRequest{})
		l.require(len(blocked.GetRanges())+len(blocked.GetUnansweredVnodes()) == 0, "blocked: %v", blocked)
		for _, t := range call(f, f.admin().ListTopics, &v1.ListTopicsRequest{}).GetTopics() {
			f.checkSegments(l, t)
		}
		return l.err
	})
}

func (f *fixture) checkSegments(l *layout, t *v1.Topic) {
	policy := call(f, f.admin().DescribePolicy, &v1.DescribePolicyRequest{Name: cmp.Or(t.GetPolicy(), "default")})
	replicas := min(int(policy.GetPolicy().GetEffective().GetReplicationFactor()), len(l.zones))
	for _, s := range f.listSegments(t.GetName(), v1.Segment_OPEN, v1.Segment_SEALED) {
		if f.recovered && len(s.GetReplicas()) == 0 && s.GetBytes() == 0 { // it marks a loss
			continue
		}
		l.checkSegment(s, replicas)
		for _, b := range f.Running() {
			if s.GetState() == v1.Segment_SEALED && s.GetObject() == nil && slices.Contains(s.GetReplicas(), idOf(b)) {
				l.require(uint64(len(readReplica(b, s))) >= s.GetBytes(), "%s lacks its replica of %v", b.Name, s)
			}
		}
	}
}

// An ID starts with its broker's zone. a0 and c0 no longer run, and c0 awaits an operator.
func TestLayoutDetectsViolations(t *testing.T) {
	inv.Covers(t, "INV-H1")
	for _, c := range []struct{ list, ids, want string }{
		{"uploaded", "", "<nil>"},
		{"brokers", "a1 a2 b1 c1 a0", "leftover ID a0"},
		{"brokers", "a1 b1 c1", "not listed"},
		{"voters", "a1 a2 b1", "want 3"},
		{"voters", "a1 b1", "want 3"},
		{"voters", "a1 a2 b1 c1", "want 3"},
		{"voters", "a1 b1 c0", "old ID c0"},
		{"non-voting", "a2 a0", "leftover ID a0"},
		{"uploaded", "a0", "leftover ID a0"},
		{"two replicas", "a1 a2", "want 2"},
	} {
		lists := map[string]string{
			"brokers": "a1 a2 b1 c1 c0", "voters": "a1 b1 c1", "non-voting": "a2 c0",
			"uploaded": "a1 a2 c0", "two replicas": "a1 c1",
		}
		lists[c.list] = c.ids
		ids := func(list string) []string { return strings.Fields(lists[list]) }
		l := &layout{zones: map[string]string{"a1": "a", "a2": "a", "b1": "b", "c1": "c"}, abandoned: []string{"c0"}}
		status := &v1.GetClusterStatusResponse{
			Groups: []*v1.MetadataGroup{{Leader: "a1", Voters: ids("voters"), NonVoting: ids("non-voting")}},
		}
		for _, id := range ids("brokers") {
			status.Brokers = append(status.Brokers, &v1.Broker{Id: id, Alive: true, AdministrativeState: "active"})
		}
		l.checkStatus(status)
		l.checkSegment(&v1.Segment{Replicas: ids("two replicas")}, 2)
		l.checkSegment(&v1.Segment{Replicas: ids("uploaded"), Object: &v1.StoredObject{}}, 3)
		if !strings.Contains(fmt.Sprint(l.err), c.want) {
			t.Errorf("%+v: got %v, want the text %q", c, l.err, c.want)
		}
	}
}
