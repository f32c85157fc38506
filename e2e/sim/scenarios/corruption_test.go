package scenarios

import (
	"bytes"
	"errors"
	"fmt"
	"path"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/e2e/sim/world"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/storage/batch"
)

// batchMagic starts every batch.
var batchMagic = []byte("MBAT")

// findReplica returns the name of a broker's file of a segment, whose ID is TOPIC/RANGE/NUMBER.
func findReplica(b *world.Broker, s *v1.Segment) string {
	dir := path.Join("segments", path.Dir(s.GetId()))
	number, _ := strconv.Atoi(path.Base(s.GetId()))
	entries, _ := b.Data.FS().List(dir)
	for _, e := range entries {
		if strings.HasPrefix(e.Name, fmt.Sprintf("%010d", number)) && strings.HasSuffix(e.Name, ".seg") {
			return path.Join(dir, e.Name)
		}
	}
	return path.Join(dir, "missing")
}

// readReplica returns nil if there is no such file.
func readReplica(b *world.Broker, s *v1.Segment) []byte {
	file, err := b.Data.FS().Open(findReplica(b, s))
	if err != nil {
		return nil
	}
	defer file.Close()
	size, _ := file.Size()
	data := make([]byte, size)
	n, _ := file.ReadAt(data, 0)
	return data[:n]
}

// rewriteReplica changes a file in place.
func (s *scenario) rewriteReplica(b *world.Broker, segment *v1.Segment, change func([]byte) []byte) {
	s.t.Helper()
	data := change(readReplica(b, segment))
	file, err := b.Data.FS().OpenWrite(findReplica(b, segment))
	s.must(err)
	_, err = file.WriteAt(data, 0)
	s.must(errors.Join(err, file.Truncate(int64(len(data))), file.Sync(), file.Close()))
}

// flipInBatches returns a change that corrupts the records of some batches, counted from 0.
func flipInBatches(numbers ...int) func([]byte) []byte {
	return func(data []byte) []byte {
		for _, n := range numbers {
			before := bytes.SplitAfterN(data, batchMagic, n+2)
			before[n+1][batch.HeaderSize] ^= 0x40
		}
		return data
	}
}

// haveSameReplicas reports whether every running broker has the same bytes of each segment.
func (f *fixture) haveSameReplicas(segments ...*v1.Segment) bool {
	return !slices.ContainsFunc(segments, func(s *v1.Segment) bool {
		first := readReplica(f.Running()[0], s)
		differs := func(b *world.Broker) bool { return !bytes.Equal(readReplica(b, s), first) }
		return first == nil || slices.ContainsFunc(f.Running(), differs)
	})
}

// writeSegments creates a topic with sealed segments of 10 batches of one record.
func (f *fixture) writeSegments(n int) (*ledger, []*v1.Segment) {
	f.expectedErrors = append(f.expectedErrors, "replica is damaged")
	l := f.newLedger(topic, 1, "")
	for range n {
		l.writeRounds(10)
		f.roll()
	}
	sealed := f.listSegments(topic, v1.Segment_SEALED)
	f.until("all replicas are complete", func() bool { return f.haveSameReplicas(sealed...) })
	return l, sealed
}

// One sealed replica has a flipped bit, one is truncated and one is deleted.
func TestCorruptReplicasAreRepaired(t *testing.T) {
	inv.Covers(t, "INV-R1", "INV-S3", "INV-H2")
	skipIfShort(t)
	simulate(t, setup{}, func(f *fixture) {
		l, sealed := f.writeSegments(3)
		victim := f.pickAny()
		victim.Stop()
		f.rewriteReplica(victim, sealed[0], flipInBatches(5))
		f.rewriteReplica(victim, sealed[1], func(data []byte) []byte { return data[:len(data)/3] })
		f.must(victim.Data.FS().Remove(findReplica(victim, sealed[2])))
		victim.Start()
		if slices.ContainsFunc(sealed, func(s *v1.Segment) bool { return f.haveSameReplicas(s) }) {
			f.t.Fatal(errNoFault)
		}
		f.until("the replicas are identical again", func() bool { return f.haveSameReplicas(sealed...) })
		l.verifyAt(f)
	})
}

