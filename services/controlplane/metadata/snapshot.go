package metadata

import (
	"bufio"
	"encoding/binary"
	"errors"
	"fmt"
	"hash"
	"hash/crc32"
	"io"
	"slices"

	"google.golang.org/protobuf/proto"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/internal/core/partition"
	"github.com/malachilog/malachi/internal/sizes"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/compaction"
	"github.com/malachilog/malachi/storage/timeindex"
	"github.com/malachilog/malachi/tiering/policy/topicconfig"
)

// A snapshot is a sequence of frames: a 1-byte kind, a 4-byte little-endian length, and the
// payload. The order is: header; topics by UID, each followed by its ranges and their segments;
// tombstones; compacted tombstones; consumer groups; Kafka memberships; offset floors;
// transactions; schemas; the state of a split; and an end frame with the CRC32C of all preceding
// bytes. The encoding is deterministic.
//
// The header carries the feature level, so an older version stops before it can
// misread anything.
const (
	frameHeader              = 1
	frameTopic               = 2
	frameRange               = 3
	frameSegments            = 4
	frameTombstone           = 5
	frameEnd                 = 6
	frameCompactedTombstones = 7
	frameGroup               = 8
	frameKafkaGroup          = 9
	frameFloors              = 10
	frameLastCommit          = 11
	frameTransaction         = 12
	frameMarks               = 13
	frameSchemas             = 14
	frameChunk               = 18

	maxFrame = 1 << 20
)

// frameSegmentBytes is the size at which a frame of segments is closed.
var frameSegmentBytes = sizes.Get("metadata.frame-bytes", 256<<10)

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// frameWriter writes and checksums frames. The first error is sticky.
type frameWriter struct {
	w   *bufio.Writer
	sum hash.Hash32
	err error
}

func (w *frameWriter) writeFrame(kind byte, m proto.Message) {
	b, err := deterministic.Marshal(m)
	if err != nil {
		w.fail(err)
		return
	}
	w.writeRaw(kind, b)
}

func (w *frameWriter) writeRaw(kind byte, b []byte) {
	if w.err != nil {
		return
	}
	head := binary.LittleEndian.AppendUint32([]byte{kind}, uint32(len(b)))
	for _, p := range [][]byte{head, b} {
		_, _ = w.sum.Write(p)
		_, err := w.w.Write(p)
		w.fail(err)
	}
}

func (w *frameWriter) fail(err error) {
	if w.err == nil {
		w.err = err
	}
}

// WriteSnapshot serializes the view deterministically.
func (v *View) WriteSnapshot(out io.Writer) error {
	w := &frameWriter{w: bufio.NewWriterSize(out, 64<<10), sum: crc32.New(castagnoli)}
	w.writeState(&v.st)
	w.writeRaw(frameEnd, binary.LittleEndian.AppendUint32(nil, w.sum.Sum32()))
	if w.err == nil {
		w.err = w.w.Flush()
	}
	if w.err != nil {
		return fmt.Errorf("write metadata snapshot: %w", w.err)
	}
	return nil
}

func (w *frameWriter) writeState(st *state) {
	h := &intrav1.MetadataSnapshotHeader{Level: uint32(st.level), Vnode: st.vnode, RingVersion: st.ringVersion,
		Arcs: arcsToProto(st.arcs), Topics: uint64(st.byUID.Len()), Tombstones: uint64(st.tombs.Len()),
		Buried: uint64(st.compacted.Len()), KafkaGroups: uint64(st.kafkaGroups.Len()),
		Groups: uint64(st.groups.Len()), Outgoing: st.outgoing != nil, IncomingChunks: uint32(len(st.incoming))}
	if !st.cluster.IsZero() {
		h.ClusterId = st.cluster[:]
	}
	w.writeFrame(frameHeader, h)
	st.byUID.Ascend(func(e uidEntry) bool {
		w.writeTopic(e.topic)
		return w.err == nil
	})
	st.tombs.Ascend(func(e tombEntry) bool {
		w.writeFrame(frameTombstone, e.tomb.toProto())
		return w.err == nil
	})
	w.writeCompacted(st)
	w.writeGroups(st)
	w.writeKafkaGroups(st)
	w.writeFloors(st)
	w.writeTransactions(st)
	w.writeSchemas(st)
	w.writeSplit(st)
}

