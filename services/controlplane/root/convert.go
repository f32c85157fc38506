package root

import (
	"cmp"
	"slices"
	"strings"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering"
	"github.com/malachilog/malachi/tiering/policy/retainrules"
)

func addressesToProto(m map[string]string) []*intrav1.Address {
	out := make([]*intrav1.Address, 0, len(m))
	for k, v := range m {
		out = append(out, &intrav1.Address{Name: k, Address: v})
	}
	slices.SortFunc(out, func(a, b *intrav1.Address) int { return strings.Compare(a.Name, b.Name) })
	return out
}

func attributesToProto(m map[string]string) []*intrav1.Label {
	out := make([]*intrav1.Label, 0, len(m))
	for k, v := range m {
		out = append(out, &intrav1.Label{Key: k, Value: v})
	}
	slices.SortFunc(out, func(a, b *intrav1.Label) int { return strings.Compare(a.Key, b.Key) })
	return out
}

// nonceToProto omits a zero nonce.
func nonceToProto(n metadata.Nonce, always bool) []byte {
	if n.IsZero() && !always {
		return nil
	}
	return n[:]
}

// enumToProto returns 0 for an unset value.
func enumToProto[T Acks | Placement](v *T) int32 {
	if v == nil {
		return 0
	}
	return int32(*v)
}

func boundToProto[T ~int64 | ~uint64](l *tiering.Limit[T]) *intrav1.PolicyBound {
	if l == nil {
		return nil
	}
	if !l.On {
		return &intrav1.PolicyBound{Off: true}
	}
	return &intrav1.PolicyBound{Value: uint64(l.Value)}
}

func boundFromProto[T ~int64 | ~uint64](b *intrav1.PolicyBound) *tiering.Limit[T] {
	if b == nil {
		return nil
	}
	if b.Off {
		return &tiering.Limit[T]{}
	}
	l := tiering.Max(T(b.Value))
	return &l
}

// optionalUint32 clamps out-of-range values, which validation then rejects.
func optionalUint32(n *int) *uint32 {
	if n == nil {
		return nil
	}
	u := uint32(max(0, min(*n, 1<<31-1)))
	if *n < 0 {
		u = 1<<31 - 1
	}
	return &u
}

// decoder converts protobuf messages and records whether any field was malformed.
type decoder struct{ bad bool }

func (d *decoder) id(b []byte) [16]byte {
	if len(b) != 16 {
		d.bad = true
		return [16]byte{}
	}
	return [16]byte(b)
}

func idsToProto(ids []storage.BrokerID) (out []uint64) {
	for _, id := range ids {
		out = append(out, uint64(id))
	}
	return out
}

// ids reads sorted broker ids.
func (d *decoder) ids(in []uint64) (out []storage.BrokerID) {
	for i, id := range in {
		d.bad = d.bad || (i > 0 && in[i-1] >= id)
		out = append(out, storage.BrokerID(id))
	}
	return out
}

func (d *decoder) optionalNonce(b []byte) metadata.Nonce {
	if len(b) == 0 {
		return metadata.Nonce{}
	}
	return metadata.Nonce(d.id(b))
}

func (d *decoder) brokerState(s intrav1.BrokerState) BrokerState {
	if s < 0 || s > intrav1.BrokerState(BrokerDecommissioning) {
		d.bad = true
		return BrokerActive
	}
	return BrokerState(s)
}

func (d *decoder) addresses(as []*intrav1.Address) map[string]string {
	if len(as) == 0 {
		return nil
	}
	out := make(map[string]string, min(len(as), MaxAddresses))
	for i, a := range as {
		if i > 0 && as[i-1].GetName() >= a.GetName() {
			d.bad = true
		}
		out[a.GetName()] = a.GetAddress()
	}
	return out
}

func (d *decoder) attributes(as []*intrav1.Label) map[string]string {
	if len(as) == 0 {
		return nil
	}
	out := make(map[string]string, min(len(as), MaxAttributes))
	for i, a := range as {
		if i > 0 && as[i-1].GetKey() >= a.GetKey() {
			d.bad = true
		}
		out[a.GetKey()] = a.GetValue()
	}
	return out
}

