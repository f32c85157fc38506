package decommission

import (
	"context"
	"fmt"
	"log/slog"
	"slices"
	"sync/atomic"
	"time"

	"github.com/malachilog/malachi/internal/core/placement"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/services/cluster/decommission/succession"
	"github.com/malachilog/malachi/services/cluster/redundancy"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/storage"
)

const (
	slotInterval = time.Second
	probeTimeout = time.Second
)

// SlotDeps are the collaborators of a Slot.
type SlotDeps struct {
	Self storage.BrokerID
	// IsNew means that this start has joined the cluster.
	IsNew bool
	// State returns the cached root state, which includes this start's registration.
	State    func() *root.State
	SetState func(context.Context, storage.BrokerID, root.BrokerState) error
	// Brokers returns the registered brokers with their current health.
	Brokers func() []placement.Broker
	// Probe returns nil only if that same broker responds.
	Probe func(context.Context, storage.BrokerID) error
	// ReadSurvey surveys the cluster with linearizable reads.
	ReadSurvey func(context.Context) (*redundancy.Survey, *metadata.Catalog, error)
	Logger     *slog.Logger
}

// Slot runs package succession for this broker: it decommissions the broker's predecessors, and
// tells when they have been replaced. It is safe for concurrent use.
type Slot struct {
	deps SlotDeps
	last atomic.Pointer[succession.Decision] // can be nil before the first step

	machine succession.Machine // owned by Run
}

// NewSlot returns the service. It does no I/O.
func NewSlot(deps SlotDeps) *Slot {
	s, st := &Slot{deps: deps}, deps.State()
	// The metadata does not keep the slots of lost brokers, so any new broker may be replacing one.
	// The survivors do not wait, because they must serve the clients meanwhile.
	if self, _ := st.Broker(deps.Self); deps.IsNew && self.Slot() != "" && len(st.GivenUp) > 0 {
		s.machine.AwaitRedundancy()
		s.last.Store(&succession.Decision{Waits: "checking the redundancy after a cluster recovery"})
	}
	return s
}

// Waits returns why the next broker must not be replaced yet, or "".
func (s *Slot) Waits() string {
	self, peers := listSlotPeers(s.deps.State(), s.deps.Self)
	why := "checking the other brokers with this slot"
	if last := s.last.Load(); last != nil {
		why = last.Waits
	} else if len(peers) == 0 {
		return ""
	}
	if why == "" {
		return ""
	}
	return fmt.Sprintf("taking over slot %s: %s; see `malachi cluster status`", self.Slot(), why)
}

// Warning describes a conflict over this broker's slot, or returns "".
func (s *Slot) Warning() string {
	if last := s.last.Load(); last != nil && last.Spared != 0 {
		return fmt.Sprintf("offline broker %s has run beside this one with the same slot, so it is not decommissioned "+
			"automatically: start it with its own slot, or decommission it", last.Spared)
	}
	return describeSlotConflict(s.deps.State(), s.deps.Self, s.deps.Brokers)
}

// Run returns when ctx is done, or immediately if this broker has no slot.
func (s *Slot) Run(ctx context.Context) {
	if self, _ := s.deps.State().Broker(s.deps.Self); self.Slot() == "" {
		return
	}
	for warned := ""; ctx.Err() == nil; _ = pause.For(ctx, slotInterval) {
		d := s.machine.Step(s.observe(ctx))
		if last := s.last.Swap(&d); last != nil && last.Waits != "" && d.Waits == "" {
			s.deps.Logger.InfoContext(ctx, "redundancy is restored; the next broker can be replaced")
		}
		for _, c := range d.Changes {
			s.apply(ctx, c)
		}
		warning := s.Warning()
		if warning != "" && warning != warned {
			s.deps.Logger.WarnContext(ctx, "slot conflict", "what_to_do", warning)
		}
		warned = warning
	}
}

func (s *Slot) apply(ctx context.Context, c succession.Change) {
	log := s.deps.Logger.With("broker", c.ID.String(), "state", c.To.String())
	switch err := s.deps.SetState(ctx, c.ID, c.To); {
	case err == nil:
		log.InfoContext(ctx, "changed the state of the previous broker of this slot")
	case ctx.Err() == nil:
		log.WarnContext(ctx, "failed to change the state of the previous broker of this slot; will retry", "error", err)
		_ = pause.For(ctx, checkInterval)
	}
}

