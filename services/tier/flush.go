package tier

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math"
	"time"

	"github.com/malachilog/malachi/internal/core/frontier"
	"github.com/malachilog/malachi/internal/each"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/tier/buckets"
	"github.com/malachilog/malachi/services/tier/claim"
	"github.com/malachilog/malachi/services/tier/drain"
	"github.com/malachilog/malachi/storage"
)

const (
	// A flush polls the metadata every flushPollInterval and the bucket every flushVerifyInterval.
	flushPollInterval   = 200 * time.Millisecond
	flushVerifyInterval = time.Second
)

// FlushProgress describes the work that a flush is waiting for.
type FlushProgress struct {
	Topic    string
	Open     int    // non-empty segments that are not sealed yet
	Segments int    // sealed segments without an object
	Bytes    uint64 // of those
	Missing  int    // objects that the store has lost
	// Next is the broker that uploads the next segment, or 0 if no live broker has a replica.
	Next storage.BrokerID
}

// Flush seals a topic's non-empty open segments and waits until all records acknowledged before the
// call are in the bucket, with a manifest. Missing objects are re-uploaded. progress, if not nil,
// is called periodically. Errors: storage.ErrTopicNotFound, ErrInvalid (the topic is not tiered),
// ErrConflict (tiering is paused, or a clone owns the bucket), ErrCorrupt (a missing object has no
// replica; the rest is flushed), ErrUnavailable (ctx ended, or this broker is cut off).
func (s *Service) Flush(ctx context.Context, name string, progress func(FlushProgress)) error {
	return s.FlushTo(ctx, name, "", progress)
}

// FlushMetadata writes the policies, the users and all deletions of topics to the buckets, and then
// a watermark. See manifests.Service.Flush. Last, it waits for the drains, so that a stuck one
// holds up nothing else. It seals segments and waits only in topics that pass mayFlush.
func (s *Service) FlushMetadata(ctx context.Context, mayFlush func(topic string) bool) error {
	if err := s.Manifests.Flush(ctx); err != nil {
		return err
	}
	if err := s.recordFlush(ctx, mayFlush); err != nil {
		return err
	}
	err := s.Drain.Await(ctx, mayFlush)
	if unfinished, ok := errors.AsType[*drain.UnfinishedError](err); ok {
		return &UnfinishedError{Remaining: unfinished.Error(), error: err}
	}
	return err
}

func (s *Service) recordFlush(ctx context.Context, mayFlush func(topic string) bool) error {
	return s.Backup.RecordFlush(ctx, mayFlush, func(ctx context.Context, name string, onProgress func()) error {
		fewest := math.MaxInt
		return s.Flush(ctx, name, func(p FlushProgress) {
			steps := 2*p.Open + p.Segments + p.Missing // an open segment needs a seal and an upload
			if steps < fewest {
				fewest = steps
				onProgress()
			}
		})
	})
}

// BackUpErasure writes the manifest of a topic with a new erasure, so that a restore resumes the
// erasure. Errors: storage.ErrUnavailable.
func (s *Service) BackUpErasure(ctx context.Context, t *metadata.Topic) error {
	if err := s.Manifests.WriteTrim(ctx, t.Name, t.UID); err != nil {
		return fmt.Errorf("the erasure has started, but a restore would bring the records back, because the manifest "+
			"of topic %s could not be written (%s): repeat the erasure when the bucket is available: %w",
			t.Name, storage.Text(err), storage.ErrUnavailable)
	}
	return nil
}

// UnfinishedError reports a flush that ended before completion.
type UnfinishedError struct {
	// Cursor is the flush's target. Pass it to FlushTo to resume.
	Cursor string
	// Remaining changes whenever the flush makes progress.
	Remaining string
	error
}

// Unwrap gives the cause.
func (e *UnfinishedError) Unwrap() error { return e.error }

