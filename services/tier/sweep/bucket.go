package sweep

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering"
	"github.com/malachilog/malachi/tiering/manifest"
	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/page"
)

// verdict classifies an object key according to the metadata.
type verdict struct {
	// DeleteReason explains why the object is permanently obsolete. It is empty if that is not
	// known.
	DeleteReason string
	// TopicRemoved is set if the topic is no longer in the metadata, so only the sweep can write
	// its tombstone.
	TopicRemoved bool
	// Held is set if RemoveDeleted is responsible for the deletion.
	Held bool
	// Since is when the object became obsolete, or zero if unknown.
	Since time.Time
	// GraceEnd is set for a deleted topic. It replaces the sweep's own grace period.
	GraceEnd time.Time
	// Live is set if the object is referenced or its upload may still be recorded. An object that
	// is neither live nor obsolete is unknown.
	Live bool
	// Lent is set if the object is live only because a restored topic reads it.
	Lent bool
	// Compacted is the topic of an obsolete object, if compaction may have replaced it. The topic's
	// manifest must be written before the deletion.
	Compacted *metadata.Topic
}

// options of a sweep.
type options struct {
	Cluster storage.ClusterID
	// Classify classifies a segment's object, and ClassifyTopic a topic's manifests. They may
	// return a DeleteReason only if it can never be undone.
	Classify      func(tiering.Name) verdict
	ClassifyPage  func(storage.RangeID, page.Ref) verdict
	ClassifyRun   func(tiering.RunName) verdict
	ClassifyTopic func(storage.TopicUID) verdict
	// Resume limits the listings of objects and pages, and is advanced.
	Resume *cursors
	// Grace is how long an obsolete object is kept after both its creation and Since.
	Grace time.Duration
	Now   time.Time
	// DryRun deletes nothing; the report is the same.
	DryRun bool
	// Purge deletes the obsolete objects of compacted topics without any delay.
	Purge bool
	// WriteManifest writes a topic's current manifest.
	WriteManifest func(*metadata.Topic) error
}

// Item is an object or multipart upload in a report.
type Item struct {
	Key   string
	Bytes int64
	Why   string

	compacted *metadata.Topic // see verdict
}

// Sum counts items and lists the first maxNamed.
type Sum struct {
	Count int
	Bytes int64
	First []Item
}

// maxNamed bounds what a report names.
const maxNamed = 100

// Add counts an item, and names it if it is one of the first.
func (s *Sum) Add(i Item) {
	s.Count++
	s.Bytes += i.Bytes
	if len(s.First) < maxNamed {
		s.First = append(s.First, i)
	}
}

// Report is what a sweep found.
type Report struct {
	Live    Sum // counted, not named
	Removed Sum // or what would be, in a dry run
	Waiting Sum // obsolete, but held or within the grace period
	// Unknown are segment keys that the metadata does not mention, and Unparsable are keys that
	// cannot be parsed. Both are left for an operator to review.
	Unknown, Unparsable Sum
	Failed              Sum // could not be deleted
}

type sweeper struct {
	b    objectstore.Bucket
	o    options
	out  Report
	due  []Item
	lent int
	// partial is set if this sweep lists only some of the objects and pages.
	partial bool
}

// sweepBucket sweeps one bucket. On an objectstore error it returns a partial report.
func sweepBucket(ctx context.Context, b objectstore.Bucket, o options) (Report, error) {
	s := &sweeper{b: b, o: o, partial: o.Resume.isPartial()}
	err := s.sweepData(ctx, o.Resume, tiering.SegmentPrefix(o.Cluster), page.Prefix(o.Cluster))
	s.partial = s.partial || o.Resume.isPartial()
	if err == nil { // few runs are live, so this listing needs no budget
		err = objectstore.Each(ctx, b, tiering.RunPrefix(o.Cluster), func(run objectstore.Info) error {
			return s.sweepRun(ctx, run)
		})
	}
	if err == nil {
		err = s.sweepUploads(ctx, o.Cluster.String()+"/")
	}
	if err == nil {
		err = s.sweepManifests(ctx)
	}
	if err == nil {
		err = s.sweepGroupBackups(ctx)
	}
	if err == nil {
		err = s.flushDeletes(ctx)
	}
	if err != nil {
		return s.out, fmt.Errorf("sweep of cluster %s: %w", o.Cluster, err)
	}
	return s.out, nil
}

