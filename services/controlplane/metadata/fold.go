package metadata

import (
	"crypto/sha256"
	"encoding/binary"
	"slices"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/page"
)

// EntriesHash identifies the content of consecutive entries.
type EntriesHash [sha256.Size]byte

// HashEntries hashes everything that a page or a folded entry records about the entries. It is part
// of the Raft log's meaning and must not change.
func HashEntries(entries ...*Segment) EntriesHash {
	le, h := binary.LittleEndian, sha256.New()
	var b []byte
	for _, s := range entries {
		e := s.PageEntry()
		b = le.AppendUint64(append(e.Append(b[:0]), byte(s.State)), uint64(s.Base))
		if f := s.Folded(); f != nil {
			b = le.AppendUint32(append(b, f.Page.Hash[:]...), f.Last)
			b = le.AppendUint64(le.AppendUint64(b, uint64(f.FirstSeal)), uint64(f.Shift))
		}
		_, _ = h.Write(b)
	}
	return EntriesHash(h.Sum(nil))
}

// findLiveRange is findRange for an active topic. It also returns a conflict for the caller to
// complete.
func (s *state) findLiveRange(name string, uid storage.TopicUID, id storage.RangeID) (*Topic, *Range, Result) {
	return s.findRangeIf(name, uid, id, func(t *Topic) bool { return t.State == TopicActive })
}

func (s *state) findRangeIf(
	name string, uid storage.TopicUID, id storage.RangeID, isLive func(*Topic) bool,
) (*Topic, *Range, Result) {
	t, r, refused := s.findRange(name, uid, id)
	if t == nil {
		return nil, nil, refused
	}
	res := Result{Outcome: OutcomeConflict, UID: t.UID, MetaVersion: t.MetaVersion}
	if !isLive(t) {
		res.Detail = "the topic is not active"
		return nil, nil, res
	}
	return t, r, res
}

// Fold replaces consecutive entries, plain or folded, by one folded entry. Its page must already be
// stored. Plain entries must be Foldable. A retry of a successful command conflicts.
type Fold struct {
	TopicName string
	Topic     storage.TopicUID
	Range     storage.RangeID
	// Expect is HashEntries of the entries to replace: those that Entry covers. The topic's version
	// cannot serve, because it changes constantly on a busy topic.
	Expect EntriesHash
	Entry  *Segment
}

func (c *Fold) routingName() (string, bool) { return c.TopicName, true }

// Of implements TierCommand.
func (c *Fold) Of() (string, storage.RangeID) { return c.TopicName, c.Range }

func (c *Fold) encodeTo(p *intrav1.MetadataCommand) {
	p.Body = &intrav1.MetadataCommand_Fold{Fold: &intrav1.Fold{
		TopicName: c.TopicName,
		TopicUid:  c.Topic[:],
		Range:     rangeKey(c.Range),
		Expect:    c.Expect[:],
		Entry:     segmentToProto(c.Entry),
	}}
}

func (d *decoder) decodeFold(p *intrav1.Fold) *Fold {
	c := &Fold{TopicName: p.TopicName, Topic: storage.TopicUID(d.id(p.TopicUid)), Range: d.rangeID(p.Range)}
	c.Entry = d.decodeSegment(p.Entry, c.Range)
	d.bad = d.bad || c.Entry == nil || len(p.Expect) != len(c.Expect)
	copy(c.Expect[:], p.Expect)
	return c
}