func (d *decoder) decodeBroker(b *intrav1.BrokerRecord) Broker {
	out := Broker{
		ID:              storage.BrokerID(b.Id),
		Boot:            storage.Boot(b.Boot),
		JournalGroup:    b.JournalGroup,
		Addresses:       d.addresses(b.Addresses),
		Attributes:      d.attributes(b.Attributes),
		AdvertisedLevel: storage.Level(b.AdvertisedLevel),
		State:           d.brokerState(b.State),
		StateVersion:    b.StateVersion,
		AdmitTime:       storage.Time(b.AdmitTime),
		RegisterTime:    storage.Time(b.RegisterTime),
		Generation:      b.Generation,
		ReadyBoot:       storage.Boot(b.ReadyBoot),
		stateNonce:      d.optionalNonce(b.StateNonce),
		admitNonce:      d.optionalNonce(b.AdmitNonce),
	}
	if b.Boot != 0 || len(b.Nonce) > 0 {
		out.Nonce = metadata.Nonce(d.id(b.Nonce))
	}
	if b.Generation > MaxSkippedGeneration {
		d.bad = true
	}
	return out
}

// decodePolicies loads a snapshot's policies into a state.
func (d *decoder) decodePolicies(p *intrav1.RootSnapshot, st *State) *State {
	var all []NamedPolicy
	for i, r := range p.Policies {
		isOutOfOrder := i > 0 && p.Policies[i-1].GetName() >= r.GetName()
		if isOutOfOrder || r.GetSettings() == nil || r.Version == 0 || r.Version > p.PolicyVersion {
			d.bad = true
			return st
		}
		all = append(all, NamedPolicy{
			Name: r.Name, Settings: d.decodeUpdatePolicy(r.Settings).Change, Policy: Policy{Version: r.Version},
		})
		all[i].SetHeld(r.Held)
	}
	next := st.withPolicies(all, p.PolicyVersion)
	for _, n := range p.PolicyNonces {
		next.policyNonces = append(next.policyNonces, metadata.Nonce(d.id(n)))
	}
	_, hasDefault := next.policyIndex(DefaultPolicy)
	d.bad = d.bad || !hasDefault ||
		!st.everAllowed(func(l storage.Level) bool { return len(all) <= rulesOf(l).maxPolicies }) ||
		!st.everAllowed(func(l storage.Level) bool { return len(next.policyNonces) <= rulesOf(l).rememberedChanges })
	for _, p := range all {
		hasValidSettings := func(l storage.Level) bool { return len(rulesOf(l).validateNamedPolicy(p)) == 0 }
		hasValidName := func(l storage.Level) bool { return metadata.ValidPolicyNameAt(l, p.Name) == nil }
		d.bad = d.bad || !st.everAllowed(hasValidSettings) || !st.everAllowed(hasValidName)
	}
	return next
}

// Held returns the policy's unconfirmed changes in their stored form.
func (p NamedPolicy) Held() (out []*intrav1.HeldChange) {
	for _, h := range p.held {
		out = append(out, &intrav1.HeldChange{
			Version: h.version, EndTime: int64(h.end), KeepsAll: h.keepsAll, HoldsAll: h.holdsAll,
			Undo: policyUpdateToProto(&UpdatePolicy{Change: h.former, Unset: h.unset}),
		})
	}
	for limit, changes := range p.limits {
		for _, c := range changes {
			out = append(out, &intrav1.HeldChange{Version: c.version, LimitChange: &intrav1.LimitChange{
				IsSize: limit == retainrules.BySize, Confirmed: c.confirmed, Former: c.former, Compacts: c.compacts,
			}})
		}
	}
	return out
}

// SetHeld reverses Held, in a policy that is not published. A malformed change keeps all records.
func (p *NamedPolicy) SetHeld(records []*intrav1.HeldChange) {
	p.held, p.limits = nil, limitHistory{}
	for _, r := range records {
		if c := r.LimitChange; c != nil {
			limit := retainrules.ByAge
			if c.IsSize {
				limit = retainrules.BySize
			}
			p.limits[limit] = append(p.limits[limit], limitChange{r.Version, c.Confirmed, c.Former, c.Compacts})
			continue
		}
		var d decoder
		undo := d.decodeUpdatePolicy(cmp.Or(r.Undo, &intrav1.UpdatePolicy{}))
		p.held = append(p.held, heldChange{
			version: max(r.Version, 1), end: storage.Time(r.EndTime), former: undo.Change, unset: undo.Unset,
			keepsAll: r.KeepsAll || d.bad || r.Undo == nil, holdsAll: r.HoldsAll,
		})
	}
}

// enumFromProto returns nil for 0, which means unset.
func enumFromProto[T Acks | Placement](d *decoder, n int32, last T) *T {
	if n < 0 || n > int32(last) {
		d.bad = true
		return nil
	}
	if n == 0 {
		return nil
	}
	return new(T(n))
}

func optionalInt(u *uint32) *int {
	if u == nil {
		return nil
	}
	n := int(*u)
	return &n
}
