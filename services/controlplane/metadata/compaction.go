package metadata

import (
	"math"
	"slices"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/compaction"
)

// Compact changes the compaction state of an active topic.
type Compact struct {
	TopicName string
	Topic     storage.TopicUID
	Time      storage.Time
	Step      CompactStep
}

func (c *Compact) routingName() (string, bool) { return c.TopicName, true }

// Of implements TierCommand.
func (c *Compact) Of() (string, storage.RangeID) {
	return c.TopicName, storage.RangeID{Topic: c.Topic}
}

func (c *Compact) requiredLevel() storage.Level {
	needsScans := false
	switch step := c.Step.(type) {
	case RequestErasure:
		needsScans = step.NeedsLevelScans()
	case ReplaceSegments:
		needsScans = step.Superseded != compaction.Mark{}
	case NotePlainKeys, EndSearch:
		needsScans = true
	}
	return storage.LevelIf(needsScans, storage.LevelErasureScans)
}

// maxBytes leaves room for a step that lists every range.
func (*Compact) maxBytes() int { return maxImportBytes }

func (c *Compact) encodeTo(p *intrav1.MetadataCommand) {
	body := &intrav1.Compact{TopicName: c.TopicName, TopicUid: c.Topic[:], Time: int64(c.Time)}
	c.Step.encodeTo(body)
	p.Body = &intrav1.MetadataCommand_Compact{Compact: body}
}

func (d *decoder) decodeCompact(p *intrav1.Compact) *Compact {
	c := &Compact{TopicName: p.TopicName, Topic: storage.TopicUID(d.id(p.TopicUid)), Time: storage.Time(p.Time)}
	switch s := p.Step.(type) {
	case *intrav1.Compact_RequestPass:
		c.Step = RequestPass{}
	case *intrav1.Compact_RequestErasure:
		c.Step = RequestErasure{compaction.ErasureFromProto(s.RequestErasure)}
	case *intrav1.Compact_BeginPass:
		c.Step = BeginPass{s.BeginPass.Pass, storage.Time(s.BeginPass.GraceEnded)}
	case *intrav1.Compact_ReplaceSegments:
		if entry := d.decodeSegment(s.ReplaceSegments.Entry, d.rangeID(s.ReplaceSegments.Range)); entry != nil {
			c.Step = ReplaceSegments{
				Entry: entry, Purged: s.ReplaceSegments.Purged, RemovedMarkers: s.ReplaceSegments.RemovedMarkers,
				MarkerSet:  int(s.ReplaceSegments.MarkerSet),
				Erased:     compaction.RemovalsFromProto(s.ReplaceSegments.Erased),
				Superseded: compaction.MarkFromProto(s.ReplaceSegments.Superseded),
			}
		}
	case *intrav1.Compact_FinishPass:
		step := FinishPass{
			Pass: s.FinishPass.Pass, Erased: s.FinishPass.Erased, MarkerSet: int(s.FinishPass.MarkerSet),
			RemovedMarkers: s.FinishPass.RemovedMarkers, KeptMarkers: s.FinishPass.KeptMarkers,
		}
		for _, r := range s.FinishPass.Ranges {
			step.Ranges = append(step.Ranges,
				FinishedRange{d.rangeID(r.Range), storage.Offset(r.Clean), storage.Offset(r.Tombstones), r.Purged})
		}
		c.Step = step
	case *intrav1.Compact_CompleteErasures:
		c.Step = CompleteErasures{s.CompleteErasures.Through, compaction.Remains{
			KeptObjects: s.CompleteErasures.KeptObjects, UnreachedBuckets: s.CompleteErasures.UnreachedBuckets,
		}}
	case *intrav1.Compact_NotePlainKeys:
		c.Step = NotePlainKeys{d.rangeID(s.NotePlainKeys.Range), storage.Offset(s.NotePlainKeys.Before)}
	case *intrav1.Compact_EndSearch:
		c.Step = EndSearch{s.EndSearch.Id, s.EndSearch.Failed, s.EndSearch.Withdraws}
	}
	d.bad = d.bad || c.Step == nil
	return c
}

