package root

import (
	"cmp"
	"fmt"
	"slices"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
)

// StartSplit, CancelSplit and FinishSplit are the steps of a vnode split. Package split decides
// their order. All are idempotent.

// Split records the split that added a vnode. It is immutable.
type Split struct {
	Source   uint32
	Arc      metadata.Arc // as moved; later splits shrink only Vnode.Arcs
	Nonce    metadata.Nonce
	Finished bool
}

// Arc returns the vnode's part of the ring. Neither a bootstrap nor a split assigns more than one.
func (v *Vnode) Arc() metadata.Arc { return v.Arcs[0] }

// IsPreparing reports whether a split that can still be canceled is adding the vnode.
func (v *Vnode) IsPreparing() bool { return v.Split != nil && !v.Confirmed }

// IsSplitTarget reports whether an unfinished split is adding the vnode.
func (v *Vnode) IsSplitTarget() bool { return v.Split != nil && !v.Split.Finished }

// Vnode returns the vnode with an ID, or nil.
func (r Ring) Vnode(id uint32) *Vnode {
	i, ok := slices.BinarySearchFunc(r.Vnodes, id, func(v Vnode, id uint32) int { return cmp.Compare(v.ID, id) })
	if !ok {
		return nil
	}
	return &r.Vnodes[i]
}

// Splitting returns the target of the split in progress, or nil.
func (r Ring) Splitting() *Vnode {
	if n := len(r.Vnodes); n > 0 && r.Vnodes[n-1].IsSplitTarget() {
		return &r.Vnodes[n-1]
	}
	return nil
}

// AddedBy returns the vnode that the split with a nonce added, or nil.
func (r Ring) AddedBy(nonce metadata.Nonce) *Vnode {
	i := slices.IndexFunc(r.Vnodes, func(v Vnode) bool { return v.Split != nil && v.Split.Nonce == nonce })
	if i < 0 {
		return nil
	}
	return &r.Vnodes[i]
}

// NextID returns the ID of the vnode that the next split adds.
func (r Ring) NextID() uint32 { return max(r.lastSplit+1, uint32(len(r.Vnodes))) }

// SkipVnodeIDs returns a state in which the next n vnode IDs count as those of canceled splits.
// Only a cluster recovery may use it.
func (s *State) SkipVnodeIDs(n uint32) *State {
	if s.Level < storage.LevelShardSplits { // older versions would refuse the snapshot
		return s
	}
	next := *s
	next.Ring.lastSplit = s.Ring.NextID() + n - 1
	return &next
}

// WasCanceled reports whether a canceled split had added the vnode, or a cluster recovery has
// skipped its ID. That is permanent.
func (r Ring) WasCanceled(id uint32) bool {
	return r.lastSplit > 0 && id <= r.lastSplit && r.Vnode(id) == nil
}

// StartSplit adds vnode Target for the part of Source's arc up to and including Token. Target must
// be Ring.NextID. Only Founder may bootstrap the new Raft group.
type StartSplit struct {
	Source, Target uint32
	Token          uint64
	Founder        storage.BrokerID
	Nonce          metadata.Nonce
}

func (c *StartSplit) encodeTo(p *intrav1.RootCommand) {
	p.Body = &intrav1.RootCommand_StartSplit{StartSplit: &intrav1.StartSplit{
		Source: c.Source, Target: c.Target, Token: c.Token, Founder: uint64(c.Founder), Nonce: c.Nonce[:],
	}}
}

func (d *decoder) decodeStartSplit(p *intrav1.StartSplit) *StartSplit {
	return &StartSplit{
		Source:  p.Source,
		Target:  p.Target,
		Token:   p.Token,
		Founder: storage.BrokerID(p.Founder),
		Nonce:   metadata.Nonce(d.id(p.Nonce)),
	}
}

// Check returns the result that applying c would have.
func (c *StartSplit) Check(s *State) Result {
	refuse := func(o Outcome, format string, args ...any) Result {
		return Result{Outcome: o, Detail: fmt.Sprintf(format, args...)}
	}
	source, running := s.Ring.Vnode(c.Source), s.Ring.Splitting()
	taken := slices.IndexFunc(s.Ring.Vnodes, func(v Vnode) bool { return v.Arc().Last == c.Token })
	_, known := s.Broker(c.Founder)
	switch {
	case c.Nonce.IsZero():
		return refuse(OutcomeInvalid, "no nonce")
	case s.Ring.AddedBy(c.Nonce) != nil:
		return Result{Outcome: OutcomeOK, Already: true}
	case slices.Contains(s.Ring.canceled, c.Nonce):
		return refuse(OutcomeConflict, "the split with this nonce was canceled: use a new nonce to start another")
	case source == nil:
		return refuseUnknownVnode(c.Source)
	case running != nil:
		return refuse(OutcomeSplitInProgress, "vnode %d is being split into vnode %d: wait until `malachi vnode list` "+
			"shows it as active, or run `malachi vnode cancel`", running.Split.Source, running.ID)
	case source.Arc().First == source.Arc().Last:
		return refuse(OutcomeTokenOutOfRange, "the arc of vnode %d is a single hash: split another vnode", c.Source)
	case taken >= 0:
		return refuse(OutcomeTokenTaken, "token %#016x is taken by vnode %d: choose one from %#016x to %#016x",
			c.Token, s.Ring.Vnodes[taken].ID, source.Arc().First, source.Arc().Last-1)
	case !source.Arc().Holds(c.Token):
		return refuse(OutcomeTokenOutOfRange, "token %#016x is outside vnode %d: choose one from %#016x to %#016x",
			c.Token, c.Source, source.Arc().First, source.Arc().Last-1)
	case len(s.Ring.Vnodes) >= s.rules().maxVnodes:
		return refuse(OutcomeLimit, "the cluster has the maximum of %d vnodes", len(s.Ring.Vnodes))
	case slices.ContainsFunc(s.Ring.Vnodes, func(v Vnode) bool { return !v.Confirmed }):
		return refuse(OutcomeConflict, "the cluster is still bootstrapping: retry when it is ready")
	case c.Target != s.Ring.NextID() || !known:
		return refuse(OutcomeConflict, "the cluster was modified concurrently: retry")
	}
	return Result{Outcome: OutcomeOK}
}