// sweepSegment classifies a segment's object and queues it for deletion if it is obsolete.
func (s *sweeper) sweepSegment(ctx context.Context, o objectstore.Info) error {
	n, err := tiering.ParseKey(s.o.Cluster, o.Key)
	if err != nil {
		s.out.Unparsable.Add(Item{Key: o.Key, Bytes: o.Size})
		return nil
	}
	return s.applyVerdict(ctx, o, s.o.Classify(n))
}

// sweepPage is sweepSegment for a page.
func (s *sweeper) sweepPage(ctx context.Context, o objectstore.Info) error {
	r, ref, err := page.ParseKey(s.o.Cluster, o.Key)
	if err != nil {
		s.out.Unparsable.Add(Item{Key: o.Key, Bytes: o.Size})
		return nil
	}
	return s.applyVerdict(ctx, o, s.o.ClassifyPage(r, ref))
}

func (s *sweeper) applyVerdict(ctx context.Context, o objectstore.Info, v verdict) error {
	item := Item{Key: o.Key, Bytes: o.Size, Why: v.DeleteReason, compacted: v.Compacted}
	if v.Lent {
		s.lent++
	}
	switch {
	case v.DeleteReason == "" && v.Live:
		s.out.Live.Count++
		s.out.Live.Bytes += item.Bytes
	case v.DeleteReason == "":
		// The metadata may be stale or recovered, so its silence never permits a deletion.
		s.out.Unknown.Add(item)
	case s.mustWait(o, v):
		s.out.Waiting.Add(item)
	default:
		return s.queueDelete(ctx, item)
	}
	return nil
}

// mustWait reports whether an obsolete object must be kept for now.
func (s *sweeper) mustWait(o objectstore.Info, v verdict) bool {
	// An erasure is complete only once the objects that its pass has replaced are gone.
	if s.o.Purge && v.Compacted != nil {
		return false
	}
	return v.Held || s.isProtected(v, v.Since, o.Modified)
}

// sweepData sweeps the segments' objects and the pages under two prefixes, from the cursors on.
func (s *sweeper) sweepData(ctx context.Context, from *cursors, segments, pages string) error {
	err := from.segments.each(ctx, s.b, segments, func(o objectstore.Info) error { return s.sweepSegment(ctx, o) })
	if err != nil {
		return err
	}
	return from.pages.each(ctx, s.b, pages, func(o objectstore.Info) error { return s.sweepPage(ctx, o) })
}

// sweepDeletedTopic deletes a deleted topic's data outside the budget, so that it does not wait for
// the listing of a large bucket to reach it.
func (s *sweeper) sweepDeletedTopic(ctx context.Context, uid storage.TopicUID, v verdict) error {
	if !s.partial || s.isProtected(v) {
		return nil
	}
	if err := s.flushDeletes(ctx); err != nil { // so that no key is queued twice
		return err
	}
	return s.sweepData(ctx, &cursors{}, tiering.TopicPrefix(s.o.Cluster, uid), page.TopicPrefix(s.o.Cluster, uid))
}

// isProtected reports whether a grace period still runs: that of a deleted topic, or else the
// sweep's own since any of some times.
func (s *sweeper) isProtected(v verdict, since ...time.Time) bool {
	if !v.GraceEnd.IsZero() {
		return s.o.Now.Before(v.GraceEnd)
	}
	return slices.ContainsFunc(since, s.withinGrace)
}

// withinGrace reports whether at is within the grace period or in the future.
func (s *sweeper) withinGrace(at time.Time) bool { return !at.IsZero() && s.o.Now.Sub(at) < s.o.Grace }

