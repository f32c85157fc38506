package root

import (
	"math"
	"reflect"
	"testing"
)

// splittable returns the commands that bootstrap two vnodes at the level of splits.
func splittable() []Command {
	found, start := founding(2), register(1, 0, 9)
	found.Level, start.AdvertisedLevel = 5, 5
	return []Command{found, start, &ConfirmVnode{Vnode: 0}, &ConfirmVnode{Vnode: 1}}
}

func newSplittable(t *testing.T) *Machine {
	m := New(5)
	for _, c := range splittable() {
		want(t, m, c, OutcomeOK)
	}
	return m
}

func startSplit(source, target uint32, token uint64, n byte) *StartSplit {
	return &StartSplit{Source: source, Target: target, Token: token, Founder: broker, Nonce: nonce(n)}
}

func TestRefusedSplitChangesNothing(t *testing.T) {
	m := newSplittable(t)
	want(t, m, startSplit(7, 2, 5, 1), OutcomeUnknownVnode)
	want(t, m, startSplit(1, 2, 5, 1), OutcomeTokenOutOfRange)
	want(t, m, startSplit(0, 2, math.MaxUint64/2, 1), OutcomeTokenTaken)
	want(t, m, startSplit(0, 2, math.MaxUint64, 1), OutcomeTokenTaken)
	want(t, m, startSplit(0, 1, 5, 1), OutcomeConflict)
	want(t, m, startSplit(0, 2, 0, 1), OutcomeOK)
	want(t, m, startSplit(0, 3, 9, 2), OutcomeSplitInProgress)
	want(t, m, &FinishSplit{Target: 2}, OutcomeConflict)
	want(t, m, &ConfirmVnode{Vnode: 2}, OutcomeOK)
	want(t, m, &CancelSplit{Target: 2}, OutcomeConflict)
	want(t, m, &FinishSplit{Target: 2}, OutcomeOK)
	want(t, m, startSplit(2, 3, 0, 2), OutcomeTokenOutOfRange)
	want(t, m, &CancelSplit{Target: 3}, OutcomeUnknownVnode)
	if r := want(t, m, startSplit(0, 3, 0, 1), OutcomeOK); !r.Already {
		t.Fatal("a retry splits again")
	}
}

func TestCanceledSplitNeverReturns(t *testing.T) {
	m := newSplittable(t)
	before := m.State().Ring.Vnodes
	want(t, m, startSplit(0, 2, 5, 1), OutcomeOK)
	want(t, m, &CancelSplit{Target: 2}, OutcomeOK)
	want(t, m, &CancelSplit{Target: 2}, OutcomeOK)
	want(t, m, startSplit(0, 2, 5, 2), OutcomeConflict)
	want(t, m, startSplit(0, 3, 5, 1), OutcomeConflict)
	want(t, m, &ConfirmVnode{Vnode: 2}, OutcomeInvalid)
	if ring := m.State().Ring; !reflect.DeepEqual(ring.Vnodes, before) || ring.NextID() != 3 {
		t.Fatalf("got %+v, want the former vnodes, and 3 as the next ID", ring)
	}
}

func TestNoBrokerIsRemovedDuringSplit(t *testing.T) {
	m := newSplittable(t)
	want(t, m, &AdmitBroker{ID: 2, Nonce: nonce(2), AdvertisedLevel: 5}, OutcomeOK)
	want(t, m, &SetBrokerState{ID: 2, To: BrokerDecommissioning, Nonce: nonce(3)}, OutcomeOK)
	want(t, m, startSplit(0, 2, 5, 1), OutcomeOK)
	want(t, m, &RemoveBroker{ID: 2}, OutcomeConflict)
	want(t, m, &CancelSplit{Target: 2}, OutcomeOK)
	want(t, m, &RemoveBroker{ID: 2}, OutcomeOK)
}

func goldenSplitCommands() []Command {
	return append(splittable(),
		startSplit(7, 2, 5, 1), startSplit(1, 2, 5, 1), startSplit(0, 2, math.MaxUint64, 1), startSplit(0, 2, 5, 1),
		startSplit(0, 3, 9, 2), &CancelSplit{Target: 2}, startSplit(0, 3, 5, 1), startSplit(0, 3, 9, 2),
		&FinishSplit{Target: 3}, &ConfirmVnode{Vnode: 3}, &CancelSplit{Target: 3}, &FinishSplit{Target: 3},
		startSplit(3, 4, 2, 3))
}
