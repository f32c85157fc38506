package root

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"unicode/utf8"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
)

func removedResult(id storage.BrokerID) Result {
	return Result{
		Outcome: OutcomeRemoved,
		Detail:  fmt.Sprintf("broker %s was removed from the cluster; an empty disk may join under a new id", id),
	}
}

// AdmitBroker adds a broker so that its Raft replicas can join. It is a no-op for a known broker,
// returns OutcomeRemoved for a removed one, and conflicts if the broker does not support the
// cluster's feature level.
type AdmitBroker struct {
	ID              storage.BrokerID
	Nonce           metadata.Nonce
	Addresses       map[string]string
	Attributes      map[string]string
	AdvertisedLevel storage.Level
	Time            storage.Time
}

func (*AdmitBroker) requiredLevel() storage.Level { return storage.FirstLevel }

func (c *AdmitBroker) encodeTo(p *intrav1.RootCommand) {
	p.Body = &intrav1.RootCommand_AdmitBroker{AdmitBroker: &intrav1.AdmitBroker{
		Id:              uint64(c.ID),
		Nonce:           c.Nonce[:],
		Addresses:       addressesToProto(c.Addresses),
		Attributes:      attributesToProto(c.Attributes),
		AdvertisedLevel: uint32(c.AdvertisedLevel),
		Time:            int64(c.Time),
	}}
}

func (d *decoder) decodeAdmitBroker(p *intrav1.AdmitBroker) *AdmitBroker {
	return &AdmitBroker{
		ID:              storage.BrokerID(p.Id),
		Nonce:           metadata.Nonce(d.id(p.Nonce)),
		Addresses:       d.addresses(p.Addresses),
		Attributes:      d.attributes(p.Attributes),
		AdvertisedLevel: storage.Level(p.AdvertisedLevel),
		Time:            storage.Time(p.Time),
	}
}

func (c *AdmitBroker) apply(s *State) (*State, Result) {
	if c.ID == 0 || c.Nonce.IsZero() || c.AdvertisedLevel < 1 {
		return s, Result{Outcome: OutcomeInvalid, Detail: "malformed admission"}
	}
	if detail := s.rules().validTexts(c.Addresses, c.Attributes); detail != "" {
		return s, Result{Outcome: OutcomeLimit, Detail: detail}
	}
	_, known := s.Broker(c.ID)
	switch {
	case s.WasRemoved(c.ID):
		return s, removedResult(c.ID)
	case known: // only registration updates addresses, so a delayed duplicate is harmless
		return s, Result{Outcome: OutcomeOK, Already: true}
	case c.AdvertisedLevel < s.Level:
		return s, Result{Outcome: OutcomeConflict, Detail: fmt.Sprintf(
			"the cluster is at feature level %d, but the broker supports only %d", s.Level, c.AdvertisedLevel)}
	case len(s.Brokers) >= s.rules().maxBrokers:
		return s, Result{Outcome: OutcomeLimit, Detail: "too many brokers"}
	}
	return s.withBroker(Broker{ID: c.ID, Addresses: maps.Clone(c.Addresses), Attributes: maps.Clone(c.Attributes),
		AdvertisedLevel: c.AdvertisedLevel, AdmitTime: c.Time, admitNonce: c.Nonce}), Result{Outcome: OutcomeOK}
}

// SetBrokerState changes a broker's state if its state version is ExpectVersion. A retry with the
// same nonce succeeds until the next change. A broker must become active between draining and
// decommissioning, except as storage.LevelDirectDecommission allows.
type SetBrokerState struct {
	ID            storage.BrokerID
	ExpectVersion uint64
	To            BrokerState
	Nonce         metadata.Nonce
}

func (c *SetBrokerState) encodeTo(p *intrav1.RootCommand) {
	p.Body = &intrav1.RootCommand_SetBrokerState{SetBrokerState: &intrav1.SetBrokerState{
		Id:            uint64(c.ID),
		ExpectVersion: c.ExpectVersion,
		To:            intrav1.BrokerState(c.To),
		Nonce:         c.Nonce[:],
	}}
}

