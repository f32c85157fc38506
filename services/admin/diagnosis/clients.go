package diagnosis

import (
	"cmp"
	"fmt"
	"maps"
	"slices"

	"google.golang.org/protobuf/proto"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

// maxClientRows limits each list about clients.
const maxClientRows = 10

// SelectRefusals adds up equal refusals, and returns the most frequent ones. Those with advice come
// first, because a client that gives up after one refusal needs the advice most.
func SelectRefusals(all []*v1.RefusedCalls) []*v1.RefusedCalls {
	keyOf := func(r *v1.RefusedCalls) string {
		return fmt.Sprintf("%q", []string{r.GetTopic(), r.GetUser(), r.GetReason(), r.GetLimit(), r.GetMethod()})
	}
	byKey := map[string]*v1.RefusedCalls{}
	for _, r := range all {
		if sum := byKey[keyOf(r)]; sum != nil {
			sum.Count += r.GetCount()
		} else {
			byKey[keyOf(r)] = proto.CloneOf(r)
		}
	}
	var advised, others []*v1.RefusedCalls
	for _, key := range slices.Sorted(maps.Keys(byKey)) {
		if r := byKey[key]; r.GetAdvice() != "" {
			advised = append(advised, r)
		} else {
			others = append(others, r)
		}
	}
	byCount := func(x, y *v1.RefusedCalls) int { return cmp.Compare(y.GetCount(), x.GetCount()) }
	return slices.Concat(selectFirst(advised, byCount), selectFirst(others, byCount))
}

// SelectBacklogs returns the groups with members that lag most, and the groups without members that
// have the largest backlogs.
func SelectBacklogs(all []*v1.GroupBacklog) (lagging, stopped []*v1.GroupBacklog) {
	// After a change of leader, two brokers can report the same group.
	byName := map[string]*v1.GroupBacklog{}
	for _, g := range all {
		if g.GetLagRecords() > 0 {
			byName[g.GetTopic()+" "+g.GetGroup()] = g
		}
	}
	for _, name := range slices.Sorted(maps.Keys(byName)) {
		if g := byName[name]; g.GetMembers() > 0 {
			lagging = append(lagging, g)
		} else {
			stopped = append(stopped, g)
		}
	}
	bySize := func(x, y *v1.GroupBacklog) int { return cmp.Compare(y.GetLagRecords(), x.GetLagRecords()) }
	byAge := func(x, y *v1.GroupBacklog) int {
		return cmp.Or(cmp.Compare(y.GetLagSeconds(), x.GetLagSeconds()), bySize(x, y))
	}
	return selectFirst(lagging, byAge), selectFirst(stopped, bySize)
}

func selectFirst[T any](rows []T, compare func(x, y T) int) []T {
	slices.SortStableFunc(rows, compare)
	return rows[:min(len(rows), maxClientRows)]
}

// describeClients adds the troubles of clients. They leave the state as it is, because a client
// must not be able to make a cluster unhealthy.
func (a *assessment) describeClients(out *v1.ClusterHealth) {
	var refusals []*v1.RefusedCalls
	var backlogs []*v1.GroupBacklog
	for _, b := range a.Status.GetBrokers() {
		report := a.Reports[b.GetId()]
		refusals = append(refusals, report.GetRefusals()...)
		backlogs = append(backlogs, report.GetBacklogs()...)
		out.RefusedCalls += report.GetRefusedCalls()
		out.RefusedWrites += report.GetRefusedWrites()
	}
	out.Refusals = SelectRefusals(refusals)
	out.LaggingGroups, out.StoppedGroups = SelectBacklogs(backlogs)
	// All calls count, because a producer can be refused before its first write: it looks up its
	// topic with the same calls as a consumer.
	if out.RefusedCalls == 0 || out.Writes != v1.ClusterHealth_WORKING {
		return
	}
	out.Summary += fmt.Sprintf(" The brokers have refused %s in the last 5 minutes", count(out.RefusedCalls, "call"))
	if out.RefusedWrites > 0 {
		out.Summary += ", including " + count(out.RefusedWrites, "write")
	}
	out.Summary += "."
}
