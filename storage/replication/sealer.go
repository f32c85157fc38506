package replication

import (
	"fmt"
	"slices"

	"github.com/malachilog/malachi/storage"
)

// Reason is why a segment is sealed. It is stored with the seal.
type Reason string

// Reasons.
const (
	ReasonSize        Reason = "size"         // the policy's segment_max_bytes
	ReasonAge         Reason = "age"          // the policy's segment_max_age
	ReasonRestart     Reason = "restart"      // the primary restarted
	ReasonPrimaryGone Reason = "primary-gone" // the primary was reported unreachable
	ReasonFenced      Reason = "fenced"       // a replica is fenced while the metadata says open
	ReasonFailed      Reason = "failed"       // a replica's storage failed
	// The primary has an append that is older than the produce deadline.
	ReasonNoQuorum        Reason = "no-quorum"
	ReasonUnconfirmed     Reason = "unconfirmed"      // the open was not confirmed in time
	ReasonDelete          Reason = "delete"           // the topic is being deleted
	ReasonDrain           Reason = "drain"            // a replica's broker is draining
	ReasonUnderReplicated Reason = "under-replicated" // it lacks a replica, and enough brokers are available
	ReasonOperator        Reason = "operator"         // requested by an operator
	ReasonFlush           Reason = "flush"            // a tiering flush
	ReasonSplit           Reason = "split"            // the range is splitting
	ReasonMerge           Reason = "merge"            // the range is merging with its sibling
	ReasonBalance         Reason = "balance"          // the range moves away from an overloaded broker
)

// Planned reports whether the seal proceeds even if the primary is still serving.
func (r Reason) Planned() bool { return r != ReasonPrimaryGone }

// FenceResponse is what an undamaged replica reports when it is fenced: its durable end, data size
// in bytes and running digest.
type FenceResponse struct {
	End    storage.End
	Bytes  int64
	Digest storage.Digest
	// Sealed means that the replica is already sealed at End, by a seal that the metadata lost in a
	// cluster recovery. Producers were told that later records were not stored.
	Sealed bool
}

// Outcome is the result of the seal protocol: the values of the seal command.
type Outcome struct {
	FenceResponse
	Holder         storage.BrokerID   // the replica whose response was chosen
	Holders        []storage.BrokerID // replicas that durably hold all data below End, with that digest
	FenceResponses int
}

// ActionKind says what an Action does.
type ActionKind uint8

// Actions may run concurrently. The caller reports each result by calling exactly one of the
// methods listed.
const (
	ActionProbe ActionKind = iota + 1 // probe whether the broker is up and serves the segment -> Probed or Unreachable
	ActionDrain                       // best effort: stop the primary and finish its appends -> Drained
	ActionFence                       // fence durably and report the end -> Fenced, NotFenced or Unreachable
	// Copy batches from Holder up to End onto Broker (recovered) -> Extended or NotExtended.
	ActionExtend
	ActionSeal // record Outcome by compare-and-set -> Finish
	ActionWait // report why sealing is blocked, and back off -> Retry
	ActionStop // the primary is serving; sealing is canceled
	ActionMore // wait briefly for more replicas (see WaitForMore) -> More
)

// Action is a step for the caller to perform.
type Action struct {
	Kind    ActionKind
	Broker  storage.BrokerID
	Holder  storage.BrokerID
	Outcome Outcome // ActionExtend: what to reach; ActionSeal: what to record
	Blocked string  // ActionWait: human-readable reason
}

// phase is a step of the seal protocol.
type phase uint8

const (
	phaseAsk phase = iota
	phaseMore
	phaseDrain
	phaseFence
	phaseExtend
	phaseSeal
	phaseWait
	phaseOver
)

// Sealer runs the seal protocol, the only way to seal a segment. With n replicas and a write quorum
// of q, it probes and fences the replicas, picks the highest end among at least n-q+1 fence
// responses, replicates it to min(q, responses) replicas, and records it in the metadata.
// Concurrent or later runs do not depend on its state.
type Sealer struct {
	set    []storage.BrokerID // n = len(set)
	q      int                // the write quorum
	reason Reason

	phase         phase
	waiting       map[storage.BrokerID]bool
	answered      map[storage.BrokerID]bool
	responses     map[storage.BrokerID]FenceResponse
	failedSources map[storage.BrokerID]bool // could not supply their data; their responses are ignored
	holders       map[storage.BrokerID]bool
	outcome       Outcome
	faults        []string
	declaredLost  []storage.BrokerID // by an operator; each counts as an empty replica
	base          FenceResponse
	waitForMore   bool                      // see WaitForMore
	waited        bool                      // in this attempt
	overdue       bool                      // the grace period for fence responses has expired
	late          map[storage.BrokerID]bool // had not responded to the fence when the end was chosen
	rules         rules
}

