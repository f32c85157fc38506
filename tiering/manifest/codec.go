package manifest

import (
	"encoding/binary"
	"fmt"
	"hash/crc32"

	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/internal/core/frontier"
	"github.com/malachilog/malachi/internal/core/partition"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/compaction"
	"github.com/malachilog/malachi/tiering/page"
	"github.com/malachilog/malachi/tiering/policy/topicconfig"
)

const (
	magic              = 0x31464e414d434c4d // "MLCMANF1"
	formatVersion      = 1
	foldedVersion      = 2  // of a topic with folded entries
	compactedVersion   = 3  // of a topic with compaction state
	partitionedVersion = 4  // of a topic that is or was partitioned, or has overrides
	partitionerVersion = 5  // of a topic with a Kafka partitioner, a replaced size or a hold
	declaredVersion    = 6  // of a topic with declared settings
	transactedVersion  = 7  // of a topic that transactions have used
	validatedVersion   = 8  // of a topic that overrides validation
	level21Version     = 9  // of a topic with any state of feature level 21
	level22Version     = 10 // of a topic with any state of feature level 22
	level24Version     = 11 // of a topic with any state of feature level 24
	newestTopicVersion = level24Version
	heldVersion        = 2 // of a cluster with held changes
	limitsVersion      = 3 // of a cluster with changes of limits that compacted topics inherit
	factorVersion      = 4 // of a cluster with a built-in replication factor
	rawBytesVersion    = 5 // of a cluster at feature level 24 that can have older records
	kindTopic          = 1
	kindCluster        = 2
	kindGroups         = 3
	kindSchemas        = 4
	kindWatermark      = 5
	headBytes          = 16
	groupsVersion      = 1
	// maxMessages bounds what a body may hold: an empty message takes two bytes there and a hundred
	// in memory.
	maxMessages = 1 << 20
)

var (
	castagnoli    = crc32.MakeTable(crc32.Castagnoli)
	deterministic = proto.MarshalOptions{Deterministic: true}
)

// Encode serializes t deterministically. Errors: storage.ErrInvalid (Check), storage.ErrTooLarge.
func (t *Topic) Encode() ([]byte, error) {
	if err := t.Check(); err != nil {
		return nil, fmt.Errorf("manifest of topic %.40q: %w", t.Name, err)
	}
	p, err := topicToProto(t)
	if err != nil {
		return nil, fmt.Errorf("manifest of topic %.40q: %w", t.Name, err)
	}
	return encodeFile(t.formatVersion(), kindTopic, p)
}

// Encode serializes c. Errors: storage.ErrInvalid (Check), storage.ErrTooLarge.
func (c *Cluster) Encode() ([]byte, error) {
	if err := c.Check(); err != nil {
		return nil, fmt.Errorf("manifest of cluster %s: %w", c.Cluster, err)
	}
	return encodeFile(c.formatVersion(), kindCluster, clusterToProto(c))
}

// DecodeTopic reads what Topic.Encode wrote. Errors: storage.ErrCorrupt, storage.ErrNewerFormat.
func DecodeTopic(b []byte) (*Topic, error) {
	var p intrav1.TopicManifest
	if err := decodeFile(b, kindTopic, &p); err != nil {
		return nil, err
	}
	t, err := topicFromProto(&p)
	if err != nil {
		return nil, err
	}
	if err := t.Check(); err != nil {
		return nil, fmt.Errorf("manifest: %w: %w", storage.ErrCorrupt, err)
	}
	if v := binary.LittleEndian.Uint16(b[8:]); v != t.formatVersion() {
		return nil, corrupt("version %d does not match the content", v)
	}
	return t, nil
}