func (w *frameWriter) writeTopic(t *Topic) {
	w.writeFrame(frameTopic, topicToProto(t))
	for _, r := range t.ranges {
		w.writeFrame(frameRange, rangeToProto(r))
		w.writeSegments(r)
	}
}

func topicToProto(t *Topic) *intrav1.TopicRecord {
	p := &intrav1.TopicRecord{Uid: t.UID[:], Name: t.Name, Nonce: t.Nonce[:], CreateTime: int64(t.CreateTime),
		InitialRanges: uint32(t.InitialRanges), MetaVersion: t.MetaVersion, State: intrav1.TopicState(t.State),
		DeleteTime: int64(t.DeleteTime), Ranges: uint32(len(t.ranges)), CreatedWith: t.createdWith,
		RestoreTime: int64(t.RestoreTime), CorrectedUntil: int64(t.CorrectedUntil), Compaction: t.Compaction.ToProto(),
		Partitions: t.Partitions.ToProto(), DeleteGrace: int64(t.Grace.Period), Purged: t.Grace.Purged,
		Drain: t.Drain.toProto(), MinRanges: uint32(t.MinRanges), LastDecision: decisionToProto(t.LastDecision),
		Adopts: t.Adopts, Replaces: optionalUID(t.Replaces)}
	topicconfig.ToProto(t.Settings, p)
	if !t.DeleteNonce.IsZero() {
		p.DeleteNonce = t.DeleteNonce[:]
	}
	for _, u := range t.updates {
		p.Updates = append(p.Updates, &intrav1.AppliedUpdate{Nonce: u.nonce[:], MetaVersion: u.version})
	}
	return p
}

func rangeToProto(r *Range) *intrav1.RangeRecord {
	p := &intrav1.RangeRecord{Timeline: uint64(r.ID.Timeline), Seq: r.ID.Seq, SlicePrefix: r.Slice.Prefix,
		SliceDepth: uint32(r.Slice.Depth), State: intrav1.RangeState(r.State), NextSegment: r.NextSegment,
		Start: uint64(r.Start), Trimmed: uint64(r.Trimmed), Times: r.Times.ToProto(),
		SealedEnd: uint64(r.SealedEnd), Segments: uint32(r.Len()), Restored: r.Restored,
		NextTimeline: uint64(r.NextTimeline), Keys: keyRunsToProto(r.Keys), Compaction: r.Compaction.ToProto(),
		Retired: r.Retired.ToProto(), Partition: r.Partition.ToProto(), ExpiredUntil: int64(r.ExpiredUntil),
		AutomaticSplits: uint32(r.AutomaticSplits), Leader: uint64(r.Leader)}
	for _, pa := range r.Parents {
		p.Parents = append(p.Parents, &intrav1.RangeParent{Range: rangeKey(pa.Range), SlicePrefix: pa.Slice.Prefix,
			SliceDepth: uint32(pa.Slice.Depth), End: uint64(pa.End)})
	}
	return p
}

func (w *frameWriter) writeSegments(r *Range) {
	chunk, size := &intrav1.SegmentRecords{}, 0
	flush := func() {
		if len(chunk.Segments) > 0 {
			w.writeFrame(frameSegments, chunk)
		}
		chunk, size = &intrav1.SegmentRecords{}, 0
	}
	add := func(s *Segment) {
		p := segmentToProto(s)
		chunk.Segments = append(chunk.Segments, p)
		if size += proto.Size(p); size >= frameSegmentBytes {
			flush()
		}
	}
	for _, s := range r.Sealed {
		add(s)
	}
	if r.Open != nil {
		add(r.Open)
	}
	flush()
}

// Restore loads a snapshot. On error the state is unchanged and the machine stops. It returns
// storage.ErrNewerFormat, storage.ErrCorrupt or the reader's error.
func (m *Machine) Restore(in io.Reader) error {
	if m.stopped != nil {
		return m.stopped
	}
	st, err := readSnapshot(in, m.understood)
	if err != nil {
		m.stopped = fmt.Errorf("restore metadata snapshot: %w", err)
		return m.stopped
	}
	m.st = st
	return nil
}

