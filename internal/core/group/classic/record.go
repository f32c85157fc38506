package classic

import (
	"slices"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/storage"
)

// Limits of a group.
const (
	MaxMembers   = 1000
	MaxProtocols = 16 // of one member
	// MaxBytes limits the members with their subscriptions and assignments.
	MaxBytes = 1_000_000
	// MaxName limits the name and the type of a protocol.
	MaxName      = 255
	MinSessionMS = 1_000
	MaxSessionMS = 1_800_000
	// MaxRebalanceMS replaces a longer rebalance timeout. Some clients send the largest integer.
	MaxRebalanceMS = 86_400_000
	MaxInstance    = 249 // bytes of the identity of a static member
)

// recoveryLeap exceeds the rebalances that a cluster recovery is assumed to lose.
const recoveryLeap = 1 << 20

// Protocol is an assignment strategy that a member supports, with its opaque subscription.
type Protocol struct{ Name, Metadata string }

// Member is one client in a group.
type Member struct {
	ID string
	// Instance is the identity of a static member, or "".
	Instance               string
	ClientID, Host         string
	SessionMS, RebalanceMS int32
	Protocols              []Protocol // by preference
	Assignment             string     // opaque
}

// FindMetadata returns the member's subscription for a protocol, if it supports that.
func (m *Member) FindMetadata(protocol string) (string, bool) {
	if i := slices.IndexFunc(m.Protocols, func(p Protocol) bool { return p.Name == protocol }); i >= 0 {
		return m.Protocols[i].Metadata, true
	}
	return "", false
}

// Size is an upper bound of the member's encoded bytes. A limit of the metadata depends on it, so a
// change needs a new feature level.
func (m *Member) Size() int {
	n := 48 + len(m.ID) + len(m.Instance) + len(m.ClientID) + len(m.Host) + len(m.Assignment)
	for _, p := range m.Protocols {
		n += 12 + len(p.Name) + len(p.Metadata)
	}
	return n
}

// Record is the membership of a group in a generation. Its slices are immutable. The zero value
// stands for a group that is not stored.
type Record struct {
	// Stamp identifies this version. It is random, so that it does not repeat after a deletion.
	Stamp uint64
	// Time is when it was stored.
	Time                   storage.Time
	Generation             int32
	ProtocolType, Protocol string
	Members                []Member // the first one is the leader
	// Unassigned means that the members have joined, but their leader has not synced.
	Unassigned bool
}

// AfterRecovery returns r as a cluster recovery leaves it, which may have lost later generations.
func (r Record) AfterRecovery() Record {
	return Record{
		Stamp:        r.Stamp,
		Time:         r.Time,
		Generation:   advance(r.Generation, recoveryLeap),
		ProtocolType: r.ProtocolType,
	}
}

// CheckTransaction returns nil if a member may commit offsets in a transaction, in any state of the
// group. As in Kafka, a caller that names no member and no generation may. Errors: ErrFenced,
// ErrUnknownMember, ErrGeneration.
func (r Record) CheckTransaction(c Caller) error {
	if c.ID == "" && c.Instance == "" && c.Generation < 0 {
		return nil
	}
	i := slices.IndexFunc(r.Members, func(m Member) bool {
		return (m.Instance == c.Instance && c.Instance != "") || (m.ID == c.ID && c.Instance == "")
	})
	switch {
	case i < 0:
		return ErrUnknownMember
	case r.Members[i].ID != c.ID:
		return ErrFenced
	case r.Generation != c.Generation:
		return ErrGeneration
	}
	return nil
}

// advance keeps a generation positive if it overflows.
func advance(generation, by int32) int32 { return max(generation+by, 1) }

// ToProto returns nil for a record that is not stored.
func (r Record) ToProto() *intrav1.KafkaGroupRecord {
	if r.Stamp == 0 {
		return nil
	}
	out := &intrav1.KafkaGroupRecord{
		Stamp: r.Stamp, Time: int64(r.Time), Generation: r.Generation,
		ProtocolType: []byte(r.ProtocolType), Protocol: []byte(r.Protocol), Unassigned: r.Unassigned,
	}
	for _, m := range r.Members {
		stored := &intrav1.KafkaMember{
			Id: []byte(m.ID), Instance: []byte(m.Instance), ClientId: []byte(m.ClientID), Host: []byte(m.Host),
			SessionMs: m.SessionMS, RebalanceMs: m.RebalanceMS, Assignment: []byte(m.Assignment),
		}
		for _, p := range m.Protocols {
			stored.Protocols = append(stored.Protocols,
				&intrav1.KafkaProtocol{Name: []byte(p.Name), Metadata: []byte(p.Metadata)})
		}
		out.Members = append(out.Members, stored)
	}
	return out
}

// RecordFromProto is the inverse of Record.ToProto.
func RecordFromProto(in *intrav1.KafkaGroupRecord) Record {
	r := Record{
		Stamp: in.GetStamp(), Time: storage.Time(in.GetTime()), Generation: in.GetGeneration(),
		ProtocolType: string(in.GetProtocolType()), Protocol: string(in.GetProtocol()), Unassigned: in.GetUnassigned(),
	}
	for _, stored := range in.GetMembers() {
		m := Member{
			ID: string(stored.GetId()), Instance: string(stored.GetInstance()), ClientID: string(stored.GetClientId()),
			Host: string(stored.GetHost()), SessionMS: stored.GetSessionMs(), RebalanceMS: stored.GetRebalanceMs(),
			Assignment: string(stored.GetAssignment()),
		}
		for _, p := range stored.GetProtocols() {
			m.Protocols = append(m.Protocols, Protocol{string(p.GetName()), string(p.GetMetadata())})
		}
		r.Members = append(r.Members, m)
	}
	return r
}