// FlushTo is Flush for the records before cursor; an empty cursor means the committed end. It also
// fails with *UnfinishedError, or if the cursor is invalid for the topic.
func (s *Service) FlushTo(ctx context.Context, name, cursor string, progress func(FlushProgress)) error {
	t, err := s.deps.ControlPlane.ReadTopic(ctx, name)
	if err == nil {
		_, err = s.deps.ControlPlane.ReadState(ctx) // the refusals below are final
	}
	if err != nil {
		return err
	}
	if s.Topics.Paused() {
		return fmt.Errorf("flush topic %s: tiering is paused: run `malachi tiering resume`: %w",
			name, storage.ErrConflict)
	}
	if !s.Topics.Policy(t).Tiering {
		return fmt.Errorf("flush topic %s: its policy has tiering off, or there is no bucket: %w",
			name, storage.ErrInvalid)
	}
	if cursor == "" {
		if cursor, err = s.committedCursor(ctx, t); err != nil {
			return fmt.Errorf("flush topic %s: %w", name, err)
		}
	}
	until, err := rangeEndsAt(t, cursor)
	if err != nil {
		return fmt.Errorf("flush topic %s: cursor: %w: %w", name, storage.ErrInvalid, err)
	}
	return s.awaitFlushed(ctx, t, cursor, until, progress)
}

// awaitFlushed is the wait of FlushTo. until is the meaning of cursor.
func (s *Service) awaitFlushed(
	ctx context.Context, t *metadata.Topic, cursor string, until map[storage.RangeID]storage.End,
	progress func(FlushProgress),
) (err error) {
	name := t.Name
	var probed time.Time
	for {
		pending, uploaders := s.sealAndCountPending(t, until)
		if len(uploaders) > 0 && time.Since(probed) >= flushVerifyInterval {
			s.requestProbes(ctx, uploaders)
			probed = time.Now()
		}
		next := flushPollInterval
		why := ""
		if pending.Open == 0 && pending.Segments == 0 {
			// The metadata lists an object for each segment, but the bucket may have lost some. The
			// flush ends only once none awaits a new upload, and the check has a final result.
			pending.Missing, err = s.verifyFlushed(ctx, t, until)
			if pending.Missing == 0 && !errors.Is(err, storage.ErrUnavailable) {
				return err
			}
			// The check needs several Raft groups, and a degraded broker can be cut off from one.
			isUnfit := s.Topics.Unfit != nil && s.Topics.Unfit(s.Topics.Self)
			if isUnfit && errors.As(err, new(buckets.ClusterError)) {
				return &UnfinishedError{
					Cursor: cursor, error: fmt.Errorf("flush topic %s: retry at another broker: %w", name, err),
				}
			}
			next = flushVerifyInterval
			if err != nil {
				why = "; " + err.Error()
			}
		}
		// A clone of this cluster has taken the bucket, so the uploads would never finish.
		if url := s.Topics.Policy(t).Bucket; s.Buckets.ClaimLost(url) {
			return fmt.Errorf("flush topic %s: %w", name, claim.TakenError(url))
		}
		if progress != nil {
			progress(pending)
		}
		select {
		case <-ctx.Done():
			return &UnfinishedError{
				Cursor: cursor, Remaining: fmt.Sprint(pending.Open, pending.Segments, pending.Missing),
				error: fmt.Errorf("flush topic %s: %s%s: %w: %w",
					name, s.describePending(t, pending), why, storage.ErrUnavailable, ctx.Err()),
			}
		case <-time.After(next):
		}
		if err := s.deps.ControlPlane.CheckContact(name); err != nil { // the cache would show no progress
			return &UnfinishedError{Cursor: cursor, error: fmt.Errorf("flush topic %s: %w", name, err)}
		}
		if t, err = s.Topics.CachedActiveTopic(t.UID); err != nil {
			return fmt.Errorf("flush topic %s: %w", name, err)
		}
	}
}

