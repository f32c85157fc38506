// Package upload brings sealed segments into buckets. A broker that holds a copy uploads it by itself: it claims the next name with a command (the attempt), uploads, and records the object
// with another one, which is refused if somebody has claimed a later name meanwhile. So nobody gives orders, and a deposed uploader is known by its attempt.
//
// Send is one upload. What it promises is that the object, if it says so, is whole and durable and holds exactly the bytes that are recorded. An upload that was not recorded leaves an
// object that its attempt condemns, and a sweep removes it: a crash at any point needs nothing but another look.
//
// Run owns the goroutines. No mutex is held over I/O.
package upload

import (
	"cmp"
	"context"
	"errors"
	"io"
	"log/slog"
	"slices"
	"sync"
	"time"

	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/tier/buckets"
	"github.com/malachilog/malachi/services/tier/topics"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering"
	"github.com/malachilog/malachi/tiering/objectstore"
)

// ControlPlane records attempts and objects.
type ControlPlane interface {
	Tier(context.Context, metadata.TierCommand) (*metadata.Segment, error)
	// ReadState is what is cluster-wide as of everything that was decided before the call.
	ReadState(context.Context) (*root.State, error)
}

// Disk is this broker's disk with its copies.
type Disk interface {
	// OpenCopy opens the own copy of a sealed segment, with its footer, until done is called.
	OpenCopy(storage.SegmentID) (file io.ReaderAt, size int64, done func(), err error)
	// Check reads the own copy of a sealed segment whole and compares it with the record.
	Check(*metadata.Segment) error
	// Damaged is told of an own copy that did not verify. It does not block.
	Damaged(storage.SegmentID)
	// Appended is how many bytes of records were written since the start, and Room how many the disk needs back.
	Appended() uint64
	Room() uint64
}

// Deps are a Service's collaborators.
type Deps struct {
	Topics       *topics.View
	Buckets      *buckets.Buckets
	ControlPlane ControlPlane
	Disk         Disk
	// Explain returns nil once a restore learns from a bucket what an object of a segment is: until then nothing of it may be stored there.
	Explain func(context.Context, *buckets.Bucket, *metadata.Topic, *metadata.Segment) error
	Logger  *slog.Logger
}

// Service uploads what is this broker's to upload.
type Service struct {
	deps    Deps
	log     *slog.Logger
	topics  *topics.View
	buckets *buckets.Buckets
	queue   queue
	pace    pace
}

// New returns the service. It does no I/O.
func New(deps Deps) *Service {
	return &Service{
		deps: deps, log: deps.Logger, topics: deps.Topics, buckets: deps.Buckets, pace: pace{appended: deps.Disk.Appended, room: deps.Disk.Room, now: time.Now},
		queue: queue{
			wanted: map[storage.TopicUID][]job{}, since: map[storage.SegmentID]time.Time{}, busy: map[storage.SegmentID]*buckets.Bucket{}, refused: map[storage.TopicUID]time.Time{},
			rotten: map[storage.SegmentID]*pause.Breaker{}, freed: make(chan struct{}, 1),
		},
	}
}

const (
	// most is how many uploads run at a time on this broker.
	most = 2
	// takeOver is how long a segment waits for the first holder of a copy before the next one uploads it, beside a second for each MiB that it has.
	takeOver = 15 * time.Minute
	// Most is when an upload is given up, to begin again under a new name.
	Most = 6 * time.Hour
	// recordPause is between two tries to record an object.
	recordPause = time.Second
	// refusedPause is how long a topic waits whose objects the store does not take.
	refusedPause = time.Minute
	// rottenFirst and rottenLast bound how long a copy that does not verify waits for the next try. It may have been healed.
	rottenFirst, rottenLast = time.Minute, time.Hour
)

// job is a segment that this broker may have to upload.
type job struct {
	topic *metadata.Topic
	seg   *metadata.Segment
}

// Run uploads what the plan wants in a bucket and this broker has to bring there, until ctx ends.
func (s *Service) Run(ctx context.Context) {
	var running sync.WaitGroup
	defer running.Wait()
	s.topics.Each(ctx, func(_ context.Context, t *metadata.Topic) { s.wantUploads(t) }, func(ctx context.Context) { s.startUploads(ctx, &running) }, s.queue.freed)
}