// NewSealer returns a Sealer. set and q must come from the segment's metadata, never from the
// current policy (INV-D11).
func NewSealer(set []storage.BrokerID, q int, reason Reason) *Sealer {
	return &Sealer{set: set, q: q, reason: reason}
}

// sealQuorum returns the number of replicas that intersects every write quorum.
func (p *Sealer) sealQuorum() int {
	if p.rules.off(ruleSealQuorum) {
		return max(1, len(p.set)-p.q)
	}
	return len(p.set) - p.q + 1
}

// WaitForMore makes each attempt wait once (ActionMore) if enough replicas respond to seal but
// fewer than q. Replicas that return meanwhile make the sealed end more durable. Call it before
// Begin.
func (p *Sealer) WaitForMore() { p.waitForMore = true }

// DeclareLost treats replicas that an operator declared permanently lost as empty, and does not
// contact them. Data that only they held is lost. The outcome is the highest end among the others,
// or base if there are none. All others must respond, because an offline replica may hold
// acknowledged data. Call it before Begin.
func (p *Sealer) DeclareLost(lost []storage.BrokerID, base storage.Offset) {
	p.declaredLost, p.base = lost, FenceResponse{End: storage.EndBefore(base)}
}

// requiredResponses returns how many surviving replicas must respond.
func (p *Sealer) requiredResponses() int {
	if len(p.declaredLost) > 0 && !p.rules.off(ruleGoneNeedsRest) {
		return len(p.survivors())
	}
	return p.sealQuorum() - len(p.declaredLost)
}

// survivors returns the replicas that were not declared lost.
func (p *Sealer) survivors() []storage.BrokerID {
	return slices.DeleteFunc(slices.Clone(p.set), func(b storage.BrokerID) bool {
		return slices.Contains(p.declaredLost, b)
	})
}

// Begin starts an attempt and returns its first actions.
func (p *Sealer) Begin() []Action {
	p.phase, p.waited = phaseAsk, false
	p.answered, p.responses = map[storage.BrokerID]bool{}, map[storage.BrokerID]FenceResponse{}
	p.failedSources, p.holders = map[storage.BrokerID]bool{}, map[storage.BrokerID]bool{}
	p.faults = nil
	// Routine seals skip the probe, and assume that all replicas are reachable. chooseEnd still
	// requires a seal quorum of fence responses.
	if p.reason == ReasonSize || p.reason == ReasonAge || p.reason == ReasonFlush {
		for _, b := range p.set {
			p.answered[b] = true
		}
		return p.startDrain()
	}
	if len(p.survivors()) == 0 {
		return p.startFence()
	}
	return p.broadcast(ActionProbe, p.survivors())
}

func (p *Sealer) broadcast(k ActionKind, to []storage.BrokerID) []Action {
	p.waiting = map[storage.BrokerID]bool{}
	var out []Action
	for _, b := range to {
		p.waiting[b] = true
		out = append(out, Action{Kind: k, Broker: b})
	}
	return out
}

// Probed handles a probe response. serving is true if b is the segment's primary, has not
// restarted, and has a quorum.
func (p *Sealer) Probed(b storage.BrokerID, serving bool) []Action {
	if p.phase != phaseAsk || !p.waiting[b] {
		return nil
	}
	delete(p.waiting, b)
	p.answered[b] = true
	if serving && !p.reason.Planned() {
		p.phase = phaseOver // a response overrides the suspicion (INV-S7)
		return []Action{{Kind: ActionStop}}
	}
	return p.maybeFinishProbe()
}

func (p *Sealer) maybeFinishProbe() []Action {
	if len(p.waiting) > 0 {
		return nil
	}
	if len(p.answered) < p.requiredResponses() { // fence only if a seal quorum is reachable (INV-S6)
		return p.block(fmt.Sprintf("%d of %d replicas are reachable, %d are needed",
			len(p.answered), len(p.set), p.requiredResponses()))
	}
	if p.waitForMore && !p.waited && len(p.answered) < min(p.q, len(p.survivors())) {
		p.phase, p.waited = phaseMore, true
		return []Action{{Kind: ActionMore}}
	}
	return p.startDrain()
}

// More ends the wait for ActionMore. It probes the missing replicas once more before sealing
// continues.
func (p *Sealer) More() []Action {
	if p.phase != phaseMore {
		return nil
	}
	p.phase = phaseAsk
	return p.broadcast(ActionProbe,
		slices.DeleteFunc(p.survivors(), func(b storage.BrokerID) bool { return p.answered[b] }))
}