// observe collects the input of a step. Once ready, a broker alone in its slot does no I/O.
func (s *Slot) observe(ctx context.Context) (o succession.Observation) {
	_, peers := listSlotPeers(s.deps.State(), s.deps.Self)
	for _, b := range peers {
		o.Peers = append(o.Peers, succession.Peer{ID: b.ID, Responds: s.responds(ctx, b.ID)})
	}
	s.describePeers(o.Peers)
	if !s.machine.NeedsCounts(o.Peers) {
		return o
	}
	ctx, cancel := context.WithTimeout(ctx, readTimeout)
	defer cancel()
	survey, all, err := s.deps.ReadSurvey(ctx)
	if err != nil {
		s.deps.Logger.DebugContext(ctx, "failed to survey the cluster", "error", err)
		return o
	}
	o.Fresh, o.Improvable = true, survey.Repairable().Total()
	s.describePeers(o.Peers) // the cache is now as fresh as the survey, and shows a peer that has just started
	topics := slices.Collect(all.TopicsWithDrains())
	for i, p := range o.Peers {
		open, sealed := countReplicas(p.ID, topics)
		o.Peers[i].Critical, o.Peers[i].Replicas = survey.HeldBy(p.ID).Total(), open+sealed
	}
	return o
}

// describePeers fills in what the cached state says about peers.
func (s *Slot) describePeers(peers []succession.Peer) {
	if len(peers) == 0 {
		return
	}
	st, health := s.deps.State(), placement.ByID(s.deps.Brokers())
	self, _ := st.Broker(s.deps.Self)
	for i := range peers {
		p := &peers[i]
		b, _ := st.Broker(p.ID)
		p.State, p.Succeeded = b.State, st.Succeeds(self, b)
		// A broker that never started has no health, and nothing that it could return with.
		p.Offline = b.Boot == 0 || (health[p.ID].Absent && !health[p.ID].Settling)
	}
}

func (s *Slot) responds(ctx context.Context, id storage.BrokerID) bool {
	ctx, cancel := context.WithTimeout(ctx, probeTimeout)
	defer cancel()
	return s.deps.Probe(ctx, id) == nil
}

// listSlotPeers returns a broker and the others that have its slot.
func listSlotPeers(st *root.State, id storage.BrokerID) (self root.Broker, peers []root.Broker) {
	self, _ = st.Broker(id)
	for _, b := range st.Brokers {
		if self.SharesSlot(b) {
			peers = append(peers, b)
		}
	}
	return self, peers
}

// Describe returns what a broker is waiting for because of its slot, as text for operators, or "".
func (s *Slot) Describe(b root.Broker) string {
	st := s.deps.State()
	if why := describeSlotConflict(st, b.ID, s.deps.Brokers); why != "" {
		return "an operator (" + why + ")"
	}
	_, peers := listSlotPeers(st, b.ID)
	if i := slices.IndexFunc(peers, func(next root.Broker) bool { return st.Succeeds(next, b) }); i >= 0 &&
		b.State != root.BrokerDecommissioning {
		return fmt.Sprintf("its replacement by broker %s, which has its slot", peers[i].ID)
	}
	return ""
}

// describeSlotConflict returns advice if a broker shares its slot in a way that does not resolve
// automatically, and otherwise "".
func describeSlotConflict(st *root.State, id storage.BrokerID, brokers func() []placement.Broker) string {
	self, peers := listSlotPeers(st, id)
	if len(peers) == 0 || self.State == root.BrokerDecommissioning {
		return ""
	}
	health := placement.ByID(brokers())
	isOnline := func(b root.Broker) bool { return b.Boot > 0 && !health[b.ID].Absent }
	for _, b := range peers {
		switch {
		case !isOnline(self) || b.State == root.BrokerDecommissioning:
		case isOnline(b):
			return fmt.Sprintf("broker %s is online with the same slot, %s: give each broker its own slot, "+
				"or decommission one of them", b.ID, self.Slot())
		case !st.Succeeds(self, b):
			return fmt.Sprintf("offline broker %s has the same slot, %s, but is in another zone or started later: "+
				"start it with its own slot, or decommission it", b.ID, self.Slot())
		}
	}
	return ""
}
