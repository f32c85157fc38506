package admin

import (
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/services/cluster/redundancy"
	"github.com/malachilog/malachi/storage"
)

// Redundancy reports what could be more redundant, and which broker or zone can fail. A broker
// without a state has just failed to respond, so it counts as offline before gossip says so.
func (cv *ClusterView) Redundancy(states map[storage.BrokerID]State) *v1.Redundancy {
	s := cv.deps.Survey().Without(func(id storage.BrokerID) bool { return states[id].Name == "" })
	return &v1.Redundancy{
		Improvable:      countsToProto(s.Improvable()),
		Brokers:         failuresToProto(s.BrokerFailures()),
		Zones:           failuresToProto(s.ZoneFailures()),
		LaggingSegments: int64(cv.deps.Behind()),
	}
}

func failuresToProto(failures []redundancy.Failure) (out []*v1.FailureImpact) {
	for _, f := range failures {
		out = append(out, &v1.FailureImpact{Name: f.Name, CanFail: f.Stops.Total() == 0, Stops: countsToProto(f.Stops)})
	}
	return out
}

func countsToProto(c redundancy.Counts) *v1.RedundancyCounts {
	return &v1.RedundancyCounts{RaftGroups: int64(c.Groups), Ranges: int64(c.Open), SealedSegments: int64(c.Sealed)}
}
