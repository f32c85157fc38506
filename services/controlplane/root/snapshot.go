package root

import (
	"fmt"
	"io"

	"google.golang.org/protobuf/proto"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
)

// maxSnapshot limits what Restore reads to several times the largest possible state.
const maxSnapshot = 256 << 20

// Snapshot is a state captured for serialization.
type Snapshot struct {
	st      *State
	applied storage.Level
}

// Snapshot captures the current state in constant time.
func (m *Machine) Snapshot() *Snapshot { return &Snapshot{m.st, m.applied} }

// Write serializes the snapshot deterministically.
func (s *Snapshot) Write(w io.Writer) error {
	p := &intrav1.RootSnapshot{Level: uint32(max(s.applied, s.st.Level)), ClusterLevel: uint32(s.st.Level),
		RingVersion: s.st.Ring.Version, TieringPaused: s.st.TieringPaused, TieringVersion: s.st.TieringVersion}
	if s.st.Bootstrapped() {
		p.ClusterId, p.FoundNonce = s.st.Cluster[:], s.st.BootstrapNonce[:]
	}
	for _, v := range s.st.Ring.Vnodes {
		r := &intrav1.VnodeRecord{Id: v.ID, Confirmed: v.Confirmed, Split: splitToProto(v.Split)}
		for _, a := range v.Arcs {
			r.Arcs = append(r.Arcs, &intrav1.HashArc{First: a.First, Last: a.Last})
		}
		for _, b := range v.Members {
			r.Members = append(r.Members, uint64(b))
		}
		p.Vnodes = append(p.Vnodes, r)
	}
	p.Access = s.st.Access.Record()
	p.RestoredAccessVersion = s.st.RestoredAccessVersion
	for _, k := range s.st.SealingKeys {
		p.SealingKeys = append(p.SealingKeys, sealingKeyToProto(k))
	}
	p.BootstrapLevel, p.BuiltInFactor = uint32(s.st.bootstrapLevel), uint32(s.st.builtInFactor)
	p.RawBytesTime = int64(s.st.rawBytesTime)
	p.LastSplitVnode = s.st.Ring.lastSplit
	for _, n := range s.st.Ring.canceled {
		p.CanceledSplits = append(p.CanceledSplits, n[:])
	}
	for _, b := range s.st.Brokers {
		p.Brokers = append(p.Brokers, &intrav1.BrokerRecord{
			Id: uint64(b.ID), Boot: uint64(b.Boot), JournalGroup: b.JournalGroup,
			Nonce: nonceToProto(b.Nonce, b.Boot != 0), Addresses: addressesToProto(b.Addresses),
			AdvertisedLevel: uint32(b.AdvertisedLevel),
			State:           intrav1.BrokerState(b.State), StateVersion: b.StateVersion,
			StateNonce: nonceToProto(b.stateNonce, false),
			Attributes: attributesToProto(b.Attributes), AdmitNonce: nonceToProto(b.admitNonce, false),
			AdmitTime:    int64(b.AdmitTime),
			RegisterTime: int64(b.RegisterTime), Generation: b.Generation, ReadyBoot: uint64(b.ReadyBoot),
		})
	}
	p.Removed, p.GivenUp = idsToProto(s.st.Removed), idsToProto(s.st.GivenUp)
	for _, b := range s.st.Buckets {
		p.Buckets = append(p.Buckets, &intrav1.BucketRecord{
			Url: b.URL, Claim: claimToProto(b.Claim), MovedTo: b.MovedTo, SameAs: b.SameAs, Moves: b.Moves,
		})
	}
	if s.st.PolicyVersion > 1 || s.st.Policy.ReplicationFactor > 1 {
		p.PolicyVersion = s.st.PolicyVersion
		for _, pol := range s.st.Policies {
			p.Policies = append(p.Policies, &intrav1.PolicyRecord{Name: pol.Name, Version: pol.Version,
				Settings: policyUpdateToProto(&UpdatePolicy{Change: pol.Settings}), Held: pol.Held()})
		}
		for _, n := range s.st.policyNonces {
			p.PolicyNonces = append(p.PolicyNonces, n[:])
		}
	}
	out, err := deterministic.Marshal(p)
	if err == nil {
		_, err = w.Write(out)
	}
	if err != nil {
		return fmt.Errorf("write root snapshot: %w", err)
	}
	return nil
}

// Restore loads a snapshot. On error the state is unchanged and the machine stops. It returns
// storage.ErrNewerFormat, storage.ErrCorrupt or the reader's error.
func (m *Machine) Restore(in io.Reader) error {
	if m.stopped != nil {
		return m.stopped
	}
	st, applied, err := readSnapshot(in, m.understood)
	if err != nil {
		m.stopped = fmt.Errorf("restore root snapshot: %w", err)
		return m.stopped
	}
	m.st, m.applied = st, applied
	return nil
}