func (d *decoder) decodeSetBrokerState(p *intrav1.SetBrokerState) *SetBrokerState {
	return &SetBrokerState{
		ID:            storage.BrokerID(p.Id),
		ExpectVersion: p.ExpectVersion,
		To:            d.brokerState(p.To),
		Nonce:         metadata.Nonce(d.id(p.Nonce)),
	}
}

func (c *SetBrokerState) apply(s *State) (*State, Result) {
	if c.Nonce.IsZero() || c.To > BrokerDecommissioning {
		return s, Result{Outcome: OutcomeInvalid, Detail: "malformed change of a broker's state"}
	}
	b, known := s.Broker(c.ID)
	isDirect := s.Level >= storage.LevelDirectDecommission && b.State == BrokerDraining && c.To == BrokerDecommissioning
	needsActivation := b.State != BrokerActive && c.To != BrokerActive && b.State != c.To && !isDirect
	switch {
	case s.WasRemoved(c.ID):
		return s, removedResult(c.ID)
	case !known:
		return s, Result{Outcome: OutcomeUnknownBroker, Detail: "no broker has this id"}
	case b.stateNonce == c.Nonce && b.State == c.To && b.StateVersion == c.ExpectVersion+1:
		return s, Result{Outcome: OutcomeOK, Already: true}
	case b.StateVersion != c.ExpectVersion:
		return s, Result{
			Outcome: OutcomeConflict,
			Detail:  fmt.Sprintf("the broker is %s at state version %d", b.State, b.StateVersion),
		}
	case needsActivation:
		return s, Result{
			Outcome: OutcomeConflict, Detail: fmt.Sprintf("the broker is %s; make it active first", b.State),
		}
	}
	if b.State != c.To && c.To != BrokerActive {
		if why := s.checkPoliciesWithout(c.ID); why != "" {
			return s, Result{Outcome: OutcomeConflict, Detail: why}
		}
	}
	b.State = c.To
	b.StateVersion = b.StateVersion + 1
	b.stateNonce = c.Nonce
	return s.withBroker(b), Result{Outcome: OutcomeOK}
}

// RemoveBroker permanently removes a decommissioning broker, unless it is the last one or a vnode
// split is in progress.
type RemoveBroker struct{ ID storage.BrokerID }

func (c *RemoveBroker) encodeTo(p *intrav1.RootCommand) {
	p.Body = &intrav1.RootCommand_RemoveBroker{RemoveBroker: &intrav1.RemoveBroker{Id: uint64(c.ID)}}
}

func (d *decoder) decodeRemoveBroker(p *intrav1.RemoveBroker) *RemoveBroker {
	return &RemoveBroker{ID: storage.BrokerID(p.Id)}
}

func (c *RemoveBroker) apply(s *State) (*State, Result) {
	b, known := s.Broker(c.ID)
	switch {
	case s.WasRemoved(c.ID):
		return s, Result{Outcome: OutcomeOK, Already: true}
	case !known:
		return s, Result{Outcome: OutcomeUnknownBroker, Detail: "no broker has this id"}
	case b.State != BrokerDecommissioning:
		return s, Result{
			Outcome: OutcomeConflict, Detail: fmt.Sprintf("the broker is %s; it must be decommissioning", b.State),
		}
	case len(s.Brokers) == 1:
		return s, Result{Outcome: OutcomeConflict, Detail: "it is the last broker"}
	case s.Ring.Splitting() != nil:
		return s, Result{Outcome: OutcomeConflict, Detail: "a vnode split is in progress; see `malachi vnode list`"}
	case len(s.Removed) >= s.rules().maxRemoved:
		return s, Result{Outcome: OutcomeLimit, Detail: "too many brokers were removed"}
	}
	return s.withoutBroker(c.ID), Result{Outcome: OutcomeOK}
}

// withoutBroker returns the state with an existing broker removed.
func (s *State) withoutBroker(id storage.BrokerID) *State {
	next := *s
	i, _ := s.brokerIndex(id)
	next.Brokers = slices.Delete(slices.Clone(s.Brokers), i, i+1)
	next.Removed = insertSorted(s.Removed, id)
	return &next
}