func refuseUnknownVnode(id uint32) Result {
	return Result{
		Outcome: OutcomeUnknownVnode, Detail: fmt.Sprintf("vnode %d does not exist: see `malachi vnode list`", id),
	}
}

// withNextRing returns a copy of the state with the next ring version, whose vnodes can be changed.
func (s *State) withNextRing() *State {
	next := *s
	next.Ring.Version++
	next.Ring.Vnodes = slices.Clone(s.Ring.Vnodes)
	return &next
}

func (c *StartSplit) apply(s *State) (*State, Result) {
	if res := c.Check(s); res.Outcome != OutcomeOK || res.Already {
		return s, res
	}
	next := s.withNextRing()
	source := next.Ring.Vnode(c.Source)
	moved := metadata.Arc{First: source.Arc().First, Last: c.Token}
	source.Arcs = []metadata.Arc{{First: c.Token + 1, Last: source.Arc().Last}}
	next.Ring.Vnodes = append(next.Ring.Vnodes, Vnode{
		ID: c.Target, Arcs: []metadata.Arc{moved}, Members: []storage.BrokerID{c.Founder},
		Split: &Split{Source: c.Source, Arc: moved, Nonce: c.Nonce},
	})
	next.Ring.lastSplit = c.Target
	return next, Result{Outcome: OutcomeOK}
}

// CancelSplit undoes StartSplit, unless ConfirmVnode was applied. The ID is never reused.
type CancelSplit struct{ Target uint32 }

func (c *CancelSplit) encodeTo(p *intrav1.RootCommand) {
	p.Body = &intrav1.RootCommand_CancelSplit{CancelSplit: &intrav1.CancelSplit{Target: c.Target}}
}

func (d *decoder) decodeCancelSplit(p *intrav1.CancelSplit) *CancelSplit {
	return &CancelSplit{Target: p.Target}
}

func (c *CancelSplit) apply(s *State) (*State, Result) {
	target := s.Ring.Vnode(c.Target)
	switch {
	case s.Ring.WasCanceled(c.Target):
		return s, Result{Outcome: OutcomeOK, Already: true}
	case target == nil:
		return s, refuseUnknownVnode(c.Target)
	case !target.IsSplitTarget():
		return s, Result{Outcome: OutcomeConflict, Detail: fmt.Sprintf(
			"vnode %d is active: only the new vnode of a split that is preparing can be canceled", c.Target)}
	case target.Confirmed: // the source may have given up the arc
		return s, Result{Outcome: OutcomeConflict, Detail: fmt.Sprintf(
			"the arc is already moving to vnode %d: wait until `malachi vnode list` shows it as active", c.Target)}
	}
	next := s.withNextRing()
	source := next.Ring.Vnode(target.Split.Source)
	source.Arcs = []metadata.Arc{{First: target.Arc().First, Last: source.Arc().Last}}
	next.Ring.Vnodes = next.Ring.Vnodes[:len(next.Ring.Vnodes)-1]
	canceled := append(slices.Clone(s.Ring.canceled), target.Split.Nonce)
	next.Ring.canceled = canceled[max(0, len(canceled)-s.rules().rememberedChanges):]
	return next, Result{Outcome: OutcomeOK}
}

// FinishSplit records that Target owns its arc and that the source has discarded it.
type FinishSplit struct{ Target uint32 }

func (c *FinishSplit) encodeTo(p *intrav1.RootCommand) {
	p.Body = &intrav1.RootCommand_FinishSplit{FinishSplit: &intrav1.FinishSplit{Target: c.Target}}
}

func (d *decoder) decodeFinishSplit(p *intrav1.FinishSplit) *FinishSplit {
	return &FinishSplit{Target: p.GetTarget()}
}

func (c *FinishSplit) apply(s *State) (*State, Result) {
	target := s.Ring.Vnode(c.Target)
	switch {
	case target == nil || target.Split == nil || !target.Confirmed:
		return s, Result{Outcome: OutcomeConflict, Detail: "no confirmed split has this target"}
	case target.Split.Finished:
		return s, Result{Outcome: OutcomeOK, Already: true}
	}
	finished := *target.Split
	finished.Finished = true
	next := s.withNextRing()
	next.Ring.Vnode(c.Target).Split = &finished
	return next, Result{Outcome: OutcomeOK}
}

func splitToProto(s *Split) *intrav1.SplitRecord {
	if s == nil {
		return nil
	}
	return &intrav1.SplitRecord{
		Source: s.Source, Arc: &intrav1.HashArc{First: s.Arc.First, Last: s.Arc.Last}, Nonce: s.Nonce[:],
		Finished: s.Finished,
	}
}

// decodeSplit decodes the split of a vnode, whose source must be among the earlier vnodes.
func (d *decoder) decodeSplit(v *intrav1.VnodeRecord, earlier Ring) *Split {
	p := v.GetSplit()
	if p == nil {
		return nil
	}
	d.bad = d.bad || earlier.Vnode(p.Source) == nil || len(v.Arcs) != 1 || len(v.Members) != 1
	return &Split{
		Source: p.Source, Arc: metadata.Arc{First: p.Arc.GetFirst(), Last: p.Arc.GetLast()},
		Nonce: metadata.Nonce(d.id(p.Nonce)), Finished: p.Finished,
	}
}