// requestProbes asks brokers to retry their uploads soon. After an outage, they would otherwise
// back off for up to a minute. The request also overrides a tiering_delay.
func (s *Service) requestProbes(ctx context.Context, uploaders map[storage.BrokerID]storage.SegmentID) {
	ctx, cancel := context.WithTimeout(ctx, flushVerifyInterval)
	defer cancel()
	var calls each.Group
	defer calls.Wait()
	for b, id := range uploaders {
		calls.Go(func() {
			if b == s.Topics.Self {
				s.Upload.Probe(ctx, id.Range.Topic)
			} else {
				_, _ = s.deps.SeeObject(ctx, b, id, 0, true) // only a hint
			}
		})
	}
}

// verifyFlushed checks that the bucket has the topic's pages and objects below until, and then
// backs up the metadata. It schedules the re-upload of missing objects and counts them. Errors:
// storage.ErrCorrupt (a page is missing, or an object without a replica), storage.ErrUnavailable,
// or those of manifests.Service.WriteTopic.
func (s *Service) verifyFlushed(
	ctx context.Context, t *metadata.Topic, until map[storage.RangeID]storage.End,
) (replaced int, err error) {
	missing, err := s.Audit.FindMissing(ctx, t, until)
	if err != nil {
		return 0, err
	}
	pageErr := s.Audit.FindMissingPage(ctx, t)
	if pageErr == nil {
		var folded []*metadata.Segment
		folded, pageErr = s.Audit.FindMissingFolded(ctx, t)
		missing = append(missing, folded...)
	}
	if pageErr != nil && !errors.Is(pageErr, storage.ErrCorrupt) {
		return 0, pageErr
	}
	var lost []*metadata.Segment
	for _, seg := range missing {
		s.Audit.ReportMissing(seg.ID)
		if len(seg.Replicas) > 0 {
			replaced++
		} else {
			lost = append(lost, seg)
		}
	}
	// The caller checks again after the new uploads, so the manifest can wait until then.
	if replaced > 0 {
		return replaced, nil
	}
	if len(lost) > 0 {
		// This broker may see another store under the same URL, such as an unmounted volume. A loss
		// is a final error, so the other brokers must confirm it.
		if err := s.Audit.ConfirmMissingOnPeers(ctx, lost[0]); err != nil {
			return 0, buckets.ClusterError{Err: fmt.Errorf("%w: %w", storage.ErrUnavailable, err)}
		}
	}
	// The backups are written even after a loss, so that the rest of the topic can be restored. The
	// record of the flush comes last, because a restore takes it as proof that the topic is
	// complete.
	_, err = s.Manifests.WriteTopic(ctx, t.Name, t.UID)
	if err == nil {
		err = s.Manifests.WriteCluster(ctx, s.Topics.Policy(t).Bucket)
	}
	if err == nil {
		err = s.Backup.RecordTopicFlush(ctx, t)
	}
	if err == nil && pageErr != nil {
		err = fmt.Errorf("flush topic %s: %w; the rest is flushed", t.Name, pageErr)
	}
	if err != nil || len(lost) == 0 {
		return 0, err
	}
	return 0, fmt.Errorf("flush topic %s: %d objects are missing from the bucket and have no local replica; "+
		"the rest is flushed; the first is %s in %s: %w",
		t.Name, len(lost), s.Buckets.Key(lost[0]), lost[0].Object.Bucket, storage.ErrCorrupt)
}

