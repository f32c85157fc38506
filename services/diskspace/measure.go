package diskspace

import (
	"slices"
	"time"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/space"
	"github.com/malachilog/malachi/storage/transaction"
)

const (
	// promiseDelay is how long other brokers can take to stop staging, and to commit what they
	// have.
	promiseDelay = 3 * time.Second
	// minSealedBytes is the size from which a staging segment is sealed early to free its space.
	minSealedBytes = 1 << 20
)

func (s *Service) measure() space.Report {
	free, reserve, err := s.deps.Store.MeasureSpace()
	r := space.Report{
		Free: int64(free), Reserve: int64(reserve), Promised: s.countPromised(),
		Unwritable: err != nil || s.deps.Store.DiskFull(),
	}
	usesTransactions := s.deps.ControlPlane.CachedTransactions() != nil
	if usesTransactions && !r.Unwritable && !r.Lacks(space.Staged) {
		s.allowedStaging = time.Now()
	}
	if time.Since(s.allowedStaging) < promiseDelay {
		r.Promised = max(r.Promised, space.MinPromise)
	}
	return r
}

// findHeld returns, for each staging range, one span that covers those of its transactions.
func (s *Service) findHeld() map[storage.RangeID]transaction.Span {
	held := map[storage.RangeID]transaction.Span{}
	for r := range s.deps.ControlPlane.CachedTransactions().Unfinished("") {
		if !r.HoldsSpan() {
			continue
		}
		span := r.Span
		if r.State == transaction.Open {
			span.End = storage.MaxOffset
		}
		if other, shared := held[span.Range]; shared {
			span.Start, span.End = min(span.Start, other.Start), max(span.End, other.End)
		}
		held[span.Range] = span
	}
	return held
}

// countPromised returns an upper bound of the local staged bytes of unfinished transactions. Their
// topics can be on other brokers, but move to those with room if their own disks become full.
func (s *Service) countPromised() (bytes int64) {
	staging, exists := s.deps.ControlPlane.CachedTopic(transaction.StagingTopic)
	if !exists {
		return 0
	}
	for id, span := range s.findHeld() {
		r := staging.Range(id)
		if r == nil { // a recovery has lost it
			continue
		}
		for _, seg := range r.Closed {
			if seg.Base < span.End && seg.End.Holds(span.Start) && slices.Contains(seg.Replicas, s.deps.Self) {
				bytes += int64(seg.DataBytes)
			}
		}
		if r.Open != nil && r.Open.Base < span.End {
			bytes += s.deps.Store.CountLiveBytes(r.Open.ID, span.Start)
		}
	}
	return bytes
}

// sealFinishedStaging lets the batches of ended transactions be trimmed now. Otherwise they would
// keep new transactions out until their segments are sealed by age.
func (s *Service) sealFinishedStaging() {
	staging, exists := s.deps.ControlPlane.CachedTopic(transaction.StagingTopic)
	if !exists {
		return
	}
	held := s.findHeld()
	for _, id := range s.deps.Store.LiveOfTopic(staging.UID) {
		_, isHeld := held[id.Range]
		if !isHeld && s.deps.Store.CountLiveBytes(id, 0) >= minSealedBytes {
			s.deps.RequestSeal(id)
		}
	}
}

// findStalled returns the topics whose bucket fails, or has an upload that is due. It does not wait
// for proof of an outage, because a disk can fill before a hung request times out.
func (s *Service) findStalled() map[storage.TopicUID]bool {
	buckets := s.deps.FailingBuckets()
	byBucket := map[string][]storage.TopicUID{}
	for t := range s.deps.ControlPlane.CachedTopicsOfAllShards() {
		policy := s.deps.Policy(t)
		if !policy.Tiering || policy.Bucket == "" {
			continue
		}
		byBucket[policy.Bucket] = append(byBucket[policy.Bucket], t.UID)
		due := storage.Time(time.Now().Add(-policy.Delay).UnixNano())
		if !slices.Contains(buckets, policy.Bucket) && awaitsUploadSince(t, due) {
			buckets = append(buckets, policy.Bucket)
		}
	}
	stalled := map[storage.TopicUID]bool{}
	for _, bucket := range buckets {
		for _, topic := range byBucket[bucket] {
			stalled[topic] = true
		}
	}
	return stalled
}

// awaitsUploadSince reports whether a range has a segment after its last uploaded one that was
// sealed before a time.
func awaitsUploadSince(t *metadata.Topic, sealed storage.Time) bool {
	for _, r := range t.Ranges() {
		for _, seg := range slices.Backward(r.Closed) {
			if seg.Object != nil || seg.DeleteTime() != 0 {
				break
			}
			if seg.HasData() && seg.SealTime < sealed {
				return true
			}
		}
	}
	return false
}