// DecodeCluster reads what Cluster.Encode wrote. Errors: storage.ErrCorrupt,
// storage.ErrNewerFormat.
func DecodeCluster(b []byte) (*Cluster, error) {
	var p intrav1.ClusterManifest
	if err := decodeFile(b, kindCluster, &p); err != nil {
		return nil, err
	}
	c, err := clusterFromProto(&p)
	if err != nil {
		return nil, err
	}
	if err := c.Check(); err != nil {
		return nil, fmt.Errorf("manifest: %w: %w", storage.ErrCorrupt, err)
	}
	if v := binary.LittleEndian.Uint16(b[8:]); v != c.formatVersion() {
		return nil, corrupt("version %d does not match the content", v)
	}
	return c, nil
}

// topicVersion returns the version of a topic manifest that requires a feature level.
func topicVersion(level storage.Level) uint16 {
	switch level {
	case storage.FirstLevel:
		return formatVersion
	case storage.LevelFolding:
		return foldedVersion
	case storage.LevelCompaction:
		return compactedVersion
	case storage.LevelPartitions:
		return partitionedVersion
	case storage.LevelHolds:
		return partitionerVersion
	case storage.LevelDeclaredSettings:
		return declaredVersion
	case storage.LevelTransactions:
		return transactedVersion
	case storage.LevelSchemas:
		return validatedVersion
	case storage.LevelKafka44Settings:
		return level21Version
	case storage.LevelInheritedHolds:
		return level22Version
	case storage.LevelErasureScans:
		return level24Version
	}
	panic(fmt.Sprintf("manifest: topicVersion has no case for feature level %d", level))
}

// encodeFile serializes body with a header and CRC.
func encodeFile(version, kind uint16, body proto.Message) ([]byte, error) {
	b := make([]byte, headBytes, headBytes+proto.Size(body)+4)
	b, err := deterministic.MarshalAppend(b, body)
	if err != nil {
		return nil, fmt.Errorf("manifest: %w", err)
	}
	if err := checkBounds(body.ProtoReflect().Descriptor(), b[headBytes:]); err != nil || len(b)+4 > MaxBytes {
		return nil, fmt.Errorf("manifest of %d bytes: at most %d, and %d parts: %w",
			len(b)+4, MaxBytes, maxMessages, storage.ErrTooLarge)
	}
	return finishFile(b, version, kind), nil
}

// finishFile fills in the head that b has room for, and appends the CRC.
func finishFile(b []byte, version, kind uint16) []byte {
	le := binary.LittleEndian
	le.PutUint64(b, magic)
	le.PutUint16(b[8:], version)
	le.PutUint16(b[10:], kind)
	le.PutUint32(b[12:], uint32(len(b)+4))
	return le.AppendUint32(b, crc32.Checksum(b, castagnoli))
}

// decodeFile verifies a file and unmarshals its body. The CRC is checked first, so that a bit flip
// is reported as corruption and not as a newer format.
func decodeFile(b []byte, kind uint16, body proto.Message) error {
	le := binary.LittleEndian
	n := len(b)
	newest := [...]uint16{
		kindTopic: newestTopicVersion, kindCluster: rawBytesVersion, kindGroups: transactionalGroupsVersion,
		kindSchemas: formatVersion, kindWatermark: formatVersion,
	}[kind]
	switch {
	case n < headBytes+4 || n > MaxBytes || le.Uint64(b) != magic || le.Uint32(b[12:]) != uint32(n):
		return corrupt("magic or length")
	case le.Uint32(b[n-4:]) != crc32.Checksum(b[:n-4], castagnoli):
		return corrupt("CRC")
	case le.Uint16(b[8:]) > newest:
		return fmt.Errorf("manifest format %d, this build supports %d: %w",
			le.Uint16(b[8:]), newest, storage.ErrNewerFormat)
	case le.Uint16(b[8:]) == 0 || le.Uint16(b[10:]) != kind:
		return corrupt("version %d, kind %d", le.Uint16(b[8:]), le.Uint16(b[10:]))
	}
	return unmarshal(b[headBytes:n-4], body)
}