// sweepUploads aborts obsolete multipart uploads.
func (s *sweeper) sweepUploads(ctx context.Context, prefix string) error {
	return objectstore.EachUpload(ctx, s.b, prefix, func(u objectstore.UploadInfo) error {
		var v verdict
		if n, err := tiering.ParseKey(s.o.Cluster, u.Key); err == nil {
			v = s.o.Classify(n)
		} else if n, ok := tiering.ParseRunKey(s.o.Cluster, u.Key); ok {
			v = s.o.ClassifyRun(n)
		}
		if v.DeleteReason == "" || (s.isProtected(v, u.Started) && !s.o.Purge) {
			return nil
		}
		item := Item{Key: u.Key, Why: "multipart upload: " + v.DeleteReason}
		if !s.o.DryRun {
			if err := s.b.ResumeUpload(u.Key, u.ID).Abort(ctx); err != nil {
				item.Why = err.Error()
				s.out.Failed.Add(item)
				return nil
			}
		}
		s.out.Removed.Add(item)
		return nil
	})
}

// keepManifests is the number of manifests kept per topic.
const keepManifests = 2

// manifestGrace is the minimum age for deleting a superseded manifest, to protect concurrent
// readers.
const manifestGrace = time.Hour

// sweepManifests deletes superseded manifests after verifying the latest one.
func (s *sweeper) sweepManifests(ctx context.Context) error {
	checks := objectstore.NewPipeline(ctx)
	defer checks.Stop()
	var manifests []objectstore.Info // of one topic, by version
	err := objectstore.Each(ctx, s.b, manifest.Prefix(s.o.Cluster), func(o objectstore.Info) (err error) {
		if _, err := manifest.ParseKey(s.o.Cluster, o.Key); err != nil {
			s.out.Unparsable.Add(Item{Key: o.Key, Bytes: o.Size})
			return nil
		}
		if len(manifests) > 0 && keyDir(manifests[0].Key) != keyDir(o.Key) {
			err, manifests = s.checkManifests(checks, manifests), nil
		}
		manifests = append(manifests, o)
		return err
	})
	if err == nil && len(manifests) > 0 {
		err = s.checkManifests(checks, manifests)
	}
	if err != nil {
		return err
	}
	return checks.Wait()
}

// checkManifests adds the task that sweeps the manifests of one topic.
func (s *sweeper) checkManifests(checks *objectstore.Pipeline, all []objectstore.Info) error {
	last := all[len(all)-1]
	r, err := manifest.ParseKey(s.o.Cluster, last.Key)
	if err != nil {
		return err
	}
	v, keep := s.o.ClassifyTopic(r.Topic), keepManifests
	if v.DeleteReason != "" {
		keep = 1
	}
	old := all[:max(0, len(all)-keep)]
	return checks.Add(last.Size, func(ctx context.Context) func() error {
		fail := func(err error) error {
			s.out.Failed.Add(Item{Key: last.Key, Why: err.Error()})
			return nil
		}
		if err := s.ensureTombstone(ctx, r, v); err != nil {
			return func() error { return fail(err) }
		}
		var unreadable error
		if len(old) > 0 {
			unreadable = manifest.CheckReadable(ctx, s.b, r)
		}
		return func() error {
			if v.DeleteReason != "" {
				if err := s.sweepDeletedTopic(ctx, r.Topic, v); err != nil {
					return err
				}
				// The tombstone is deleted last, in a later sweep, because any older manifest could
				// revive the topic.
				if len(old) == 0 && !s.isProtected(v) && !s.withinGrace(last.Modified) {
					return s.queueDelete(ctx, Item{Key: last.Key, Bytes: last.Size, Why: v.DeleteReason})
				}
			}
			if unreadable != nil {
				return fail(unreadable)
			}
			return s.removeSuperseded(ctx, old)
		}
	})
}