func (c *Fold) apply(s *state) Result {
	t, r, res := s.findLiveRange(c.TopicName, c.Topic, c.Range)
	if t == nil {
		return res
	}
	f := c.Entry.Folded()
	if f == nil || f.Origin != nil || c.Entry.DeleteTime() != 0 {
		res.Outcome, res.Detail = OutcomeInvalid, "not a folded entry of this cluster"
		return res
	}
	from, to := r.closedIndex(c.Entry.ID.Seq), r.closedIndex(f.Last)+1
	// The page was written before this command was proposed. If an entry has changed since, for
	// example by a repair, the page would bring back its old content.
	if to > len(r.Sealed) || HashEntries(r.Sealed[from:to]...) != c.Expect {
		res.Detail = "the entries have changed"
		return res
	}
	old := r.Sealed[from:to]
	for _, seg := range old {
		// The folded entry records only one location for all of its segments.
		at := seg.Location()
		isElsewhere := at != nil && (at.Origin != nil || at.Bucket != f.Bucket)
		isUnexpiredFolded := seg.State == SegmentFolded && seg.DeleteTime() == 0
		if (!seg.Foldable() && !isUnexpiredFolded) || isElsewhere {
			res.Detail = "a segment has replicas, is being changed, or is in another bucket"
			return res
		}
	}
	if !covers(old, c.Entry) || old[0].ID != c.Entry.ID || old[len(old)-1].LastSeq() != f.Last {
		res.Outcome, res.Detail = OutcomeInvalid, "the folded entry does not match the entries that it replaces"
		return res
	}
	return s.replaceEntries(t, r.withJoinedMarks(old), from, to, shareControls(old, c.Entry)...)
}

// Unfold replaces the unexpired folded entry that begins at Seq by Entries, which must cover its
// offsets exactly. They can be plain entries without replicas, and folded entries for any stored
// page: see Page.At and Page.Slice. A retry of a successful command conflicts.
type Unfold struct {
	TopicName string
	Topic     storage.TopicUID
	Range     storage.RangeID
	Seq       uint32
	Expect    EntriesHash // of the folded entry
	Entries   []*Segment
}

// MaxUnfolded is the number of entries that always fit in one Unfold command.
const MaxUnfolded = 256

func (c *Unfold) routingName() (string, bool) { return c.TopicName, true }

// Of implements TierCommand.
func (c *Unfold) Of() (string, storage.RangeID) { return c.TopicName, c.Range }

func (c *Unfold) encodeTo(p *intrav1.MetadataCommand) {
	body := &intrav1.Unfold{
		TopicName: c.TopicName,
		TopicUid:  c.Topic[:],
		Range:     rangeKey(c.Range),
		Seq:       c.Seq,
		Expect:    c.Expect[:],
	}
	for _, seg := range c.Entries {
		body.Entries = append(body.Entries, segmentToProto(seg))
	}
	p.Body = &intrav1.MetadataCommand_Unfold{Unfold: body}
}

func (d *decoder) decodeUnfold(p *intrav1.Unfold) *Unfold {
	c := &Unfold{
		TopicName: p.TopicName, Topic: storage.TopicUID(d.id(p.TopicUid)), Range: d.rangeID(p.Range), Seq: p.Seq,
	}
	for _, e := range p.Entries {
		c.Entries = append(c.Entries, d.decodeSegment(e, c.Range))
	}
	d.bad = d.bad || slices.Contains(c.Entries, nil) || len(p.Expect) != len(c.Expect)
	copy(c.Expect[:], p.Expect)
	return c
}

func (c *Unfold) apply(s *state) Result {
	t, r, res := s.findRangeIf(c.TopicName, c.Topic, c.Range, func(t *Topic) bool {
		return t.State == TopicActive || (t.IsDraining() && t.Adopts) // an adoption copies plain entries
	})
	if t == nil {
		return res
	}
	old := r.FoldedAt(c.Seq)
	if old == nil || old.DeleteTime() != 0 || HashEntries(old) != c.Expect {
		res.Detail = "the folded entry has changed or expired"
		return res
	}
	// The state machine cannot read the page, so it cannot compare the entries with it. It checks
	// that they leave no hole in the offsets, and claim nothing that a page cannot hold.
	if !covers(c.Entries, old) || slices.ContainsFunc(c.Entries, (*Segment).cannotComeFromPage) {
		res.Outcome, res.Detail = OutcomeInvalid, "the entries do not cover the folded entry, or are not in the bucket"
		return res
	}
	if t.segments+len(c.Entries)-1 > s.rules().maxSegments {
		res.Outcome, res.Detail = OutcomeLimit, s.rules().tooManySegments()
		return res
	}
	at := r.closedIndex(c.Seq)
	return s.replaceEntries(t, r, at, at+1, shareControls([]*Segment{old}, c.Entries...)...)
}

