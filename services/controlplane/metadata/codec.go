package metadata

import (
	"fmt"
	"math"

	"google.golang.org/protobuf/proto"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/compaction"
	"github.com/malachilog/malachi/tiering/policy/topicconfig"
)

var deterministic = proto.MarshalOptions{Deterministic: true}

// Encode serializes a command as a log entry. It returns storage.ErrTooLarge above MaxCommandBytes.
func Encode(cmd Command) ([]byte, error) {
	p := &intrav1.MetadataCommand{Level: uint32(LevelOf(cmd))}
	cmd.encodeTo(p)
	b, err := deterministic.Marshal(p)
	if err != nil {
		return nil, fmt.Errorf("encode %T: %w: %w", cmd, storage.ErrInvalid, err)
	}
	limit := MaxCommandBytes
	if c, ok := cmd.(largeCommand); ok {
		limit = c.maxBytes()
	}
	if len(b) > limit {
		return nil, fmt.Errorf("encode %T: %d bytes, at most %d: %w", cmd, len(b), limit, storage.ErrTooLarge)
	}
	return b, nil
}

// decode parses a log entry. It returns storage.ErrNewerFormat for an unsupported level or command,
// and storage.ErrCorrupt for unparsable bytes. A known command with malformed IDs decodes to nil,
// which every replica rejects identically.
func decode(entry []byte, understood storage.Level, st *state) (Command, storage.Level, error) {
	var p intrav1.MetadataCommand
	if err := proto.Unmarshal(entry, &p); err != nil {
		return nil, 0, fmt.Errorf("decode metadata command: %w: %w", storage.ErrCorrupt, err)
	}
	level := storage.Level(p.Level)
	if level > understood {
		return nil, level, fmt.Errorf("metadata command requires feature level %d, but this version supports %d: %w",
			level, understood,
			storage.ErrNewerFormat)
	}
	d := decoder{interner: st.interner, allowed: allowedAt(st.level)}
	cmd := d.decodeBody(&p, st)
	if cmd == nil {
		return nil, level, fmt.Errorf("unknown metadata command at feature level %d: %w", level, storage.ErrNewerFormat)
	}
	if d.bad {
		return nil, level, nil
	}
	return cmd, level, nil
}