// insertSorted returns a copy of a sorted list with id inserted.
func insertSorted(list []storage.BrokerID, id storage.BrokerID) []storage.BrokerID {
	at, exists := slices.BinarySearch(list, id)
	if exists {
		return list
	}
	return slices.Insert(slices.Clone(list), at, id)
}

// GiveUpBrokers permanently removes brokers that an operator declared lost, even if they still hold
// replicas. At least one broker must remain. It is idempotent.
type GiveUpBrokers struct{ IDs []storage.BrokerID }

func (*GiveUpBrokers) requiredLevel() storage.Level { return storage.LevelLostBrokers }

func (c *GiveUpBrokers) encodeTo(p *intrav1.RootCommand) {
	p.Body = &intrav1.RootCommand_GiveUpBrokers{GiveUpBrokers: &intrav1.GiveUpBrokers{Ids: idsToProto(c.IDs)}}
}

func (d *decoder) decodeGiveUpBrokers(p *intrav1.GiveUpBrokers) *GiveUpBrokers {
	return &GiveUpBrokers{IDs: d.ids(p.Ids)}
}

func (c *GiveUpBrokers) apply(s *State) (*State, Result) {
	next := s
	for _, id := range c.IDs {
		switch _, known := s.Broker(id); {
		case s.WasDeclaredLost(id):
			continue
		case !known:
			return s, Result{Outcome: OutcomeUnknownBroker, Detail: fmt.Sprintf("no broker %s", id)}
		case len(next.Brokers) == 1:
			return s, Result{Outcome: OutcomeConflict, Detail: "at least one broker must remain"}
		case len(next.Removed) >= s.rules().maxRemoved:
			return s, Result{Outcome: OutcomeLimit, Detail: "too many brokers were removed"}
		}
		next = next.withoutBroker(id)
		next.GivenUp = insertSorted(next.GivenUp, id)
	}
	return next, Result{Outcome: OutcomeOK, Already: next == s}
}

// BrokerReady records that all of a broker's Raft replicas have caught up. It has no effect for a
// stale boot or generation.
type BrokerReady struct {
	ID         storage.BrokerID
	Boot       storage.Boot
	Generation uint32
}

func (c *BrokerReady) encodeTo(p *intrav1.RootCommand) {
	p.Body = &intrav1.RootCommand_BrokerReady{BrokerReady: &intrav1.BrokerReady{
		Id:         uint64(c.ID),
		Boot:       uint64(c.Boot),
		Generation: c.Generation,
	}}
}

func (d *decoder) decodeBrokerReady(p *intrav1.BrokerReady) *BrokerReady {
	return &BrokerReady{ID: storage.BrokerID(p.Id), Boot: storage.Boot(p.Boot), Generation: p.Generation}
}

func (c *BrokerReady) apply(s *State) (*State, Result) {
	b, known := s.Broker(c.ID)
	switch {
	case s.WasRemoved(c.ID):
		return s, removedResult(c.ID)
	case !known || c.Boot == 0:
		return s, Result{Outcome: OutcomeUnknownBroker, Detail: "no broker has this id"}
	case c.Boot != b.Boot:
		return s, Result{Outcome: OutcomeStaleBoot, Detail: fmt.Sprintf(
			"clone_or_rollback: this process runs boot %d, but boot %d is registered", c.Boot, b.Boot)}
	case c.Generation != b.Generation:
		return s, Result{
			Outcome: OutcomeConflict, Detail: fmt.Sprintf("its replicas are of generation %d", b.Generation),
		}
	case b.ReadyBoot == c.Boot:
		return s, Result{Outcome: OutcomeOK, Already: true}
	}
	b.ReadyBoot = c.Boot
	return s.withBroker(b), Result{Outcome: OutcomeOK}
}

// RetireReplicas starts a new generation of Raft replicas for a broker at ExpectGeneration after a
// long outage. Its old replicas are removed from their groups, and it rejoins when it returns.
type RetireReplicas struct {
	ID               storage.BrokerID
	ExpectGeneration uint32
	// To, if not 0, is the new generation instead of the next one.
	To uint32
}

func (c *RetireReplicas) encodeTo(p *intrav1.RootCommand) {
	p.Body = &intrav1.RootCommand_RetireReplicas{RetireReplicas: &intrav1.RetireReplicas{
		Id:               uint64(c.ID),
		ExpectGeneration: c.ExpectGeneration,
		To:               c.To,
	}}
}