func (p *Sealer) startDrain() []Action {
	if !p.answered[p.set[0]] {
		return p.startFence()
	}
	p.phase = phaseDrain
	return p.broadcast(ActionDrain, p.set[:1])
}

// Drained continues after the primary has drained or timed out. Both are safe.
func (p *Sealer) Drained(b storage.BrokerID) []Action {
	if p.phase != phaseDrain || !p.waiting[b] {
		return nil
	}
	return p.startFence()
}

func (p *Sealer) startFence() []Action {
	p.phase = phaseFence
	p.overdue = false
	p.late = nil
	var to []storage.BrokerID
	for _, b := range p.set {
		if p.answered[b] {
			to = append(to, b)
		}
	}
	if len(to) == 0 { // all replicas were declared lost
		return p.chooseEnd()
	}
	return p.broadcast(ActionFence, to)
}

// Fenced handles the response of a durably fenced replica.
func (p *Sealer) Fenced(b storage.BrokerID, v FenceResponse) []Action {
	if p.phase == phaseExtend && p.late[b] {
		return p.addLateResponse(b, v)
	}
	if p.phase != phaseFence || !p.waiting[b] {
		return nil
	}
	delete(p.waiting, b)
	p.responses[b] = v
	if b == p.set[0] && p.rules.off(rulePassEnds) {
		p.responses, p.waiting = map[storage.BrokerID]FenceResponse{b: v}, nil
		p.outcome = Outcome{FenceResponse: v, Holder: b, FenceResponses: 1}
		p.holders = map[storage.BrokerID]bool{b: true}
		return p.maybeSeal()
	}
	return p.maybeChooseEnd()
}

// NotFenced handles a fence response from a damaged or failed replica, which does not count toward
// the quorum (INV-S17).
func (p *Sealer) NotFenced(b storage.BrokerID, cause error) []Action {
	if p.phase != phaseFence || !p.waiting[b] {
		return nil
	}
	delete(p.waiting, b)
	p.faults = append(p.faults, fmt.Sprintf("%s: %v", b, cause))
	if p.rules.off(ruleDamagedNoVote) {
		p.responses[b] = FenceResponse{}
	}
	return p.maybeChooseEnd()
}

// Unreachable handles a probe or fence request that got no response.
func (p *Sealer) Unreachable(b storage.BrokerID) []Action {
	if !p.waiting[b] {
		return nil
	}
	delete(p.waiting, b)
	p.faults = append(p.faults, fmt.Sprintf("%s is unreachable", b))
	switch p.phase {
	case phaseAsk:
		return p.maybeFinishProbe()
	case phaseFence:
		return p.maybeChooseEnd()
	}
	return nil
}

func (p *Sealer) maybeChooseEnd() []Action {
	if len(p.waiting) > 0 && !p.canSkipStragglers() {
		return nil
	}
	p.late = p.waiting
	return p.chooseEnd()
}

// addLateResponse handles a fence response that arrives after the end was chosen. The end does not
// change, but the replica can substitute for one that cannot be extended.
func (p *Sealer) addLateResponse(b storage.BrokerID, v FenceResponse) []Action {
	delete(p.late, b)
	p.responses[b] = v
	switch {
	case v.holds(p.outcome.FenceResponse):
		p.holders[b] = true
		return p.maybeSeal()
	case v.End < p.outcome.End:
		p.waiting[b] = true
		return []Action{{Kind: ActionExtend, Broker: b, Holder: p.outcome.Holder, Outcome: p.outcome}}
	}
	return nil // the replica is truncated when it is sealed locally
}

// Overdue ends the grace period for fence responses. Sealing then continues as soon as the
// responders can store the end as durably as the full set could. Late responses are still used. It
// may be called at any time.
func (p *Sealer) Overdue() []Action {
	if p.phase != phaseFence || p.overdue {
		return nil
	}
	p.overdue = true
	return p.maybeChooseEnd()
}

// canSkipStragglers reports whether the grace period is over and the responders both intersect
// every write quorum and can hold q replicas.
func (p *Sealer) canSkipStragglers() bool {
	return p.overdue && len(p.responses) >= max(p.requiredResponses(), min(p.q, len(p.survivors())))
}

// outranks reports whether v is a better choice for the end than other. A sealed replica wins even
// if it is shorter: see FenceResponse.Sealed.
func (v FenceResponse) outranks(other FenceResponse) bool {
	if v.Sealed != other.Sealed {
		return v.Sealed
	}
	return v.End > other.End
}

// holds reports whether the replica has all data below the chosen end. If that end comes from a
// sealed replica, a longer replica also counts, and is truncated when it is sealed locally.
func (v FenceResponse) holds(chosen FenceResponse) bool {
	return (v.End == chosen.End && v.Digest == chosen.Digest) || (chosen.Sealed && v.End > chosen.End)
}

