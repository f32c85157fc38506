package audit

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"slices"
	"time"

	"github.com/malachilog/malachi/internal/jobs"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/tier/buckets"
	"github.com/malachilog/malachi/services/tier/topics"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering"
	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/page"
)

// listsPerScrub is the cluster's budget of list requests for folded segments in one scrub interval:
// 100 an hour by default.
const listsPerScrub = 2400

// foldedLoop checks the objects of folded segments by comparing listings with pages, because a
// request for each would grow with the history. A round takes as long as the budget requires, and
// at least one scrub interval.
func (s *Service) foldedLoop(ctx context.Context) {
	for next := s.interval / firstScrubDivisor; pause.For(ctx, next) == nil; {
		began := time.Now()
		if s.ScrubFolded(ctx) {
			s.foldedRound.Store(began.UnixNano())
		}
		next = max(s.interval-time.Since(began), 0)
	}
}

// FoldedRoundAge returns the time since the start of the last complete check of folded segments, or
// since New if there was none.
func (s *Service) FoldedRoundAge() time.Duration {
	return max(0, time.Since(time.Unix(0, s.foldedRound.Load())))
}

// ScrubFolded checks once that the objects of the folded entries assigned to this broker exist. It
// reports whether it could check all of them.
func (s *Service) ScrubFolded(ctx context.Context) (complete bool) {
	pace := func() error {
		return pause.For(ctx, s.interval/listsPerScrub*time.Duration(max(1, len(s.topics.CachedState().Brokers))))
	}
	complete = true
	for _, entry := range s.assignedSegments() {
		if entry.State != metadata.SegmentFolded {
			continue
		}
		err := jobs.ErrPanicked
		jobs.Try(ctx, jobs.Topic(entry.ID.Range.Topic), func() { err = s.scrubFolded(ctx, entry, pace) })
		if ctx.Err() != nil {
			return false
		} else if err != nil {
			complete = false
			s.log.DebugContext(ctx, "failed to check folded segments", "segment", entry.ID.String(), "error", err)
		}
	}
	return complete
}

func (s *Service) scrubFolded(ctx context.Context, entry *metadata.Segment, pace func() error) error {
	if !s.isRetained(entry) {
		return nil // a round can take days
	}
	p, err := s.buckets.Page(ctx, entry)
	if err != nil {
		return err
	}
	b, err := s.buckets.Get(ctx, entry.Folded().Bucket)
	if err != nil {
		return err
	}
	wanted := map[string]*metadata.Segment{}
	for _, seg := range p.Segments() {
		if seg.Object != nil {
			wanted[s.buckets.Key(seg)] = seg
		}
	}
	unlisted := maps.Clone(wanted)
	if err := removeListed(ctx, b, s.topicPrefix(entry, tiering.TopicPrefix), unlisted, pace); err != nil {
		return err
	}
	for key, seg := range wanted {
		if unlisted[key] == nil {
			s.findings.setMissing(seg, false)
		} else if err := s.repairMissing(ctx, seg.ID); err != nil {
			return err
		}
	}
	return nil
}

// isRetained reports whether some of an entry's offsets have not expired.
func (s *Service) isRetained(entry *metadata.Segment) bool {
	t := s.topics.Active(entry.ID.Range.Topic)
	return t != nil && t.Range(entry.ID.Range) != nil && entry.End.Holds(t.Range(entry.ID.Range).Start)
}

// topicPrefix applies a prefix function to the cluster and topic in an entry's keys.
func (s *Service) topicPrefix(entry *metadata.Segment, prefix func(storage.ClusterID, storage.TopicUID) string) string {
	if o := entry.Location().Origin; o != nil {
		return prefix(o.Cluster, o.Topic)
	}
	return prefix(s.buckets.Cluster, entry.ID.Range.Topic)
}