func (d *decoder) decodeRetireReplicas(p *intrav1.RetireReplicas) *RetireReplicas {
	return &RetireReplicas{ID: storage.BrokerID(p.Id), ExpectGeneration: p.ExpectGeneration, To: p.To}
}

func (c *RetireReplicas) apply(s *State) (*State, Result) {
	next := cmp.Or(c.To, c.ExpectGeneration+1)
	b, known := s.Broker(c.ID)
	switch {
	case s.WasRemoved(c.ID):
		return s, removedResult(c.ID)
	case !known:
		return s, Result{Outcome: OutcomeUnknownBroker, Detail: "no broker has this id"}
	case c.To != 0 && (c.To <= c.ExpectGeneration || c.To > MaxSkippedGeneration):
		return s, Result{Outcome: OutcomeInvalid, Detail: "the new generation is out of range"}
	case b.Generation == next:
		return s, Result{Outcome: OutcomeOK, Already: true}
	case b.Generation != c.ExpectGeneration:
		return s, Result{
			Outcome: OutcomeConflict, Detail: fmt.Sprintf("its replicas are of generation %d", b.Generation),
		}
	case c.To == 0 && b.Generation >= s.rules().maxGeneration:
		return s, Result{
			Outcome: OutcomeLimit, Detail: "its replicas were retired too often; an empty disk may join under a new id",
		}
	}
	b.Generation, b.ReadyBoot = next, 0
	return s.withBroker(b), Result{Outcome: OutcomeOK}
}

// RegisterBroker records a broker start. It returns OutcomeCloneOrRollback unless the boot number
// has increased and the journal reaches the recorded group. A retry with the same nonce succeeds.
type RegisterBroker struct {
	ID              storage.BrokerID
	Boot            storage.Boot
	JournalGroup    uint64
	Nonce           metadata.Nonce
	Addresses       map[string]string
	Attributes      map[string]string
	AdvertisedLevel storage.Level
	Time            storage.Time
}

func (*RegisterBroker) requiredLevel() storage.Level { return storage.FirstLevel }

func (c *RegisterBroker) encodeTo(p *intrav1.RootCommand) {
	p.Body = &intrav1.RootCommand_RegisterBroker{RegisterBroker: &intrav1.RegisterBroker{
		Id:              uint64(c.ID),
		Boot:            uint64(c.Boot),
		JournalGroup:    c.JournalGroup,
		Nonce:           c.Nonce[:],
		Addresses:       addressesToProto(c.Addresses),
		Attributes:      attributesToProto(c.Attributes),
		AdvertisedLevel: uint32(c.AdvertisedLevel),
		Time:            int64(c.Time),
	}}
}

func (d *decoder) decodeRegisterBroker(p *intrav1.RegisterBroker) *RegisterBroker {
	return &RegisterBroker{
		ID:              storage.BrokerID(p.Id),
		Boot:            storage.Boot(p.Boot),
		JournalGroup:    p.JournalGroup,
		Nonce:           metadata.Nonce(d.id(p.Nonce)),
		Addresses:       d.addresses(p.Addresses),
		Attributes:      d.attributes(p.Attributes),
		AdvertisedLevel: storage.Level(p.AdvertisedLevel),
		Time:            storage.Time(p.Time),
	}
}

