package drill

import (
	"bytes"
	"context"
	"errors"
	"os"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/inv"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/testcluster"
	"github.com/malachilog/malachi/internal/testwait"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/storage/segment"
)

// batchOver returns the batch that covers a position in a segment file.
func batchOver(t *testing.T, path string, num, den int) (found batch.Header) {
	t.Helper()
	file, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	_, raw, err := segment.ReadHeader(bytes.NewReader(file))
	at := len(raw)
	if err == nil {
		_, _, err = segment.Verify(bytes.NewReader(file), int64(len(file)), func(h *batch.Header, _ []byte) error {
			if at <= len(file)*num/den {
				found = *h
			}
			at += h.Size()
			return nil
		})
	}
	if err != nil {
		t.Fatal(err)
	}
	return found
}

// A batch that is corrupt in all replicas causes a typed error until an operator declares it lost.
// Consumers then get a gap with its record count, and the replicas converge. Replicas that are
// corrupt at different positions are repaired automatically.
func TestCorruptionOfAllReplicasIsResolved(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-R5", "INV-C4")
	c := newCluster(t, 3)
	c.Start()
	c.create(1)
	age := func(d time.Duration) {
		t.Helper()
		testcluster.Call(t, c.client().Admin().UpdatePolicy, &v1.UpdatePolicyRequest{
			Settings: &v1.PolicySettings{SegmentMaxAge: durationpb.New(d)},
		})
	}
	age(time.Second)
	l := newLedger()
	stop := c.load(l, 4)
	testwait.Until(t, "two segments are sealed", func() bool { return len(sealed(c.segments(topic))) >= 2 })
	age(time.Hour)
	stop()
	other, seg := sealed(c.segments(topic))[0], sealed(c.segments(topic))[1]
	file := func(b *node, s *v1.Segment) string { return segmentFile(t, b, s.GetId()) }
	testwait.Until(t, "all copies are finished", func() bool { return same(c, []*v1.Segment{other, seg}, file) })
	for _, b := range c.nodes {
		b.Stop()
	}
	missing := batchOver(t, file(c.nodes[0], seg), 4, 5)
	for i, b := range c.nodes { // corrupt one shared position, and one distinct position per replica
		spoil(t, file(b, seg), func(b []byte) []byte { b[len(b)*4/5] ^= 0x40; b[len(b)*(i+1)/5] ^= 0x40; return b })
		spoil(t, file(b, other), func(b []byte) []byte { b[len(b)*(i+1)/5] ^= 0x40; return b })
	}
	if same(c, []*v1.Segment{other}, file) {
		t.Fatal(errNoFault)
	}
	for _, b := range c.nodes {
		b.Launch()
	}
	for _, b := range c.nodes {
		b.Await()
	}
	read := func() (records, lost uint64, err error) {
		ctx, cancel := context.WithTimeout(t.Context(), 5*time.Second)
		defer cancel()
		consumer, err := c.client().Consume(topic, client.ConsumeConfig{ExitAtEnd: true, OnGap: func(g client.Gap) {
			lost += uint64(g.Offsets)
		}})
		if err != nil {
			return 0, 0, err
		}
		for _, err := range consumer.Records(ctx) {
			if err != nil {
				return records, lost, err
			}
			records++
		}
		return records, lost, nil
	}
	var e *client.Error
	if _, _, err := read(); !errors.As(err, &e) || e.Reason != v1.Reason_DATA_CORRUPT {
		t.Fatalf("reading the rot: %v", err)
	}
	admin := c.client().Admin()
	order := &v1.ResolveSegmentRequest{Topic: topic, Segment: seg.GetId()}
	plan, err := admin.ResolveSegment(t.Context(), order)
	if err != nil || plan.CanLoseFrom == nil {
		t.Fatalf("plan: %v, %v", plan, err)
	}
	low := plan.GetCanLoseFrom() - 1
	order.LostFrom = &low
	if _, err := admin.ResolveSegment(t.Context(), order); err == nil {
		t.Fatal("intact records were declared lost")
	}
	order.LostFrom = plan.CanLoseFrom
	if _, err := admin.ResolveSegment(t.Context(), order); err != nil {
		t.Fatal(err)
	}
	var records, lost uint64
	testwait.Until(t, "readers pass the loss", func() bool {
		records, lost, err = read()
		return err == nil
	})
	if lost != uint64(missing.Records) || plan.GetCanLoseFrom() != uint64(missing.Base) ||
		records+lost != uint64(l.count()) {
		t.Errorf("read %d and lost %d of %d acknowledged records; the corrupt batch has %d at %d",
			records, lost, l.count(), missing.Records, missing.Base)
	}
	// Corruption at distinct positions needs no operator: every batch has an intact replica.
	testwait.Until(t, "the copies are identical again", func() bool { return same(c, []*v1.Segment{other, seg}, file) })
}

// Only the replica that serves reads is corrupt. All records must be readable after a short delay.
func TestCorruptOpenSegmentStaysReadable(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-C14")
	c := newCluster(t, 3)
	c.Start()
	c.create(1)
	l := newLedger()
	stop := c.load(l, 4)
	l.grow(t, 200)
	stop()
	name := segmentFile(t, c.primary(topic), c.segments(topic)[0].GetId())
	var first int64
	testwait.Until(t, "the first batch is in the file", func() bool {
		b, err := os.ReadFile(name)
		if err != nil {
			t.Fatal(err)
		}
		_, raw, err := segment.ReadHeader(bytes.NewReader(b))
		first = int64(len(raw))
		if err == nil {
			_, err = batch.ParseHeader(b[first:])
		}
		return err == nil
	})
	file, err := os.OpenFile(name, os.O_WRONLY, 0)
	if err == nil {
		_, err = file.WriteAt([]byte("rot"), first+batch.HeaderSize)
		err = errors.Join(err, file.Close())
	}
	if err != nil {
		t.Fatal(err)
	}
	c.check(l)
}