func unmarshal(b []byte, body proto.Message) error {
	if err := checkBounds(body.ProtoReflect().Descriptor(), b); err != nil {
		return err
	}
	if err := proto.Unmarshal(b, body); err != nil {
		return corrupt("%v", err)
	}
	return nil
}

// checkBounds scans a body without allocating. It rejects more than maxMessages messages and list
// elements, and unknown fields, which could change the meaning.
func checkBounds(d protoreflect.MessageDescriptor, b []byte) error {
	left := maxMessages
	return countMessages(d, b, &left, 0)
}

func countMessages(d protoreflect.MessageDescriptor, b []byte, left *int, depth int) error {
	for len(b) > 0 {
		num, typ, n := protowire.ConsumeTag(b)
		if n < 0 {
			return corrupt("invalid tag")
		}
		f := d.Fields().ByNumber(num)
		size := protowire.ConsumeFieldValue(num, typ, b[n:])
		if f == nil || size < 0 {
			return corrupt("field %d of %s", num, d.Name())
		}
		if f.IsList() || f.Message() != nil {
			if *left--; *left < 0 {
				return corrupt("more than %d parts", maxMessages)
			}
		}
		if f.Message() != nil && typ == protowire.BytesType {
			inner, _ := protowire.ConsumeBytes(b[n:])
			if depth > 8 {
				return corrupt("too deep")
			}
			if err := countMessages(f.Message(), inner, left, depth+1); err != nil {
				return err
			}
		}
		b = b[n+size:]
	}
	return nil
}

func corrupt(format string, args ...any) error {
	return fmt.Errorf("manifest: %s: %w", fmt.Sprintf(format, args...), storage.ErrCorrupt)
}

// interner assigns 1-based indexes to values in order of first use.
type interner[T comparable] struct {
	indexes map[T]uint32
	list    []T
}

func (t *interner[T]) intern(v T) uint32 {
	if n, ok := t.indexes[v]; ok {
		return n
	}
	if t.indexes == nil {
		t.indexes = map[T]uint32{}
	}
	t.list = append(t.list, v)
	t.indexes[v] = uint32(len(t.list))
	return t.indexes[v]
}

func topicToProto(t *Topic) (*intrav1.TopicManifest, error) {
	p := &intrav1.TopicManifest{ClusterId: t.Cluster[:], Uid: t.UID[:], Name: t.Name, MetaVersion: t.MetaVersion,
		State: intrav1.ManifestTopicState(t.State), CreateTime: int64(t.CreateTime),
		InitialRanges: uint32(t.InitialRanges), Compaction: t.Compaction.ToProto(), Partitions: t.Partitions.ToProto()}
	topicconfig.ToProto(t.Settings, p)
	var buckets interner[string]
	var origins interner[Origin]
	for i := range t.Ranges {
		p.Ranges = append(p.Ranges, rangeToProto(&t.Ranges[i], &buckets, &origins))
	}
	p.Buckets = buckets.list
	for _, o := range origins.list {
		p.Origins = append(p.Origins, &intrav1.ManifestOrigin{ClusterId: o.Cluster[:], TopicUid: o.Topic[:]})
	}
	if len(t.Groups) == 0 {
		return p, nil
	}
	body := groupsToProto(t.Groups)
	b, err := deterministic.Marshal(body)
	if err != nil {
		return nil, err
	}
	if checkBounds(body.ProtoReflect().Descriptor(), b) != nil {
		return nil, fmt.Errorf("positions of groups: at most %d: %w", maxMessages, storage.ErrTooLarge)
	}
	p.Groups = &intrav1.ManifestSection{Version: groupsVersion, Body: b}
	return p, nil
}

