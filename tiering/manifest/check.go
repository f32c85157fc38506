package manifest

import (
	"net/url"
	"slices"
	"unicode/utf8"

	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/compaction"
)

// Check returns storage.ErrInvalid if t is inconsistent. In a valid topic the initial ranges cover
// the keyspace. In an active one, children also cover each sealed range, and every position has
// exactly one owner.
func (t *Topic) Check() error {
	switch {
	case t.Cluster.IsZero() || t.UID.IsZero() || t.MetaVersion == 0:
		return invalid("no cluster, uid or version")
	case !isValidText(t.Name, 1, MaxName) || !isValidText(t.Policy, 0, MaxName):
		return invalid("name or policy: want at most %d bytes of UTF-8", MaxName)
	case t.State != TopicActive && t.State != TopicDeleting:
		return invalid("state %d of the topic", t.State)
	case t.InitialRanges < 1 || t.InitialRanges > storage.MaxInitialRanges:
		return invalid("initial_ranges %d", t.InitialRanges)
	case len(t.Ranges) == 0 || len(t.Ranges) > MaxRanges:
		return invalid("%d ranges: want 1 to %d", len(t.Ranges), MaxRanges)
	case len(t.Groups) > MaxGroups:
		return invalid("%d groups: at most %d", len(t.Groups), MaxGroups)
	case len(t.Labels) > MaxLabels:
		return invalid("%d labels: at most %d", len(t.Labels), MaxLabels)
	}
	for k, v := range t.Labels {
		if !isValidText(k, 1, MaxLabelKey) || !isValidText(v, 0, MaxLabelValue) {
			return invalid("label %.40q", k)
		}
	}
	segments := 0
	for i := range t.Ranges {
		r := &t.Ranges[i]
		if r.ID.Topic != t.UID || (i > 0 && CompareRanges(t.Ranges[i-1].ID, r.ID) >= 0) {
			return invalid("range %s belongs to another topic or is out of order", r.ID)
		}
		if err := r.check(); err != nil {
			return err
		}
		if !t.Partitions.Allows(r.Partition, r.Slice, r.State.HasFinalEnd()) {
			return invalid("range %s does not fit the partitions of the topic", r.ID)
		}
		segments += len(r.Segments)
	}
	if segments > MaxSegments {
		return invalid("%d segments: at most %d", segments, MaxSegments)
	}
	if err := t.checkLineage(); err != nil {
		return err
	}
	if err := t.checkCompaction(); err != nil {
		return err
	}
	return t.checkGroups()
}

func (t *Topic) checkCompaction() error {
	c := &t.Compaction
	// Attempt is 0 in a topic without compaction state, and otherwise at least FirstAttempt.
	hasState := c.Attempt > 0 || c.FinishTime != 0 || len(c.Erasures) > 0
	areAttemptsValid := (!hasState || c.Attempt >= compaction.FirstAttempt) && c.Finished <= c.Attempt
	hasTooManyErasures := len(c.Erasures) > compaction.MaxErasures+compaction.RememberedErasures
	isInUnknownRange := func(e compaction.Erasure) bool { return t.Range(e.Range(t.UID)) == nil }
	if !areAttemptsValid || hasTooManyErasures || slices.ContainsFunc(c.Erasures, isInUnknownRange) {
		return invalid("malformed compaction state")
	}
	isUnsorted := func(r compaction.RangeMarkers) bool { return !slices.IsSorted(r.Offsets) }
	for _, s := range c.Markers {
		if s.Pass < compaction.FirstAttempt || s.Pass > c.Finished || slices.ContainsFunc(s.Ranges, isUnsorted) {
			return invalid("malformed erase markers")
		}
	}
	isMalformed := func(s Segment) bool {
		if s.Compacted == nil {
			return false
		}
		isPassValid := s.Compacted.Pass >= compaction.FirstAttempt && s.Compacted.Pass <= c.Attempt
		return s.State != SegmentSealed || s.Compacted.Last < s.Seq || !isPassValid
	}
	for i := range t.Ranges {
		r := &t.Ranges[i]
		hasStateWithoutPass := c.Attempt == 0 && r.Compaction != (compaction.Range{})
		isPastEnd := max(r.Compaction.Clean, r.Compaction.Wanted) > r.SealedEnd.Next()
		if hasStateWithoutPass || isPastEnd || slices.ContainsFunc(r.Segments, isMalformed) {
			return invalid("range %s: malformed compaction state", r.ID)
		}
	}
	return nil
}

