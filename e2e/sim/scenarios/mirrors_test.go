package scenarios

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/e2e/sim/world"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	api "github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
)

// mirrored is a mirror that a test fills through the API.
type mirrored struct {
	*fixture
	uid string
	// records has all that were copied.
	records []*kgo.Record
}

func (f *fixture) createMirror(starts ...int64) *mirrored {
	req := &v1.CreateMirrorRequest{Topic: topic, Nonce: topic, SourceCluster: "source", StartOffsets: starts}
	return &mirrored{fixture: f, uid: call(f, f.Client.Mirrors().CreateMirror, req).GetMirror().GetUid()}
}

// copied returns a record of the source. An empty value makes it a tombstone.
func copied(offset int64, key, value string) *kgo.Record {
	r := &kgo.Record{Offset: offset, Key: []byte(key), Timestamp: time.UnixMilli(1000 + offset%1000)}
	if value != "" {
		r.Value = []byte(value)
	}
	return r
}

// tryCopy sends a span of offsets, in as many batches as needed. The first has the records.
func (m *mirrored) tryCopy(partition int32, from, to int64, records ...*kgo.Record) (refusal *v1.ProduceError) {
	m.t.Helper()
	var b batch.SparseBuilder
	for _, r := range records {
		r.Partition = partition
		stored := batch.Record{
			Key: r.Key, Value: r.Value, Tombstone: r.Value == nil, Time: storage.Time(r.Timestamp.UnixNano()),
		}
		m.must(b.AddCopied(&stored, partition, storage.Offset(r.Offset)))
	}
	req := &v1.CopyBatchesRequest{Topics: []string{topic}, Uids: []string{m.uid}}
	for ; from < to; from += batch.MaxSpan {
		span := batch.SparseOptions{Base: storage.Offset(from), End: storage.End(min(to, from+batch.MaxSpan))}
		data, err := b.Build(nil, span)
		m.must(err)
		b.Reset()
		req.Batches = append(req.Batches, &v1.CopiedBatch{Partition: partition, Batch: data})
	}
	res, err := m.Client.Mirrors().CopyBatches(m.within(world.Patience), req)
	m.must(err)
	for i := range int32(len(req.Batches)) {
		if refusal = res.GetErrors()[i]; refusal != nil {
			return refusal
		}
	}
	m.records = append(m.records, records...)
	return nil
}

func (m *mirrored) copy(partition int32, from, to int64, records ...*kgo.Record) {
	m.t.Helper()
	if refusal := m.tryCopy(partition, from, to, records...); refusal != nil {
		m.t.Fatal(refusal)
	}
}

func (m *mirrored) promote(isSourceLost bool) []int64 {
	req := &v1.PromoteMirrorRequest{Topic: topic, Uid: m.uid, SourceLost: isSourceLost}
	return call(m.fixture, m.Client.Mirrors().PromoteMirror, req).GetCopiedEndOffsets()
}

func (m *mirrored) describe() *v1.Mirror {
	return call(m.fixture, m.Client.Mirrors().ListMirrors, &v1.ListMirrorsRequest{}).GetMirrors()[0]
}

func (m *mirrored) requireCount(want uint64) {
	m.t.Helper()
	m.await("the records are counted", func() error {
		stats := call(m.fixture, m.admin().GetTopicStats, &v1.GetTopicStatsRequest{Topics: []string{topic}})
		if got := stats.GetTopics()[0].GetRecords(); got != want {
			return fmt.Errorf("the topic has %d records, want %d", got, want)
		}
		return nil
	})
}