// removeListed removes from wanted the keys that the bucket lists, with the right size if they are
// objects of segments. Each request starts at a wanted key, so the keys between them cost nothing.
// pace, if not nil, is called before each request.
func removeListed(
	ctx context.Context, b objectstore.Bucket, prefix string, wanted map[string]*metadata.Segment, pace func() error,
) error {
	for keys := slices.Sorted(maps.Keys(wanted)); len(keys) > 0; {
		if pace != nil {
			if err := pace(); err != nil {
				return err
			}
		}
		listed, err := b.List(ctx, prefix, keys[0][:len(keys[0])-1], 0)
		if err != nil {
			return buckets.ToStorageError(err)
		}
		last := keys[0]
		for _, o := range listed.Objects {
			if seg := wanted[o.Key]; seg != nil && (seg.Object == nil || o.Size == int64(seg.Object.Bytes)) {
				delete(wanted, o.Key)
			}
			last = max(last, o.Key)
		}
		if !listed.More {
			break
		}
		for len(keys) > 0 && keys[0] <= last {
			keys = keys[1:]
		}
	}
	return nil
}

// FindMissingPage returns a *page.Error if a page of the topic is missing. It lists the pages, and
// reads only those that are not listed. Other errors: storage.ErrUnavailable.
func (s *Service) FindMissingPage(ctx context.Context, t *metadata.Topic) error {
	wanted := map[location]map[string]*metadata.Segment{}
	for entry := range topics.SealedSegments(t) {
		if entry.State != metadata.SegmentFolded || entry.DeleteTime() != 0 {
			continue
		}
		b, err := s.buckets.Get(ctx, entry.Folded().Bucket)
		if err != nil {
			return err
		}
		at := location{b, s.topicPrefix(entry, page.TopicPrefix)}
		if wanted[at] == nil {
			wanted[at] = map[string]*metadata.Segment{}
		}
		wanted[at][s.buckets.PageKey(entry)] = entry
	}
	var first error
	for at, pages := range wanted {
		if err := removeListed(ctx, at.b, at.prefix, pages, nil); err != nil {
			return err
		}
		for _, entry := range pages {
			if _, err := s.buckets.CheckPage(ctx, entry); errors.Is(err, storage.ErrCorrupt) {
				first = cmp.Or(first, err)
			} else if err != nil {
				return err
			}
		}
	}
	return first
}

// FindMissingFolded returns folded segments of a topic whose objects are missing. Checking all
// would take as long as the history is, so it checks those that an audit has reported, and the
// oldest one, which a lifecycle rule removes first. Errors: those of buckets.Buckets.Page.
func (s *Service) FindMissingFolded(ctx context.Context, t *metadata.Topic) (missing []*metadata.Segment, _ error) {
	oldest, err := s.findOldestFolded(ctx, t)
	if err != nil || oldest == nil {
		return nil, err
	}
	suspects := []*metadata.Segment{oldest}
	for id := range s.BadObjects() {
		if id.Range.Topic != t.UID || id == oldest.ID || t.FoldedAt(id) == nil || len(suspects) == missingQueueSize {
			continue
		}
		if seg := s.lookupTiered(ctx, id); seg != nil {
			suspects = append(suspects, seg)
		}
	}
	for _, seg := range suspects {
		seen, err := s.objectExists(ctx, seg)
		if err != nil {
			return nil, err
		}
		if !seen && s.isRetained(seg) {
			missing = append(missing, seg)
		}
	}
	return missing, nil
}

// findOldestFolded returns the oldest retained segment with an object in a topic's pages, or nil.
func (s *Service) findOldestFolded(ctx context.Context, t *metadata.Topic) (*metadata.Segment, error) {
	var oldest *metadata.Segment
	for entry := range topics.SealedSegments(t) {
		isLive := entry.State == metadata.SegmentFolded && entry.DeleteTime() == 0
		if isLive && (oldest == nil || entry.Folded().FirstSeal < oldest.Folded().FirstSeal) {
			oldest = entry
		}
	}
	if oldest == nil {
		return nil, nil
	}
	p, err := s.buckets.Page(ctx, oldest)
	if err != nil {
		return nil, err
	}
	for i := range p.Len() {
		if seg := p.At(i); seg.Object != nil && s.isRetained(seg) {
			return seg, nil
		}
	}
	return nil, nil
}