// cannotComeFromPage reports whether Unfold must refuse an entry. The segments of an unexpired
// folded entry are sealed or abandoned, and have their data only in the bucket.
func (s *Segment) cannotComeFromPage() bool {
	hasLocalState := s.State == SegmentOpen || len(s.Replicas)+len(s.Incoming()) > 0 || s.Uploading
	lacksObject := s.HasData() && s.Object == nil
	return hasLocalState || s.DeleteTime() != 0 || lacksObject
}

// covers reports whether parts are ordered, within the seqs of whole, and hold each of its offsets
// once.
func covers(parts []*Segment, whole *Segment) bool {
	seq, end := uint64(whole.ID.Seq), storage.EndBefore(whole.Base)
	for _, p := range parts {
		if uint64(p.ID.Seq) < seq || p.LastSeq() > whole.LastSeq() || storage.EndBefore(p.Base) != end || p.End < end {
			return false
		}
		seq, end = uint64(p.LastSeq())+1, p.End
	}
	return len(parts) > 0 && end == whole.End
}

func (s *state) replaceEntries(t *Topic, r *Range, from, to int, with ...*Segment) Result {
	next := *r
	next.Sealed = slices.Concat(r.Sealed[:from], with, r.Sealed[to:])
	t = t.withRange(&next)
	s.put(t)
	return topicResult(t, false)
}

// findObsoletePage is ObsoleteReason for a page whose last entry has this seq. A page is obsolete
// only when that segment has been removed from the front of the range. Superseded and unrecorded
// pages stay until then, so the sweep cannot race a fold, and older manifests remain complete.
func (r *Range) findObsoletePage(last uint32) string {
	if (len(r.Sealed) > 0 && r.Sealed[0].ID.Seq <= last) || (r.Open != nil && r.Open.ID.Seq <= last) {
		return ""
	}
	return "its segments have expired"
}

func foldedToProto(s *Segment) *intrav1.SegmentRecord {
	f := s.Folded()
	p := &intrav1.SegmentRecord{
		Seq: s.ID.Seq, State: intrav1.SegmentState(s.State), Base: uint64(s.Base), End: uint64(s.End),
		DataBytes: s.DataBytes, CreateTime: int64(s.CreateTime), SealTime: int64(s.SealTime),
		DeleteTime: int64(s.DeleteTime()), Folded: &intrav1.FoldedRecord{Span: f.ToProto(), Bucket: f.Bucket},
		Controls: f.controls, Unused: s.sharedDetails().Unused,
	}
	if o := f.Origin; o != nil {
		p.Folded.OriginCluster, p.Folded.OriginTopic = o.Cluster[:], o.Topic[:]
	}
	return p
}

func (d *decoder) decodeFolded(p *intrav1.SegmentRecord, rng storage.RangeID) *Segment {
	f, at := p.GetFolded(), locationKey{bucket: p.GetFolded().GetBucket()}
	if len(f.GetOriginCluster()) > 0 {
		at.origin = Origin{storage.ClusterID(d.id(f.OriginCluster)), storage.TopicUID(d.id(f.OriginTopic))}
	}
	span, ok := page.SpanFromProto(f.GetSpan())
	isValidSpan := ok && p.End >= p.Base && span.Valid(p.Seq, p.End > p.Base)
	fitsLimit := func(r *rules) bool { return len(at.bucket) <= r.maxBucketURL }
	if !isValidSpan || at.bucket == "" || !d.allowed.accepts(fitsLimit) {
		d.bad = true
	}
	return Segment{
		ID: storage.SegmentID{Range: rng, Seq: p.Seq}, State: SegmentFolded, Base: storage.Offset(p.Base),
		End: storage.End(p.End), DataBytes: p.DataBytes, CreateTime: storage.Time(p.CreateTime),
		SealTime: storage.Time(p.SealTime),
	}.With(Details{
		DeleteTime: storage.Time(p.DeleteTime),
		Unused:     p.Unused,
		Folded:     &Folded{Span: span, Location: d.interner.internLocation(at), controls: p.Controls},
	})
}
