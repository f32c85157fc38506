package tier

import (
	"context"
	"errors"
	"time"

	"github.com/malachilog/malachi/internal/each"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/services/controlplane"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/tier/buckets"
	"github.com/malachilog/malachi/services/tier/topics"
	"github.com/malachilog/malachi/storage"
)

// deletionPollInterval is shorter than flushPollInterval, because a caller waits for each deletion.
const deletionPollInterval = 25 * time.Millisecond

// FlushBeforeDeletion backs up a topic's groups, and waits until the bucket has all records that
// were acknowledged before the call. It returns as soon as ctx ends. whyNot is empty after a
// success. It names no bucket, because tenants see it.
//
// Unlike Flush, it does not verify the objects. The deletion writes the manifest that lists them.
func (s *Service) FlushBeforeDeletion(ctx context.Context, t *metadata.Topic) (whyNot string) {
	if why := s.findFlushObstacle(ctx, t); why != "" {
		return why
	}
	var flushing each.Group
	var err error
	ended := make(chan struct{})
	flushing.Go(func() {
		defer close(ended)
		var steps each.ErrGroup // the groups are saved even if the uploads take too long
		steps.Go(func() error {
			_, err := s.Manifests.WriteTopic(ctx, t.Name, t.UID)
			return err
		})
		steps.Go(func() error { return s.awaitUploads(ctx, t) })
		err = steps.Wait()
	})
	select {
	case <-ctx.Done(): // a call on a hung network mount cannot be canceled, so it is abandoned
	case <-ended:
		flushing.Wait()
		if err == nil {
			return ""
		}
		if ctx.Err() == nil {
			s.log.WarnContext(ctx, "failed to flush a topic before its deletion", "topic", t.Name, "error", err)
			return "the flush has failed"
		}
	}
	return "the flush did not finish in time"
}

// findFlushObstacle returns why a flush is not worth waiting for, or "".
func (s *Service) findFlushObstacle(ctx context.Context, t *metadata.Topic) string {
	p := s.Topics.Policy(t)
	switch {
	case !p.Tiering:
		return "the topic is not tiered"
	case s.Topics.Paused():
		return "tiering is paused"
	case s.isFailing(ctx, p.Bucket):
		return "the bucket is failing"
	}
	return ""
}

// isFailing reports whether a bucket is unusable, or has failed so many uploads that the next is
// not due before a flush would end. A single failure must not cost the newest records.
func (s *Service) isFailing(ctx context.Context, url string) bool {
	b, err := s.Buckets.Get(ctx, url)
	if err != nil || s.Buckets.ClaimLost(url) {
		return true
	}
	if b.Fault() != nil && b.CheckWritable() != nil { // the claim has lapsed, so no upload is tried
		return true
	}
	return b.Writes.IsOpen(time.Now().Add(controlplane.MaxDeletionFlush)) &&
		!errors.As(b.Writes.LastError(), new(buckets.ClusterError))
}

// awaitUploads seals a topic's acknowledged records, and waits until they are uploaded.
func (s *Service) awaitUploads(ctx context.Context, t *metadata.Topic) error {
	cursor, err := s.committedCursor(ctx, t)
	for err != nil { // a failover can end in time
		if pause.For(ctx, flushPollInterval) != nil {
			return err
		}
		if t, err = s.Topics.CachedActiveTopic(t.UID); err != nil {
			return err
		}
		cursor, err = s.committedCursor(ctx, t)
	}
	until, err := rangeEndsAt(t, cursor)
	if err != nil {
		return err
	}
	uid, asked := t.UID, map[storage.BrokerID]bool{}
	var requests each.Group
	defer requests.Wait()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	for probed := time.Now(); ; {
		pending, uploaders := s.sealAndCountPending(t, until)
		if pending.Open == 0 && pending.Segments == 0 {
			return nil
		}
		for _, b := range s.listUploaders(t) {
			if !asked[b] {
				asked[b] = true
				requests.Go(func() { s.requestPriority(ctx, b, uid) })
			}
		}
		if time.Since(probed) >= flushVerifyInterval {
			s.requestProbes(ctx, uploaders)
			probed = time.Now()
		}
		if err := pause.For(ctx, deletionPollInterval); err != nil {
			return err
		}
		if t, err = s.Topics.CachedActiveTopic(t.UID); err != nil {
			return err
		}
	}
}

// listUploaders returns the broker that uploads each waiting segment of a topic.
func (s *Service) listUploaders(t *metadata.Topic) (all []storage.BrokerID) {
	for seg := range topics.SealedSegments(t) {
		if !seg.AwaitsUpload() {
			continue
		}
		if b := s.Topics.ChooseWorker(seg.Replicas); b != 0 {
			all = append(all, b)
		}
	}
	return all
}

// requestPriority is only a hint, so it ignores errors.
func (s *Service) requestPriority(ctx context.Context, b storage.BrokerID, topic storage.TopicUID) {
	if b == s.Topics.Self {
		s.Upload.Prioritize(topic)
		return
	}
	_, _ = s.deps.SeeObject(ctx, b, storage.SegmentID{Range: storage.RangeID{Topic: topic}}, 0, false)
}

// FindSaved returns which of a topic's records are in a bucket after a deletion without a drain.
// That is never SavedAll, because writers can continue until the deletion.
func (s *Service) FindSaved(t *metadata.Topic) metadata.Saved {
	if s.Topics.Policy(t).Tiering {
		return metadata.SavedPart
	}
	for seg := range topics.SealedSegments(t) {
		if seg.Location() != nil { // it was tiered earlier, or restored
			return metadata.SavedPart
		}
	}
	return metadata.SavedNothing
}