func (c *Compact) apply(s *state) Result {
	t := s.topic(c.Topic)
	switch {
	case t == nil || t.State != TopicActive:
		return reject(OutcomeNotFound, "no active topic has this uid")
	case t.Name != c.TopicName:
		return reject(OutcomeTopicMismatch, "the uid belongs to a topic with a different name")
	}
	next := *t
	next.ranges = slices.Clone(t.ranges)
	res := c.Step.applyTo(&next, max(c.Time, 1))
	if res.Outcome == OutcomeOK && !res.Already {
		t = &next
		t.MetaVersion++
		t.Compaction.Attempt = max(t.Compaction.Attempt, compaction.FirstAttempt)
		t.owners = ownersOf(t.ranges)
		s.put(t)
	}
	res.UID, res.MetaVersion = t.UID, t.MetaVersion
	return res
}

// CompactStep is a change that Compact makes: ReplaceSegments, or one of the following types. All
// but BeginPass are idempotent. A new step also needs a case in decodeCompact.
type CompactStep interface {
	// encodeTo is like that of Command.
	encodeTo(*intrav1.Compact)
	// applyTo modifies an unpublished copy of the topic, whose ranges are still shared.
	applyTo(t *Topic, now storage.Time) Result
}

// editRange replaces a range of an unpublished topic by a copy, and returns that, or nil.
func (t *Topic) editRange(id storage.RangeID) *Range {
	i, ok := t.rangeIndex(id)
	if !ok {
		return nil
	}
	t.ranges[i] = new(*t.ranges[i])
	return t.ranges[i]
}

// RequestPass asks for a pass over all sealed segments.
type RequestPass struct{}

func (RequestPass) encodeTo(p *intrav1.Compact) {
	p.Step = &intrav1.Compact_RequestPass{RequestPass: true}
}

func (RequestPass) applyTo(t *Topic, _ storage.Time) Result {
	res := Result{Outcome: OutcomeOK, Already: true}
	for _, r := range t.ranges {
		if end := r.SealedEnd.Next(); r.Compaction.Wanted < end {
			t.editRange(r.ID).Compaction.Wanted, res.Already = end, false
		}
	}
	return res
}

// WantsPass reports whether some records that RequestPass covered are not compacted yet.
func (t *Topic) WantsPass() bool {
	return slices.ContainsFunc(t.ranges, func(r *Range) bool { return r.FirstDirty() < r.Compaction.Wanted })
}

// FirstDirty returns the first retained offset that no pass has compacted.
func (r *Range) FirstDirty() storage.Offset { return max(r.Compaction.Clean, r.Start) }

// RequestErasure adds an erasure. Only its key, its request, its search and the fields of its
// marker are used.
type RequestErasure struct{ compaction.Erasure }

func (c RequestErasure) encodeTo(p *intrav1.Compact) {
	p.Step = &intrav1.Compact_RequestErasure{RequestErasure: c.ToProto()}
}

func (c RequestErasure) applyTo(t *Topic, now storage.Time) Result {
	id, all := c.Range(t.UID), t.Compaction.Erasures
	switch r := t.Range(id); {
	case r == nil || !r.KeySlice().Holds(c.Key.Position):
		return reject(OutcomeInvalid, "the key is not in this range")
	case slices.ContainsFunc(all, c.repeats):
		return Result{Outcome: OutcomeOK, Already: true}
	case t.DeletionProtection:
		return reject(OutcomeConflict, "the topic is protected")
	case len(t.Compaction.Incomplete()) >= compaction.MaxErasures:
		return reject(OutcomeLimit, "the topic has too many incomplete erasures")
	case !t.Compaction.HasRoomFor(c.MarkerRetention):
		return reject(OutcomeLimit, "the topic's markers have too many different retentions")
	}
	e := compaction.Erasure{
		ID: 1, Key: c.Key, Timeline: c.Timeline, RangeSeq: c.RangeSeq, Marker: c.Marker, RequestTime: now,
		Request: c.Request, MarkerRetention: c.MarkerRetention, Search: c.Search, IsAtEnd: c.IsAtEnd,
	}
	// A pass can have applied the call's other erasures already.
	if i := slices.IndexFunc(all, func(other compaction.Erasure) bool { return other.Request == c.Request }); i >= 0 {
		e.Removed = all[i].Removed
	}
	if t.Compaction.CountMarkers()+len(t.Compaction.Pending()) < compaction.MaxMarkers {
		e.MarkerState = c.MarkerState
	}
	if len(all) > 0 {
		e.ID = all[len(all)-1].ID + 1
	}
	t.Compaction.Erasures = append(slices.Clip(all), e)
	return Result{Outcome: OutcomeOK}
}