// decodeBody returns the command of a log entry, or nil if this version does not know it. A test
// checks that it has a case for every body in the protobuf definition.
func (d *decoder) decodeBody(p *intrav1.MetadataCommand, st *state) Command {
	switch b := p.Body.(type) {
	case *intrav1.MetadataCommand_InitVnode:
		return d.decodeInitVnode(b.InitVnode)
	case *intrav1.MetadataCommand_GiveArc:
		return d.decodeGiveArc(b.GiveArc)
	case *intrav1.MetadataCommand_TakeArc:
		return d.decodeTakeArc(b.TakeArc)
	case *intrav1.MetadataCommand_DropArc:
		return d.decodeDropArc(b.DropArc)
	case *intrav1.MetadataCommand_CreateTopic:
		return d.decodeCreateTopic(b.CreateTopic)
	case *intrav1.MetadataCommand_UpdateTopic:
		return d.decodeUpdateTopic(b.UpdateTopic)
	case *intrav1.MetadataCommand_DeleteTopic:
		return d.decodeDeleteTopic(b.DeleteTopic)
	case *intrav1.MetadataCommand_ForgetTopic:
		return d.decodeForgetTopic(b.ForgetTopic)
	case *intrav1.MetadataCommand_OpenSegment:
		return d.decodeOpenSegment(b.OpenSegment)
	case *intrav1.MetadataCommand_SealSegment:
		return d.decodeSealSegment(b.SealSegment)
	case *intrav1.MetadataCommand_UpdateReplicas:
		return d.decodeUpdateReplicas(b.UpdateReplicas)
	case *intrav1.MetadataCommand_ResolveSegment:
		return d.decodeResolveSegment(b.ResolveSegment)
	case *intrav1.MetadataCommand_RaiseAttempt:
		return d.decodeRaiseAttempt(b.RaiseAttempt)
	case *intrav1.MetadataCommand_MarkTiered:
		return d.decodeMarkTiered(b.MarkTiered)
	case *intrav1.MetadataCommand_ForgetObject:
		return d.decodeForgetObject(b.ForgetObject)
	case *intrav1.MetadataCommand_DropLocal:
		return d.decodeDropLocal(b.DropLocal)
	case *intrav1.MetadataCommand_AdvanceStart:
		return d.decodeAdvanceStart(b.AdvanceStart)
	case *intrav1.MetadataCommand_ForgetSegments:
		return d.decodeForgetSegments(b.ForgetSegments)
	case *intrav1.MetadataCommand_ImportTopic:
		return d.decodeImportTopic(b.ImportTopic)
	case *intrav1.MetadataCommand_ImportSegments:
		return d.decodeImportSegments(b.ImportSegments)
	case *intrav1.MetadataCommand_FinishImport:
		return d.decodeFinishImport(b.FinishImport)
	case *intrav1.MetadataCommand_CorrectTimes:
		return d.decodeCorrectTimes(b.CorrectTimes)
	case *intrav1.MetadataCommand_AdoptLevel:
		return d.decodeAdoptLevel(p)
	case *intrav1.MetadataCommand_ReplaceRanges:
		return d.decodeReplaceRanges(b.ReplaceRanges)
	case *intrav1.MetadataCommand_ChangeGroups:
		return d.decodeChangeGroups(b.ChangeGroups)
	case *intrav1.MetadataCommand_ExpireGroups:
		return d.decodeExpireGroups(b.ExpireGroups)
	case *intrav1.MetadataCommand_Fold:
		return d.decodeFold(b.Fold)
	case *intrav1.MetadataCommand_Unfold:
		return d.decodeUnfold(b.Unfold)
	case *intrav1.MetadataCommand_SetKeyRuns:
		return d.decodeSetKeyRuns(b.SetKeyRuns)
	case *intrav1.MetadataCommand_Compact:
		return d.decodeCompact(b.Compact)
	case *intrav1.MetadataCommand_PutKafkaGroup:
		return d.decodePutKafkaGroup(b.PutKafkaGroup)
	case *intrav1.MetadataCommand_PutTransaction:
		return d.decodePutTransaction(b.PutTransaction, st)
	case *intrav1.MetadataCommand_ExpireTransactions:
		return d.decodeExpireTransactions(b.ExpireTransactions)
	case *intrav1.MetadataCommand_StorePositions:
		return d.decodeStorePositions(b.StorePositions)
	case *intrav1.MetadataCommand_EditSchemas:
		return d.decodeEditSchemas(b.EditSchemas)
	case *intrav1.MetadataCommand_TrimRange:
		return d.decodeTrimRange(b.TrimRange)
	case *intrav1.MetadataCommand_AddTimeMarks:
		return d.decodeAddTimeMarks(b.AddTimeMarks)
	case *intrav1.MetadataCommand_PromoteMirror:
		return d.decodePromoteMirror(b.PromoteMirror)
	case *intrav1.MetadataCommand_EndDrain:
		return d.decodeEndDrain(b.EndDrain)
	case *intrav1.MetadataCommand_TearTopic:
		return d.decodeTearTopic(b.TearTopic)
	case *intrav1.MetadataCommand_PurgeTopic:
		return d.decodePurgeTopic(b.PurgeTopic)
	case *intrav1.MetadataCommand_AddMisfits:
		return d.decodeAddMisfits(b.AddMisfits)
	case *intrav1.MetadataCommand_SetMinRanges:
		return d.decodeSetMinRanges(b.SetMinRanges)
	case *intrav1.MetadataCommand_EndAdoption:
		return d.decodeEndAdoption(b.EndAdoption)
	}
	return nil
}

// decoder converts protobuf messages and records whether any field was malformed.
type decoder struct {
	bad      bool
	interner *interner // of the target state, or nil
	allowed  ruleSets
}

func (d *decoder) id(b []byte) [16]byte {
	if len(b) != 16 {
		d.bad = true
		return [16]byte{}
	}
	return [16]byte(b)
}

