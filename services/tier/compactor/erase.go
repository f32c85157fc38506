package compactor

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"time"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/transaction"
	"github.com/malachilog/malachi/internal/each"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/internal/schema"
	"github.com/malachilog/malachi/services/controlplane"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/storage/compaction"
	"github.com/malachilog/malachi/tiering/policy/topicconfig"
)

const (
	// purgeTimeout limits the wait for one broker, which overwrites its journal files.
	purgeTimeout = 2 * time.Minute
	// otherBucketsTimeout is how long an erasure waits for buckets that its topic does not use.
	otherBucketsTimeout = 30 * time.Minute
)

// CheckErasable reads a topic, and checks that a key of it may be erased. A zero UID matches any.
// Errors: storage.ErrConflict with the obstacle, ErrTopicNotFound, ErrUnavailable.
func (s *Service) CheckErasable(ctx context.Context, name string, uid storage.TopicUID) (*metadata.Topic, error) {
	t, err := s.readRewritable(ctx, name, uid)
	level := s.topics.CachedState().Level // readRewritable has read it
	switch {
	case err != nil:
		return nil, err
	case t.IsMirror() && level < storage.LevelErasureScans:
		return nil, &controlplane.LevelError{Needs: storage.LevelErasureScans, Cluster: level}
	case t.DeletionProtection:
		return nil, fmt.Errorf("topic %s is protected: to erase a key, "+
			"run `malachi topic update %s --deletion-protection=false` first: %w", name, name, storage.ErrConflict)
	case len(t.Compaction.Incomplete())+len(listCandidates(t, nil)) > compaction.MaxErasures:
		return nil, fmt.Errorf("topic %s has %d incomplete erasures: retry when `malachi topic describe %s` "+
			"shows fewer: %w", name, len(t.Compaction.Incomplete()), name, storage.ErrConflict)
	}
	return t, nil
}

// listCandidates returns the active ranges that can hold a key.
func listCandidates(t *metadata.Topic, key []byte) []*metadata.Range {
	if t.IsPinned() {
		return t.Owners()
	}
	return []*metadata.Range{t.RangeAt(storage.PositionOfKey(key))}
}

// Key is one stored form of a key.
type Key struct {
	Bytes []byte
	// Headers are for its markers.
	Headers []batch.RecordHeader
	// IsHidden means that only trimmed or expired records can have the form, so it gets no marker.
	IsHidden bool
	// NeedsSearch means that the form is plain text, and that the topic may have others. It must be
	// the only form of its call, in a topic that is not a mirror.
	NeedsSearch bool
}

// KeysOf returns the keys that erase some forms.
func KeysOf(forms []*v1.KeyForm) []Key {
	keys := make([]Key, len(forms))
	for i, f := range forms {
		keys[i].Bytes = f.GetKey()
		if value := f.GetKeySchemaHeader(); len(value) > 0 {
			keys[i].Headers = []batch.RecordHeader{{Key: []byte(schema.KeyHeader), Value: value}}
		}
	}
	return keys
}

// Erase starts the erasure of all records that some keys have now, and returns its ID. t must come
// from CheckErasable. markerRetention is 0 for the default. After an error, a key may be deleted
// but not erased; repeating the call is safe.
//
// Each key gets one erasure for each partition. The ID is that of the last to complete.
func (s *Service) Erase(
	ctx context.Context, t *metadata.Topic, markerRetention time.Duration, keys ...Key,
) (id uint64, err error) {
	// Without room for the default, the marker follows only the policy, which is better than a
	// refusal.
	if markerRetention == 0 && t.Compaction.HasRoomFor(compaction.DefaultRetention) {
		markerRetention = time.Duration(compaction.DefaultRetention)
	}
	return s.startErasures(ctx, t, max(rand.Uint64(), 1), markerRetention, keys)
}

