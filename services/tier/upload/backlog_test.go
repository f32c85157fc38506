package upload

import (
	"context"
	"encoding/binary"
	"strconv"
	"testing"
	"testing/synctest"
	"time"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/tier/buckets"
	"github.com/malachilog/malachi/services/tier/topics"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering"
)

type bareRoot struct{ topics.ControlPlane }

func (bareRoot) CachedState() *root.State { return &root.State{} }

// newBacklog returns a service, and a function that seals segments of a topic until it has n.
func newBacklog(b testing.TB, why metadata.SealReason) (*Service, func(n int) *metadata.Topic) {
	m, uid, set, count := metadata.New(storage.CurrentLevel), storage.TopicUID{1}, []storage.BrokerID{1}, uint64(0)
	nonce := func() (n metadata.Nonce) { count++; binary.BigEndian.PutUint64(n[:], count); return n }
	must := func(c metadata.Command) metadata.Result {
		raw, _ := metadata.Encode(c)
		r, err := m.Apply(raw)
		if err != nil || r.Outcome != metadata.OutcomeOK {
			b.Fatal(err, r)
		}
		return r
	}
	must(&metadata.InitVnode{Cluster: storage.ClusterID{7}, RingVersion: 1, Arcs: []metadata.Arc{{Last: ^uint64(0)}}})
	must(&metadata.CreateTopic{Nonce: nonce(), UID: uid, Name: "t", InitialRanges: 16, Time: 1})
	s := New(Deps{
		Disk: struct{ Disk }{},
		Topics: &topics.View{
			ControlPlane: bareRoot{}, Self: 1, Bucket: "mem:/", ClockFault: func() string { return "" },
			PolicyOf: func(*metadata.Topic) tiering.Policy { return tiering.Policy{Resolved: true, Tiering: true} },
		},
	})
	i := 0
	return s, func(n int) *metadata.Topic {
		for ; i < n; i++ {
			r := m.View().TopicByUID(uid).Owners()[i%16]
			seg := must(&metadata.OpenSegment{
				TopicName: "t", Topic: uid, Range: r.ID, Seq: r.NextSegment, Base: r.SealedEnd.Next(), Nonce: nonce(),
				Replicas: set, Quorum: 1, ReplicationFactor: 1, PrimaryBoot: 1, Time: 1,
			}).Segment
			must(&metadata.SealSegment{
				TopicName: "t", Topic: uid, Segment: seg.ID, Nonce: nonce(), End: storage.EndAfter(seg.Base, 1),
				DataBytes: 9, Digest: 1, Holders: set, Time: storage.Time(i + 1), Reason: why,
			})
		}
		return m.View().TopicByUID(uid)
	}
}

// BenchmarkBacklog scans a topic whose segments all wait for upload. The cost must be linear.
func BenchmarkBacklog(b *testing.B) {
	s, sealUpTo := newBacklog(b, metadata.SealAge)
	for _, n := range []int{9_900, 99_000} {
		top := sealUpTo(n)
		b.Run(strconv.Itoa(n), func(b *testing.B) {
			for b.Loop() {
				s.refreshQueue(top)
			}
			if queued := len(s.queue.wanted[top.UID]); queued != n {
				b.Fatalf("%d of %d segments are queued", queued, n)
			}
		})
	}
}

// uploadedTopic counts the searches for uploads, and lets each find that all are done.
type uploadedTopic struct {
	bareRoot
	searches int
}

func (u *uploadedTopic) CachedActiveTopic(storage.TopicUID) (*metadata.Topic, error) {
	u.searches++
	return &metadata.Topic{}, nil
}

type crowdedDisk struct {
	Disk
	room uint64
}

func (d crowdedDisk) SpaceToFree() uint64 { return d.room }

func TestUploadsWaitForABurstOfSealsToEnd(t *testing.T) {
	const longest = int(maxBurstDelay / topics.PollInterval)
	for name, c := range map[string]struct {
		sealsPerScan, scans int
		room                uint64
		delayed             int
		why                 metadata.SealReason
	}{
		"few seals":     {burstSeals - 1, 5, 0, 0, metadata.SealAge},
		"burst":         {burstSeals, 5, 0, 6, metadata.SealAge},
		"flush":         {burstSeals, 5, 0, 0, metadata.SealFlush},
		"full segments": {burstSeals, 5, 0, 0, metadata.SealSize},
		"full disk":     {burstSeals, 5, 1, 0, metadata.SealAge},
		"endless burst": {burstSeals, 2 * longest, 0, longest, metadata.SealAge},
	} {
		synctest.Test(t, func(t *testing.T) {
			s, sealUpTo := newBacklog(t, c.why)
			plane := &uploadedTopic{}
			s.topics.ControlPlane, s.deps.Disk = plane, crowdedDisk{room: c.room}
			for scan := 1; plane.searches == 0; scan++ {
				s.refreshQueue(sealUpTo(min(scan, c.scans) * c.sealsPerScan))
				s.startUploads(t.Context(), nil)
				if (plane.searches == 0) != (scan <= c.delayed) {
					t.Fatalf("%s: %d searches for uploads after scan %d", name, plane.searches, scan)
				}
				<-time.After(topics.PollInterval)
			}
		})
	}
}