func (d *decoder) optionalUID(b []byte) storage.TopicUID {
	if len(b) == 0 {
		return storage.TopicUID{}
	}
	return storage.TopicUID(d.id(b))
}

func (d *decoder) rangeID(k *intrav1.RangeKey) storage.RangeID {
	if k == nil {
		d.bad = true
		return storage.RangeID{}
	}
	return storage.RangeID{Topic: storage.TopicUID(d.id(k.Topic)), Timeline: storage.Timeline(k.Timeline), Seq: k.Seq}
}

func (d *decoder) checkSettings(s topicconfig.Settings, ok bool) topicconfig.Settings {
	d.bad = d.bad || !ok
	return s
}

func (d *decoder) segmentID(k *intrav1.SegmentKey) storage.SegmentID {
	return storage.SegmentID{Range: d.rangeID(k.GetRange()), Seq: k.GetSeq()}
}

// encode serializes a Raft result.
func (r Result) encode() []byte {
	p := &intrav1.MetadataResult{Outcome: intrav1.Outcome(r.Outcome), Already: r.Already,
		Uid: optionalUID(r.UID), MetaVersion: r.MetaVersion, Segment: segmentToProto(r.Segment),
		Next:   segmentToProto(r.Next),
		Detail: r.Detail, RingVersion: r.RingVersion}
	for _, g := range r.Groups {
		p.Groups = append(p.Groups, &intrav1.GroupResult{Outcome: intrav1.Outcome(g.Outcome), Detail: g.Detail})
	}
	b, err := deterministic.Marshal(p)
	if err != nil {
		panic(fmt.Sprintf("metadata: encode result: %v", err)) // text in it is validated UTF-8
	}
	return b
}

// Encode serializes the result.
func (r Result) Encode() []byte { return r.encode() }

// DecodeResult parses the output of Result.Encode. rng is the command's range, or zero if it has
// none.
func DecodeResult(b []byte, rng storage.RangeID) (Result, error) {
	var p intrav1.MetadataResult
	if err := proto.Unmarshal(b, &p); err != nil {
		return Result{}, fmt.Errorf("decode metadata result: %w: %w", storage.ErrCorrupt, err)
	}
	d := decoder{}
	r := Result{Outcome: Outcome(p.Outcome), Already: p.Already, UID: d.optionalUID(p.Uid), MetaVersion: p.MetaVersion,
		Segment: d.decodeSegment(p.Segment, rng), Next: d.decodeSegment(p.Next, rng), Detail: p.Detail,
		RingVersion: p.RingVersion}
	for _, g := range p.Groups {
		r.Groups = append(r.Groups, GroupResult{Outcome: Outcome(g.GetOutcome()), Detail: g.GetDetail()})
	}
	if d.bad || p.Outcome == 0 {
		return Result{}, fmt.Errorf("decode metadata result: %w", storage.ErrCorrupt)
	}
	return r, nil
}

