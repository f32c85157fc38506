package drill

import (
	"context"
	"fmt"
	"maps"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/pause"
)

// settleLimit tells "never settles" from "slow on a busy machine", where repairs yield to the
// clients. The actual times are reported.
const settleLimit = 3 * time.Minute

// layout is the checker of the settled state. It compares the listed brokers, voters and replicas
// with the processes that the test runs, and ignores the cluster's own verdict on its redundancy.
type layout struct {
	zones     map[string]string // of the running brokers, by ID
	abandoned []string          // IDs that stay registered until an operator decommissions them
	problems  []string
}

func (l *layout) reportf(format string, args ...any) {
	l.problems = append(l.problems, fmt.Sprintf(format, args...))
}

// checkSpread requires exactly want running brokers, in as many zones as possible.
func (l *layout) checkSpread(what string, ids []string, want int) {
	var zones, names []string
	for _, id := range ids {
		zone, running := l.zones[id]
		if running {
			zones = append(zones, zone)
		} else {
			zone = "old ID " + id
		}
		names = append(names, zone)
	}
	if len(ids) != want || countDistinct(zones) != min(want, 3) || len(zones) != want {
		l.reportf("%s is on %q, want %d zones", what, names, want)
	}
}

func (l *layout) checkNoLeftover(what string, ids []string) {
	for _, id := range ids {
		if _, running := l.zones[id]; !running && !slices.Contains(l.abandoned, id) {
			l.reportf("%s has the leftover ID %s", what, id)
		}
	}
}

func (l *layout) checkStatus(status *v1.GetClusterStatusResponse) {
	var listed, active []string
	for _, b := range status.GetBrokers() {
		listed = append(listed, b.GetId())
		if b.GetAlive() && b.GetAdministrativeState() == "active" {
			active = append(active, b.GetId())
		}
	}
	l.checkNoLeftover("the list of brokers", listed)
	for id := range l.zones {
		if !slices.Contains(active, id) {
			l.reportf("the running broker %s is not listed as alive and active", id)
		}
	}
	if len(status.GetGroups()) <= int(status.GetVnodes()) {
		l.reportf("%d Raft groups are listed for %d vnodes", len(status.GetGroups()), status.GetVnodes())
	}
	for _, g := range status.GetGroups() {
		what := fmt.Sprintf("Raft group %d", g.GetVnode())
		l.checkSpread(what, g.GetVoters(), 3)
		l.checkNoLeftover(what, g.GetNonVoting())
	}
}

func (l *layout) checkSegment(topic string, s *v1.Segment, replicas int) {
	what := fmt.Sprintf("%s: %s segment %s", topic, strings.ToLower(s.GetState().String()), s.GetId())
	switch {
	case s.GetState() == v1.Segment_ABANDONED:
	case s.GetObject() != nil:
		l.checkNoLeftover(what, s.GetReplicas())
	default:
		l.checkSpread(what, s.GetReplicas(), replicas)
	}
}

// awaitSettled waits until every broker is ready, and a cluster with zones has its full redundancy
// and no leftover ID. The time counts from this call.
func (x *chaos) awaitSettled(when string, o *outcome) {
	began := time.Now()
	for _, b := range x.c.nodes {
		b.Await() // fails if it has crashed
	}
	if len(x.zones) == 0 {
		return
	}
	var last string
	for problems := x.inspectLayout(); len(problems) > 0; problems = x.inspectLayout() {
		if time.Since(began) > settleLimit {
			x.logBlockedRanges()
			x.t.Fatalf("not settled for %v %s; %d problems, such as:\n%s", settleLimit, when, len(problems),
				strings.Join(problems[:min(len(problems), 3*maxViolations)], "\n"))
		}
		last = problems[0]
		_ = pause.For(x.t.Context(), 500*time.Millisecond)
	}
	if took := time.Since(began); took > 3*replaceAfter && last != "" {
		x.t.Logf("    settling took %.1fs, and last waited because %s", took.Seconds(), last)
	}
	o.settling = max(o.settling, time.Since(began))
}

// inspectLayout returns what distinguishes the cluster from a settled one.
func (x *chaos) inspectLayout() (problems []string) {
	l := &layout{zones: map[string]string{}, abandoned: x.abandoned}
	for _, b := range x.c.nodes {
		l.zones[b.ID] = b.zone
	}
	for _, b := range x.c.nodes {
		l.checkStatus(x.readStatus(b))
	}
	slices.Sort(l.problems)
	l.problems = slices.Compact(l.problems)
	ctx, cancel := context.WithTimeout(x.t.Context(), 3*callTimeout)
	defer cancel()
	api := x.direct[0].Admin()
	topics, err := api.ListTopics(ctx, &v1.ListTopicsRequest{})
	if err != nil {
		l.reportf("list topics: %v", err)
	}
	for _, topic := range topics.GetTopics() {
		segments, err := listAllSegments(ctx, api, topic.GetName())
		if err != nil {
			l.reportf("%s: %v", topic.GetName(), err)
		}
		replicas := 3
		if topic.GetPolicy() == twoReplicasPolicy {
			replicas = 2
		}
		for _, s := range segments {
			if topic.GetName() == x.expiring.topic && s.GetCopiesWanted() == 0 { // expired or trimmed
				continue
			}
			l.checkSegment(topic.GetName(), s, replicas)
			x.checkFiles(l, s)
		}
	}
	return l.problems
}