func readSnapshot(in io.Reader, understood storage.Level) (*State, storage.Level, error) {
	b, err := io.ReadAll(io.LimitReader(in, maxSnapshot+1))
	if err != nil {
		return nil, 0, err
	}
	var p intrav1.RootSnapshot
	if len(b) > maxSnapshot {
		return nil, 0, fmt.Errorf("more than %d bytes: %w", maxSnapshot, storage.ErrCorrupt)
	}
	if err := proto.Unmarshal(b, &p); err != nil {
		return nil, 0, fmt.Errorf("%w: %w", storage.ErrCorrupt, err)
	}
	// A replica that loaded a newer snapshot without understanding it would diverge (INV-M10).
	level := storage.Level(p.Level)
	if level > understood {
		return nil, 0, fmt.Errorf("requires feature level %d, but this version supports %d: %w",
			level, understood, storage.ErrNewerFormat)
	}
	// At a supported level every field is known. An unknown field would be lost silently with the
	// next snapshot, so it counts as corruption.
	d := decoder{bad: len(p.ProtoReflect().GetUnknown()) > 0 || level == 0 || p.ClusterLevel > p.Level}
	st := &State{
		Level:          storage.Level(p.ClusterLevel),
		Ring:           Ring{Version: p.RingVersion, lastSplit: p.LastSplitVnode},
		TieringPaused:  p.TieringPaused,
		TieringVersion: p.TieringVersion,
		bootstrapLevel: storage.Level(p.BootstrapLevel),
		builtInFactor:  int(p.BuiltInFactor),
		rawBytesTime:   storage.Time(p.RawBytesTime),
	}
	if len(p.ClusterId) == 16 && len(p.FoundNonce) == 16 {
		st.Cluster, st.BootstrapNonce = storage.ClusterID(p.ClusterId), metadata.Nonce(p.FoundNonce)
	} else if len(p.ClusterId) != 0 {
		d.bad = true
	}
	for _, v := range p.Vnodes {
		r := Vnode{ID: v.Id, Confirmed: v.Confirmed, Split: d.decodeSplit(v, st.Ring)}
		for _, a := range v.Arcs {
			r.Arcs = append(r.Arcs, metadata.Arc{First: a.First, Last: a.Last})
		}
		for _, b := range v.Members {
			r.Members = append(r.Members, storage.BrokerID(b))
		}
		st.Ring.Vnodes = append(st.Ring.Vnodes, r)
	}
	for _, n := range p.CanceledSplits {
		st.Ring.canceled = append(st.Ring.canceled, metadata.Nonce(d.id(n)))
	}
	for i, b := range p.Brokers {
		if i > 0 && p.Brokers[i-1].Id >= b.Id {
			d.bad = true
			break
		}
		st.Brokers = append(st.Brokers, d.decodeBroker(b))
	}
	st.Removed, st.GivenUp = d.ids(p.Removed), d.ids(p.GivenUp)
	st.Buckets = d.decodeBuckets(p.Buckets)
	if st.Access, err = access.StateOf(p.Access); err != nil {
		return nil, 0, err
	}
	st.RestoredAccessVersion = p.RestoredAccessVersion
	for _, k := range p.SealingKeys {
		st.SealingKeys = append(st.SealingKeys, d.decodeSetSealingKey(k).SealingKey)
	}
	d.bad = d.bad || !st.allowsCountsOf(&p) || st.builtInFactor > st.rules().foundingFactor
	switch {
	case p.PolicyVersion != 0:
		st = d.decodePolicies(&p, st)
	case st.Bootstrapped():
		st = st.withInitialPolicy(1)
	}
	if d.bad {
		return nil, 0, fmt.Errorf("malformed: %w", storage.ErrCorrupt)
	}
	return st, level, nil
}

// allowsCountsOf reports whether the lists of a snapshot are within their limits. Each list may
// have grown under the rules of a different feature level, so each is checked separately.
func (s *State) allowsCountsOf(p *intrav1.RootSnapshot) bool {
	return s.everAllowed(func(l storage.Level) bool { return len(p.Vnodes) <= rulesOf(l).maxVnodes }) &&
		s.everAllowed(func(l storage.Level) bool { return len(p.Brokers) <= rulesOf(l).maxBrokers }) &&
		s.everAllowed(func(l storage.Level) bool { return len(p.Removed) <= rulesOf(l).maxRemoved }) &&
		s.everAllowed(func(l storage.Level) bool { return len(p.Buckets) <= rulesOf(l).maxBuckets })
}