func TestConcurrentUploadsFollowTheBandwidth(t *testing.T) {
	u, b := &New(Deps{Disk: crowdedDisk{}}).queue, &buckets.Bucket{}
	next := metadata.Segment{DataBytes: 256 << 20}
	var oldest storage.SegmentID
	for _, link := range []struct {
		perSegment  time.Duration
		least, most int
	}{
		{100 * time.Millisecond, maxConcurrent, maxConcurrent},
		{10 * time.Second, 2, 6},
		{5 * time.Minute, 2, 2},
		{100 * time.Millisecond, maxConcurrent, maxConcurrent},
	} {
		running := 0
		for range 2 * maxConcurrent {
			for u.acquireSlot(&next, b, time.Now()) {
				next.ID.Seq++
			}
			running = len(u.busy)
			u.releaseSlot(oldest, true, time.Duration(running)*link.perSegment)
			oldest.Seq++
		}
		if running < link.least || running > link.most {
			t.Errorf("%+v: %d uploads run", link, running)
		}
	}
}

func TestLargeSegmentsAreNotTakenForASlowLink(t *testing.T) {
	u, b := &New(Deps{Disk: crowdedDisk{}}).queue, &buckets.Bucket{}
	next := metadata.Segment{DataBytes: 1 << 30}
	for u.acquireSlot(&next, b, time.Now()) {
		next.ID.Seq++
	}
	u.releaseSlot(storage.SegmentID{}, true, slowUpload)
	if u.windows[b] <= firstWindow {
		t.Errorf("the window has %d slots", u.windows[b])
	}
}

// emptyPlane knows of no bucket.
type emptyPlane struct{ topics.ControlPlane }

func (emptyPlane) CachedState() *root.State { return &root.State{} }

func TestCopiesYieldToAFullWindowAndToABacklog(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := New(Deps{Disk: crowdedDisk{}})
		b, err := buckets.New(storage.ClusterID{1}, buckets.Deps{
			Topics: &topics.View{ControlPlane: emptyPlane{}},
			Open:   func(context.Context, string, bool) (buckets.Opened, error) { return nil, nil }, // it gets no request
		}).Get(t.Context(), "mem:/")
		if err != nil {
			t.Fatal(err)
		}
		var next metadata.Segment
		startUpload := func() bool {
			next.ID.Seq++
			s.queue.since[next.ID] = time.Now()
			return s.queue.acquireSlot(&next, b, time.Now())
		}
		requireWait := func(when string, want time.Duration) {
			t.Helper()
			began := time.Now()
			if err := s.Yield(t.Context()); err != nil || time.Since(began) != want {
				t.Errorf("%s, a copy waits for %v with the error %v, want %v", when, time.Since(began), err, want)
			}
		}
		startUpload()
		requireWait("beside one recent upload", 0)
		<-time.After(overdueAfter + 1)
		requireWait("beside an overdue upload", maxYield)
		s.queue.releaseSlot(next.ID, true, 0)
		requireWait("without uploads", 0)
		for startUpload() {
		}
		requireWait("beside a full window", maxYield)
	})
}

func TestOnlyALastingRiseOfTheBacklogIsGrowth(t *testing.T) {
	for name, c := range map[string]struct {
		minutes []uint64
		want    uint64
	}{
		"growing":     {[]uint64{600, 1200, 1100, 2400}, 10},
		"a flush":     {[]uint64{0, 0, 9000, 8000}, 0},
		"catching up": {[]uint64{600, 1200, 1800, 2400, 1000}, 0},
	} {
		var s Service
		now := time.Now()
		for _, bytes := range c.minutes {
			for range 60 {
				s.trend.sample(now, func(time.Time) uint64 { return bytes })
				now = now.Add(time.Second)
			}
		}
		if got := s.BacklogGrowth(); got != c.want {
			t.Errorf("%s: %d bytes a second, want %d", name, got, c.want)
		}
	}
}

func TestNewSegmentsAreNoBacklog(t *testing.T) {
	s, sealUpTo := newBacklog(t, metadata.SealAge)
	before := time.Now()
	s.refreshQueue(sealUpTo(10))
	early, late := s.queue.countOverdue(before), s.queue.countOverdue(time.Now().Add(overdueAfter))
	if early != 0 || late != 90 {
		t.Errorf("%d bytes are overdue at first, and %d later", early, late)
	}
}