// startErasures is Erase for a new or an existing request.
func (s *Service) startErasures(
	ctx context.Context, t *metadata.Topic, request uint64, markerRetention time.Duration, keys []Key,
) (id uint64, err error) {
	needed := len(keys) * len(listCandidates(t, nil))
	if len(t.Compaction.Incomplete())+needed > compaction.MaxErasures {
		return 0, fmt.Errorf("the key's encodings need %d erasures, and topic %s can have only %d at a time: "+
			"erase the forms of a dry run one by one: %w", needed, t.Name, compaction.MaxErasures, storage.ErrConflict)
	}
	// All markers come first, so that retries with a blocked partition do not use up MaxErasures.
	erasures, lastMarked, err := s.endHistories(ctx, t, keys)
	if err != nil {
		return 0, err
	}
	record := func(ctx context.Context, e compaction.Erasure) error {
		e.Request, e.MarkerRetention = request, storage.Time(markerRetention)
		return s.propose(ctx, t, metadata.RequestErasure{Erasure: e})
	}
	// A search needs a marker for its key, and the ID that the caller waits for.
	last := max(0, slices.IndexFunc(erasures, func(e compaction.Erasure) bool {
		return e.MarkerState == compaction.MarkerExpiring
	}))
	if keys[0].NeedsSearch {
		erasures[last].Search = compaction.SearchRunning
	}
	others := slices.Concat(erasures[:last], erasures[last+1:])
	err = runEach(ctx, len(others), func(ctx context.Context, i int) error { return record(ctx, others[i]) })
	if err == nil {
		err = record(ctx, erasures[last])
	}
	if err == nil && t.Partitions.Count > 1 && lastMarked > 0 {
		err = s.awaitClocks(ctx, t, t.Owners(), lastMarked)
	}
	if err == nil {
		t, err = s.readTopic(ctx, t.Name, t.UID)
	}
	if err != nil {
		return 0, err
	}
	for _, e := range slices.Backward(t.Compaction.Erasures) {
		if e.Request == request {
			return e.ID, nil
		}
	}
	return 0, fmt.Errorf("the erasure is no longer listed: %w", storage.ErrOutcomeUnknown)
}

// endHistories returns the ends of some keys' histories in each range that can hold them, and the
// time of the last marker, or 0.
func (s *Service) endHistories(
	ctx context.Context, t *metadata.Topic, keys []Key,
) (erasures []compaction.Erasure, lastMarked storage.Time, _ error) {
	if t.IsMirror() {
		erasures, err := s.findCopiedEnds(ctx, t, keys)
		return erasures, 0, err
	}
	for _, key := range keys {
		ends, err := s.appendMarkers(ctx, t, key)
		if err != nil {
			return nil, 0, err
		}
		for _, end := range ends {
			erasures = append(erasures, compaction.Erasure{
				Key: compaction.DigestOf(key.Bytes), Timeline: end.Range.Timeline, RangeSeq: end.Range.Seq,
				Marker: end.Offset, MarkerState: end.state,
			})
			if end.state == compaction.MarkerExpiring {
				lastMarked = max(lastMarked, end.Time)
			}
		}
	}
	return erasures, lastMarked, nil
}

// findCopiedEnds ends the histories in a mirror after the records that it has now. All of its
// offsets belong to the source, so it can take neither a marker nor a checkpoint.
func (s *Service) findCopiedEnds(
	ctx context.Context, t *metadata.Topic, keys []Key,
) (erasures []compaction.Erasure, err error) {
	if _, err := s.deps.Roll(ctx, t.Name); err != nil {
		return nil, err
	}
	if t, err = s.readTopic(ctx, t.Name, t.UID); err != nil {
		return nil, err
	}
	if !t.IsMirror() {
		return nil, fmt.Errorf("topic %s was promoted during the call: %w", t.Name, storage.ErrUnavailable)
	}
	for _, key := range keys {
		for _, r := range listCandidates(t, key.Bytes) {
			erasures = append(erasures, compaction.Erasure{
				Key: compaction.DigestOf(key.Bytes), Timeline: r.ID.Timeline, RangeSeq: r.ID.Seq,
				Marker: r.SealedEnd.Next(), MarkerState: compaction.MarkerNone, IsAtEnd: true,
			})
		}
	}
	return erasures, nil
}

