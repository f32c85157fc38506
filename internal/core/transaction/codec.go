package transaction

import (
	"math"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/internal/core/frontier"
	"github.com/malachilog/malachi/internal/core/group"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/producers"
)

// ToProto returns the stored form. It omits the staging topic's UID.
func (r *Record) ToProto() *intrav1.TransactionRecord {
	out := &intrav1.TransactionRecord{
		Id:           r.ID,
		Stamp:        r.Stamp,
		Time:         int64(r.Time),
		Owner:        r.Owner,
		Native:       r.Native,
		Producer:     r.Producer,
		Epoch:        int32(r.Epoch),
		State:        uint32(r.State),
		Serial:       r.Serial,
		TimeoutMs:    r.TimeoutMS,
		Partition:    r.Partition,
		Bumps:        r.Bumps,
		Last:         uint32(r.Last),
		LastProducer: r.LastBy.Producer,
		LastEpoch:    int32(r.LastBy.Epoch),
		Sequence:     r.Sequence,
		Digest:       r.Digest,
		Began:        int64(r.Began),
		Timeline:     uint64(r.Span.Range.Timeline),
		RangeSeq:     r.Span.Range.Seq,
		Start:        uint64(r.Span.Start),
		End:          uint64(r.Span.End),
		Positions:    PositionsToProto(r.Positions),
		Doomed:       r.AbortOnly,
		Decided:      int64(r.Decided),
		Publisher:    uint64(r.Publisher),
		Cause:        r.Cause,
		Recovered:    r.Recovered,
	}
	for _, t := range r.Targets {
		out.Targets = append(out.Targets,
			&intrav1.TransactionTarget{TopicUid: t.Topic[:], TopicName: t.Name, Partitions: t.Partitions})
	}
	if r.Commit != (Commit{}) {
		out.Commit = r.Commit.ToProto()
	}
	return out
}

// RecordFromProto is the inverse of Record.ToProto. It reports false if p is malformed.
func RecordFromProto(p *intrav1.TransactionRecord, staging storage.TopicUID) (r Record, ok bool) {
	r = Record{
		ID: p.GetId(), Stamp: p.GetStamp(), Time: storage.Time(p.GetTime()), Owner: p.GetOwner(), Native: p.GetNative(),
		Identity: Identity{p.GetProducer(), int16(p.GetEpoch())}, State: State(p.GetState()), Serial: p.GetSerial(),
		TimeoutMS: p.GetTimeoutMs(), Partition: p.GetPartition(), Bumps: p.GetBumps(),
		Last: Outcome(p.GetLast()), LastBy: Identity{p.GetLastProducer(), int16(p.GetLastEpoch())},
		Sequence: p.GetSequence(), Digest: p.GetDigest(),
		Unfinished: Unfinished{
			Began: storage.Time(p.GetBegan()), AbortOnly: p.GetDoomed(), Commit: CommitFromProto(p.GetCommit()),
			Decided: storage.Time(p.GetDecided()), Publisher: storage.BrokerID(p.GetPublisher()),
			Cause: p.GetCause(), Recovered: p.GetRecovered(),
		},
	}
	if r.hasSpan() {
		id := storage.RangeID{Topic: staging, Timeline: storage.Timeline(p.GetTimeline()), Seq: p.GetRangeSeq()}
		r.Span = Span{id, storage.Offset(p.GetStart()), storage.Offset(p.GetEnd())}
	}
	r.Positions, ok = PositionsFromProto(p.GetPositions())
	for _, t := range p.GetTargets() {
		uid, valid := parseUID(t.GetTopicUid())
		r.Targets, ok = append(r.Targets, Target{uid, t.GetTopicName(), t.GetPartitions()}), ok && valid
	}
	isStateKnown := p.GetState() <= uint32(Committing)
	// The table uses the lane and the partition as array indexes.
	isLaneValid := r.Commit.Lane < producers.Lanes
	isPartitionValid := r.Partition >= 0 && r.Partition < KafkaPartitions
	areFieldsValid := r.Stamp != 0 && isStateKnown && isLaneValid && isPartitionValid
	return r, ok && areFieldsValid
}

func parseUID(b []byte) (uid storage.TopicUID, ok bool) {
	copy(uid[:], b)
	return uid, len(b) == len(uid)
}

// PositionsToProto returns the stored form.
func PositionsToProto(positions []Position) (out []*intrav1.TransactionPosition) {
	for _, p := range positions {
		stored := &intrav1.TransactionPosition{
			TopicUid:  p.Topic[:],
			TopicName: p.Name,
			Group:     p.Group,
			Offsets:   p.Offsets.ToProto(),
			Origin:    int64(p.Origin),
		}
		for _, at := range p.At {
			stored.At = append(stored.At, frontier.PositionToProto(at))
		}
		out = append(out, stored)
	}
	return out
}

// PositionsFromProto is the inverse of PositionsToProto. It reports false if one is malformed.
func PositionsFromProto(stored []*intrav1.TransactionPosition) (out []Position, _ bool) {
	for _, p := range stored {
		uid, ok := parseUID(p.GetTopicUid())
		position := Position{
			Topic: uid, Name: p.GetTopicName(), Group: p.GetGroup(), Offsets: group.OffsetsFromProto(p.GetOffsets()),
			Origin: storage.Time(p.GetOrigin()),
		}
		for _, cursor := range p.GetAt() {
			at, valid := frontier.PositionFromProto(cursor, uid)
			position.At, ok = append(position.At, at), ok && valid
		}
		if !ok {
			return nil, false
		}
		out = append(out, position)
	}
	return out, true
}

// ToProto returns the stored form.
func (c Commit) ToProto() *intrav1.TransactionCommit {
	return &intrav1.TransactionCommit{Generation: c.Generation, Lane: uint32(c.Lane), Number: c.Number}
}

// CommitFromProto is the inverse of Commit.ToProto.
func CommitFromProto(p *intrav1.TransactionCommit) Commit {
	return Commit{p.GetGeneration(), uint16(min(p.GetLane(), math.MaxUint16)), p.GetNumber()}
}