func readSnapshot(in io.Reader, understood storage.Level) (state, error) {
	r := &frameReader{r: bufio.NewReaderSize(in, 64<<10), sum: crc32.New(castagnoli)}
	st, err := r.readState(understood)
	if err != nil {
		return state{}, err
	}
	want := r.sum.Sum32()
	if k, err := r.peek(); err != nil {
		return state{}, err
	} else if k != frameEnd || len(r.buf) != 4 || binary.LittleEndian.Uint32(r.buf) != want {
		return state{}, corrupt("the checksum does not match")
	}
	return st, nil
}

type frameReader struct {
	r    *bufio.Reader
	sum  hash.Hash32
	kind byte // of the peeked frame in buf
	buf  []byte
	have bool

	interner *interner // of the state that is read
	allowed  ruleSets
	nested   bool // the state of an outgoing arc has begun
}

func corrupt(format string, args ...any) error {
	return fmt.Errorf("%s: %w", fmt.Sprintf(format, args...), storage.ErrCorrupt)
}

// peek returns the kind of the next frame.
func (r *frameReader) peek() (byte, error) {
	if r.have {
		return r.kind, nil
	}
	var head [5]byte
	if _, err := io.ReadFull(r.r, head[:]); err != nil {
		return 0, eof(err)
	}
	n := binary.LittleEndian.Uint32(head[1:])
	if n > maxFrame {
		return 0, corrupt("frame of %d bytes", n)
	}
	r.buf = make([]byte, n)
	if _, err := io.ReadFull(r.r, r.buf); err != nil {
		return 0, eof(err)
	}
	r.kind, r.have = head[0], true
	if r.kind != frameEnd {
		_, _ = r.sum.Write(head[:])
		_, _ = r.sum.Write(r.buf)
	}
	return r.kind, nil
}

func eof(err error) error {
	if errors.Is(err, io.EOF) || errors.Is(err, io.ErrUnexpectedEOF) {
		return corrupt("unexpected end")
	}
	return err
}

// readFrame reads the next frame, which must be of this kind.
func (r *frameReader) readFrame(kind byte, into proto.Message) error {
	k, err := r.peek()
	if err != nil {
		return err
	}
	if k != kind {
		return corrupt("frame of kind %d, want %d", k, kind)
	}
	r.have = false
	if err := proto.Unmarshal(r.buf, into); err != nil {
		return corrupt("frame of kind %d: %v", k, err)
	}
	return nil
}

func (r *frameReader) readState(understood storage.Level) (state, error) {
	var h intrav1.MetadataSnapshotHeader
	if err := r.readFrame(frameHeader, &h); err != nil {
		return state{}, err
	}
	// A replica that loaded a newer snapshot without understanding it would diverge (INV-M10).
	if l := storage.Level(h.Level); l > understood {
		return state{}, fmt.Errorf("requires feature level %d, but this version supports %d: %w",
			l, understood, storage.ErrNewerFormat)
	}
	st := newState()
	// A value may date from any level up to the snapshot's, so the rules of any of them can allow
	// it.
	r.interner, r.allowed = st.interner, allowedUpTo(storage.Level(h.Level))
	st.level, st.vnode, st.ringVersion, st.arcs = storage.Level(h.Level), h.Vnode, h.RingVersion, arcsFromProto(h.Arcs)
	if len(st.arcs) == 0 {
		st.arcs = nil
	} else if why := validArcs(st.arcs); why != "" || len(h.ClusterId) != 16 {
		return state{}, corrupt("header: cluster id of %d bytes, %s", len(h.ClusterId), why)
	} else {
		st.cluster = storage.ClusterID(h.ClusterId)
	}
	if !r.allowed.accepts(func(r *rules) bool { return h.Topics <= uint64(r.maxTopics) }) {
		return state{}, corrupt("%d topics", h.Topics)
	}
	for range h.Topics {
		t, err := r.readTopic()
		if err != nil {
			return state{}, err
		}
		st.put(t)
		st.indexNonces(t.UID, t.Name, t.Nonce, t.DeleteNonce)
	}
	for range h.Tombstones {
		if err := r.readTombstone(&st); err != nil {
			return state{}, err
		}
	}
	if err := r.readCompacted(&st, h.Buried); err != nil {
		return state{}, err
	}
	if err := r.readGroups(&st, h.Groups); err != nil {
		return state{}, err
	}
	if err := r.readKafkaGroups(&st, h.KafkaGroups); err != nil {
		return state{}, err
	}
	if err := r.readFloors(&st); err != nil {
		return state{}, err
	}
	if err := r.readTransactions(&st); err != nil {
		return state{}, err
	}
	if err := r.readSchemas(&st); err != nil {
		return state{}, err
	}
	// A repeated UID or name has replaced an earlier entry, which leaves an index too short.
	if uint64(st.byUID.Len()) != h.Topics || uint64(st.tombs.Len()) != h.Tombstones ||
		st.byName.Len()+st.deleting.Len()+st.importing.Len() != st.byUID.Len() {
		return state{}, corrupt("duplicate topic")
	}
	if err := r.readSplit(&st, &h); err != nil {
		return state{}, err
	}
	return st, nil
}