// apply rejects removed, cloned and rolled-back brokers.
func (c *RegisterBroker) apply(s *State) (*State, Result) {
	if c.ID == 0 || c.Boot == 0 || c.Nonce.IsZero() || c.AdvertisedLevel < 1 {
		return s, Result{Outcome: OutcomeInvalid, Detail: "malformed registration"}
	}
	if detail := s.rules().validTexts(c.Addresses, c.Attributes); detail != "" {
		return s, Result{Outcome: OutcomeLimit, Detail: detail}
	}
	if s.WasRemoved(c.ID) {
		return s, removedResult(c.ID)
	}
	b, known := s.Broker(c.ID)
	switch {
	case known && b.Boot == c.Boot && b.Nonce == c.Nonce:
		return s, Result{Outcome: OutcomeOK, Already: true}
	case known && c.Boot <= b.Boot:
		// A broker raises its boot number at each start. A number that was already used means that
		// the disk is a copy or an older state, which can lack acknowledged records (INV-D9).
		return s, Result{Outcome: OutcomeCloneOrRollback, Detail: fmt.Sprintf(
			"clone_or_rollback: the disk says boot %d, but boot %d is registered", c.Boot, b.Boot)}
	case known && c.JournalGroup < b.JournalGroup:
		// A copy that was taken during the last boot has a valid boot number. Only its journal,
		// which RefreshBroker tracks, shows that it is behind.
		return s, Result{Outcome: OutcomeCloneOrRollback, Detail: fmt.Sprintf(
			"clone_or_rollback: the disk's journal ends at group %d, but group %d was durable",
			c.JournalGroup, b.JournalGroup)}
	case !known && len(s.Brokers) >= s.rules().maxBrokers:
		return s, Result{Outcome: OutcomeLimit, Detail: "too many brokers"}
	}
	b.ID = c.ID
	b.Boot = c.Boot
	b.JournalGroup = c.JournalGroup
	b.Nonce = c.Nonce
	b.RegisterTime = c.Time
	b.Addresses, b.Attributes, b.AdvertisedLevel = maps.Clone(c.Addresses), maps.Clone(c.Attributes), c.AdvertisedLevel
	return s.withBroker(b), Result{Outcome: OutcomeOK}
}

// RefreshBroker advances the journal group of a running broker. It returns OutcomeStaleBoot if
// another process has registered with the same identity.
type RefreshBroker struct {
	ID           storage.BrokerID
	Boot         storage.Boot
	JournalGroup uint64
}

func (c *RefreshBroker) encodeTo(p *intrav1.RootCommand) {
	p.Body = &intrav1.RootCommand_RefreshBroker{RefreshBroker: &intrav1.RefreshBroker{
		Id:           uint64(c.ID),
		Boot:         uint64(c.Boot),
		JournalGroup: c.JournalGroup,
	}}
}

func (d *decoder) decodeRefreshBroker(p *intrav1.RefreshBroker) *RefreshBroker {
	return &RefreshBroker{ID: storage.BrokerID(p.Id), Boot: storage.Boot(p.Boot), JournalGroup: p.JournalGroup}
}

func (c *RefreshBroker) apply(s *State) (*State, Result) {
	b, known := s.Broker(c.ID)
	switch {
	case s.WasRemoved(c.ID):
		return s, removedResult(c.ID)
	case !known:
		return s, Result{Outcome: OutcomeUnknownBroker, Detail: "the broker was never registered"}
	case c.Boot != b.Boot:
		return s, Result{Outcome: OutcomeStaleBoot, Detail: fmt.Sprintf(
			"clone_or_rollback: this process runs boot %d, but boot %d is registered", c.Boot, b.Boot)}
	case c.JournalGroup <= b.JournalGroup: // a late refresh does not lower it
		return s, Result{Outcome: OutcomeOK, Already: true}
	}
	b.JournalGroup = c.JournalGroup
	return s.withBroker(b), Result{Outcome: OutcomeOK}
}

func (s *State) withBroker(b Broker) *State {
	next := *s
	next.Brokers = slices.Clone(s.Brokers)
	if i, ok := s.brokerIndex(b.ID); ok {
		next.Brokers[i] = b
	} else {
		next.Brokers = slices.Insert(next.Brokers, i, b)
	}
	return &next
}

// validTexts returns why a broker's addresses or attributes are invalid, or "".
func (r *rules) validTexts(addresses, attributes map[string]string) string {
	if !validMap(addresses, r.maxAddresses, r.maxAddress) {
		return "too many addresses, or one is too long"
	}
	if !validMap(attributes, r.maxAttributes, r.maxAttribute) {
		return "too many attributes, or one is too long"
	}
	return ""
}

func validMap(m map[string]string, maxEntries, longest int) bool {
	if len(m) > maxEntries {
		return false
	}
	for k, v := range m {
		if len(k) > longest || len(v) > longest || !utf8.ValidString(k) || !utf8.ValidString(v) {
			return false
		}
	}
	return true
}
