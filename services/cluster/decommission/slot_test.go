package decommission

import (
	"context"
	"log/slog"
	"testing"
	"testing/synctest"

	"github.com/malachilog/malachi/internal/core/placement"
	"github.com/malachilog/malachi/services/cluster/redundancy"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/storage"
)

func TestNewBrokerAwaitsRedundancyAfterARecovery(t *testing.T) {
	type ids = []storage.BrokerID
	lost, before, after := ids{4, 5}, ids{1, 4, 5}, ids{1, 2, 3}
	for name, c := range map[string]struct {
		isNew             bool
		slot              string
		givenUp, replicas ids
		waits             bool
	}{
		"under-replicated": {true, "b", lost, before, true},
		"repaired":         {true, "b", lost, after, false},
		"a lost segment":   {true, "b", lost, ids{4, 5, 6}, false},
		"a survivor":       {false, "b", lost, before, false},
		"no slot":          {true, "", lost, before, false},
		"no recovery":      {true, "b", nil, before, false},
	} {
		synctest.Test(t, func(t *testing.T) {
			all, err := metadata.NewCatalog(viewAfter(t, c.replicas))
			if err != nil {
				t.Fatal(err)
			}
			survey := redundancy.NewSurvey(redundancy.Cluster{
				Brokers: []placement.Broker{{ID: 1}, {ID: 2}, {ID: 3}}, Topics: all.Topics(),
				PolicyOf: func(*metadata.Topic) (root.Policy, bool) { return root.Policy{}, false },
			})
			self := root.Broker{ID: 2, Attributes: root.WithSlot(nil, c.slot)}
			st := &root.State{Brokers: []root.Broker{self}, GivenUp: c.givenUp}
			s := NewSlot(SlotDeps{
				Self: 2, IsNew: c.isNew, State: func() *root.State { return st }, Logger: slog.New(slog.DiscardHandler),
				ReadSurvey: func(context.Context) (*redundancy.Survey, *metadata.Catalog, error) {
					return survey, all, nil
				},
			})
			if c.waits && s.Waits() == "" {
				t.Errorf("%s: it is ready before its first survey", name)
			}
			go s.Run(t.Context())
			synctest.Wait()
			if why := s.Waits(); (why != "") != c.waits {
				t.Errorf("%s: it waits for %q", name, why)
			}
		})
	}
}