func TestMirrorAcceptsOnlyItsNextOffsets(t *testing.T) {
	inv.Covers(t, "INV-B5")
	simulate(t, setup{bucket: true}, func(f *fixture) {
		f.setDefaults(&v1.PolicySettings{KeyIndex: new(true)})
		m := f.createMirror(5000, 0)
		m.copy(0, 5000, 5010, copied(5000, "a", "1"), copied(5007, "b", "2"))
		for _, from := range []int64{4000, 5000, 5009, 5011} {
			refusal := m.tryCopy(0, from, from+5, copied(from, "a", "wrong"))
			if refusal.GetDetail().GetReason() != v1.Reason_CONFLICT {
				f.t.Errorf("a batch at %d gives %v", from, refusal)
			}
		}
		for route, write := range f.listWriters() {
			if strings.Contains(strings.ToLower(route), "kafka") { // they accept only other errors
				continue
			}
			if err := write([]byte("own")); !strings.Contains(fmt.Sprint(err), "malachi mirror promote t") {
				f.t.Errorf("%s gives %v", route, err)
			}
		}
		plain, transactional := f.connectKafkaProducer(), f.connectKafkaProducer(kgo.TransactionalID("x"))
		for _, err := range []error{
			plain.ProduceSync(f.ctx, &kgo.Record{}).FirstErr(), f.stageKafka(transactional, 0, "own"),
		} {
			if !errors.Is(err, kerr.PolicyViolation) {
				f.t.Errorf("a Kafka producer gets %v", err)
			}
		}
		for _, line := range []string{
			"topic update t --kafka-partitions 3", "topic update t --kafka-partitions 0 --yes",
		} {
			f.expect(5, line, "malachi mirror promote t")
		}

		f.PowerLoss(f.Running()...)
		f.start(f.Brokers()...)
		m.copy(0, 5010, 5011, copied(5010, "a", ""))
		f.requireSameRecords(f.fetchAll(2), m.records)
		m.requireCount(3)
		if ends := m.promote(false); !slices.Equal(ends, []int64{5011, 0}) {
			f.t.Errorf("the copies end at %v", ends)
		}
		if m.tryCopy(0, 5011, 5012, copied(5011, "a", "late")) == nil {
			f.t.Error("a promoted mirror accepts a copy")
		}
		own := f.sendWithKafka([]*kgo.Record{{Value: []byte("own")}, {Value: []byte("own"), Partition: 1}})
		if own[0].Offset != 5011 || own[1].Offset != 0 {
			f.t.Errorf("the first own records are at %d and %d", own[0].Offset, own[1].Offset)
		}
		f.requireSameRecords(f.fetchAll(2), append(m.records, own...))
		if records, gaps := f.readAll(topic); len(records) != 5 || len(gaps) > 0 {
			f.t.Errorf("a native consumer gets %d records and the gaps %v", len(records), gaps)
		}
	})
}

func TestMirrorSpansTheJumpOfARestoredSource(t *testing.T) {
	inv.Covers(t, "INV-B5")
	skipIfShort(t)
	simulate(t, setup{brokers: 1, bucket: true}, func(f *fixture) {
		const far = 1<<41 + 3
		f.setDefaults(&v1.PolicySettings{KeyIndex: new(true), Compaction: new(true)})
		m := f.createMirror(0)
		m.copy(0, 0, 1<<40-5, copied(0, "a", "1"), copied(1, "b", "1"))
		for end := int64(1<<40 - 5); end < far; end = m.describe().GetPartitions()[0].GetEndOffset() {
			_ = m.tryCopy(0, end, far) // a batch that waits for a seal fails those after it
		}
		m.copy(0, far, far+1, copied(far, "a", "2"))
		if n := len(f.listSegments(topic, v1.Segment_SEALED, v1.Segment_OPEN)); n < 3 {
			f.t.Errorf("%d segments span 2^41 offsets", n)
		}
		m.requireCount(3)
		f.expect(0, "get t b", "1")
		f.compact()
		f.requireSameRecords(f.poll(f.newKafka(kgo.ConsumeTopics(topic)), 2), m.records[1:])
		m.requireCount(2)
	})
}

// The mirror adds a partition after it has copied the newest records of the first partition.
func TestCompactedMirrorKeepsEachPartitionsLastRecord(t *testing.T) {
	inv.Covers(t, "INV-B5")
	simulate(t, setup{brokers: 1, bucket: true}, func(f *fixture) {
		requireRecords := func(want ...string) {
			f.t.Helper()
			records, _ := f.readAll(topic)
			var got []string
			for _, r := range records {
				got = append(got, fmt.Sprintf("%s=%s", r.Key, r.Value))
			}
			slices.Sort(got)
			if got = slices.Compact(got); !slices.Equal(got, want) { // an erasure can have several markers
				f.t.Fatalf("the topic has %q, want %q", got, want)
			}
		}
		f.setDefaults(&v1.PolicySettings{Compaction: new(true), TombstoneRetention: maxAge(time.Minute)})
		m := f.createMirror(0)
		m.copy(0, 0, 4, copied(0, "a", "new"), copied(1, "b", "new"), copied(2, "c", ""), copied(3, "d", "old"))
		grow := &v1.AddMirrorPartitionsRequest{Topic: topic, Uid: m.uid, Partitions: 2}
		call(f, f.Client.Mirrors().AddMirrorPartitions, grow)
		m.copy(0, 4, 5, copied(4, "d", "new"))
		m.copy(1, 0, 1, copied(0, "a", "old"))
		f.compact()
		// The next pass finds the first partition already compacted.
		m.copy(1, 1, 3, copied(1, "b", "old"), copied(2, "c", "old"))
		f.compact()
		f.Sleep(2 * time.Minute) // the tombstone outlasts its retention, because its key still has a value
		requireRecords("a=new", "a=old", "b=new", "b=old", "c=", "c=old", "d=new")

		m.promote(false)
		f.sendWithKafka([]*kgo.Record{{Key: []byte("a"), Value: []byte("own"), Partition: 1}})
		f.run("topic", "erase", topic, "--key", "b", "--yes", "--wait")
		f.compact()
		requireRecords("a=own", "b=", "c=", "c=old", "d=new")
	})
}

