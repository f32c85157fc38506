package redundancy

import (
	"context"
	"fmt"
	"iter"

	"github.com/malachilog/malachi/internal/core/placement"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/storage"
)

// ControlPlane reads the metadata.
type ControlPlane interface {
	CachedPolicy() root.Policy
	CachedPolicyOf(*metadata.Topic) (p root.Policy, resolved bool)
	CachedVoters() [][]storage.BrokerID
	Vnodes() []uint32
	CachedTopicsWithDrains(vnode uint32) []*metadata.Topic
	ReadVoters(context.Context) ([][]storage.BrokerID, error)
	ReadAll(context.Context) (*metadata.Catalog, error)
}

// Surveyor surveys a running cluster. It is safe for concurrent use.
type Surveyor struct {
	ControlPlane ControlPlane
	// Brokers returns the registered brokers with their current health.
	Brokers func() []placement.Broker
}

// Cached surveys the cluster as this broker last saw it.
func (s Surveyor) Cached() *Survey {
	return s.survey(s.ControlPlane.CachedVoters(), func(yield func(*metadata.Topic) bool) {
		for _, v := range s.ControlPlane.Vnodes() {
			for _, t := range s.ControlPlane.CachedTopicsWithDrains(v) {
				if !yield(t) {
					return
				}
			}
		}
	})
}

// Read surveys the cluster with linearizable reads, and also returns the topics that it read.
// Errors: storage.ErrUnavailable.
func (s Surveyor) Read(ctx context.Context) (*Survey, *metadata.Catalog, error) {
	voters, err := s.ControlPlane.ReadVoters(ctx)
	if err != nil {
		return nil, nil, fmt.Errorf("survey the Raft groups: %w", err)
	}
	all, err := s.ControlPlane.ReadAll(ctx)
	if err != nil {
		return nil, nil, fmt.Errorf("survey the topics: %w", err)
	}
	return s.survey(voters, all.TopicsWithDrains()), all, nil
}

func (s Surveyor) survey(voters [][]storage.BrokerID, topics iter.Seq[*metadata.Topic]) *Survey {
	return NewSurvey(Cluster{
		Brokers: s.Brokers(), SpreadBy: s.ControlPlane.CachedPolicy().SpreadBy, Voters: voters, Topics: topics,
		PolicyOf: s.ControlPlane.CachedPolicyOf,
	})
}