func rangeToProto(r *Range, buckets *interner[string], origins *interner[Origin]) *intrav1.ManifestRange {
	p := &intrav1.ManifestRange{
		Timeline: uint64(r.ID.Timeline), Seq: r.ID.Seq, SlicePrefix: r.Slice.Prefix, SliceDepth: uint32(r.Slice.Depth),
		State: intrav1.ManifestRangeState(r.State), Start: uint64(r.Start), SealedEnd: uint64(r.SealedEnd),
		Trimmed:      uint64(r.Trimmed),
		ExpiredUntil: int64(r.ExpiredUntil),
		NextSegment:  r.NextSegment, Restored: r.Restored, Compaction: r.Compaction.ToProto(),
		Partition: r.Partition.ToProto(),
	}
	for _, pa := range r.Parents {
		p.Parents = append(p.Parents, &intrav1.ManifestParent{Timeline: uint64(pa.Range.Timeline), Seq: pa.Range.Seq,
			SlicePrefix: pa.Slice.Prefix, SliceDepth: uint32(pa.Slice.Depth), End: uint64(pa.End)})
	}
	for i := range r.Segments {
		s := &r.Segments[i]
		sp := &intrav1.ManifestSegment{
			Seq: s.Seq, State: intrav1.ManifestSegmentState(s.State), Base: uint64(s.Base), End: uint64(s.End),
			DataBytes: s.Bytes, Digest: uint64(s.Digest), SealTime: int64(s.SealTime), Attempt: s.Attempt,
			Compacted: s.Compacted.ToProto(), Unused: s.Unused,
		}
		if l := s.Loss; l != nil {
			sp.Loss = &intrav1.ManifestLoss{
				LostFrom: uint64(l.From), DataBytes: l.Bytes, Digest: uint64(l.Digest), Time: int64(l.Time),
				CountUnknown: l.CountUnknown,
			}
		}
		if o := s.Object; o != nil {
			sp.Object = &intrav1.ManifestObject{
				Attempt: o.Attempt, Bytes: o.Bytes, Bucket: buckets.intern(o.Bucket), Time: int64(o.Time),
			}
			if !o.Origin.IsZero() {
				sp.Object.Origin = origins.intern(o.Origin)
			}
		}
		if f := s.Folded; f != nil {
			sp.Folded = &intrav1.ManifestFolded{Span: f.ToProto(), Bucket: buckets.intern(f.Bucket)}
			if !f.Origin.IsZero() {
				sp.Folded.Origin = origins.intern(f.Origin)
			}
		}
		p.Segments = append(p.Segments, sp)
	}
	return p
}

func groupsToProto(groups []Group) *intrav1.GroupFrontiers {
	p := &intrav1.GroupFrontiers{}
	for i := range groups {
		g := &groups[i]
		p.Groups = append(p.Groups, &intrav1.GroupFrontier{
			Name: g.Name, Generation: g.Generation, Frontier: cursorToProto(&g.Frontier),
		})
	}
	return p
}

// decoder converts protobuf messages and records whether any field was invalid.
type decoder struct{ hasInvalidField bool }

func (d *decoder) id(b []byte) (out [16]byte) {
	if len(b) != len(out) {
		d.hasInvalidField = true
		return out
	}
	return [16]byte(b)
}

func (d *decoder) slice(prefix, depth uint32) storage.Slice {
	s := storage.Slice{Prefix: prefix, Depth: uint8(min(depth, 255))}
	d.hasInvalidField = d.hasInvalidField || !s.Valid()
	return s
}

// lookupInterned returns the value with a 1-based index.
func lookupInterned[T any](d *decoder, list []T, number uint32) (v T) {
	if number == 0 || int64(number) > int64(len(list)) {
		d.hasInvalidField = true
		return v
	}
	return list[number-1]
}