// indexNonces builds the nonce index.
func (s *state) indexNonces(uid storage.TopicUID, name string, create, del Nonce) {
	s.nonces.ReplaceOrInsert(nonceEntry{name: name, nonce: create, uid: uid})
	if !del.IsZero() {
		s.nonces.ReplaceOrInsert(nonceEntry{name: name, nonce: del, delete: true, uid: uid})
	}
}

func (r *frameReader) readTombstone(st *state) error {
	var p intrav1.TombstoneRecord
	if err := r.readFrame(frameTombstone, &p); err != nil {
		return err
	}
	d := decoder{}
	t := &Tombstone{UID: storage.TopicUID(d.id(p.Uid)), Name: p.Name, Nonce: Nonce(d.id(p.Nonce)),
		DeleteNonce: Nonce(d.id(p.DeleteNonce)), DeleteTime: storage.Time(p.DeleteTime), MetaVersion: p.MetaVersion,
		Grace: Grace{storage.Time(p.DeleteGrace), p.Purged}, Drain: drainFromProto(p.Drain)}
	for _, uid := range p.Sources {
		t.Sources = append(t.Sources, storage.TopicUID(d.id(uid)))
	}
	if d.bad {
		return corrupt("tombstone")
	}
	st.addTombstone(t)
	st.indexNonces(t.UID, t.Name, t.Nonce, t.DeleteNonce)
	return nil
}

func (r *frameReader) readTopic() (*Topic, error) {
	var p intrav1.TopicRecord
	if err := r.readFrame(frameTopic, &p); err != nil {
		return nil, err
	}
	d := decoder{}
	t := d.decodeTopic(&p)
	if d.bad || !r.allowed.accepts(func(r *rules) bool { return int(p.Ranges) <= r.maxRanges }) {
		return nil, corrupt("topic %.40q", p.Name)
	}
	for range p.Ranges {
		rng, err := r.readRange(t)
		if err != nil {
			return nil, err
		}
		t.ranges = append(t.ranges, rng)
		t.segments += rng.Len()
	}
	if !slices.IsSortedFunc(t.ranges, func(a, b *Range) int { return compareRangeIDs(a.ID, b.ID) }) {
		return nil, corrupt("topic %.40q: ranges out of order", p.Name)
	}
	withChildren(t.ranges)
	t.owners = ownersOf(t.ranges)
	return t, nil
}