// isValidText reports whether s is UTF-8 of low to high bytes.
func isValidText(s string, low, high int) bool {
	return len(s) >= low && len(s) <= high && utf8.ValidString(s)
}

func (r *Range) check() error {
	switch {
	case !r.Slice.Valid():
		return invalid("range %s: slice", r.ID)
	case r.State < RangeActive || r.State > RangeStub:
		return invalid("range %s: state %d", r.ID, r.State)
	case len(r.Parents) > 2:
		return invalid("range %s: %d parents", r.ID, len(r.Parents))
	case r.SealedEnd > storage.EndAfter(storage.MaxOffset, 1) || storage.EndBefore(r.Start) > r.SealedEnd:
		return invalid("range %s: from %d to %d", r.ID, r.Start, r.SealedEnd)
	case r.Trimmed > storage.MaxOffset:
		return invalid("range %s: trimmed to %d", r.ID, r.Trimmed)
	case r.State == RangeStub && len(r.Segments) > 0:
		return invalid("range %s: a stub with segments", r.ID)
	}
	// Deleted segments may have been removed from the front. The rest must be contiguous.
	previousEnd := r.SealedEnd
	if len(r.Segments) > 0 {
		previousEnd = storage.EndBefore(r.Segments[0].Base)
	}
	// Start must be where a segment begins, or at the sealed end.
	startsAtBoundary := r.SealedEnd == storage.EndBefore(r.Start)
	for i := range r.Segments {
		s := &r.Segments[i]
		startsAtBoundary = startsAtBoundary || s.Base == r.Start
		switch {
		case (i > 0 && r.Segments[i-1].LastSeq() >= s.Seq) || s.LastSeq() >= r.NextSegment:
			return invalid("range %s: segment %d is out of order", r.ID, s.Seq)
		case storage.EndBefore(s.Base) != previousEnd:
			return invalid("range %s: segment %d begins at %d, the one before ends at %d",
				r.ID, s.Seq, s.Base, previousEnd)
		case s.State == SegmentOpen && (i < len(r.Segments)-1 || r.State.HasFinalEnd()):
			return invalid("range %s: segment %d is open but is not the last segment of an unsealed range", r.ID, s.Seq)
		}
		if err := s.check(); err != nil {
			return invalid("range %s: segment %d: %v", r.ID, s.Seq, err)
		}
		previousEnd = s.End
	}
	// A restore relies on the segments for every offset from Start to SealedEnd (INV-T14).
	lacksFirstSegments := len(r.Segments) > 0 && r.Segments[0].Base > r.Start
	if previousEnd != r.SealedEnd || !startsAtBoundary || lacksFirstSegments {
		return invalid("range %s: its segments do not reach from %d to %d", r.ID, r.Start, r.SealedEnd)
	}
	return nil
}

func (s *Segment) check() error {
	end, dataBytes, _ := s.Remaining()
	isEmpty := s.End == storage.EndBefore(s.Base)
	hasSealFields := s.Bytes != 0 || s.Digest != 0 || s.Loss != nil || s.Object != nil
	switch {
	case s.Base > storage.MaxOffset || s.End > storage.EndAfter(storage.MaxOffset, 1) ||
		s.End < storage.EndBefore(s.Base):
		return invalid("from %d to %d", s.Base, s.End)
	case s.State < SegmentOpen || s.State > SegmentFolded || (s.State == SegmentFolded) != (s.Folded != nil):
		return invalid("state %d", s.State)
	case s.State == SegmentFolded:
		return s.checkFolded()
	case s.State != SegmentSealed && (!isEmpty || hasSealFields):
		return invalid("unsealed segment has seal fields")
	case s.State == SegmentSealed && isEmpty:
		return invalid("sealed and empty")
	case s.Loss != nil && (end < storage.EndBefore(s.Base) || end > s.End):
		return invalid("lost from %d", s.Loss.From)
	case s.State == SegmentSealed && s.HasData() != (dataBytes > 0):
		return invalid("%d bytes of data from %d to %d", dataBytes, s.Base, end)
	}
	o := s.Object
	if o == nil {
		return nil
	}
	switch {
	case !s.HasData() || o.Bytes <= dataBytes || o.Bytes > 1<<62:
		// An object is the segment's data followed by a footer, so it must be larger than the data.
		return invalid("an object of %d bytes for %d bytes of data", o.Bytes, dataBytes)
	case o.Attempt == 0 || (o.Origin.IsZero() && o.Attempt > s.Attempt):
		// An object with an origin was uploaded for another topic, which counted its own attempts.
		return invalid("an object under attempt %d of %d", o.Attempt, s.Attempt)
	}
	return checkPlace(o.Bucket, o.Origin)
}