func (s *sweeper) removeSuperseded(ctx context.Context, manifests []objectstore.Info) error {
	for _, o := range manifests {
		item := Item{Key: o.Key, Bytes: o.Size, Why: "superseded manifest"}
		if !o.Modified.IsZero() && s.o.Now.Sub(o.Modified) < min(s.o.Grace, manifestGrace) {
			s.out.Waiting.Add(item)
		} else if err := s.queueDelete(ctx, item); err != nil {
			return err
		}
	}
	return nil
}

// sweepGroupBackups deletes superseded consumer group backups, and all backups of deleted topics.
func (s *sweeper) sweepGroupBackups(ctx context.Context) error {
	var newer [keepManifests]objectstore.Info // sliding window of the last keys listed
	remove := func(o objectstore.Info, v verdict) error {
		item := Item{Key: o.Key, Bytes: o.Size, Why: v.DeleteReason}
		if s.isProtected(v) || (!o.Modified.IsZero() && s.o.Now.Sub(o.Modified) < min(s.o.Grace, manifestGrace)) {
			s.out.Waiting.Add(item)
			return nil
		}
		return s.queueDelete(ctx, item)
	}
	return objectstore.Each(ctx, s.b, manifest.GroupsPrefix(s.o.Cluster), func(o objectstore.Info) error {
		r, err := manifest.ParseKey(s.o.Cluster, o.Key)
		if err != nil {
			s.out.Unparsable.Add(Item{Key: o.Key, Bytes: o.Size})
			return nil
		}
		if v := s.o.ClassifyTopic(r.Topic); v.DeleteReason != "" {
			return remove(o, v)
		}
		old := newer[0]
		copy(newer[:], newer[1:])
		newer[len(newer)-1] = o
		if old.Key == "" || keyDir(old.Key) != keyDir(o.Key) {
			return nil
		}
		return remove(old, verdict{DeleteReason: "superseded consumer group backup"})
	})
}

// ensureTombstone writes a removed topic's tombstone manifest if the bucket missed it during an
// outage.
func (s *sweeper) ensureTombstone(ctx context.Context, r manifest.Ref, v verdict) error {
	if !v.TopicRemoved || s.o.DryRun {
		return nil
	}
	return manifest.EnsureTombstone(ctx, s.b, r)
}

func keyDir(key string) string { return key[:strings.LastIndexByte(key, '/')+1] }

// queueDelete queues an object for deletion and flushes the queue when it fills a request.
func (s *sweeper) queueDelete(ctx context.Context, i Item) error {
	if s.o.DryRun {
		s.out.Removed.Add(i)
		return nil
	}
	if s.due = append(s.due, i); len(s.due) < objectstore.MaxDelete {
		return nil
	}
	return s.flushDeletes(ctx)
}

// writeManifests writes the manifests that the queued deletions depend on, and gives up those
// deletions if it cannot.
func (s *sweeper) writeManifests() {
	written := map[storage.TopicUID]error{}
	s.due = slices.DeleteFunc(s.due, func(item Item) bool {
		if item.compacted == nil {
			return false
		}
		err, tried := written[item.compacted.UID]
		if !tried {
			err = s.o.WriteManifest(item.compacted)
			written[item.compacted.UID] = err
		}
		if err != nil {
			s.out.Failed.Add(Item{Key: item.Key, Bytes: item.Bytes, Why: err.Error()})
		}
		return err != nil
	})
}

func (s *sweeper) flushDeletes(ctx context.Context) error {
	s.writeManifests()
	keys := make([]string, len(s.due))
	for i, d := range s.due {
		keys[i] = d.Key
	}
	var fatal error
	for i, err := range objectstore.DeleteAndVerify(ctx, s.b, keys) {
		item := s.due[i]
		if err == nil {
			s.out.Removed.Add(item)
			continue
		}
		item.Why = err.Error()
		s.out.Failed.Add(item)
		if errors.Is(err, objectstore.ErrDenied) || ctx.Err() != nil {
			fatal = err
		}
	}
	s.due = nil
	return fatal
}