// repeats reports whether an erasure stems from the same request. A marker identifies it, whereas
// the erasures of an idle mirror all end at one offset.
func (c RequestErasure) repeats(e compaction.Erasure) bool {
	hasSameEnd := e.Timeline == c.Timeline && e.RangeSeq == c.RangeSeq && e.Marker == c.Marker && e.IsAtEnd == c.IsAtEnd
	return hasSameEnd && (!c.IsAtEnd || (e.Request == c.Request && e.Key == c.Key))
}

// FindErasure returns the erasure with a marker, or nil. It must not be modified.
func (t *Topic) FindErasure(r storage.RangeID, marker storage.Offset) *compaction.Erasure {
	for i, e := range t.Compaction.Erasures {
		if e.Marker == marker && e.Range(t.UID) == r {
			return &t.Compaction.Erasures[i]
		}
	}
	return nil
}

// NotePlainKeys records that no key of a range before an offset names a schema.
type NotePlainKeys struct {
	Range  storage.RangeID
	Before storage.Offset
}

func (c NotePlainKeys) encodeTo(p *intrav1.Compact) {
	p.Step = &intrav1.Compact_NotePlainKeys{NotePlainKeys: &intrav1.NotePlainKeys{
		Range: rangeKey(c.Range), Before: uint64(c.Before),
	}}
}

func (c NotePlainKeys) applyTo(t *Topic, _ storage.Time) Result {
	r := t.editRange(c.Range)
	if r == nil {
		return reject(OutcomeInvalid, "no such range")
	}
	was := r.Compaction.Plain
	r.Compaction.Plain = max(was, min(c.Before, r.SealedEnd.Next()))
	return Result{Outcome: OutcomeOK, Already: r.Compaction.Plain == was}
}

// EndSearch ends the search of an erasure.
type EndSearch struct {
	ID     uint64
	Failed bool
	// Withdraws keeps the erasure from removing any records.
	Withdraws bool
}

func (c EndSearch) encodeTo(p *intrav1.Compact) {
	p.Step = &intrav1.Compact_EndSearch{EndSearch: &intrav1.EndSearch{
		Id: c.ID, Failed: c.Failed, Withdraws: c.Withdraws,
	}}
}

func (c EndSearch) applyTo(t *Topic, _ storage.Time) Result {
	var wasRunning bool
	t.Compaction, wasRunning = t.Compaction.WithSearchEnded(c.ID, c.Failed, c.Withdraws)
	return Result{Outcome: OutcomeOK, Already: !wasRunning}
}

const (
	passFenced = "a newer compaction pass has started"
	noMarkers  = "the topic has no such erase markers"
)

// BeginPass gives out the number Pass, which fences all earlier passes. A retry conflicts, so no
// two passes have the same number.
type BeginPass struct {
	Pass uint32
	// GraceEnded is the time until which replaced objects have had their grace period.
	GraceEnded storage.Time
}

func (c BeginPass) encodeTo(p *intrav1.Compact) {
	p.Step = &intrav1.Compact_BeginPass{BeginPass: &intrav1.BeginPass{Pass: c.Pass, GraceEnded: int64(c.GraceEnded)}}
}

func (c BeginPass) applyTo(t *Topic, _ storage.Time) Result {
	switch {
	case t.Compaction.Attempt >= math.MaxUint32-1:
		return reject(OutcomeLimit, "no attempt is left")
	case c.Pass != t.Compaction.NextAttempt():
		return reject(OutcomeConflict, passFenced)
	}
	t.Compaction.Attempt = c.Pass
	for _, r := range t.ranges {
		if len(r.Retired) > 0 {
			t.editRange(r.ID).Retired = r.Retired.After(c.GraceEnded)
		}
	}
	return Result{Outcome: OutcomeOK}
}

// FinishPass records that a pass has made all of its replacements.
type FinishPass struct {
	Pass   uint32
	Ranges []FinishedRange
	Erased uint64 // the ID of the last erasure that the pass has applied, or 0
	// RemovedMarkers means that the pass has removed the set at MarkerSet, except markers that
	// may hide a value. KeptMarkers has the IDs of their erasures, if the topic still lists them.
	RemovedMarkers bool
	MarkerSet      int
	KeptMarkers    []uint64
}