func (s *Segment) checkFolded() error {
	hasData := s.End > storage.EndBefore(s.Base)
	hasSingleSegmentFields := s.Digest != 0 || s.Attempt != 0 || s.Loss != nil || s.Object != nil
	if !s.Folded.Valid(s.Seq, hasData) || hasSingleSegmentFields {
		return invalid("malformed folded entry")
	}
	return checkPlace(s.Folded.Bucket, s.Folded.Origin)
}

func checkPlace(bucket string, o Origin) error {
	switch {
	case !o.IsZero() && (o.Cluster.IsZero() || o.Topic.IsZero()):
		return invalid("object has an incomplete origin")
	case !isValidText(bucket, 1, MaxBucketURL) || hasCredentials(bucket):
		return invalid("the URL of its bucket is empty, too long or holds credentials")
	}
	return nil
}

// hasCredentials reports whether s is a URL with credentials, which must not be written to a
// bucket.
func hasCredentials(s string) bool {
	u, err := url.Parse(s)
	return err == nil && u.User != nil
}

// checkLineage validates the parent-child relations between ranges. Consumers get the order of a
// key by following them from parent to child, so they must leave no part of the keyspace without a
// path, or with two (INV-C5, INV-C6).
func (t *Topic) checkLineage() error {
	byID := make(map[storage.RangeID]*Range, len(t.Ranges))
	for i := range t.Ranges {
		byID[t.Ranges[i].ID] = &t.Ranges[i]
	}
	children := map[storage.RangeID][]storage.Slice{}
	var roots, unsealed []storage.Slice
	for i := range t.Ranges {
		r := &t.Ranges[i]
		if len(r.Parents) == 0 {
			roots = append(roots, r.Slice)
		}
		if !r.State.HasFinalEnd() {
			unsealed = append(unsealed, r.Slice)
		}
		for k, p := range r.Parents {
			parent := byID[p.Range]
			if parent == nil || !parent.State.HasFinalEnd() || p.Slice != parent.Slice || p.End != parent.SealedEnd {
				return invalid("range %s: parent %s is not a sealed range of the topic with this slice and end",
					r.ID, p.Range)
			}
			// A merged range covers two different parents. The child of a split is within its
			// parent.
			isInvalidMerge := len(r.Parents) == 2 && (!r.Slice.Covers(p.Slice) || r.Parents[1-k].Range == p.Range)
			if isInvalidMerge || !parent.Slice.Overlaps(r.Slice) {
				return invalid("range %s: slice %s is not that of parent %s", r.ID, r.Slice, p.Range)
			}
			if len(r.Parents) == 1 && !p.Slice.Covers(r.Slice) {
				return invalid("range %s: slice %s is more than that of parent %s", r.ID, r.Slice, p.Range)
			}
			children[p.Range] = append(children[p.Range], overlap(r.Slice, p.Slice))
		}
	}
	if !coversExactly(storage.Slice{}, roots) {
		return invalid("the first ranges do not cover the keyspace once")
	}
	if err := checkAcyclic(t.Ranges); err != nil || t.State == TopicDeleting {
		return err // a deleted topic's heads were sealed and have no children
	}
	if !coversExactly(storage.Slice{}, unsealed) {
		return invalid("the unsealed ranges do not cover the keyspace exactly once")
	}
	for i := range t.Ranges {
		if r := &t.Ranges[i]; r.State.HasFinalEnd() && !coversExactly(r.Slice, children[r.ID]) {
			return invalid("range %s is sealed, but its children do not cover its slice exactly once", r.ID)
		}
	}
	return nil
}

