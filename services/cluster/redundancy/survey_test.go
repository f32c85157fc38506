package redundancy_test

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/services/cluster/redundancy"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/internal/fakecluster"
	"github.com/malachilog/malachi/storage"
)

// Zones are a, b, c and a.
const (
	a1 = fakecluster.BrokerA
	b  = fakecluster.BrokerB
	c  = fakecluster.BrokerC
	a2 = fakecluster.BrokerD
)

// listCritical formats the failures that would stop something.
func listCritical(failures []redundancy.Failure) string {
	var out []string
	for _, f := range failures {
		if f.Stops.Total() > 0 {
			out = append(out, fmt.Sprint(strings.TrimLeft(f.Name, "0"), f.Stops))
		}
	}
	return strings.Join(out, " ")
}

// Otherwise a broker with a blank disk would be ready before it has its votes.
func TestGroupOfTwoIsImprovableBesideADegradedBroker(t *testing.T) {
	w := fakecluster.New(t, a1, b, c)
	brokers := w.Candidates()
	brokers[0].Degraded = true
	s := redundancy.NewSurvey(redundancy.Cluster{
		Brokers: brokers, Voters: [][]storage.BrokerID{{brokers[0].ID, brokers[1].ID}}, Topics: w.View().Topics,
	})
	if got := s.Improvable(); got.Groups != 1 {
		t.Errorf("improvable: %+v", got)
	}
}

func TestSurvey(t *testing.T) {
	inv.Covers(t, "INV-Z1")
	type set = []storage.BrokerID
	spread, crowded := set{a1, b, c}, set{a1, a2, b}
	for name, tc := range map[string]struct {
		voters, open, sealed, offline set
		uploaded                      bool
		policy                        func(*root.Policy)
		improvable                    redundancy.Counts
		brokers, zones                string
	}{
		"one in each zone": {voters: spread, open: spread, sealed: spread},
		"no open segment":  {voters: spread, sealed: spread},
		"two in one zone": {
			voters: crowded, open: crowded, sealed: crowded,
			improvable: redundancy.Counts{Groups: 1, Open: 1, Sealed: 1}, zones: "a{1 1 0}",
		},
		"as good as two zones allow": {
			voters: crowded, open: crowded, sealed: crowded, offline: set{c}, zones: "a{1 1 0}",
		},
		"a member is offline": {
			voters: spread, open: spread, sealed: spread, offline: set{c},
			improvable: redundancy.Counts{Groups: 1, Open: 1, Sealed: 1},
			brokers:    "a1{1 1 0} b2{1 1 0}", zones: "a{1 1 0} b{1 1 0}",
		},
		"one zone has all replicas": {
			voters: spread, sealed: set{a1, a2}, improvable: redundancy.Counts{Sealed: 1}, zones: "a{0 0 1}",
		},
		"the bucket has it": {voters: spread, sealed: set{a1, a2}, uploaded: true},
		"the next segment needs three zones": {
			voters: spread, open: spread, sealed: spread,
			policy:  func(p *root.Policy) { p.MinDomains, p.Placement = 3, root.PlacementHard },
			brokers: "b2{0 1 0} c3{0 1 0}", zones: "a{0 1 0} b{0 1 0} c{0 1 0}",
		},
		"two brokers have one voter": {
			voters: set{a1}, sealed: set{a1, b}, offline: set{c, a2},
			brokers: "a1{1 1 0} b2{0 1 0}", zones: "a{1 1 0} b{0 1 0}",
		},
	} {
		w := fakecluster.New(t, a1, b, c, a2)
		w.SetZones("a", "b", "c", "a")
		topic := w.AddTopic("t")
		if seg := w.AddSealed(topic, tc.sealed...); tc.uploaded {
			w.Upload(topic, seg)
		}
		if tc.open != nil {
			w.AddOpen(topic, 2, tc.open...)
		}
		for _, id := range tc.offline {
			w.Absent[id] = time.Second
		}
		if tc.policy != nil {
			tc.policy(&w.State.Policy)
		}
		s := redundancy.NewSurvey(redundancy.Cluster{
			Brokers: w.Candidates(), SpreadBy: "zone", Voters: []set{tc.voters}, Topics: w.View().Topics,
			PolicyOf: w.CachedPolicyOf,
		})
		if got := s.Improvable(); got != tc.improvable {
			t.Errorf("%s: improvable %+v, want %+v", name, got, tc.improvable)
		}
		if got := listCritical(s.BrokerFailures()); got != tc.brokers {
			t.Errorf("%s: critical brokers %q, want %q", name, got, tc.brokers)
		}
		if got := listCritical(s.ZoneFailures()); got != tc.zones {
			t.Errorf("%s: critical zones %q, want %q", name, got, tc.zones)
		}
	}
}

func TestBrokerIsNeededOnlyIfHealingWouldFreeIt(t *testing.T) {
	type set = []storage.BrokerID
	for name, tc := range map[string]struct {
		voters, open set
		replicas     int
		want         bool
	}{
		"the offline broker holds nothing": {set{a1, b, a2}, set{a1, b, a2}, 3, false},
		"it is a voter":                    {set{a1, b, c}, set{a1, b, a2}, 3, true},
		"it has a replica":                 {set{a1, b, a2}, set{a1, b, c}, 3, true},
		"one replica is wanted":            {set{a1, b, a2}, set{a1}, 1, false},
		"more replicas are wanted":         {set{a1, b, a2}, set{a1}, 3, true},
		"more voters are wanted":           {set{a1}, set{a1, b, a2}, 3, true},
	} {
		w := fakecluster.New(t, a1, b, c, a2)
		w.State.Policy.ReplicationFactor = len(tc.open)
		w.AddOpen(w.AddTopic("t"), len(tc.open)/2+1, tc.open...)
		w.State.Policy.ReplicationFactor = tc.replicas
		w.Absent[c] = time.Second
		s := redundancy.NewSurvey(redundancy.Cluster{
			Brokers: w.Candidates(), Voters: []set{tc.voters}, Topics: w.View().Topics, PolicyOf: w.CachedPolicyOf,
		})
		if got := s.NeedsForNow(a1); got != tc.want {
			t.Errorf("%s: needed: %v", name, got)
		}
	}
}

func TestBrokerIsNeededUntilRepairedOnlyIfARepairWillCome(t *testing.T) {
	type set = []storage.BrokerID
	all := set{a1, b, c}
	for name, tc := range map[string]struct {
		voters, open set
		replicas     int
		want         bool
	}{
		"full redundancy":          {all, all, 3, false},
		"the only voter":           {set{a1}, all, 3, true},
		"one of two voters":        {set{a1, b}, all, 3, true},
		"another is the voter":     {set{b}, all, 3, false},
		"one replica is wanted":    {all, set{a1}, 1, false},
		"more replicas are wanted": {all, set{a1}, 3, true},
		"no broker is spare":       {all, all, 5, false},
	} {
		w := fakecluster.New(t, all...)
		w.State.Policy.ReplicationFactor = len(tc.open)
		w.AddOpen(w.AddTopic("t"), len(tc.open)/2+1, tc.open...)
		w.State.Policy.ReplicationFactor = tc.replicas
		s := redundancy.NewSurvey(redundancy.Cluster{
			Brokers: w.Candidates(), Voters: []set{tc.voters}, Topics: w.View().Topics, PolicyOf: w.CachedPolicyOf,
		})
		if got := s.NeedsUntilRepaired(a1); got != tc.want {
			t.Errorf("%s: needed: %v", name, got)
		}
	}
}