func TestLookupInAMirrorIsRightOrFails(t *testing.T) {
	simulate(t, setup{brokers: 1}, func(f *fixture) {
		m := f.createMirror(0, 0, 0)
		m.copy(0, 0, 4, copied(0, "one", "old"), copied(1, "two", "x"), copied(2, "gone", ""), copied(3, "mixed", "x"))
		m.copy(1, 0, 3, copied(0, "two", "y"), copied(1, "gone", "x"), copied(2, "gone", ""))
		m.copy(2, 0, 1, copied(0, "mixed", ""))
		m.copy(0, 4, 5, copied(4, "one", "new"))
		f.expect(0, "get t one", "new")
		f.expect(3, "get t gone")
		f.expect(5, "get t two", "in partitions")
		f.expect(5, "get t mixed", "in partitions")
		f.expect(0, "get t two --history", "x", "y")
		m.promote(false)
		f.expect(5, "get t two", "in partitions")
		f.sendWithKafka([]*kgo.Record{{Key: []byte("two"), Value: []byte("settled")}})
		f.expect(0, "get t two", "settled")
	})
}

func (m *mirrored) copyOffset(offset int64) v1.Reason {
	res := call(m.fixture, m.Client.Mirrors().CopyGroups, &v1.CopyGroupsRequest{
		Topic:  topic,
		Uid:    m.uid,
		Groups: []*v1.CopiedGroup{{Group: "g", Offsets: []*v1.CopiedOffset{{Offset: offset}}}},
	})
	return res.GetErrors()["g"].GetDetail().GetReason()
}

func TestGroupThatMovesAheadOfItsMirrorWaits(t *testing.T) {
	inv.Covers(t, "INV-B6")
	simulate(t, setup{}, func(f *fixture) {
		m := f.createMirror(100)
		m.copy(0, 100, 102, copied(100, "a", "1"), copied(101, "a", "2"))
		if reason := m.copyOffset(104); reason != 0 {
			f.t.Fatal(reason)
		}
		members := &team{fixture: f}
		leave := members.add()
		members.awaitMembers(1)
		f.Sleep(5 * time.Second)
		if reason := m.copyOffset(105); reason != v1.Reason_GROUP_HAS_MEMBERS {
			f.t.Errorf("with a member, the copy of an offset gives %v", reason)
		}
		m.copy(0, 102, 106, copied(103, "a", "3"), copied(104, "a", "4"), copied(105, "a", "5"))
		f.until("the group has consumed the records", func() bool {
			members.mu.Lock()
			defer members.mu.Unlock()
			return len(members.got) >= 2
		})
		leave()
		f.requireSameRecords(members.got, m.records[3:])
		if reason := m.copyOffset(101); reason != v1.Reason_CONFLICT || len(m.describe().GetMovedGroups()) != 1 {
			f.t.Errorf("after a commit, the copy of an offset gives %v", reason)
		}
	})
}

func TestPlannedPromotionLimitsCopiedGroups(t *testing.T) {
	inv.Covers(t, "INV-B31")
	simulate(t, setup{}, func(f *fixture) {
		m := f.createMirror(100, 0)
		m.copy(0, 100, 110, copied(100, "a", "1"))
		m.copy(1, 0, 10, copied(0, "b", "2"))
		req := &v1.CopyGroupsRequest{Topic: topic, Uid: m.uid}
		for _, name := range []string{"ahead", "moved"} {
			offsets := []*v1.CopiedOffset{{Offset: 120}, {Partition: 1, Offset: 5}}
			req.Groups = append(req.Groups, &v1.CopiedGroup{Group: name, Offsets: offsets})
		}
		call(f, f.Client.Mirrors().CopyGroups, req)
		f.commitOffset(115, "moved")
		m.promote(false)
		f.requireOffsets("ahead", "0@110,1@5")
		f.requireOffsets("moved", "0@115,1@5")

		f.sendWithKafka(numbered(0, 40, 2))
		f.commitOffset(125, "ahead")
		m.promote(false)
		f.requireOffsets("ahead", "0@125,1@5")
	})
}