// wantUploads notes which segments of a topic are to be uploaded, as far as a copy is here.
func (s *Service) wantUploads(t *metadata.Topic) {
	u := &s.queue
	before := u.wanted[t.UID]
	delete(u.wanted, t.UID)
	var jobs []job
	wanted := map[storage.SegmentID]bool{}
	if !s.topics.Paused() && slices.ContainsFunc(t.Ranges(), func(r *metadata.Range) bool { return len(r.Closed) > 0 }) {
		for _, a := range s.topics.Plan(t, true).Actions {
			if a.Kind != tiering.Upload {
				continue
			}
			if seg := t.Segment(a.Segment); slices.Contains(seg.Replicas, s.topics.Self) {
				jobs = append(jobs, job{t, seg})
				wanted[seg.ID] = true
				if u.since[seg.ID].IsZero() {
					u.since[seg.ID] = time.Now()
				}
			}
		}
	}
	if len(jobs) > 0 {
		u.wanted[t.UID] = jobs
	}
	u.mu.Lock()
	defer u.mu.Unlock()
	for _, old := range before {
		if !wanted[old.seg.ID] {
			u.forget(old.seg.ID)
		}
	}
}

// startUploads begins as many uploads as may run, oldest seal first.
func (s *Service) startUploads(ctx context.Context, running *sync.WaitGroup) {
	u, now := &s.queue, time.Now()
	if s.topics.Paused() { // what is wanted was found out before
		return
	}
	for _, j := range s.dueUploads(now) {
		p := s.topics.Policy(j.topic)
		b, err := s.buckets.Get(ctx, p.Bucket)
		if err != nil {
			if now.Sub(u.told) > pause.WarnInterval {
				u.told = now
				s.log.WarnContext(ctx, "bucket cannot be used: segments stay local until it can", "bucket", p.Bucket, "error", err)
			}
			continue
		}
		if b.May() != nil || b.Writes.IsOpen(now) || !u.take(j.seg.ID, b, now) {
			continue
		}
		running.Go(func() {
			u.give(j.seg.ID, s.uploadOne(ctx, b, j.topic, j.seg, p))
		})
	}
}

// dueUploads are the uploads that could begin now, oldest seal first, of each topic no more than may run at all.
func (s *Service) dueUploads(now time.Time) (due []job) {
	u := &s.queue
	u.mu.Lock()
	defer u.mu.Unlock()
	if u.running(now) >= most {
		return nil
	}
	for uid, jobs := range u.wanted {
		if now.Before(u.refused[uid]) {
			continue
		}
		delete(u.refused, uid)
		taken := 0
		record := s.topics.Active(uid) // the list may be of a moment ago
		if record == nil {             // no change of it is told any more
			for _, j := range jobs {
				u.forget(j.seg.ID)
			}
			delete(u.wanted, uid)
			continue
		}
		for _, j := range jobs {
			if taken == most {
				break
			}
			if j.seg = record.Segment(j.seg.ID); j.seg == nil || j.seg.Object != nil && !j.seg.Outdated() || j.seg.DeleteTime() != 0 {
				continue
			}
			if u.busy[j.seg.ID] == nil && !u.rotten[j.seg.ID].IsOpen(now) && s.myTurn(j.seg, now) {
				due = append(due, j)
				taken++
			}
		}
	}
	slices.SortFunc(due, func(a, b job) int { return cmp.Compare(a.seg.SealTime, b.seg.SealTime) })
	return due
}

// myTurn reports whether this broker is the one to upload a segment: the first of its holders that is there, and each further one once the others have had
// their time. Two that think so at once cost an upload and nothing else: the later attempt wins.
func (s *Service) myTurn(seg *metadata.Segment, now time.Time) bool {
	before := 0
	for _, b := range seg.Replicas {
		if b == s.topics.Self {
			break
		}
		if !s.topics.Gone(b) {
			before++
		}
	}
	patience := takeOver + time.Duration(seg.DataBytes>>20)*time.Second
	return before == 0 || now.Sub(s.queue.since[seg.ID]) > time.Duration(before)*patience
}

