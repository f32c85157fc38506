package partition

import intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"

// MaxSourceID limits the bytes of a source's cluster ID, and of its topic ID.
const MaxSourceID = 255

// MirrorState is the stage of a mirror's life. It only ever rises. The values are stored.
type MirrorState uint32

const (
	// Copying means that the topic accepts the source's records, and no others.
	Copying MirrorState = iota + 1
	// Interrupted means that the topic accepts no records, because its offsets have jumped.
	Interrupted
	// Promoted means that the topic is an ordinary one.
	Promoted
)

// Mirror says which topic a mirror copies. It is zero unless the topic was created as a mirror.
type Mirror struct {
	State MirrorState
	// Cluster and TopicID are the source's. Kafka has no topic IDs before version 2.8.
	Cluster, TopicID string
}

// IsReadOnly reports whether the topic refuses writes. A topic never becomes a mirror, and a
// promotion is final, so only the result true can be outdated.
func (m Mirror) IsReadOnly() bool { return m.State == Copying || m.State == Interrupted }

// Interrupt returns m after its offsets have jumped.
func (m Mirror) Interrupt() Mirror {
	if m.State == Copying {
		m.State = Interrupted
	}
	return m
}

// IsValid reports whether m is zero, or has a known state and a source.
func (m Mirror) IsValid() bool {
	hasSource := m.Cluster != "" && max(len(m.Cluster), len(m.TopicID)) <= MaxSourceID
	return m == Mirror{} || (hasSource && m.State >= Copying && m.State <= Promoted)
}

// ToProto returns nil for the zero value.
func (m Mirror) ToProto() *intrav1.MirrorRecord {
	if m == (Mirror{}) {
		return nil
	}
	return &intrav1.MirrorRecord{State: uint32(m.State), Cluster: m.Cluster, TopicId: m.TopicID}
}

// MirrorFromProto is the inverse of Mirror.ToProto.
func MirrorFromProto(p *intrav1.MirrorRecord) Mirror {
	return Mirror{State: MirrorState(p.GetState()), Cluster: p.GetCluster(), TopicID: p.GetTopicId()}
}