// historyEnd is the marker or the checkpoint before which an erasure removes a range's records.
type historyEnd struct {
	compaction.Appended
	state compaction.MarkerState
}

// appendMarkers ends a key's history in each range that can hold it, and returns those ends.
//
// Partitions have no mutual order, so a tombstone in one that does not hold the key could remove
// the key's next value from a consumer's table (INV-F5). There, the end is a batch that consumers
// do not see. Those batches precede the search, so that no record is erased without a tombstone.
func (s *Service) appendMarkers(ctx context.Context, t *metadata.Topic, key Key) ([]historyEnd, error) {
	ranges := listCandidates(t, key.Bytes)
	ends := make([]historyEnd, len(ranges))
	marked := ranges
	var latest storage.Time // of the records that are erased, if the topic has several partitions
	if t.Partitions.Count > 1 || key.IsHidden {
		err := runEach(ctx, len(ranges), func(ctx context.Context, i int) (err error) {
			ends[i].state = compaction.MarkerNone
			ends[i].Appended, err = s.deps.Broker.Checkpoint(ctx, t, ranges[i])
			return err
		})
		if err != nil || key.IsHidden {
			return ends, err
		}
		for _, end := range ends {
			latest = max(latest, end.Time)
		}
		if marked, err = s.selectMarked(ctx, t, key.Bytes); err != nil {
			return nil, err
		}
		if err := s.awaitClocks(ctx, t, marked, latest); err != nil {
			return nil, err
		}
	}
	return ends, runEach(ctx, len(ranges), func(ctx context.Context, i int) (err error) {
		if !slices.Contains(marked, ranges[i]) {
			return nil
		}
		ends[i].state = compaction.MarkerExpiring
		ends[i].Appended, err = s.deps.Broker.AppendMarker(ctx, t, ranges[i], key.Bytes, key.Headers...)
		if err == nil && !follows(ends[i].Time, latest) {
			return fmt.Errorf("a partition has moved to a broker whose clock is behind: %w", storage.ErrUnavailable)
		}
		return err
	})
}

// selectMarked returns the partitions that get a key's marker.
func (s *Service) selectMarked(ctx context.Context, t *metadata.Topic, key []byte) ([]*metadata.Range, error) {
	holders, err := s.deps.Broker.FindHolders(ctx, t, key)
	if errors.Is(err, storage.ErrTooLarge) { // an erased row must not stay in a consumer's table
		s.deps.Logger.WarnContext(ctx, "the search for an erased key is incomplete, so every partition gets a "+
			"tombstone; set key_index in the topic's policy", "topic", t.Name)
		return t.Owners(), nil
	} else if err != nil {
		return nil, err
	}
	home, numbers := holders.PlanTombstone()
	if home {
		numbers = append(numbers, t.Partitions.HomeOf(key))
	}
	return slices.DeleteFunc(slices.Clone(t.Owners()), func(r *metadata.Range) bool {
		return !slices.Contains(numbers, r.Partition.Number)
	}), nil
}

// awaitClocks returns once the next record of each range gets an append time that follows a time.
//
// A table can order the rows of other partitions and a marker only by those times, which come from
// different brokers. A marker must therefore follow the erased records on every clock, and precede
// all that is written after the call (INV-I2).
func (s *Service) awaitClocks(
	ctx context.Context, t *metadata.Topic, ranges []*metadata.Range, after storage.Time,
) error {
	return runEach(ctx, len(ranges), func(ctx context.Context, i int) error {
		for {
			probe, err := s.deps.Broker.Checkpoint(ctx, t, ranges[i])
			if err != nil || follows(probe.Time, after) {
				return err
			}
			if err := pause.For(ctx, time.Duration(after-probe.Time)+time.Millisecond); err != nil {
				return err
			}
		}
	})
}