// describePending describes the remaining work, the next uploader, and any known bucket error.
func (s *Service) describePending(t *metadata.Topic, pending FlushProgress) string {
	if pending.Missing > 0 {
		return fmt.Sprintf("%d objects are missing from the bucket and must be re-uploaded", pending.Missing)
	}
	if pending.Open == 0 && pending.Segments == 0 {
		return "all segments are uploaded, but not yet verified in the bucket"
	}
	out := fmt.Sprintf("%d open and %d sealed segments with %d bytes are not in the bucket yet",
		pending.Open, pending.Segments, pending.Bytes)
	if pending.Segments == 0 {
		return out
	}
	if pending.Next == 0 {
		return out + "; no live broker has a replica of the next one"
	}
	out += fmt.Sprintf("; broker %s uploads the next one", pending.Next)
	for _, b := range s.Buckets.Status() {
		if why := cmp.Or(b.Fault, b.Failing); b.URL == s.Topics.Policy(t).Bucket && why != "" {
			out += "; bucket error: " + why
		}
	}
	return out
}

// committedCursor returns a cursor after all records acknowledged so far.
func (s *Service) committedCursor(ctx context.Context, t *metadata.Topic) (string, error) {
	ends, err := s.readCommittedEnds(ctx, t)
	if err != nil {
		return "", err
	}
	all := frontier.Frontier{Topic: t.UID}
	for i, r := range t.Owners() {
		all.Positions = append(all.Positions, frontier.Position{Range: r.ID, Slice: r.Slice, Offset: ends[i].Next()})
	}
	return all.Token()
}

// concurrentEndReads lets the flush of a deletion ask thousands of ranges within its time limit.
const concurrentEndReads = 32

// readCommittedEnds returns the committed end of each range of t.Owners.
func (s *Service) readCommittedEnds(ctx context.Context, t *metadata.Topic) ([]storage.End, error) {
	owners := t.Owners()
	ends := make([]storage.End, len(owners))
	reads, ctx := each.WithContext(ctx)
	reads.SetLimit(concurrentEndReads)
	for i, r := range owners {
		ends[i] = r.SealedEnd
		if r.Open != nil {
			reads.Go(func() (err error) {
				ends[i], err = s.deps.Committed(ctx, r.Open)
				return err
			})
		}
	}
	return ends, reads.Wait()
}

// rangeEndsAt converts a cursor to an end offset for each range of the topic.
func rangeEndsAt(t *metadata.Topic, cursor string) (map[storage.RangeID]storage.End, error) {
	f, err := t.ParseCursor(cursor)
	if err != nil {
		return nil, err
	}
	if f.Key != nil {
		return nil, frontier.ErrKeyCursor
	}
	f.Join()
	view := metadata.Lineage{Topic: t}
	if err := f.Fit(view); err != nil {
		return nil, err
	}
	out := map[storage.RangeID]storage.End{}
	for _, r := range t.Ranges() {
		out[r.ID] = storage.EndBefore(f.Bound(frontier.Position{Range: r.ID, Slice: r.Slice}, view))
	}
	return out, nil
}

// sealAndCountPending counts the segments below until that are not uploaded, and requests a seal
// for the open ones. uploaders has a segment for each broker that uploads the next one of a range.
func (s *Service) sealAndCountPending(
	t *metadata.Topic, until map[storage.RangeID]storage.End,
) (out FlushProgress, uploaders map[storage.BrokerID]storage.SegmentID) {
	out, uploaders = FlushProgress{Topic: t.Name}, map[storage.BrokerID]storage.SegmentID{}
	for _, r := range t.Ranges() {
		var next storage.BrokerID
		for _, seg := range r.Sealed {
			lacksObject := seg.Object == nil || seg.Outdated()
			awaitsUpload := seg.HasData() && lacksObject && seg.DeleteTime() == 0
			if awaitsUpload && until[r.ID].Holds(seg.Base) {
				if next == 0 {
					next = s.Topics.ChooseWorker(seg.Replicas)
					uploaders[next] = seg.ID
				}
				out.Next = cmp.Or(out.Next, next)
				out.Segments++
				out.Bytes += seg.DataBytes
			}
		}
		if r.Open != nil && until[r.ID].Holds(r.Open.Base) {
			out.Open++
			s.deps.Close(r.Open.ID)
		}
	}
	delete(uploaders, 0) // no live broker has a replica
	return out, uploaders
}
