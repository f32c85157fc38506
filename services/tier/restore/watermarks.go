package restore

import (
	"context"
	"errors"
	"slices"
	"sync"

	"github.com/malachilog/malachi/internal/lru"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/manifest"
	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/watermark"
)

const (
	// listedWatermarks is how many of the newest watermarks a restore considers.
	listedWatermarks = 1000
	// cachedWatermarkBytes limits the encoded size of the cached watermarks, beyond the two that
	// the restore of each topic needs.
	cachedWatermarkBytes = 8 << 20
)

// watermarkCache holds watermarks by bucket and key. Those of a whole cluster never change.
type watermarkCache struct {
	mu      sync.Mutex
	entries lru.Map[string, cachedWatermark]
	bytes   int
}

type cachedWatermark struct {
	*watermark.Watermark
	bytes int
}

func (c *watermarkCache) get(key string) *watermark.Watermark {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.entries.Get(key).Watermark
}

func (c *watermarkCache) put(key string, w cachedWatermark) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.bytes += w.bytes - c.entries.Peek(key).bytes
	c.entries.Put(key, w)
	for c.bytes > cachedWatermarkBytes && c.entries.Len() > 2 {
		c.bytes -= c.entries.RemoveOldest().bytes
	}
}

// history gives one call access to the watermarks of a source. Where none qualifies, it uses the
// empty watermark of time 0, which every backup reaches.
type history struct {
	bucket objectstore.Bucket
	url    string
	cache  *watermarkCache
	refs   []manifest.WatermarkRef // newest first
	newest *watermark.Watermark
	// chosen is the watermark of Options.CompleteTime, or nil.
	chosen *watermark.Watermark
	// rewindTo is the watermark of Options.RewindTime, or nil.
	rewindTo *watermark.Watermark
	// isCopy means that this cluster copies one of its own topics.
	isCopy bool
}

func (s *Service) readHistory(
	ctx context.Context, url string, cluster storage.ClusterID, want Options,
) (h *history, err error) {
	h = &history{url: url, cache: &s.watermarks, isCopy: cluster == s.buckets.Cluster && want.As != ""}
	if h.bucket, err = s.buckets.Get(ctx, url); err != nil {
		return nil, err
	}
	if h.refs, err = manifest.ListWatermarks(ctx, h.bucket, cluster, listedWatermarks); err != nil {
		return nil, err
	}
	acceptAny := func(*watermark.Watermark) bool { return true }
	h.newest, err = h.findNewest(ctx, storage.Never, acceptAny)
	if err == nil && want.CompleteTime != nil {
		// A source that still runs may have deleted it. An older one only repeats and reports more.
		h.chosen, err = h.findNewest(ctx, *want.CompleteTime, acceptAny)
	}
	if err == nil && want.RewindTime != nil && !want.RewindGroups {
		h.rewindTo, err = h.findNewest(ctx, *want.RewindTime, acceptAny)
	}
	return h, err
}

func isUnusable(err error) bool {
	return errors.Is(err, objectstore.ErrNotFound) || errors.Is(err, storage.ErrCorrupt) ||
		errors.Is(err, storage.ErrNewerFormat)
}

// findNewest returns the newest readable watermark up to a time that accept approves.
func (h *history) findNewest(
	ctx context.Context, until storage.Time, accept func(*watermark.Watermark) bool,
) (*watermark.Watermark, error) {
	for _, ref := range h.refs {
		if ref.Time > until {
			continue
		}
		w := h.cache.get(h.url + ref.Key())
		if w == nil {
			read, size, err := manifest.ReadWatermark(ctx, h.bucket, ref.Cluster, ref.Key())
			if isUnusable(err) || (err == nil && read.Time != ref.Time) {
				continue
			}
			if err != nil {
				return nil, err
			}
			w = read
			h.cache.put(h.url+ref.Key(), cachedWatermark{w, size})
		}
		if accept(w) {
			return w, nil
		}
	}
	return &watermark.Watermark{}, nil
}

// compareTopic sets what the watermarks say about r, whose plan was made from in. Unless the topic
// ends at a flush or hasOriginal is set, its ranges get a gap.
func (h *history) compareTopic(ctx context.Context, in Input, r *Restorable, want Options, hasOriginal bool) error {
	m := in.Manifest
	r.extents = r.Plan.extents
	flushed, _, err := manifest.ReadWatermark(ctx, h.bucket, m.Cluster, manifest.FlushKey(m.Cluster, m.UID))
	isFlushedCopy := false
	switch {
	case isUnusable(err):
		in.EndsWithGap = len(h.refs) > 0 // a source without watermarks records no flushes either
	case err != nil:
		return err
	default:
		in.EndsWithGap = !r.extents.EndAtFlush(flushed.Find(m.UID), h.newest.Find(m.UID))
		isFlushedCopy = r.noteReached(flushed) && h.isCopy && !in.EndsWithGap
	}
	// The source may have acknowledged records after the restored end. Their number is unknown, so
	// each range gets a gap, which tells consumers so. A gap takes one entry per range.
	hasRoom := r.Plan.countEntries()+len(m.Ranges) <= metadata.MaxSegments
	if in.EndsWithGap && hasRoom && !hasOriginal {
		if r.Plan, err = Plan(in); err != nil {
			return err
		}
	}
	r.noteReached(h.newest)
	// The risks come first, so that they are the same with and without this rewind.
	if err := h.findRisks(r, want, isFlushedCopy, in.EndsWithGap); err != nil || h.rewindTo == nil {
		return err
	}
	to, isFlushed := h.locateTopic(h.rewindTo, r, in.EndsWithGap)
	return r.rewindKnownGroups(to, isFlushed)
}