func topicFromProto(p *intrav1.TopicManifest) (*Topic, error) {
	settings, ok := topicconfig.FromProto(p)
	d := &decoder{hasInvalidField: !ok}
	t := &Topic{
		Cluster:       d.id(p.ClusterId),
		UID:           d.id(p.Uid),
		Name:          p.Name,
		MetaVersion:   p.MetaVersion,
		State:         TopicState(min(uint32(p.State), 255)),
		CreateTime:    storage.Time(p.CreateTime),
		InitialRanges: int(min(p.InitialRanges, 1<<20)),
		Compaction:    compaction.TopicFromProto(p.Compaction),
		Partitions:    partition.TopicFromProto(p.Partitions),
		Settings:      settings,
	}
	origins := make([]Origin, 0, len(p.Origins))
	for _, o := range p.Origins {
		origins = append(origins, Origin{Cluster: d.id(o.ClusterId), Topic: d.id(o.TopicUid)})
	}
	if len(p.Ranges) > MaxRanges {
		return nil, corrupt("%d ranges", len(p.Ranges))
	}
	for _, rp := range p.Ranges {
		r := d.rangeOf(rp, t.UID)
		for _, sp := range rp.Segments {
			r.Segments = append(r.Segments, d.segment(sp, p.Buckets, origins))
		}
		t.Ranges = append(t.Ranges, r)
	}
	if d.hasInvalidField {
		return nil, corrupt("malformed")
	}
	if p.Groups == nil {
		return t, nil
	}
	if p.Groups.Version > groupsVersion {
		return nil, fmt.Errorf("manifest: groups in format %d, this build supports %d: %w",
			p.Groups.Version, groupsVersion, storage.ErrNewerFormat)
	}
	var groups intrav1.GroupFrontiers
	if err := unmarshal(p.Groups.Body, &groups); err != nil {
		return nil, err
	}
	for _, g := range groups.Groups {
		t.Groups = append(t.Groups, d.group(g, t.UID))
	}
	if d.hasInvalidField || p.Groups.Version == 0 || len(t.Groups) == 0 {
		return nil, corrupt("malformed groups")
	}
	return t, nil
}

func (d *decoder) rangeOf(p *intrav1.ManifestRange, topic storage.TopicUID) Range {
	id := func(timeline uint64, seq uint32) storage.RangeID {
		return storage.RangeID{Topic: topic, Timeline: storage.Timeline(timeline), Seq: seq}
	}
	r := Range{
		ID:           id(p.Timeline, p.Seq),
		Slice:        d.slice(p.SlicePrefix, p.SliceDepth),
		State:        RangeState(min(uint32(p.State), 255)),
		Start:        storage.Offset(p.Start),
		Trimmed:      storage.Offset(p.Trimmed),
		ExpiredUntil: storage.Time(p.ExpiredUntil),
		SealedEnd:    storage.End(p.SealedEnd),
		NextSegment:  p.NextSegment,
		Restored:     p.Restored,
		Compaction:   compaction.RangeFromProto(p.Compaction),
		Partition:    partition.RangeFromProto(p.Partition),
	}
	for _, pa := range p.Parents {
		r.Parents = append(r.Parents, Parent{
			Range: id(pa.Timeline, pa.Seq), Slice: d.slice(pa.SlicePrefix, pa.SliceDepth), End: storage.End(pa.End),
		})
	}
	return r
}

func (d *decoder) segment(p *intrav1.ManifestSegment, buckets []string, origins []Origin) Segment {
	s := Segment{
		Seq:       p.Seq,
		State:     SegmentState(min(uint32(p.State), 255)),
		Base:      storage.Offset(p.Base),
		End:       storage.End(p.End),
		Bytes:     p.DataBytes,
		Digest:    storage.Digest(p.Digest),
		SealTime:  storage.Time(p.SealTime),
		Attempt:   p.Attempt,
		Compacted: compaction.SegmentFromProto(p.Compacted), Unused: p.Unused,
	}
	if l := p.Loss; l != nil {
		s.Loss = &Loss{
			From:         storage.Offset(l.LostFrom),
			Bytes:        l.DataBytes,
			Digest:       storage.Digest(l.Digest),
			Time:         storage.Time(l.Time),
			CountUnknown: l.CountUnknown,
		}
	}
	if o := p.Object; o != nil {
		s.Object = &Object{
			Attempt: o.Attempt,
			Bytes:   o.Bytes,
			Bucket:  lookupInterned(d, buckets, o.Bucket),
			Time:    storage.Time(o.Time),
			Origin:  d.origin(origins, o.Origin),
		}
	}
	if f := p.Folded; f != nil {
		span, ok := page.SpanFromProto(f.Span)
		s.Folded = &Folded{
			Span:   span,
			Bucket: lookupInterned(d, buckets, f.Bucket),
			Origin: d.origin(origins, f.Origin),
		}
		d.hasInvalidField = d.hasInvalidField || !ok
	}
	return s
}