func segmentToProto(s *Segment) *intrav1.SegmentRecord {
	if s == nil {
		return nil
	}
	if s.State == SegmentFolded {
		return foldedToProto(s)
	}
	d := s.sharedDetails()
	p := &intrav1.SegmentRecord{Seq: s.ID.Seq, State: intrav1.SegmentState(s.State), Base: uint64(s.Base),
		Replicas: brokersToProto(s.Replicas), Quorum: uint32(s.Quorum), ReplicationFactor: uint32(s.ReplicationFactor),
		PrimaryBoot: uint64(d.PrimaryBoot), OpenNonce: d.OpenNonce[:], Header: d.Header,
		CreateTime: int64(s.CreateTime)}
	if s.State != SegmentOpen {
		p.End = uint64(s.End)
		p.DataBytes = s.DataBytes
		p.Controls = uint32(s.controls)
		p.Unused = d.Unused
		p.Digest = uint64(s.Digest)
		p.SealTime = int64(s.SealTime)
		p.SealReason = intrav1.SealReason(s.SealReason)
		p.ProducerTableDigest, p.ProducerTableBytes = uint64(d.ProducerTableDigest), d.ProducerTableBytes
		p.SealNonce, p.Thin = d.SealNonce[:], s.BelowQuorum
		p.Incoming, p.ReplicaVersion = brokersToProto(d.Incoming), uint64(s.ReplicaVersion)
		if l := d.Loss; l != nil {
			p.Loss = &intrav1.LossRecord{
				LostFrom: uint64(l.From), DataBytes: l.DataBytes, Digest: uint64(l.Digest), Time: int64(l.Time),
				Nonce: l.Nonce[:], Places: placesToProto(l.Regions),
				ObjectEnd: uint64(l.Object.End), ObjectDataBytes: l.Object.DataBytes,
				ObjectDigest: uint64(l.Object.Digest),
			}
		}
		p.Compacted = d.Compacted.ToProto()
		p.Attempt = s.Attempt
		p.Uploading = s.Uploading
		p.DeleteTime = int64(d.DeleteTime)
		if s.LocalWanted != MaxReplicas {
			p.LocalWantedPlusOne = uint32(s.LocalWanted) + 1
		}
		if o := s.Object; o != nil {
			p.Object = &intrav1.ObjectRecord{Attempt: o.Attempt, Bytes: o.Bytes, Bucket: o.Bucket, Time: int64(o.Time)}
			if o.Origin != nil {
				p.Object.OriginCluster, p.Object.OriginTopic = o.Origin.Cluster[:], o.Origin.Topic[:]
			}
		}
	}
	return p
}

func (d *decoder) decodeSegment(p *intrav1.SegmentRecord, rng storage.RangeID) *Segment {
	if p == nil {
		return nil
	}
	if p.State == intrav1.SegmentState_SEGMENT_STATE_FOLDED {
		return d.decodeFolded(p, rng)
	}
	s := Segment{
		ID: storage.SegmentID{Range: rng, Seq: p.Seq}, State: SegmentState(p.State), Base: storage.Offset(p.Base),
		Replicas: internReplicas(d.interner, p.Replicas), Quorum: uint8(p.Quorum),
		ReplicationFactor: uint8(p.ReplicationFactor), CreateTime: storage.Time(p.CreateTime),
	}
	more := Details{PrimaryBoot: storage.Boot(p.PrimaryBoot), OpenNonce: Nonce(d.id(p.OpenNonce))}
	if !isWellFormedSegment(p) {
		d.bad = true
	}
	if s.State == SegmentOpen {
		more.Header = p.Header
		return s.With(more)
	}
	s.End, s.DataBytes, s.Digest, s.SealTime = storage.End(p.End), p.DataBytes, storage.Digest(p.Digest),
		storage.Time(p.SealTime)
	s.SealReason = SealReason(p.SealReason)
	s.BelowQuorum = p.Thin
	s.controls = uint8(min(p.Controls, MaxControls))
	more.Unused = p.Unused
	s.ReplicaVersion = uint32(p.ReplicaVersion)
	more.ProducerTableDigest, more.ProducerTableBytes = storage.Digest(p.ProducerTableDigest), p.ProducerTableBytes
	more.SealNonce, more.DeleteTime = Nonce(d.id(p.SealNonce)), storage.Time(p.DeleteTime)
	if len(p.Incoming) > 0 {
		more.Incoming = brokersFromProto(p.Incoming)
	}
	if l := p.Loss; l != nil {
		more.Loss = &Loss{From: storage.Offset(l.LostFrom), DataBytes: l.DataBytes, Digest: storage.Digest(l.Digest),
			Time: storage.Time(l.Time), Nonce: Nonce(d.id(l.Nonce)), Regions: placesFromProto(l.Places),
			Object: Extent{storage.End(l.ObjectEnd), l.ObjectDataBytes, storage.Digest(l.ObjectDigest)}}
		const mayBeSparse = true // only the segment's range knows, and ResolveSegment has checked it
		if !validPlaces(more.Loss.Regions, s.Base, storage.EndBefore(more.Loss.From), l.DataBytes, mayBeSparse) ||
			!d.allowed.accepts(func(r *rules) bool { return len(l.Places) <= r.maxLostPlaces }) {
			d.bad = true
		}
	}
	more.Compacted = compaction.SegmentFromProto(p.Compacted)
	s.Attempt = p.Attempt
	s.Uploading = p.Uploading
	s.LocalWanted = MaxReplicas
	if p.LocalWantedPlusOne > 0 {
		s.LocalWanted = uint8(p.LocalWantedPlusOne - 1)
	}
	if p.Object != nil {
		s.Object = d.decodeObject(p)
	}
	return d.interner.withDetails(s, more)
}

