package diskspace

import (
	"cmp"
	"slices"
	"time"

	"github.com/malachilog/malachi/internal/core/space"
	"github.com/malachilog/malachi/internal/core/transaction"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
)

const (
	// promiseDelay is how long other brokers can take to stop staging, and to commit what they
	// have.
	promiseDelay = 3 * time.Second
	// minSealedBytes is the size from which a staging segment is sealed early to free its space.
	minSealedBytes = 1 << 20
	// stallTime is how long a backlog may go without a finished upload. It is no proof of an
	// outage, but a disk can fill before a hung request times out.
	stallTime = storage.Time(10 * time.Second)
)

func (s *Service) measure() space.Report {
	free, reserve, err := s.deps.Store.MeasureSpace()
	r := space.Report{
		Free: int64(free), Reserve: int64(reserve), Promised: s.countPromised(),
		Unwritable: err != nil || s.deps.Store.DiskFull(), Incomplete: s.deps.ListIncomplete(),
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
		for _, seg := range r.Sealed {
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

// judgeUploads returns the topics whose bucket fails, or has an upload that is due.
func (s *Service) judgeUploads() map[storage.TopicUID]space.Uploads {
	byBucket := map[string]*backlog{}
	for t := range s.deps.ControlPlane.CachedTopicsOfAllShards() {
		policy := s.deps.Policy(t)
		if !policy.Tiering || policy.Bucket == "" {
			continue
		}
		if byBucket[policy.Bucket] == nil {
			byBucket[policy.Bucket] = &backlog{}
		}
		b := byBucket[policy.Bucket]
		b.topics = append(b.topics, t.UID)
		for _, r := range t.Ranges() {
			b.addRange(r, policy.Delay)
		}
	}
	failing, now := s.deps.FailingBuckets(), storage.Time(time.Now().UnixNano())
	uploads := map[storage.TopicUID]space.Uploads{}
	for bucket, b := range byBucket {
		state := b.judge(now)
		if slices.Contains(failing, bucket) {
			state = space.Stalled
		}
		if state == space.Current {
			continue
		}
		for _, topic := range b.topics {
			uploads[topic] = state
		}
	}
	return uploads
}

// backlog describes the uploads to one bucket. A time is 0 if there is no such upload.
type backlog struct {
	topics                 []storage.TopicUID
	firstDue, lastFinished storage.Time
}

// addRange counts the last uploaded segment of a range, and those after it.
func (b *backlog) addRange(r *metadata.Range, delay time.Duration) {
	for _, seg := range slices.Backward(r.Sealed) {
		switch {
		case seg.Object != nil:
			b.lastFinished = max(b.lastFinished, seg.Object.Time)
			return
		case seg.DeleteTime() != 0:
			return
		case seg.HasData():
			due := seg.SealTime + storage.Time(delay)
			b.firstDue = min(cmp.Or(b.firstDue, due), due)
		}
	}
}

func (b *backlog) judge(now storage.Time) space.Uploads {
	switch {
	case b.firstDue == 0 || b.firstDue >= now:
		return space.Current
	case now-max(b.firstDue, b.lastFinished) < stallTime:
		return space.Backlogged
	}
	return space.Stalled
}
