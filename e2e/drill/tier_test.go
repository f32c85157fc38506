package drill

import (
	"bytes"
	"os"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/malachilog/malachi/e2e/inv"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/testcluster"
	"github.com/malachilog/malachi/internal/testwait"
	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/objectstore/bucketurl"
	"github.com/malachilog/malachi/tiering/objectstore/objecttest"
)

// tiered configures a cluster that uploads and evicts small segments immediately.
func tiered(t *testing.T, bucket string) *cluster {
	t.Helper()
	c := newCluster(t, 3)
	for _, b := range c.nodes {
		b.Bucket, b.ProducerExpiry = bucket, time.Millisecond
	}
	c.Start()
	return c
}

func (c *cluster) evictAll() {
	c.t.Helper()
	bytes := uint64(64 << 10)
	testcluster.Call(c.t, c.client().Admin().UpdatePolicy, &v1.UpdatePolicyRequest{
		Name: "default", Settings: &v1.PolicySettings{
			SegmentMaxBytes: &bytes, SegmentMaxAge: durationpb.New(2 * time.Second),
			LocalRetentionMaxAge: &v1.MaxAge{Bound: &v1.MaxAge_Max{Max: durationpb.New(0)}},
		},
	})
}

// flush returns once everything acknowledged is in the bucket.
func (c *cluster) flush() {
	c.t.Helper()
	testwait.Until(c.t, "all is in the bucket", func() bool {
		_, err := c.client().Admin().FlushTopic(c.t.Context(), &v1.FlushTopicRequest{Topic: topic})
		return err == nil
	})
}

// audit compares the metadata with the bucket: every sealed segment has an object of the right
// size, and there are no unexpected objects.
func (c *cluster) audit(url string) {
	c.t.Helper()
	b, err := bucketurl.Open(c.t.Context(), url)
	if err != nil {
		c.t.Fatal(err)
	}
	defer func() { _ = b.Close() }()
	var found *v1.BucketSweep
	objects := 0
	defer func() {
		if c.t.Failed() {
			c.t.Logf("%d objects are recorded; a sweep says %v", objects, found)
		}
	}()
	testwait.Until(c.t, "record and bucket agree", func() bool { // recently sealed segments may still be uploading
		objects = 0
		for _, s := range c.segments(topic) {
			if s.GetState() != v1.Segment_SEALED {
				continue
			}
			o := s.GetObject()
			if info, err := b.Head(c.t.Context(), o.GetKey()); err != nil || info.Size != int64(o.GetBytes()) {
				c.t.Logf("segment %s, object %v: %+v, %v", s.GetId(), o, info, err)
				return false
			}
			objects++
		}
		sweep, err := c.client().Admin().SweepBuckets(c.t.Context(), &v1.SweepBucketsRequest{DryRun: true})
		if err != nil || len(sweep.GetBuckets()) != 1 {
			c.t.Fatal(sweep, err)
		}
		found = sweep.GetBuckets()[0]
		return found.GetLive().GetCount() == uint64(objects) &&
			found.GetUnknown().GetCount()+found.GetStrange().GetCount()+found.GetFailed().GetCount() == 0
	})
	c.t.Logf("%d objects, %d left by uploads that were overtaken", objects, found.GetWaiting().GetCount())
}

