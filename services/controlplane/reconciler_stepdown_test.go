package controlplane

import (
	"testing"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/controlplane/voters"
	"github.com/malachilog/malachi/storage"
)

func TestLeaderThatReachesNoBrokerTriesEveryVoter(t *testing.T) {
	inv.Covers(t, "INV-R17")
	always := func(storage.BrokerID) bool { return true }
	rc, state := &Reconciler{core: &Core{deps: Deps{Alive: always, Impaired: always}}}, &root.State{}
	view := rc.groups.getOrCreate(1)
	for id := storage.BrokerID(1); id <= 3; id++ {
		state.Brokers = append(state.Brokers, root.Broker{ID: id, State: root.BrokerActive, Boot: 1, ReadyBoot: 1})
		view.members.Voters = append(view.members.Voters, voters.Replica{Broker: id})
	}
	rc.core.id.Broker, rc.core.root = 1, &rootReplica{}
	rc.core.root.state.Store(state)
	tried := map[storage.BrokerID]bool{}
	for range 2 {
		tried[rc.planStepDown(1, *view).Broker] = true
	}
	if len(tried) != 2 || !tried[2] || !tried[3] {
		t.Errorf("the leadership was offered to %v, want brokers 2 and 3", tried)
	}
}