// checkFiles requires that the listed replicas of a sealed segment without an object exist.
func (x *chaos) checkFiles(l *layout, s *v1.Segment) {
	for _, b := range x.c.nodes {
		if s.GetState() != v1.Segment_SEALED || s.GetObject() != nil || !slices.Contains(s.GetReplicas(), b.ID) {
			continue
		}
		if info, err := os.Stat(segmentFile(x.t, b, s.GetId())); err != nil || uint64(info.Size()) < s.GetBytes() {
			l.reportf("node %d lacks its replica of segment %s", b.Number, s.GetId())
		}
	}
}

// readStatus returns the cluster status according to one broker, or nil.
func (x *chaos) readStatus(b *node) *v1.GetClusterStatusResponse {
	ctx, cancel := context.WithTimeout(x.t.Context(), callTimeout)
	defer cancel()
	status, _ := x.direct[b.Number-1].Admin().GetClusterStatus(ctx, &v1.GetClusterStatusRequest{})
	return status
}

func listAllSegments(ctx context.Context, api adminAPI, topic string) (all []*v1.Segment, err error) {
	for page := (&v1.PageRequest{PageSize: 1000}); ; {
		res, err := api.ListSegments(ctx, &v1.ListSegmentsRequest{Topic: topic, Page: page})
		all = append(all, res.GetSegments()...)
		if page.PageToken = res.GetNextPageToken(); page.PageToken == "" {
			return all, err
		}
	}
}

// TestChaosCheckerFindsUnsettledLayouts is the negative control of the layout checker. A broker's
// ID starts with its zone. a0 and c0 no longer run, and c0 awaits an operator.
func TestChaosCheckerFindsUnsettledLayouts(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-H1")
	settled := map[string]string{
		"brokers": "a1 a2 b1 c1 c0", "voters": "a1 b1 c1", "non-voting": "a2 c0",
		"open": "a2 b1 c1", "sealed": "c1 b1 a1", "uploaded": "a1 a2 c0", "two replicas": "a1 c1",
	}
	for _, tc := range []struct{ list, ids, want string }{
		{"uploaded", "", ""},
		{"brokers", "a1 a2 b1 c1 a0", "leftover ID a0"},
		{"brokers", "a1 b1 c1", "a2 is not listed"},
		{"voters", "a1 a2 b1", "Raft group -1 is on"},
		{"voters", "a1 b1", "Raft group -1 is on"},
		{"voters", "a1 a2 b1 c1", "Raft group -1 is on"},
		{"voters", "a1 b1 c0", "old ID c0"},
		{"non-voting", "a2 a0", "leftover ID a0"},
		{"open", "a1 a2 b1", "open segment"},
		{"open", "a1 b1", "open segment"},
		{"open", "a1 b1 c0", "old ID c0"},
		{"sealed", "a1 a2 c1", "sealed segment"},
		{"sealed", "a1 b1 c1 a0", "old ID a0"},
		{"uploaded", "a0", "leftover ID a0"},
		{"two replicas", "a1 a2", "want 2 zones"},
	} {
		lists := maps.Clone(settled)
		lists[tc.list] = tc.ids
		ids := func(list string) []string { return strings.Fields(lists[list]) }
		l := &layout{zones: map[string]string{"a1": "a", "a2": "a", "b1": "b", "c1": "c"}, abandoned: []string{"c0"}}
		status := &v1.GetClusterStatusResponse{
			Groups: []*v1.MetadataGroup{{Vnode: -1, Voters: ids("voters"), NonVoting: ids("non-voting")}},
		}
		for _, id := range ids("brokers") {
			status.Brokers = append(status.Brokers, &v1.Broker{Id: id, Alive: true, AdministrativeState: "active"})
		}
		l.checkStatus(status)
		l.checkSegment("t", &v1.Segment{State: v1.Segment_OPEN, Replicas: ids("open")}, 3)
		l.checkSegment("t", &v1.Segment{State: v1.Segment_OPEN, Replicas: ids("two replicas")}, 2)
		l.checkSegment("t", &v1.Segment{State: v1.Segment_SEALED, Replicas: ids("sealed")}, 3)
		l.checkSegment("t", &v1.Segment{
			State: v1.Segment_SEALED, Replicas: ids("uploaded"), Object: &v1.StoredObject{},
		}, 3)
		if found := strings.Join(l.problems, "\n"); !strings.Contains(found, tc.want) || tc.want == "" && found != "" {
			t.Errorf("%+v: found %q", tc, found)
		}
	}
}
