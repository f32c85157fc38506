package metadata

import (
	"fmt"
	"math"

	"google.golang.org/protobuf/proto"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/compaction"
	"github.com/malachilog/malachi/storage/partition"
	"github.com/malachilog/malachi/tiering/topicconfig"
)

var deterministic = proto.MarshalOptions{Deterministic: true}

// Encode serializes a command as a log entry. It returns storage.ErrTooLarge above MaxCommandBytes.
func Encode(cmd Command) ([]byte, error) {
	p := &intrav1.MetadataCommand{Level: uint32(LevelOf(cmd))}
	switch c := cmd.(type) {
	case *InitVnode:
		p.Body = &intrav1.MetadataCommand_InitVnode{InitVnode: &intrav1.InitVnode{
			Vnode: c.Vnode, RingVersion: c.RingVersion, Arcs: arcsToProto(c.Arcs), ClusterId: c.Cluster[:]}}
	case splitCommand:
		c.encodeTo(p)
	case *CreateTopic:
		create := &intrav1.CreateTopic{Nonce: c.Nonce[:], Uid: c.UID[:], Name: c.Name, Time: int64(c.Time),
			InitialRanges: uint32(c.InitialRanges), Partitions: uint32(c.Partitions),
			Partitioner: uint32(c.Partitioner), Choice: uint32(c.Choice), Floor: c.Floor,
			Mirror: c.Mirror.ToProto(), Bases: c.Bases, ReuseOffsets: c.ReuseOffsets}
		topicconfig.ToProto(c.Settings, create)
		p.Body = &intrav1.MetadataCommand_CreateTopic{CreateTopic: create}
	case *UpdateTopic:
		u := &intrav1.UpdateTopic{Name: c.Name, Uid: c.UID[:], Nonce: c.Nonce[:], ExpectVersion: c.ExpectVersion,
			Partitioner: (*uint32)(c.Partitioner), Choice: uint32(c.Choice), Time: int64(c.Time)}
		topicconfig.UpdateToProto(c.Update, u)
		p.Body = &intrav1.MetadataCommand_UpdateTopic{UpdateTopic: u}
	case *DeleteTopic:
		p.Body = &intrav1.MetadataCommand_DeleteTopic{
			DeleteTopic: &intrav1.DeleteTopic{Name: c.Name, Uid: optionalUID(c.UID),
				Nonce: c.Nonce[:], ExpectVersion: c.ExpectVersion, Time: int64(c.Time)},
		}
	case *PromoteMirror:
		p.Body = &intrav1.MetadataCommand_PromoteMirror{PromoteMirror: c.toProto()}
	case *ForgetTopic:
		p.Body = &intrav1.MetadataCommand_ForgetTopic{ForgetTopic: &intrav1.ForgetTopic{Name: c.Name, Uid: c.UID[:]}}
	case *OpenSegment:
		p.Body = &intrav1.MetadataCommand_OpenSegment{OpenSegment: openToProto(c)}
	case *SealSegment:
		p.Body = &intrav1.MetadataCommand_SealSegment{SealSegment: sealToProto(c)}
	case *UpdateReplicas:
		p.Body = &intrav1.MetadataCommand_UpdateReplicas{UpdateReplicas: &intrav1.UpdateReplicas{TopicName: c.TopicName,
			TopicUid: c.Topic[:], Segment: &intrav1.SegmentKey{Range: rangeKey(c.Segment.Range), Seq: c.Segment.Seq},
			ExpectVersion: c.ExpectVersion, Change: intrav1.ReplicaChange(c.Change), Broker: uint64(c.Broker),
			Boot: uint64(c.Boot),
			Gone: c.Gone, Wanted: uint32(c.Wanted)}}
	case *ResolveSegment:
		p.Body = &intrav1.MetadataCommand_ResolveSegment{ResolveSegment: &intrav1.ResolveSegment{TopicName: c.TopicName,
			TopicUid: c.Topic[:], Segment: &intrav1.SegmentKey{Range: rangeKey(c.Segment.Range), Seq: c.Segment.Seq},
			ExpectVersion: c.ExpectVersion, Nonce: c.Nonce[:], LostFrom: uint64(c.LostFrom), DataBytes: c.DataBytes,
			Digest: uint64(c.Digest), Time: int64(c.Time), Places: placesToProto(c.Places)}}
	case *ReplaceRanges:
		p.Body = &intrav1.MetadataCommand_ReplaceRanges{ReplaceRanges: replaceToProto(c)}
	case *ChangeGroups:
		p.Body = &intrav1.MetadataCommand_ChangeGroups{ChangeGroups: groupsToProto(c)}
	case *ExpireGroups:
		p.Body = &intrav1.MetadataCommand_ExpireGroups{ExpireGroups: expiryToProto(c)}
	case *PutKafkaGroup:
		p.Body = &intrav1.MetadataCommand_PutKafkaGroup{PutKafkaGroup: &intrav1.PutKafkaGroup{
			Name: c.Name, Expect: c.Expect, Record: c.Record.ToProto(), Owner: uint64(c.Owner), Table: c.Table,
		}}
	case *Compact:
		p.Body = &intrav1.MetadataCommand_Compact{Compact: compactToProto(c)}
	case *EditSchemas:
		p.Body = &intrav1.MetadataCommand_EditSchemas{EditSchemas: c.Edit}
	case *AdoptLevel:
		p.Body = &intrav1.MetadataCommand_AdoptLevel{AdoptLevel: &intrav1.AdoptLevel{}}
	default:
		if !tierToProto(cmd, p) && !importToProto(cmd, p) && !foldToProto(cmd, p) && !transactionsToProto(cmd, p) {
			panic(fmt.Sprintf("metadata: no encoding of %T", cmd))
		}
	}
	b, err := deterministic.Marshal(p)
	if err != nil {
		return nil, fmt.Errorf("encode %T: %w: %w", cmd, storage.ErrInvalid, err)
	}
	most := MaxCommandBytes
	if p.GetPutKafkaGroup() != nil {
		most = maxFrame // it becomes one frame of a snapshot
	}
	switch cmd.(type) {
	case *ImportTopic, *Compact, *EditSchemas: // they can list every range or schema
		most = maxImportBytes
	}
	if len(b) > most {
		return nil, fmt.Errorf("encode %T: %d bytes, at most %d: %w", cmd, len(b), most, storage.ErrTooLarge)
	}
	return b, nil
}

