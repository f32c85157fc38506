package scalein

import (
	"fmt"
	"testing"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/storage"
)

// newCluster has a pod for each letter of states: Active, Decommissioning, or drained (M). The last
// one is the broker that decides.
func newCluster(states string, factor int) Cluster {
	c := Cluster{Self: storage.BrokerID(len(states)), ReplicationFactor: factor}
	for n, state := range states {
		c.Members = append(c.Members, Member{
			ID: storage.BrokerID(n + 1), Slot: fmt.Sprint("logs-", n),
			Active: state == 'A', Decommissioning: state == 'D',
		})
	}
	return c
}

func TestOnlyAScaleInThatLeavesEnoughBrokersDecommissions(t *testing.T) {
	inv.Covers(t, "INV-Z7")
	const unknown = -1
	for name, c := range map[string]struct {
		states           string
		replicas, factor int
		running, began   bool
		want             Action
		hasObstacle      bool
	}{
		"scale-in":                     {states: "AAAAAA", replicas: 5, want: Begin},
		"others leave too":             {states: "AAADDA", replicas: 3, want: Begin},
		"drained broker":               {states: "AAAM", replicas: 3, want: Begin},
		"in progress":                  {states: "AAAD", replicas: 3, began: true, want: Await},
		"lost proposal":                {states: "AAAA", replicas: 3, began: true, want: Begin},
		"restart, upgrade or eviction": {states: "AAAAAA", replicas: 6, want: None},
		"not asked to stop":            {states: "AAAA", replicas: 3, running: true, want: None},
		"unreadable scale":             {states: "AAAA", replicas: unknown, want: None},
		"unreadable scale, begun":      {states: "AAAD", replicas: unknown, began: true, want: Await},
		"zero or deleted":              {states: "AAAA", replicas: 0, want: None, hasObstacle: true},
		"below three":                  {states: "AAA", replicas: 2, factor: 1, want: None, hasObstacle: true},
		"below the factor":             {states: "AAAAAA", replicas: 4, factor: 5, want: None, hasObstacle: true},
		"at the factor":                {states: "AAAAAA", replicas: 5, factor: 5, want: Begin},
		"too few stay active":          {states: "AMAAAA", replicas: 3, want: None, hasObstacle: true},
		"scaled up again":              {states: "AAAD", replicas: 4, began: true, want: Cancel},
		"returned after a cut-off":     {states: "AAAD", replicas: 4, running: true, began: true, want: Cancel},
		"scaled further down":          {states: "AAAD", replicas: 0, began: true, want: Cancel, hasObstacle: true},
		"scaled to two":                {states: "AAAD", replicas: 2, began: true, want: Cancel, hasObstacle: true},
		"operator's, restart":          {states: "AAAD", replicas: 4, want: None},
		"operator's, scale-in":         {states: "AAAD", replicas: 3, want: Await},
		"operator's, below the factor": {states: "AAAAAD", replicas: 4, factor: 5, want: None, hasObstacle: true},
		"operator's, scale to zero":    {states: "AAAD", replicas: 0, want: None, hasObstacle: true},
	} {
		scale := Scale{
			StatefulSet: "logs", Pod: fmt.Sprint("logs-", len(c.states)-1), Replicas: max(c.replicas, 0),
			Known: c.replicas != unknown, Stopping: !c.running, Began: c.began,
		}
		got, obstacle := Decide(scale, newCluster(c.states, c.factor))
		if got != c.want || (obstacle != "") != c.hasObstacle {
			t.Errorf("%s: got action %d and the obstacle %q, want %d and %v",
				name, got, obstacle, c.want, c.hasObstacle)
		}
	}
}

func TestScaleBelowThreeNeedsTheMetadataOnlyToCancel(t *testing.T) {
	for replicas, want := range []bool{false, false, false, true, false} {
		scale := Scale{StatefulSet: "logs", Pod: "logs-3", Replicas: replicas, Known: true, Stopping: true}
		if got := scale.Matters(); got != want {
			t.Errorf("%d replicas: got %v, want %v", replicas, got, want)
		}
		scale.Began = true
		if !scale.Matters() {
			t.Errorf("%d replicas: a decommission that has begun does not matter", replicas)
		}
	}
}

func TestBrokersThatStayAreCountedBySlot(t *testing.T) {
	inv.Covers(t, "INV-Z7")
	scale := Scale{StatefulSet: "logs", Pod: "logs-3", Replicas: 3, Known: true, Stopping: true}
	for slot, want := range map[string]Action{"logs-0": None, "logs-4": None, "other-7": Begin, "": Begin} {
		c := newCluster("AAMA", 3)
		c.Members = append(c.Members, Member{ID: 99, Slot: slot, Active: true})
		if got, _ := Decide(scale, c); got != want {
			t.Errorf("with another broker in slot %q: got action %d, want %d", slot, got, want)
		}
	}
	// Other brokers do not make a StatefulSet that is scaled to zero decommission its pods.
	scale.StatefulSet, scale.Pod, scale.Replicas = "more", "more-0", 0
	if got, _ := Decide(scale, newCluster("AAAA", 3)); got != None {
		t.Errorf("got action %d at a scale of zero, want none", got)
	}
}

func TestOrdinalNeedsTheExactName(t *testing.T) {
	if n, ok := Ordinal("logs", "logs-12"); n != 12 || !ok {
		t.Errorf("got %d and %v, want 12", n, ok)
	}
	for _, pod := range []string{"", "3", "logs", "logs-", "logs-03", "logs--1", "logs-+1", "logs-b-1", "blogs-1"} {
		if n, ok := Ordinal("logs", pod); ok {
			t.Errorf("%q has the ordinal %d, want none", pod, n)
		}
	}
}