func (d *decoder) origin(origins []Origin, number uint32) (o Origin) {
	if number != 0 {
		o = lookupInterned(d, origins, number)
		d.hasInvalidField = d.hasInvalidField || o.IsZero()
	}
	return o
}

func (d *decoder) group(p *intrav1.GroupFrontier, topic storage.TopicUID) Group {
	g := Group{
		Name:       p.Name,
		Generation: p.Generation,
		Frontier:   frontier.Frontier{Topic: topic, Rotation: p.Frontier.GetRotation()},
	}
	d.hasInvalidField = d.hasInvalidField || len(p.Frontier.GetTopicUid()) != 0
	for _, pos := range p.Frontier.GetPositions() {
		g.Frontier.Positions = append(g.Frontier.Positions, frontier.Position{
			Slice: d.slice(pos.Prefix, pos.Depth), Offset: storage.Offset(pos.Offset),
			Range: storage.RangeID{Topic: topic, Timeline: storage.Timeline(pos.Timeline), Seq: pos.RangeSeq},
		})
	}
	return g
}

func clusterToProto(c *Cluster) *intrav1.ClusterManifest {
	p := &intrav1.ClusterManifest{ClusterId: c.Cluster[:], Version: c.Version, Level: uint32(c.Level)}
	p.BuiltInFactor = uint32(c.BuiltInFactor)
	p.RawBytesTime = int64(c.RawBytesTime)
	for i := range c.Policies {
		pp := &intrav1.ManifestPolicy{
			Name:    c.Policies[i].Name,
			Version: c.Policies[i].Version,
			Held:    c.Policies[i].Held,
		}
		for _, s := range c.Policies[i].Settings {
			sp := &intrav1.ManifestSetting{Key: s.Key, Value: &intrav1.ManifestSetting_Text{Text: s.Text}}
			if s.Off {
				sp.Value = &intrav1.ManifestSetting_Off{Off: true}
			}
			pp.Settings = append(pp.Settings, sp)
		}
		p.Policies = append(p.Policies, pp)
	}
	return p
}

func clusterFromProto(p *intrav1.ClusterManifest) (*Cluster, error) {
	d := &decoder{}
	c := &Cluster{Cluster: d.id(p.ClusterId), Version: p.Version, Level: storage.Level(p.Level)}
	c.BuiltInFactor = int(p.BuiltInFactor)
	c.RawBytesTime = storage.Time(p.RawBytesTime)
	for _, pp := range p.Policies {
		pol := Policy{Name: pp.Name, Version: pp.Version, Held: pp.Held}
		for _, sp := range pp.Settings {
			s := Setting{Key: sp.Key, Text: sp.GetText(), Off: sp.GetOff()}
			_, off := sp.Value.(*intrav1.ManifestSetting_Off)
			d.hasInvalidField = d.hasInvalidField || sp.Value == nil || (off && !s.Off)
			pol.Settings = append(pol.Settings, s)
		}
		c.Policies = append(c.Policies, pol)
	}
	if d.hasInvalidField {
		return nil, corrupt("malformed")
	}
	return c, nil
}