// isWellFormedSegment checks the state and the replica fields of an entry that is not folded.
func isWellFormedSegment(p *intrav1.SegmentRecord) bool {
	state := SegmentState(p.State)
	isKnownState := state >= SegmentOpen && state <= SegmentAbandoned
	hasCopy := len(p.Replicas) > 0 || p.Object != nil
	mayBeAllLost := p.GetLoss().GetLostFrom() == p.Base
	needsCopy := p.DeleteTime == 0 && !mayBeAllLost && state != SegmentAbandoned
	isWithinLimits := len(p.Replicas)+len(p.Incoming) <= MaxReplicas &&
		max(p.Quorum, p.ReplicationFactor, p.LocalWantedPlusOne) <= MaxReplicas+1 &&
		p.ReplicaVersion <= math.MaxUint32
	return isKnownState && (hasCopy || !needsCopy) && isWithinLimits
}

func (d *decoder) decodeObject(p *intrav1.SegmentRecord) *Object {
	o, at := p.Object, locationKey{bucket: p.Object.Bucket}
	if len(o.OriginCluster) > 0 {
		at.origin = Origin{storage.ClusterID(d.id(o.OriginCluster)), storage.TopicUID(d.id(o.OriginTopic))}
	}
	if o.Attempt == 0 || (o.Attempt > p.Attempt && at.origin == (Origin{})) || !d.allowed.accepts(func(r *rules) bool {
		return len(o.Bucket) <= r.maxBucketURL
	}) {
		d.bad = true
	}
	return &Object{
		Attempt: o.Attempt, Bytes: o.Bytes, Time: storage.Time(o.Time), Location: d.interner.internLocation(at),
	}
}

func placesToProto(places []LostRegion) (out []*intrav1.LostPlace) {
	for _, p := range places {
		out = append(out, &intrav1.LostPlace{
			Position:   uint64(p.Pos),
			Bytes:      p.Bytes,
			Base:       uint64(p.Base),
			Records:    p.Records,
			AppendTime: int64(p.Appended),
		})
	}
	return out
}

func placesFromProto(places []*intrav1.LostPlace) (out []LostRegion) {
	for _, p := range places {
		out = append(out, LostRegion{
			Pos:      int64(p.GetPosition()),
			Bytes:    p.GetBytes(),
			Base:     storage.Offset(p.GetBase()),
			Records:  p.GetRecords(),
			Appended: storage.Time(p.GetAppendTime()),
		})
	}
	return out
}

func rangeKey(id storage.RangeID) *intrav1.RangeKey {
	return &intrav1.RangeKey{Topic: id.Topic[:], Timeline: uint64(id.Timeline), Seq: id.Seq}
}

func segmentKey(id storage.SegmentID) *intrav1.SegmentKey {
	return &intrav1.SegmentKey{Range: rangeKey(id.Range), Seq: id.Seq}
}

func optionalUID(u storage.TopicUID) []byte {
	if u.IsZero() {
		return nil
	}
	return u[:]
}

func brokersToProto(ids []storage.BrokerID) []uint64 {
	out := make([]uint64, len(ids))
	for i, id := range ids {
		out[i] = uint64(id)
	}
	return out
}

func brokersFromProto(ids []uint64) []storage.BrokerID {
	out := make([]storage.BrokerID, len(ids))
	for i, id := range ids {
		out[i] = storage.BrokerID(id)
	}
	return out
}