// checkAcyclic reports a range that is among its own ancestors.
func checkAcyclic(ranges []Range) error {
	// Visit each range after all of its parents. A range that is never reached depends on a cycle.
	pendingParents := make(map[storage.RangeID]int, len(ranges))
	children := map[storage.RangeID][]storage.RangeID{}
	var ready []storage.RangeID
	for i := range ranges {
		r := &ranges[i]
		pendingParents[r.ID] = len(r.Parents)
		if len(r.Parents) == 0 {
			ready = append(ready, r.ID)
		}
		for _, p := range r.Parents {
			children[p.Range] = append(children[p.Range], r.ID)
		}
	}
	done := 0
	for ; len(ready) > 0; done++ {
		id := ready[len(ready)-1]
		ready = ready[:len(ready)-1]
		for _, child := range children[id] {
			if pendingParents[child]--; pendingParents[child] == 0 {
				ready = append(ready, child)
			}
		}
	}
	if done != len(ranges) {
		return invalid("%d ranges are their own ancestors", len(ranges)-done)
	}
	return nil
}

// overlap is the part that two slices share, of which one covers the other.
func overlap(a, b storage.Slice) storage.Slice {
	if a.Covers(b) {
		return b
	}
	return a
}

// coversExactly reports whether parts cover whole exactly once.
func coversExactly(whole storage.Slice, parts []storage.Slice) bool {
	slices.SortFunc(parts, func(a, b storage.Slice) int { return order(a.First() < b.First()) })
	next, done := whole.First(), false
	for _, p := range parts {
		if done || p.First() != next || p.Last() > whole.Last() {
			return false
		}
		next = p.Last() + 1 // 0 at the end of the keyspace
		done = p.Last() == whole.Last()
	}
	return done
}

func (t *Topic) checkGroups() error {
	if len(t.Groups) == 0 {
		return nil
	}
	byID := make(map[storage.RangeID]*Range, len(t.Ranges))
	for i := range t.Ranges {
		byID[t.Ranges[i].ID] = &t.Ranges[i]
	}
	for i := range t.Groups {
		g := &t.Groups[i]
		isOutOfOrder := i > 0 && t.Groups[i-1].Name >= g.Name
		if !isValidText(g.Name, 1, MaxName) || isOutOfOrder || g.Frontier.Topic != t.UID {
			return invalid("group %.40q has no name, is out of order, or belongs to another topic", g.Name)
		}
		if err := g.Frontier.Check(); err != nil {
			return invalid("group %.40q: %v", g.Name, err)
		}
		for _, p := range g.Frontier.Positions {
			r := byID[p.Range]
			isPastEnd := r != nil && r.State.HasFinalEnd() && storage.EndBefore(p.Offset) > r.SealedEnd
			if r == nil || !r.Slice.Covers(p.Slice) || isPastEnd {
				return invalid("group %.40q has an invalid position in range %s", g.Name, p.Range)
			}
		}
	}
	return nil
}

// Check reports the first reason why c may not be written: storage.ErrInvalid.
func (c *Cluster) Check() error {
	switch {
	case c.Cluster.IsZero() || c.Version == 0 || c.Level == 0:
		return invalid("no cluster, version or level")
	case len(c.Policies) > MaxPolicies:
		return invalid("%d policies: at most %d", len(c.Policies), MaxPolicies)
	}
	for i := range c.Policies {
		p := &c.Policies[i]
		isOutOfOrder := i > 0 && c.Policies[i-1].Name >= p.Name
		if !isValidText(p.Name, 1, MaxName) || isOutOfOrder || len(p.Settings) > MaxSettings {
			return invalid("policy %.40q has no name, is out of order, or has more than %d settings",
				p.Name, MaxSettings)
		}
		for k, s := range p.Settings {
			switch {
			case !isValidText(s.Key, 1, MaxSettingKey) || (k > 0 && p.Settings[k-1].Key >= s.Key):
				return invalid("policy %.40q: setting %.40q has no key or is out of order", p.Name, s.Key)
			case !isValidText(s.Text, 0, MaxSettingText) || (s.Off && s.Text != "") || hasCredentials(s.Text):
				return invalid("policy %.40q: setting %s is too long, off and set at once, or holds credentials",
					p.Name, s.Key)
			}
		}
	}
	return nil
}