// uploadOne uploads a segment and records its object. False: it is not done.
func (s *Service) uploadOne(ctx context.Context, b *buckets.Bucket, t *metadata.Topic, seg *metadata.Segment, p tiering.Policy) bool {
	ctx, cancel := context.WithTimeout(ctx, Most)
	defer cancel()
	file, size, done, err := s.deps.Disk.OpenCopy(seg.ID)
	if errors.Is(err, storage.ErrUnavailable) { // a moment after the seal: the next look finds it
		s.log.DebugContext(ctx, "own copy is not finished yet", "segment", seg.ID.String())
		return false
	}
	if err == nil {
		err = s.bring(ctx, b, t, seg, p, file, size)
		done()
	}
	switch {
	case err == nil:
		b.Writes.Reset()
	case ctx.Err() != nil:
	case errors.Is(err, storage.ErrConflict), errors.Is(err, storage.ErrUnknownSegment), errors.Is(err, storage.ErrTopicNotFound):
		s.log.DebugContext(ctx, "upload was overtaken", "segment", seg.ID.String(), "error", err)
	case errors.Is(err, storage.ErrCorrupt) && !errors.Is(err, objectstore.ErrUnavailable) && s.deps.Disk.Check(seg) != nil: // else the store has damaged it
		s.log.WarnContext(ctx, "own copy does not verify: it is healed before it is uploaded", "segment", seg.ID.String(), "error", err)
		s.deps.Disk.Damaged(seg.ID)
		s.queue.setBack(seg.ID, time.Now(), err)
	case errors.Is(err, objectstore.ErrInvalid): // such as a storage class that its policy names: others of the same bucket go on
		s.queue.refuse(t.UID, time.Now().Add(refusedPause))
		b.Writes.SetError(err)
		s.log.WarnContext(ctx, "the store does not take a segment as its policy wants it", "topic", t.Name, "segment", seg.ID.String(), "bucket", b.URL, "error", err)
	default:
		b.Writes.Trip(time.Now(), err)
		s.log.WarnContext(ctx, "segment is not in its bucket yet", "topic", t.Name, "segment", seg.ID.String(), "bucket", b.URL, "error", err)
	}
	return err == nil
}

// queue is what this broker uploads and is to upload. The loop alone uses wanted, since and told.
type queue struct {
	wanted map[storage.TopicUID][]job // by topic, oldest seal first
	since  map[storage.SegmentID]time.Time
	told   time.Time // when it was last said that a bucket cannot be used

	mu      sync.Mutex
	busy    map[storage.SegmentID]*buckets.Bucket
	refused map[storage.TopicUID]time.Time       // until when those wait whose objects the store does not take as they are
	rotten  map[storage.SegmentID]*pause.Breaker // of copies that did not verify
	freed   chan struct{}                        // an upload has ended
}

// take notes that an upload begins, if fewer than most run.
func (u *queue) take(id storage.SegmentID, b *buckets.Bucket, now time.Time) bool {
	u.mu.Lock()
	defer u.mu.Unlock()
	if u.running(now) >= most {
		return false
	}
	u.busy[id] = b
	return true
}

// running counts the uploads that run. Those to a folder that hangs are left out: others need their places. Called with mu held.
func (u *queue) running(now time.Time) (n int) {
	for _, b := range u.busy {
		if !b.Hangs(now) {
			n++
		}
	}
	return n
}

// give notes that an upload has ended, and wakes the loop if it worked: else the next one waits for the next look.
func (u *queue) give(id storage.SegmentID, worked bool) {
	u.mu.Lock()
	delete(u.busy, id)
	u.mu.Unlock()
	if !worked {
		return
	}
	select {
	case u.freed <- struct{}{}:
	default:
	}
}

func (u *queue) refuse(uid storage.TopicUID, until time.Time) {
	u.mu.Lock()
	defer u.mu.Unlock()
	u.refused[uid] = until
}

// setBack has a copy that did not verify wait, longer each time.
func (u *queue) setBack(id storage.SegmentID, now time.Time, err error) {
	u.mu.Lock()
	defer u.mu.Unlock()
	if u.rotten[id] == nil {
		u.rotten[id] = &pause.Breaker{First: rottenFirst, Last: rottenLast}
	}
	u.rotten[id].Trip(now, err)
}

// forget is for a segment that is not wanted any more. Called with mu held.
func (u *queue) forget(id storage.SegmentID) {
	delete(u.since, id)
	delete(u.rotten, id)
}