// FinishedRange is a range that a pass has compacted up to Clean.
type FinishedRange struct {
	Range storage.RangeID
	Clean storage.Offset
	// Tombstones is the offset after the last tombstone below Clean, or 0. Purged means that none
	// of the aging ones is left.
	Tombstones storage.Offset
	Purged     bool
}

func (c FinishPass) encodeTo(p *intrav1.Compact) {
	step := &intrav1.FinishPass{
		Pass: c.Pass, Erased: c.Erased, RemovedMarkers: c.RemovedMarkers, KeptMarkers: c.KeptMarkers,
		MarkerSet: uint32(c.MarkerSet),
	}
	for _, r := range c.Ranges {
		step.Ranges = append(step.Ranges, &intrav1.FinishedRange{
			Range: rangeKey(r.Range), Clean: uint64(r.Clean), Tombstones: uint64(r.Tombstones), Purged: r.Purged,
		})
	}
	p.Step = &intrav1.Compact_FinishPass{FinishPass: step}
}

func (c FinishPass) applyTo(t *Topic, now storage.Time) Result {
	if c.Pass == t.Compaction.Finished {
		return Result{Outcome: OutcomeOK, Already: true}
	}
	if c.Pass != t.Compaction.Attempt {
		return reject(OutcomeConflict, passFenced)
	}
	for _, done := range c.Ranges {
		r := t.editRange(done.Range)
		if r == nil || done.Clean > r.SealedEnd.Next() || done.Tombstones > done.Clean {
			return reject(OutcomeInvalid, "no such range, or offsets beyond its end")
		}
		done.applyTo(r, c.Pass, now)
	}
	if c.RemovedMarkers {
		if c.MarkerSet >= len(t.Compaction.Markers) {
			return reject(OutcomeInvalid, noMarkers)
		}
		t.Compaction = t.Compaction.WithoutMarkers(c.MarkerSet, c.KeptMarkers)
	}
	var expiring []compaction.Erasure
	erasures := slices.Clone(t.Compaction.Erasures)
	for i := range erasures {
		if e := &erasures[i]; e.ID <= c.Erased {
			if !e.Rewritten && e.MarkerState == compaction.MarkerExpiring {
				expiring = append(expiring, *e)
			}
			e.Rewritten, e.Key = true, compaction.KeyDigest{}
		}
	}
	// The next attempt makes the unrecorded objects of this pass obsolete.
	finished := compaction.Topic{
		Attempt: c.Pass + 1, Finished: c.Pass, FinishTime: now, Erasures: erasures, Markers: t.Compaction.Markers,
		Failed: t.Compaction.Failed,
	}
	t.Compaction = finished.WithMarkers(expiring)
	return Result{Outcome: OutcomeOK}
}

func (f FinishedRange) applyTo(r *Range, pass uint32, now storage.Time) {
	state := &r.Compaction
	state.Clean = max(state.Clean, f.Clean)
	if f.Purged || f.Tombstones == 0 || state.Aging.Before <= r.Start {
		state.Aging = compaction.Mark{}
		if f.Tombstones > 0 {
			state.Aging = compaction.Mark{Before: f.Tombstones, Pass: pass, Time: now}
		}
	}
}

// CompleteErasures records that no copy is left of the rewritten erasures up to an ID.
type CompleteErasures struct {
	Through uint64
	compaction.Remains
}

func (c CompleteErasures) encodeTo(p *intrav1.Compact) {
	p.Step = &intrav1.Compact_CompleteErasures{CompleteErasures: &intrav1.CompleteErasures{
		Through: c.Through, KeptObjects: c.KeptObjects, UnreachedBuckets: c.UnreachedBuckets,
	}}
}

func (c CompleteErasures) applyTo(t *Topic, now storage.Time) Result {
	res, all := Result{Outcome: OutcomeOK, Already: true}, slices.Clone(t.Compaction.Erasures)
	n := 0
	for ; n < len(all) && all[n].Rewritten && all[n].ID <= c.Through; n++ {
		if e := &all[n]; e.CompleteTime == 0 {
			e.CompleteTime, e.Remains, res.Already = now, c.Remains, false
		}
	}
	t.Compaction.Erasures = all[max(0, n-compaction.RememberedErasures):]
	return res
}
