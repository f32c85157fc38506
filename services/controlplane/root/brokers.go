package root

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"unicode/utf8"

	"github.com/malachilog/malachi/storage"
)

func removedResult(id storage.BrokerID) Result {
	return Result{
		Outcome: OutcomeRemoved,
		Detail:  fmt.Sprintf("broker %s was removed from the cluster; an empty disk may join under a new id", id),
	}
}

func (s *State) admitBroker(c *AdmitBroker) (*State, Result) {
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

func (s *State) setBrokerState(c *SetBrokerState) (*State, Result) {
	if c.Nonce.IsZero() || c.To > BrokerDecommissioning {
		return s, Result{Outcome: OutcomeInvalid, Detail: "malformed change of a broker's state"}
	}
	b, known := s.Broker(c.ID)
	isDirect := s.Level >= storage.LevelDirectDecommission && b.State == BrokerDraining && c.To == BrokerDecommissioning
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
	case b.State != BrokerActive && c.To != BrokerActive && b.State != c.To && !isDirect:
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

func (s *State) removeBroker(c *RemoveBroker) (*State, Result) {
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
	at, there := slices.BinarySearch(list, id)
	if there {
		return list
	}
	return slices.Insert(slices.Clone(list), at, id)
}

func (s *State) declareLost(c *GiveUpBrokers) (*State, Result) {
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

func (s *State) brokerReady(c *BrokerReady) (*State, Result) {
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

func (s *State) retireReplicas(c *RetireReplicas) (*State, Result) {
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

// registerBroker records a broker's start. It rejects removed, cloned and rolled-back brokers.
func (s *State) registerBroker(c *RegisterBroker) (*State, Result) {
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
		return s, Result{Outcome: OutcomeCloneOrRollback, Detail: fmt.Sprintf(
			"clone_or_rollback: the disk says boot %d, but boot %d is registered", c.Boot, b.Boot)}
	case known && c.JournalGroup < b.JournalGroup:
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

func (s *State) refreshBroker(c *RefreshBroker) (*State, Result) {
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

func validMap(m map[string]string, most, longest int) bool {
	if len(m) > most {
		return false
	}
	for k, v := range m {
		if len(k) > longest || len(v) > longest || !utf8.ValidString(k) || !utf8.ValidString(v) {
			return false
		}
	}
	return true
}