// A batch that is corrupt in all replicas causes a typed error until an operator declares it lost.
// Consumers then get a gap with its size. Replicas that are corrupt in different batches are
// repaired automatically.
func TestCorruptionOfAllReplicasIsResolved(t *testing.T) {
	inv.Covers(t, "INV-R5", "INV-C4")
	skipIfShort(t)
	simulate(t, setup{}, func(f *fixture) {
		_, sealed := f.writeSegments(2)
		for _, b := range f.Brokers() {
			b.Stop()
		}
		for i, b := range f.Brokers() {
			f.rewriteReplica(b, sealed[0], flipInBatches(2*i+1))
			f.rewriteReplica(b, sealed[1], flipInBatches(2*i+1, 8))
		}
		f.start(f.Brokers()...)
		read := func() ([]client.Record, []client.Gap, error) {
			return consume(f.within(readableIn), f.Client, topic, client.Earliest())
		}
		if _, _, err := read(); err == nil || client.AsError("read", err).Reason != v1.Reason_DATA_CORRUPT {
			f.t.Fatalf("reading the corrupt batch: %v", err)
		}
		req := &v1.ResolveSegmentRequest{Topic: topic, Segment: sealed[1].GetId()}
		from := call(f, f.admin().ResolveSegment, req).GetCanLoseFrom()
		req.LostFrom = new(from - 1)
		if _, err := f.admin().ResolveSegment(f.ctx, req); err == nil {
			f.t.Fatal("intact records were declared lost")
		}
		req.LostFrom = &from
		call(f, f.admin().ResolveSegment, req)
		f.await("consumers pass the loss", func() error {
			records, gaps, err := read()
			if err == nil && (len(records) != 19 || string(records[18].Value) != "19" || len(gaps) != 1 ||
				gaps[0].Offsets != 1 || from != sealed[1].GetBase()+8) {
				f.t.Errorf("after the loss from %d, read %d records and the gaps %v", from, len(records), gaps)
			}
			return err
		})
		f.until("the replicas are identical again", func() bool { return f.haveSameReplicas(sealed...) })
	})
}

// Only the replica that serves reads is corrupt.
func TestCorruptOpenSegmentStaysReadable(t *testing.T) {
	inv.Covers(t, "INV-C14")
	skipIfShort(t)
	simulate(t, setup{}, func(f *fixture) {
		l, _ := f.writeSegments(0)
		l.writeRounds(10)
		primary, open := f.pickPrimary(), f.listSegments(topic, v1.Segment_OPEN)[0]
		f.until("the batches are in the file", func() bool {
			return bytes.Count(readReplica(primary, open), batchMagic) >= 10
		})
		f.rewriteReplica(primary, open, flipInBatches(0))
		l.verifyAt(f)
	})
}

// The objects of evicted segments have corrupt headers and footers. They must stay readable, cannot
// be declared lost, and are rebuilt without a local copy.
func TestCorruptObjectFootersAreRebuilt(t *testing.T) {
	inv.Covers(t, "INV-R3", "INV-R5")
	skipIfShort(t)
	simulate(t, tiered, func(f *fixture) {
		l, _ := f.writeSegments(3)
		f.setDefaults(&v1.PolicySettings{LocalRetentionMaxAge: maxAge(0)})
		sealed, before := f.awaitEviction(), [][]byte{}
		f.Kill(f.Brokers()...) // they have the footers in memory
		for _, s := range sealed {
			o, bucket := s.GetObject(), f.Cluster.Bucket
			before = append(before, f.readObject(o.GetKey()))
			if !bucket.Damage(o.GetKey(), 30) || !bucket.Damage(o.GetKey(), int64(o.GetBytes())-40) {
				f.t.Fatal(errNoFault)
			}
		}
		f.start(f.Brokers()...)
		req := &v1.ResolveSegmentRequest{Topic: topic, Segment: sealed[0].GetId()}
		plan := call(f, f.admin().ResolveSegment, req)
		req.LostFrom = &sealed[0].Base
		if _, err := f.admin().ResolveSegment(f.ctx, req); err == nil || plan.CanLoseFrom != nil {
			f.t.Errorf("readable records can be declared lost: %v", plan)
		}
		l.verifyAt(f)
		for i, old := range sealed {
			getKey := func() string { return f.listSegments(topic, v1.Segment_SEALED)[i].GetObject().GetKey() }
			f.until("the object is rebuilt", func() bool { return getKey() != old.GetObject().GetKey() })
			if !bytes.Equal(f.readObject(getKey()), before[i]) {
				f.t.Errorf("the new object of %s differs from the old one", old.GetId())
			}
		}
		f.auditBucket()
		l.verifyAt(f)
	})
}