// Brokers are killed and the bucket is stopped during uploads. No record may be lost, reads must
// span both tiers, and the bucket must match the metadata. An empty cluster then restores
// everything.
func TestTieringSurvivesCrashesAndOutages(t *testing.T) {
	inv.Covers(t, "INV-T1", "INV-T2", "INV-T9", "INV-T14", "INV-D1", "INV-H2")
	server := objecttest.StartGateway(t)
	server.Environment(t)
	url := server.BucketURL(t)
	c := tiered(t, url)
	c.evictAll()
	c.create(4)
	l := newLedger()
	stop := c.load(l, 6)
	l.grow(t, 1000)
	for i, b := range c.nodes {
		resume := server.Pause(t)
		l.grow(t, 500) // writes do not wait for a bucket
		b.Kill()
		l.grow(t, 300)
		resume()
		b.Start()
		l.grow(t, 500*(i+1))
	}
	stop()
	c.flush()
	testwait.Until(t, "no copy is left on the brokers", func() bool {
		for _, s := range c.segments(topic) {
			if s.GetState() == v1.Segment_SEALED && len(s.GetReplicas()) > 0 {
				return false
			}
		}
		return true
	})
	c.audit(url)
	c.check(l)
	for _, b := range c.nodes {
		b.Kill()
		if err := os.RemoveAll(b.Data); err != nil {
			t.Fatal(err)
		}
	}

	other := server.BucketURL(t)
	n := tiered(t, other)
	admin := n.client().Admin()
	plan, err := admin.PlanRestore(t.Context(), &v1.PlanRestoreRequest{From: url})
	if err != nil || len(plan.GetTopics()) != 1 || len(plan.GetTopics()[0].GetHoles()) > 0 {
		t.Fatal(plan, err)
	}
	if _, err := admin.RestoreTopic(t.Context(), &v1.RestoreTopicRequest{
		From: url, Cluster: plan.GetCluster(), Uid: plan.GetTopics()[0].GetUid(),
	}); err != nil {
		t.Fatal(err)
	}
	n.check(l)
	if _, err := admin.AdoptTopic(t.Context(), &v1.AdoptTopicRequest{Topic: topic}); err != nil {
		t.Fatal(err)
	}
	n.audit(other)
	if b, err := bucketurl.Open(t.Context(), url); err == nil { // the source is not needed any more
		err = objectstore.Each(t.Context(), b, "", func(o objectstore.Info) error {
			return b.Delete(t.Context(), []string{o.Key})[0]
		})
		if err != nil {
			t.Error(err)
		}
		_ = b.Close()
	}
	n.check(l)
}

// The objects of evicted segments have corrupt headers and footers. They must stay readable, cannot
// be declared lost, and are rebuilt without a local copy.
func TestCorruptObjectFootersAreRebuilt(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-R3", "INV-R5")
	dir := t.TempDir()
	c := tiered(t, "dir:"+dir)
	c.evictAll()
	c.create(1)
	l := newLedger()
	stop := c.load(l, 6)
	l.grow(t, 2000)
	stop()
	c.flush()
	closed := func() []*v1.Segment { return sealed(c.segments(topic)) }
	testwait.Until(t, "no copy is left on the brokers", func() bool {
		return !slices.ContainsFunc(closed(), func(s *v1.Segment) bool { return len(s.GetReplicas()) > 0 })
	})
	rotted, was := map[string]bool{}, map[string][]byte{}
	segs := closed()
	for _, b := range c.nodes { // they have the footers in memory
		b.Stop()
	}
	for _, s := range segs {
		key := s.GetObject().GetKey()
		rotted[key] = true
		spoil(t, filepath.Join(dir, filepath.FromSlash(key)), func(b []byte) []byte {
			was[s.GetId()] = bytes.Clone(b)
			b[30], b[len(b)-40] = b[30]^1, b[len(b)-40]^1
			return b
		})
	}
	for _, b := range c.nodes {
		b.Launch()
	}
	for _, b := range c.nodes {
		b.Await()
	}
	order := &v1.ResolveSegmentRequest{Topic: topic, Segment: segs[0].GetId()}
	plan, err := c.client().Admin().ResolveSegment(t.Context(), order)
	if err != nil || plan.CanLoseFrom != nil {
		t.Errorf("plan: %v, %v", plan, err)
	}
	order.LostFrom = &segs[0].Base
	if _, err := c.client().Admin().ResolveSegment(t.Context(), order); err == nil {
		t.Error("readable records were declared lost")
	}
	c.check(l)
	testwait.Until(t, "all objects are rebuilt", func() bool {
		return !slices.ContainsFunc(closed(), func(s *v1.Segment) bool { return rotted[s.GetObject().GetKey()] })
	})
	for _, s := range closed() {
		now, err := os.ReadFile(filepath.Join(dir, filepath.FromSlash(s.GetObject().GetKey())))
		if old := was[s.GetId()]; err != nil || old != nil && !bytes.Equal(now, old) {
			t.Errorf("the new object of %s is not what the old one was: %v", s.GetId(), err)
		}
	}
	c.audit("dir:" + dir)
	c.check(l)
	t.Logf("%d objects had rotted", len(rotted))
}