// follows reports whether a is later than b even in a table, which stores microseconds.
func follows(a, b storage.Time) bool { return a-b >= storage.Time(time.Microsecond) }

// completeErasures deletes every copy of the records that a pass has erased. The brokers go first,
// so that none of them is still writing an object when the buckets are listed.
func (s *Service) completeErasures(ctx context.Context, t *metadata.Topic) error {
	last := t.Compaction.LastPurgeable()
	if last == 0 {
		return nil
	}
	last, err := s.drainStaging(ctx, t, last)
	if err != nil {
		return err
	}
	st, err := s.deps.ControlPlane.ReadState(ctx)
	if err != nil {
		return err
	}
	errs := make([]error, len(st.Brokers))
	var calls each.Group
	for i, b := range st.Brokers {
		if b.Boot > 0 { // otherwise it never ran
			calls.Go(func() { errs[i] = s.purgeBroker(ctx, b.ID, t) })
		}
	}
	calls.Wait()
	giveUp := s.topics.Now()-t.Compaction.Incomplete()[0].RequestTime > storage.Time(otherBucketsTimeout)
	left, err := s.deps.Sweep.PurgeBuckets(ctx, t, giveUp) // an offline broker does not delay this
	if failure := errors.Join(errs...); failure != nil && isWait(err) {
		return failure // the wait must not hide it
	}
	if err = errors.Join(errors.Join(errs...), err); err != nil {
		return err
	}
	if err := s.propose(ctx, t, metadata.CompleteErasures{Through: last, Remains: left}); err != nil {
		return err
	}
	s.drains.Delete(t.UID)
	s.deps.Logger.InfoContext(ctx, "erasures are complete", "topic", t.Name, "last_id", last)
	return nil
}

// drain waits for the staged records from before some erasures of a topic.
type drain struct {
	through uint64 // the last of them
	await   func(context.Context) error
}

// drainStaging returns the last erasure, up to last, whose key cannot be in the staging topic any
// more (INV-X9). It keeps its progress, so that later transactions do not delay it.
func (s *Service) drainStaging(ctx context.Context, t *metadata.Topic, last uint64) (uint64, error) {
	if !t.Transactions.Has(topicconfig.Output) {
		return last, nil
	}
	known, _ := s.drains.Load(t.UID)
	d, _ := known.(drain)
	if d.through < t.Compaction.Incomplete()[0].ID {
		await, err := s.drainAllUIDs(ctx, t)
		if err != nil {
			return 0, err
		}
		d = drain{last, await}
		s.drains.Store(t.UID, d)
	}
	return d.through, d.await(ctx)
}

func (s *Service) purgeBroker(ctx context.Context, id storage.BrokerID, t *metadata.Topic) error {
	if id != s.topics.Self && s.topics.IsDown(id) {
		return fmt.Errorf("broker %s is offline: start it, or decommission it and wipe its disk once that has finished",
			id)
	}
	ctx, cancel := context.WithTimeout(ctx, purgeTimeout)
	defer cancel()
	peer, err := s.findPeer(id)
	if err == nil {
		_, err = peer.Purge(ctx, &intrav1.CompactedTopic{Name: t.Name, Uid: t.UID[:]})
	}
	if err != nil {
		return fmt.Errorf("broker %s: %w", id, err)
	}
	return nil
}