func TestResolveKeepsTheIntactBatchesOfACompactedSegment(t *testing.T) {
	simulate(t, setup{brokers: 1, bucket: true}, func(f *fixture) {
		f.setDefaults(&v1.PolicySettings{Compaction: new(true)})
		f.createTopic(topic, 1, "")
		for range 70_000 { // the first batch then spans more offsets than any batch of a producer
			f.must(f.Client.ProduceAsync(f.ctx, topic, client.Record{Key: []byte("a")}, nil))
		}
		for _, key := range []string{"a", "b"} { // each fills a batch
			f.must(f.Client.Produce(f.ctx, topic, client.Record{Key: []byte(key), Value: make([]byte, 300<<10)}))
		}
		before := f.compact().GetLastPassTime().AsTime()
		segment := f.listSegments(topic, v1.Segment_SEALED)[0]
		key := segment.GetObject().GetKey()
		f.Cluster.Bucket.Damage(key, int64(bytes.Index(f.readObject(key), batchMagic)+batch.HeaderSize+1))
		f.Sleep(time.Second)
		req := &v1.ResolveSegmentRequest{Topic: topic, Segment: segment.GetId()}
		req.LostFrom = call(f, f.admin().ResolveSegment, req).CanLoseFrom
		call(f, f.admin().ResolveSegment, req)
		f.until("the object is rewritten", func() bool {
			return f.getCompaction().GetLastPassTime().AsTime().After(before)
		})
		records, gaps := f.readAll(topic)
		if len(records) != 1 || string(records[0].Key) != "b" || len(gaps) != 1 || gaps[0].Offsets != 70_001 {
			f.t.Errorf("the topic has %d records, and the gaps %v", len(records), gaps)
		}
	})
}

// A recovery sees only the disk of its own broker, so it cannot rule out an incomplete replica.
func TestStatusNamesASegmentWithoutACompleteReplica(t *testing.T) {
	skipIfShort(t)
	simulate(t, setup{}, func(f *fixture) {
		_, sealed := f.writeSegments(2)
		lost := f.Brokers()[:2]
		survivors := []*world.Broker{f.Brokers()[2], f.addStopped(1)[0]}
		f.start(survivors[1])
		f.awaitSettled()
		for _, b := range f.Brokers() {
			b.Stop()
		}
		plan := f.runRecover(survivors[0], lostFlag(lost)+" --without-comparing --yes", true)
		if _, listed, _ := strings.Cut(plan, "may be incomplete"); !strings.Contains(listed, sealed[1].GetId()) {
			f.t.Errorf("the plan omits the segment:\n%s", plan)
		}
		f.rewriteReplica(survivors[0], sealed[1], func(data []byte) []byte { return data[:len(data)/3] })
		f.start(survivors...)
		status := func() string { return f.RunCommand(f.ctx, "cluster", "status").Stdout }
		f.until("the status names the command", func() bool {
			return strings.Contains(strings.Join(strings.Fields(status()), " "),
				"malachi segment resolve "+topic+" "+sealed[1].GetId())
		})
		req := &v1.ResolveSegmentRequest{Topic: topic, Segment: sealed[1].GetId()}
		req.LostFrom = call(f, f.admin().ResolveSegment, req).CanLoseFrom
		call(f, f.admin().ResolveSegment, req)
		f.until("the cause is gone", func() bool { return !strings.Contains(status(), "no complete replica") })
	})
}