func openToProto(c *OpenSegment) *intrav1.OpenSegment {
	return &intrav1.OpenSegment{TopicName: c.TopicName, TopicUid: c.Topic[:], Range: rangeKey(c.Range), Seq: c.Seq,
		Base: uint64(c.Base), Nonce: c.Nonce[:], Replicas: brokersToProto(c.Replicas), Quorum: uint32(c.Quorum),
		ReplicationFactor: uint32(c.ReplicationFactor), PrimaryBoot: uint64(c.PrimaryBoot), Header: c.Header,
		Time: int64(c.Time)}
}

func sealToProto(c *SealSegment) *intrav1.SealSegment {
	p := &intrav1.SealSegment{TopicName: c.TopicName, TopicUid: c.Topic[:],
		Segment: &intrav1.SegmentKey{Range: rangeKey(c.Segment.Range), Seq: c.Segment.Seq}, Nonce: c.Nonce[:],
		End:       uint64(c.End),
		DataBytes: c.DataBytes, Digest: uint64(c.Digest), ProducerTableDigest: uint64(c.ProducerTableDigest),
		ProducerTableBytes: c.ProducerTableBytes, Votes: brokersToProto(c.Votes), Time: int64(c.Time),
		Reason: intrav1.SealReason(c.Reason), Gone: brokersToProto(c.Gone), Controls: uint32(c.Controls),
		Unused: c.Unused}
	if c.Next != nil {
		p.Next = openToProto(c.Next)
	}
	return p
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
	var cmd Command
	switch b := p.Body.(type) {
	case *intrav1.MetadataCommand_InitVnode:
		c := b.InitVnode
		cmd = &InitVnode{Cluster: storage.ClusterID(d.id(c.ClusterId)), Vnode: c.Vnode, RingVersion: c.RingVersion,
			Arcs: arcsFromProto(c.Arcs)}
	case *intrav1.MetadataCommand_GiveArc, *intrav1.MetadataCommand_TakeArc, *intrav1.MetadataCommand_DropArc:
		cmd = decodeSplitCommand(&p)
	case *intrav1.MetadataCommand_CreateTopic:
		c := b.CreateTopic
		cmd = &CreateTopic{Nonce: Nonce(d.id(c.Nonce)), UID: storage.TopicUID(d.id(c.Uid)), Name: c.Name,
			InitialRanges: int(c.InitialRanges), Partitions: int(c.Partitions), Time: storage.Time(c.Time),
			Partitioner: partition.Partitioner(c.Partitioner), Choice: partition.Choice(c.Choice), Floor: c.Floor,
			Mirror: partition.MirrorFromProto(c.Mirror), Bases: c.Bases, ReuseOffsets: c.ReuseOffsets,
			Settings: d.checkSettings(topicconfig.FromProto(c))}
	case *intrav1.MetadataCommand_UpdateTopic:
		c := b.UpdateTopic
		update, ok := topicconfig.UpdateFromProto(c)
		d.bad = d.bad || !ok
		cmd = &UpdateTopic{Name: c.Name, UID: storage.TopicUID(d.id(c.Uid)), Nonce: Nonce(d.id(c.Nonce)),
			ExpectVersion: c.ExpectVersion, Partitioner: (*partition.Partitioner)(c.Partitioner), Update: update,
			Choice: partition.Choice(c.Choice), Time: storage.Time(c.Time)}
	case *intrav1.MetadataCommand_DeleteTopic:
		c := b.DeleteTopic
		cmd = &DeleteTopic{
			Name: c.Name, UID: d.optionalUID(c.Uid), Nonce: Nonce(d.id(c.Nonce)), ExpectVersion: c.ExpectVersion,
			Time: storage.Time(c.Time),
		}
	case *intrav1.MetadataCommand_PromoteMirror:
		cmd = d.decodePromote(b.PromoteMirror)
	case *intrav1.MetadataCommand_ForgetTopic:
		cmd = &ForgetTopic{Name: b.ForgetTopic.Name, UID: storage.TopicUID(d.id(b.ForgetTopic.Uid))}
	case *intrav1.MetadataCommand_OpenSegment:
		cmd = d.decodeOpen(b.OpenSegment)
	case *intrav1.MetadataCommand_SealSegment:
		cmd = d.decodeSeal(b.SealSegment)
	case *intrav1.MetadataCommand_UpdateReplicas:
		cmd = d.decodeUpdateReplicas(b.UpdateReplicas)
	case *intrav1.MetadataCommand_ResolveSegment:
		c := b.ResolveSegment
		cmd = &ResolveSegment{
			TopicName: c.TopicName, Topic: storage.TopicUID(d.id(c.TopicUid)), Segment: d.segmentID(c.Segment),
			ExpectVersion: c.ExpectVersion, Nonce: Nonce(d.id(c.Nonce)), LostFrom: storage.Offset(c.LostFrom),
			DataBytes: c.DataBytes,
			Digest:    storage.Digest(c.Digest), Time: storage.Time(c.Time), Places: placesFromProto(c.Places),
		}
	case *intrav1.MetadataCommand_Compact:
		cmd = d.decodeCompact(b.Compact)
	case *intrav1.MetadataCommand_Fold:
		cmd = d.decodeFold(b.Fold)
	case *intrav1.MetadataCommand_Unfold:
		cmd = d.decodeUnfold(b.Unfold)
	case *intrav1.MetadataCommand_ReplaceRanges:
		cmd = d.decodeReplace(b.ReplaceRanges)
	case *intrav1.MetadataCommand_AdoptLevel:
		cmd = &AdoptLevel{Level: level}
	case *intrav1.MetadataCommand_ChangeGroups:
		cmd = d.decodeGroups(b.ChangeGroups)
	case *intrav1.MetadataCommand_ExpireGroups:
		cmd = d.decodeExpiry(b.ExpireGroups)
	case *intrav1.MetadataCommand_PutKafkaGroup:
		cmd = putKafkaGroupFromProto(b.PutKafkaGroup)
	case *intrav1.MetadataCommand_EditSchemas:
		cmd = &EditSchemas{b.EditSchemas}
	default:
		if cmd = d.decodeTierCommand(b); cmd != nil {
			break
		}
		if cmd = d.decodeImport(b); cmd != nil {
			break
		}
		if cmd = d.decodeTransactions(&p, st); cmd != nil {
			break
		}
		return nil, level, fmt.Errorf("unknown metadata command at feature level %d: %w", level, storage.ErrNewerFormat)
	}
	if d.bad {
		return nil, level, nil
	}
	return cmd, level, nil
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

func (d *decoder) decodeOpen(c *intrav1.OpenSegment) *OpenSegment {
	return &OpenSegment{
		TopicName: c.TopicName, Topic: storage.TopicUID(d.id(c.TopicUid)), Range: d.rangeID(c.Range), Seq: c.Seq,
		Base: storage.Offset(c.Base), Nonce: Nonce(d.id(c.Nonce)), Replicas: brokersFromProto(c.Replicas),
		Quorum:            int(c.Quorum),
		ReplicationFactor: int(c.ReplicationFactor), PrimaryBoot: storage.Boot(c.PrimaryBoot), Header: c.Header,
		Time: storage.Time(c.Time),
	}
}

func (d *decoder) segmentID(k *intrav1.SegmentKey) storage.SegmentID {
	return storage.SegmentID{Range: d.rangeID(k.GetRange()), Seq: k.GetSeq()}
}

func (d *decoder) decodeUpdateReplicas(c *intrav1.UpdateReplicas) *UpdateReplicas {
	if c.Change < 0 || c.Change > 255 {
		d.bad = true
	}
	return &UpdateReplicas{
		TopicName: c.TopicName, Topic: storage.TopicUID(d.id(c.TopicUid)), Segment: d.segmentID(c.Segment),
		ExpectVersion: c.ExpectVersion, Change: ReplicaChange(c.Change), Broker: storage.BrokerID(c.Broker),
		Boot: storage.Boot(c.Boot),
		Gone: c.Gone, Wanted: int(c.Wanted),
	}
}

func (d *decoder) decodeSeal(c *intrav1.SealSegment) *SealSegment {
	s := &SealSegment{TopicName: c.TopicName, Topic: storage.TopicUID(d.id(c.TopicUid)),
		Segment: storage.SegmentID{Range: d.rangeID(c.Segment.GetRange()), Seq: c.Segment.GetSeq()},
		Nonce:   Nonce(d.id(c.Nonce)),
		End:     storage.End(c.End), DataBytes: c.DataBytes, Digest: storage.Digest(c.Digest),
		ProducerTableDigest: storage.Digest(c.ProducerTableDigest), ProducerTableBytes: c.ProducerTableBytes,
		Votes: brokersFromProto(c.Votes), Time: storage.Time(c.Time), Reason: SealReason(c.Reason)}
	s.Controls = uint8(min(c.Controls, MaxControls))
	s.Unused = c.Unused
	if len(c.Gone) > 0 {
		s.Gone = brokersFromProto(c.Gone)
	}
	if c.Reason < 0 || c.Reason > 255 {
		d.bad = true
	}
	if c.Next != nil {
		s.Next = d.decodeOpen(c.Next)
	}
	return s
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
		p.SealNonce, p.Thin = d.SealNonce[:], s.Thin
		p.Incoming, p.ReplicaVersion = brokersToProto(d.Incoming), uint64(s.ReplicaVersion)
		if l := d.Loss; l != nil {
			p.Loss = &intrav1.LossRecord{
				LostFrom: uint64(l.From), DataBytes: l.DataBytes, Digest: uint64(l.Digest), Time: int64(l.Time),
				Nonce: l.Nonce[:], Places: placesToProto(l.Places),
				ObjectEnd: uint64(l.Held.End), ObjectDataBytes: l.Held.DataBytes, ObjectDigest: uint64(l.Held.Digest),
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
	if s.State < SegmentOpen || s.State > SegmentAbandoned ||
		(len(s.Replicas) == 0 && p.Object == nil && p.DeleteTime == 0 && p.GetLoss().GetLostFrom() != p.Base &&
			s.State != SegmentAbandoned) ||
		len(s.Replicas)+len(p.Incoming) > MaxReplicas ||
		max(p.Quorum, p.ReplicationFactor, p.LocalWantedPlusOne) > MaxReplicas+1 ||
		p.ReplicaVersion > math.MaxUint32 {
		d.bad = true
	}
	if s.State == SegmentOpen {
		more.Header = p.Header
		return s.With(more)
	}
	s.End, s.DataBytes, s.Digest, s.SealTime = storage.End(p.End), p.DataBytes, storage.Digest(p.Digest),
		storage.Time(p.SealTime)
	s.SealReason = SealReason(p.SealReason)
	s.Thin = p.Thin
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
			Time: storage.Time(l.Time), Nonce: Nonce(d.id(l.Nonce)), Places: placesFromProto(l.Places),
			Held: Held{storage.End(l.ObjectEnd), l.ObjectDataBytes, storage.Digest(l.ObjectDigest)}}
		const mayBeSparse = true // only the segment's range knows, and ResolveSegment has checked it
		if !validPlaces(more.Loss.Places, s.Base, storage.EndBefore(more.Loss.From), l.DataBytes, mayBeSparse) ||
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

func (d *decoder) decodeObject(p *intrav1.SegmentRecord) *Object {
	o, at := p.Object, placeKey{bucket: p.Object.Bucket}
	if len(o.OriginCluster) > 0 {
		at.origin = Origin{storage.ClusterID(d.id(o.OriginCluster)), storage.TopicUID(d.id(o.OriginTopic))}
	}
	if o.Attempt == 0 || (o.Attempt > p.Attempt && at.origin == (Origin{})) || !d.allowed.accepts(func(r *rules) bool {
		return len(o.Bucket) <= r.maxBucketURL
	}) {
		d.bad = true
	}
	return &Object{Attempt: o.Attempt, Bytes: o.Bytes, Time: storage.Time(o.Time), Place: d.interner.internPlace(at)}
}

func placesToProto(places []LostPlace) (out []*intrav1.LostPlace) {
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

func placesFromProto(places []*intrav1.LostPlace) (out []LostPlace) {
	for _, p := range places {
		out = append(out, LostPlace{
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

func optionalUID(u storage.TopicUID) []byte {
	if u.IsZero() {
		return nil
	}
	return u[:]
}

func arcsToProto(arcs []Arc) []*intrav1.HashArc {
	out := make([]*intrav1.HashArc, len(arcs))
	for i, a := range arcs {
		out[i] = &intrav1.HashArc{First: a.First, Last: a.Last}
	}
	return out
}

func arcsFromProto(arcs []*intrav1.HashArc) []Arc {
	out := make([]Arc, len(arcs))
	for i, a := range arcs {
		out[i] = Arc{First: a.GetFirst(), Last: a.GetLast()}
	}
	return out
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