// Purge implements Peer.
func (s *Service) Purge(ctx context.Context, req *intrav1.CompactedTopic) (*intrav1.PurgeResponse, error) {
	t, err := s.readTopic(ctx, req.GetName(), uidOf(req))
	if err != nil {
		return nil, err
	}
	writing := s.deps.Upload.CancelObsolete(t.UID)
	if p := s.running.Load(); p != nil && p.plan.topic.UID == t.UID && p.number < t.Compaction.Finished {
		p.cancel()
		writing = true
	}
	if writing {
		return nil, fmt.Errorf("it is still writing an outdated object: %w", storage.ErrUnavailable)
	}
	if err := s.purgeReplicas(ctx, t); err != nil {
		return nil, err
	}
	if err := s.purgeStaging(ctx, t); err != nil {
		return nil, err
	}
	// The coordinator repeats this call for as long as any other broker is offline.
	id := identifyPurge(t)
	if scrubbed, _ := s.scrubbed.Load(t.UID); scrubbed != id {
		if err := s.deps.Broker.Store.ScrubJournal(ctx); err != nil {
			return nil, err
		}
		s.deps.Buckets.DropCache()
		s.deps.Broker.PurgeWindows(t)
		s.scrubbed.Store(t.UID, id)
	}
	if err := s.scrubRaftLogs(ctx, t); err != nil {
		return nil, err
	}
	// This comes last, because it waits for an operator, and deleting a replica can save it first.
	if err := s.checkSalvage(ctx, t); err != nil {
		return nil, err
	}
	return &intrav1.PurgeResponse{}, nil
}

// scrubRaftLogs removes the digests of the erased keys, which only old commands and snapshots have.
func (s *Service) scrubRaftLogs(ctx context.Context, t *metadata.Topic) error {
	ctx, cancel := context.WithTimeout(ctx, purgeTimeout)
	defer cancel()
	select {
	case s.scrubSlot <- struct{}{}:
		defer func() { <-s.scrubSlot }()
	case <-ctx.Done():
		return ctx.Err()
	}
	if s.raftScrubbed[identifyPurge(t)] {
		return nil
	}
	// One scrub serves every topic whose pass this broker has applied before it begins.
	covered := map[purgeID]bool{identifyPurge(t): true}
	for other := range s.topics.All() {
		if other.Compaction.LastPurgeable() > 0 {
			covered[identifyPurge(other)] = true
		}
	}
	if err := s.deps.Broker.ScrubRaftLogs(ctx); err != nil {
		return err
	}
	s.raftScrubbed = covered
	return nil
}

// purgeID names the erasures that a topic is purging. A restore can reuse their IDs.
type purgeID struct {
	topic    storage.TopicUID
	restored storage.Time
	through  uint64
}

func identifyPurge(t *metadata.Topic) purgeID {
	return purgeID{t.UID, t.RestoreTime, t.Compaction.LastPurgeable()}
}

func (s *Service) purgeStaging(ctx context.Context, t *metadata.Topic) error {
	if !t.Transactions.Has(topicconfig.Output) {
		return nil
	}
	staging, err := s.readTopic(ctx, transaction.StagingTopic, storage.TopicUID{})
	switch {
	case errors.Is(err, storage.ErrTopicNotFound):
		return nil
	case err != nil:
		return err
	}
	return s.purgeReplicas(ctx, staging)
}

// purgeReplicas deletes the obsolete replicas, and fails while a file could keep or regain their
// records.
func (s *Service) purgeReplicas(ctx context.Context, t *metadata.Topic) error {
	s.deps.Broker.FinishReplicas(ctx)
	for _, id := range s.deps.Broker.Store.Busy() {
		if why, _ := s.topics.ObsoleteReason(metadata.Name{Segment: id}); why != "" && id.Range.Topic == t.UID {
			return fmt.Errorf("it is still copying segment %s: %w", id, storage.ErrUnavailable)
		}
	}
	if !s.deps.Sweep.SweepLocal(ctx) {
		return fmt.Errorf("it cannot delete a replica: see its log: %w", storage.ErrUnavailable)
	}
	for _, id := range s.deps.Broker.Store.Live() { // one that missed a seal can hold records past the end
		if seg := t.Segment(id); seg != nil && seg.State != metadata.SegmentOpen {
			return fmt.Errorf("its replica of segment %s is not sealed yet: %w", id, storage.ErrUnavailable)
		}
	}
	return nil
}