// locateTopic returns w as it applies to the bucket of r, and whether r ends at a flush and has no
// record that is newer than w. The watermark is older than the flush if another topic has lost
// records.
func (h *history) locateTopic(w *watermark.Watermark, r *Restorable, endsWithGap bool) (*watermark.Watermark, bool) {
	if r.isFromCopy(h.url) {
		w = w.ForCopy()
	}
	return w, !endsWithGap && r.extents.EndAtFlush(w.Find(r.UID), h.newest.Find(r.UID))
}

// findRisks sets the Risks of r, if the caller has chosen a watermark.
func (h *history) findRisks(r *Restorable, want Options, isFlushedCopy, endsWithGap bool) (err error) {
	if h.chosen == nil {
		return nil
	}
	if isFlushedCopy && !want.RewindGroups { // the other parts of its transactions are still in this cluster
		r.Risks = &Risks{}
		return nil
	}
	if !r.noteReached(h.chosen) && isRequired(h.chosen, r.UID, r.isTransactional(), want) {
		r.addNote("it is not complete until the time of the plan, so transactions and pipelines may lack more")
	}
	chosen, isFlushed := h.locateTopic(h.chosen, r, endsWithGap)
	r.Risks, err = r.Plan.applyWatermark(chosen, r.UID, want.RewindGroups, isFlushed)
	return err
}

// noteReached reports whether r reaches w, and then raises its CompleteTime.
func (r *Restorable) noteReached(w *watermark.Watermark) bool {
	reaches := r.extents.Reach(w.Find(r.UID))
	if reaches {
		r.CompleteTime = max(r.CompleteTime, w.Time)
	}
	return reaches
}

func (r *Restorable) isTransactional() bool { return r.Plan != nil && r.Plan.State.Transactions != 0 }

// isRequired reports whether a topic must reach w before the restore can rely on w. A rewound group
// may have written to any topic, whereas transactions mark theirs.
func isRequired(w *watermark.Watermark, uid storage.TopicUID, isTransactional bool, want Options) bool {
	t := w.Find(uid)
	return !t.Elsewhere && (want.RewindGroups || isTransactional || t.Transactions != 0)
}

// findCompleteTimes sets the CompleteTime, Limit and RewindLimit of each topic.
func (h *history) findCompleteTimes(ctx context.Context, all []Restorable, want Options) error {
	_, err := h.findNewest(ctx, storage.Never, func(w *watermark.Watermark) (isDone bool) {
		isDone = true
		for i := range all {
			r := &all[i]
			reaches := r.Deleted || r.noteReached(w)
			if reaches || !isRequired(w, r.UID, r.isTransactional(), want) {
				r.Limit = max(r.Limit, w.Time)
			}
			if reaches || !isRequired(w, r.UID, false, Options{RewindGroups: true}) {
				r.RewindLimit = max(r.RewindLimit, w.Time)
			}
			isDone = isDone && (reaches || w.Find(r.UID).Elsewhere)
		}
		return isDone
	})
	return err
}

// summarizeWatermarks sets the limits of a summary. With whole, it finds the topics that have no
// manifest, which a copy of the bucket can receive last.
func (s *Service) summarizeWatermarks(
	ctx context.Context, url string, cluster storage.ClusterID, want Options, whole bool, out *Summary,
) error {
	h, err := s.readHistory(ctx, url, cluster, Options{})
	if err != nil || len(h.refs) == 0 {
		return err
	}
	out.HasWatermarks, out.Limit, out.RewindLimit = true, h.newest.Time, h.newest.Time
	if !whole {
		return nil
	}
	listed, _, err := manifest.Topics(ctx, h.bucket, cluster)
	if err != nil {
		return err
	}
	hasManifest := map[storage.TopicUID]bool{}
	for _, uid := range listed {
		hasManifest[uid] = true
	}
	var missing []storage.TopicUID
	for _, t := range h.newest.Topics {
		if len(t.Ranges) > 0 && !hasManifest[t.UID] {
			missing, out.Missing = append(missing, t.UID), append(out.Missing, t.Name)
		}
	}
	if out.Limit, err = h.findLimit(ctx, missing, want); err != nil {
		return err
	}
	out.RewindLimit, err = h.findLimit(ctx, missing, Options{RewindGroups: true})
	return err
}

// findLimit returns the time of the newest watermark that requires no record of the missing topics.
func (h *history) findLimit(ctx context.Context, missing []storage.TopicUID, want Options) (storage.Time, error) {
	w, err := h.findNewest(ctx, storage.Never, func(w *watermark.Watermark) bool {
		return !slices.ContainsFunc(missing, func(uid storage.TopicUID) bool {
			return len(w.Find(uid).Ranges) > 0 && isRequired(w, uid, false, want)
		})
	})
	if err != nil {
		return 0, err
	}
	return w.Time, nil
}
