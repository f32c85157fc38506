package tier

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/tier/claim"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/frontier"
)

const (
	// flushLook is how often a flush looks at the record whether it is done, and flushAsk how often it asks the store.
	flushLook = 200 * time.Millisecond
	flushAsk  = time.Second
)

// Left is what a flush still waits for.
type Left struct {
	Topic    string
	Open     int    // segments with records that are not closed yet
	Segments int    // closed ones without an object
	Bytes    uint64 // of those
	Missing  int    // objects that the store has lost
	// Next is who has to upload the first of them; 0: nobody who is there holds a copy.
	Next storage.BrokerID
}

// Flush closes the open segments of a topic that have records and returns once the store has shown everything that was acknowledged before the call, with a
// manifest that says so. What the store has lost is uploaded anew. told, if not nil, is told now and then what is left. Errors: storage.ErrTopicNotFound,
// storage.ErrInvalid (the topic is not tiered), storage.ErrConflict (tiering is paused, or another copy of this cluster has the bucket), storage.ErrCorrupt (the store has
// lost something of which no copy is left; all else is there), storage.ErrUnavailable with what was left when ctx ended.
func (s *Service) Flush(ctx context.Context, name string, told func(Left)) error {
	return s.FlushTo(ctx, name, "", told)
}

// UnfinishedError is how a flush ends early.
type UnfinishedError struct {
	// Cursor is where the flush was to end, for FlushTo.
	Cursor string
	error
}

// Unwrap gives the cause.
func (e *UnfinishedError) Unwrap() error { return e.error }

// FlushTo is Flush for what lies before a cursor; empty: what was acknowledged before the call. It may fail with an UnfinishedError, or because the cursor is none of the topic.
func (s *Service) FlushTo(ctx context.Context, name, cursor string, told func(Left)) error {
	t, err := s.deps.ControlPlane.ReadTopic(ctx, name)
	if err == nil {
		_, err = s.deps.ControlPlane.ReadState(ctx) // the refusals below are final
	}
	if err != nil {
		return err
	}
	if s.Topics.Paused() {
		return fmt.Errorf("flush topic %s: tiering is paused: malachi tiering resume: %w", name, storage.ErrConflict)
	}
	if !s.Topics.Policy(t).Tiering {
		return fmt.Errorf("flush topic %s: its policy has tiering off, or there is no bucket: %w", name, storage.ErrInvalid)
	}
	if cursor == "" {
		if cursor, err = s.acknowledged(ctx, t); err != nil {
			return fmt.Errorf("flush topic %s: %w", name, err)
		}
	}
	until, err := ends(t, cursor)
	if err != nil {
		return fmt.Errorf("flush topic %s: cursor: %w: %w", name, storage.ErrInvalid, err)
	}
	for {
		left, next, why := s.left(t, until), flushLook, ""
		if left.Open == 0 && left.Segments == 0 {
			if left.Missing, err = s.shown(ctx, t, until); left.Missing == 0 && !errors.Is(err, storage.ErrUnavailable) {
				return err
			}
			next = flushAsk
			if err != nil {
				why = "; " + err.Error()
			}
		}
		if url := s.Topics.Policy(t).Bucket; s.Buckets.Lost(url) {
			return fmt.Errorf("flush topic %s: %w", name, claim.Taken(url))
		}
		if told != nil {
			told(left)
		}
		select {
		case <-ctx.Done():
			return &UnfinishedError{cursor, fmt.Errorf("flush topic %s: %s%s: %w: %w", name, s.waitsFor(t, left), why, storage.ErrUnavailable, ctx.Err())}
		case <-time.After(next):
		}
		if t, err = s.Topics.CachedActiveTopic(t.UID); err != nil {
			return fmt.Errorf("flush topic %s: %w", name, err)
		}
	}
}