// chooseEnd takes end, size and digest from a sealed replica, or else from the fence response with
// the highest end (INV-S3), and requests that shorter replicas be extended.
func (p *Sealer) chooseEnd() []Action {
	responses := 0
	p.outcome = Outcome{}
	for _, b := range p.set { // in set order, so that ties are deterministic
		v, ok := p.responses[b]
		if !ok || p.failedSources[b] {
			continue
		}
		if responses++; responses == 1 || v.outranks(p.outcome.FenceResponse) {
			p.outcome.FenceResponse, p.outcome.Holder = v, b
		}
	}
	p.outcome.FenceResponses = responses
	// Any seal quorum shares a replica with the write quorum of every acknowledged record, so the
	// highest end includes all of those records (INV-S1). It also leaves too few unfenced replicas
	// for another write quorum.
	if responses < p.requiredResponses() {
		return p.block(fmt.Sprintf("%d of %d replicas confirmed the fence, %d are needed %v",
			responses, len(p.set), p.requiredResponses(), p.faults))
	}
	if responses == 0 {
		// All replicas were declared lost, so the segment is sealed as empty.
		p.outcome.FenceResponse = p.base
	}
	// The chosen end can include records that only one replica has. They become readable with the
	// seal, so they are first copied to the shorter replicas (INV-S12).
	p.holders = map[storage.BrokerID]bool{}
	p.waiting = map[storage.BrokerID]bool{}
	p.phase = phaseExtend
	var out []Action
	for _, b := range p.set {
		v, ok := p.responses[b]
		switch {
		case !ok || p.failedSources[b]:
		case v.holds(p.outcome.FenceResponse):
			p.holders[b] = true
		case v.End < p.outcome.End:
			p.waiting[b] = true
			out = append(out, Action{Kind: ActionExtend, Broker: b, Holder: p.outcome.Holder, Outcome: p.outcome})
		}
	}
	// If enough replicas already hold the data, the seal does not wait for any copy.
	if done := p.maybeSeal(); done != nil {
		return done
	}
	return out
}

// Extended records that b durably holds all data below end, with the digest that it computed.
func (p *Sealer) Extended(b storage.BrokerID, end storage.End, digest storage.Digest) []Action {
	if p.phase != phaseExtend || !p.waiting[b] {
		return nil
	}
	delete(p.waiting, b)
	if end == p.outcome.End && digest == p.outcome.Digest {
		p.holders[b] = true
	} else {
		p.faults = append(p.faults, fmt.Sprintf("the data of %s below %d differs from that of %s",
			b, end, p.outcome.Holder))
	}
	return p.maybeSeal()
}

// NotExtended handles a failed copy from holder to b. If holderFailed, the holder could not supply
// valid batches, so its response is discarded and the end is chosen again. Results for a previous
// holder are ignored.
func (p *Sealer) NotExtended(b, holder storage.BrokerID, holderFailed bool) []Action {
	if p.phase != phaseExtend || !p.waiting[b] || holder != p.outcome.Holder {
		return nil
	}
	delete(p.waiting, b)
	p.faults = append(p.faults, fmt.Sprintf("%s could not be extended", b))
	if holderFailed {
		p.failedSources[p.outcome.Holder] = true
		return p.chooseEnd()
	}
	return p.maybeSeal()
}

// maybeSeal requests the seal command once min(q, fence responses) replicas hold all data below the
// chosen end (INV-S12). It blocks the attempt if no copy in progress could still achieve that.
func (p *Sealer) maybeSeal() []Action {
	if len(p.holders) >= min(p.q, p.outcome.FenceResponses) {
		p.phase = phaseSeal
		p.outcome.Holders = nil
		for _, b := range p.set {
			if p.holders[b] {
				p.outcome.Holders = append(p.outcome.Holders, b)
			}
		}
		return []Action{{Kind: ActionSeal, Outcome: p.outcome}}
	}
	if len(p.waiting) > 0 {
		return nil
	}
	return p.block(fmt.Sprintf("%d replicas hold all data below %d, %d are needed %v",
		len(p.holders), p.outcome.End, min(p.q, p.outcome.FenceResponses), p.faults))
}

func (p *Sealer) block(reason string) []Action {
	p.phase = phaseWait
	p.waiting = nil
	return []Action{{Kind: ActionWait, Blocked: reason}}
}

// Retry starts over after ActionWait, because earlier responses may be stale.
func (p *Sealer) Retry() []Action {
	if p.phase != phaseWait {
		return nil
	}
	return p.Begin()
}

// Finish ends the protocol after this or a concurrent seal was recorded.
func (p *Sealer) Finish() {
	p.phase = phaseOver
}