func TestPlannedPromotionCannotBecomeAFailover(t *testing.T) {
	simulate(t, setup{}, func(f *fixture) {
		m := f.createMirror(0)
		m.copy(0, 0, 10, copied(0, "a", "1"))
		m.promote(false)
		_, err := f.Client.Mirrors().PromoteMirror(f.ctx,
			&v1.PromoteMirrorRequest{Topic: topic, Uid: m.uid, SourceLost: true})
		f.requireReason(err, v1.Reason_CONFLICT)
		const refusal = "topic t is already promoted without --source-lost"
		f.expect(5, "mirror promote t --source-lost --yes", refusal)

		// The source was lost before the planned promotion had reached this mirror.
		call(f, f.Client.Mirrors().CreateMirror,
			&v1.CreateMirrorRequest{Topic: "rest", Nonce: "rest", SourceCluster: "source", StartOffsets: []int64{0}})
		f.expect(0, "mirror promote --all --source-lost --yes", refusal, "promoted topic rest")
		f.expect(0, "mirror promote --all --source-lost --yes", refusal, "topic rest is already promoted\n")
	})
}

func TestConsumerWithAnOffsetOfALostSourceSkipsNothing(t *testing.T) {
	inv.Covers(t, "INV-B5")
	simulate(t, setup{}, func(f *fixture) {
		m := f.createMirror(0)
		m.copy(0, 0, 2, copied(0, "a", "1"))
		ahead := f.newKafka(kgo.ConsumeResetOffset(kgo.NoResetOffset()),
			kgo.ConsumePartitions(map[string]map[int32]kgo.Offset{topic: {0: kgo.NoResetOffset().At(5)}}))
		m.promote(true)
		own := f.sendWithKafka(numbered(0, 10, 1))
		f.requireSameRecords(f.poll(ahead, 10), own)
		if records, gaps := f.readAll(topic); len(records) != 11 || len(gaps) != 1 {
			f.t.Errorf("a native consumer gets %d records and the gaps %v", len(records), gaps)
		}
	})
}

func TestRestoredMirrorIsOnlyReadOrPromoted(t *testing.T) {
	inv.Covers(t, "INV-B5")
	simulate(t, setup{bucket: true}, func(f *fixture) {
		m := f.createMirror(5000)
		m.copy(0, 5000, 6000, copied(5001, "a", "1"), copied(5500, "b", "2"))
		if reason := m.copyOffset(5500); reason != 0 {
			f.t.Fatal(reason)
		}
		f.run("tiering", "flush")
		next, result := f.restoreElsewhere(func(*fixture) {})
		next.requireExit(result, 0, "")
		m.fixture = next
		if offsets, moved := next.showGroup("g"), m.describe().GetMovedGroups(); offsets != "0@5500" || len(moved) > 0 {
			f.t.Errorf("the copied group has the offsets %s, and the moved groups are %v", offsets, moved)
		}
		next.requireSameRecords(next.fetchAll(1), m.records)
		m.requireCount(2)
		end := m.describe().GetPartitions()[0].GetEndOffset()
		if refusal := m.tryCopy(0, end, end+1); !strings.Contains(refusal.GetMessage(), "--source-lost") {
			f.t.Errorf("a copy gives %v", refusal)
		}
		next.requireReason(next.Client.Produce(f.ctx, topic, client.Record{}), v1.Reason_CONFLICT)
		mirrors := api.NewMirrorServiceClient(next.connectTo(next.Running()[0]))
		_, err := mirrors.PromoteMirror(f.ctx, &v1.PromoteMirrorRequest{Topic: topic, Uid: m.uid})
		next.requireReason(err, v1.Reason_CONFLICT)
		if ends := m.promote(true); len(ends) > 0 {
			f.t.Errorf("a restored topic, which may be renumbered, has the copied ends %v", ends)
		}
		f.must(next.Client.Produce(f.ctx, topic, client.Record{}))
	})
}