func (r *frameReader) readRange(t *Topic) (*Range, error) {
	var p intrav1.RangeRecord
	if err := r.readFrame(frameRange, &p); err != nil {
		return nil, err
	}
	d := decoder{interner: r.interner, allowed: r.allowed}
	rng := d.decodeRange(&p, t.UID)
	if d.bad || !r.allowed.accepts(func(r *rules) bool { return int(p.Segments) <= r.maxSegments }) {
		return nil, corrupt("range %s", rng.ID)
	}
	for have := 0; have < int(p.Segments); {
		var chunk intrav1.SegmentRecords
		if err := r.readFrame(frameSegments, &chunk); err != nil {
			return nil, err
		}
		for _, sp := range chunk.Segments {
			s := d.decodeSegment(sp, rng.ID)
			if d.bad || rng.Open != nil {
				return nil, corrupt("a segment of range %s", rng.ID)
			}
			if s.State == SegmentOpen {
				rng.Open = s
			} else {
				rng.Sealed = append(rng.Sealed, s)
			}
		}
		if len(chunk.Segments) == 0 {
			return nil, corrupt("range %s: an empty frame of segments", rng.ID)
		}
		have += len(chunk.Segments)
	}
	if rng.Len() != int(p.Segments) {
		return nil, corrupt("range %s: %d segments of %d", rng.ID, rng.Len(), p.Segments)
	}
	return rng, nil
}

// decodeTopic decodes a topic without its ranges.
func (d *decoder) decodeTopic(p *intrav1.TopicRecord) *Topic {
	t := &Topic{
		UID:            storage.TopicUID(d.id(p.Uid)),
		Name:           p.Name,
		Nonce:          Nonce(d.id(p.Nonce)),
		CreateTime:     storage.Time(p.CreateTime),
		Settings:       d.checkSettings(topicconfig.FromProto(p)),
		InitialRanges:  int(p.InitialRanges),
		MetaVersion:    p.MetaVersion,
		State:          TopicState(p.State),
		DeleteTime:     storage.Time(p.DeleteTime),
		Grace:          Grace{storage.Time(p.DeleteGrace), p.Purged},
		Drain:          drainFromProto(p.Drain),
		createdWith:    p.CreatedWith,
		RestoreTime:    storage.Time(p.RestoreTime),
		CorrectedUntil: storage.Time(p.CorrectedUntil),
		Compaction:     compaction.TopicFromProto(p.Compaction),
		Partitions:     partition.TopicFromProto(p.Partitions),
		MinRanges:      int(p.MinRanges),
		LastDecision:   decisionFromProto(p.LastDecision),
		Adopts:         p.Adopts,
		Replaces:       d.optionalUID(p.Replaces),
	}
	if len(p.DeleteNonce) > 0 {
		t.DeleteNonce = Nonce(d.id(p.DeleteNonce))
	}
	for _, u := range p.Updates {
		t.updates = append(t.updates, appliedUpdate{Nonce(d.id(u.Nonce)), u.MetaVersion})
	}
	if t.State < TopicActive || t.State > TopicImporting {
		d.bad = true
	}
	return t
}

// decodeRange decodes a range without its segments.
func (d *decoder) decodeRange(p *intrav1.RangeRecord, topic storage.TopicUID) *Range {
	r := &Range{ID: storage.RangeID{Topic: topic, Timeline: storage.Timeline(p.Timeline), Seq: p.Seq},
		Slice: storage.Slice{Prefix: p.SlicePrefix, Depth: uint8(min(p.SliceDepth, 255))}, State: RangeState(p.State),
		Start: storage.Offset(p.Start), SealedEnd: storage.End(p.SealedEnd), NextSegment: p.NextSegment,
		ExpiredUntil: storage.Time(p.ExpiredUntil),
		Trimmed:      storage.Offset(p.Trimmed), Restored: p.Restored, Partition: partition.RangeFromProto(p.Partition),
		NextTimeline: storage.Timeline(p.NextTimeline), Keys: decodeKeyRuns(p.Keys),
		Times:      timeindex.FromProto(p.Times),
		Compaction: compaction.RangeFromProto(p.Compaction), Retired: compaction.RetiredFromProto(p.Retired),
		AutomaticSplits: uint8(min(p.AutomaticSplits, storage.MaxDepth)), Leader: storage.BrokerID(p.Leader)}
	for _, pa := range p.Parents {
		r.Parents = append(r.Parents, Parent{Range: d.rangeID(pa.Range), End: storage.End(pa.End),
			Slice: storage.Slice{Prefix: pa.SlicePrefix, Depth: uint8(min(pa.SliceDepth, 255))}})
	}
	if !r.Slice.Valid() || r.State < RangeActive || r.State > RangeSealed {
		d.bad = true
	}
	return r
}