// shown returns nil and none if the store shows all objects of a topic below the ends, and its manifest is written. Else it has those that are missing uploaded anew and counts
// them. Errors: storage.ErrCorrupt (no copy is left of what is missing; all else is there), storage.ErrUnavailable, or those of manifests.Service.WriteTopic.
func (s *Service) shown(ctx context.Context, t *metadata.Topic, until map[storage.RangeID]storage.End) (replaced int, err error) {
	missing, err := s.Audit.Absent(ctx, t, until)
	if err != nil {
		return 0, err
	}
	var lost []*metadata.Segment
	for _, seg := range missing {
		if s.Audit.Missed(seg.ID); len(seg.Replicas) > 0 {
			replaced++
		} else {
			lost = append(lost, seg)
		}
	}
	if replaced > 0 {
		return replaced, nil
	}
	if len(lost) > 0 {
		if err := s.Audit.Unseen(ctx, lost[0]); err != nil {
			return 0, fmt.Errorf("%w: %w", storage.ErrUnavailable, err)
		}
	}
	_, err = s.Manifests.WriteTopic(ctx, t.Name, t.UID)
	if err == nil && s.Topics.Place(s.Topics.Policy(t).Bucket) == s.Topics.Place(s.cfg.Bucket) {
		err = s.Manifests.WriteCluster(ctx)
	}
	if err != nil || len(lost) == 0 {
		return 0, err
	}
	return 0, fmt.Errorf("flush topic %s: %d objects are missing in the bucket, and no copy of them is left on a broker; all else is there; the first is %s in %s: %w",
		t.Name, len(lost), s.Buckets.Key(lost[0]), lost[0].Object.Bucket, storage.ErrCorrupt)
}

// waitsFor says what is left, who uploads next, and what this broker knows to be wrong with the bucket.
func (s *Service) waitsFor(t *metadata.Topic, left Left) string {
	if left.Missing > 0 {
		return fmt.Sprintf("%d objects are missing in the bucket and to be uploaded anew", left.Missing)
	}
	if left.Open == 0 && left.Segments == 0 {
		return "all is on record as uploaded, and the bucket has not shown it yet"
	}
	out := fmt.Sprintf("%d open and %d closed segments with %d bytes are not in the bucket yet", left.Open, left.Segments, left.Bytes)
	if left.Segments == 0 {
		return out
	}
	if left.Next == 0 {
		return out + "; no broker that holds the next one is there"
	}
	out += fmt.Sprintf("; broker %s is to upload the next one", left.Next)
	for _, b := range s.Buckets.Status() {
		if why := cmp.Or(b.Fault, b.Failing); b.URL == s.Topics.Policy(t).Bucket && why != "" {
			out += "; the bucket is at fault: " + why
		}
	}
	return out
}

// acknowledged is a cursor behind everything that was acknowledged until now.
func (s *Service) acknowledged(ctx context.Context, t *metadata.Topic) (string, error) {
	all := frontier.Frontier{Topic: t.UID}
	for _, r := range t.Owners() {
		end := r.SealedEnd
		if r.Open != nil {
			var err error
			if end, err = s.deps.Committed(ctx, r.Open); err != nil {
				return "", err
			}
		}
		all.Positions = append(all.Positions, frontier.Position{Range: r.ID, Slice: r.Slice, Offset: end.Next()})
	}
	return all.Token()
}

// ends is where each range of a topic ends for a cursor.
func ends(t *metadata.Topic, cursor string) (map[storage.RangeID]storage.End, error) {
	f, err := frontier.Parse(cursor, t.UID)
	if err != nil {
		return nil, err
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

// left counts what is below the ends and not in the bucket, and asks for open segments among it to be closed.
func (s *Service) left(t *metadata.Topic, until map[storage.RangeID]storage.End) Left {
	out := Left{Topic: t.Name}
	for _, r := range t.Ranges() {
		for _, seg := range r.Closed {
			if seg.HasData() && (seg.Object == nil || seg.Outdated()) && seg.DeleteTime() == 0 && until[r.ID].Holds(seg.Base) {
				if out.Segments++; out.Next == 0 {
					out.Next = s.Topics.Holder(seg)
				}
				out.Bytes += seg.DataBytes
			}
		}
		if r.Open != nil && until[r.ID].Holds(r.Open.Base) {
			out.Open++
			s.deps.Close(r.Open.ID)
		}
	}
	return out
}
