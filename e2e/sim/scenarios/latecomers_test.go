package scenarios

import (
	"context"
	"fmt"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/malachilog/malachi/e2e/inv"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/mirror"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
)

func TestGroupFollowsAfterThePromotion(t *testing.T) {
	inv.Covers(t, "INV-B31")
	simulateStandby(t, func(s *standby) {
		move := "mirror move-group g" + s.from
		join := func(f *fixture) (leave func()) { // in another topic, so that it commits nothing
			f.expect(0, "topic create --kafka-partitions 1 idle")
			k := f.newKafka(kgo.ConsumerGroup("g"), kgo.ConsumeTopics("idle"), kgo.DisableAutoCommit())
			f.until("the member has joined", func() bool {
				_, generation := k.GroupMetadata()
				return generation > 0
			})
			return k.Close
		}
		s.expect(3, move, "no offsets of group g")
		s.source.commitOffset(2, "g")
		leave := join(s.source)
		s.expect(0, "mirror promote t"+s.from, "group g still runs in the source")
		s.sendWithKafka(numbered(10, 20, 1))
		s.expect(5, move, "still runs in the source")
		leave()
		s.source.commitOffset(7, "g")
		s.expect(8, "mirror promote t --dry-run"+s.from, "mirror move-group g")
		leave = join(s.fixture)
		s.expect(5, move, "has members in this cluster")
		leave()
		s.expect(0, move)
		s.requireOffsets("g", "0@7")
		s.expect(0, "mirror promote t --dry-run"+s.from)

		s.source.sendWithKafka(numbered(20, 25, 1))
		s.source.commitOffset(15, "g")
		s.expect(0, move, "stops at the copied end")
		s.requireOffsets("g", "0@10")
		s.commitOffset(12, "g")
		s.expect(5, move, "has committed in this cluster")
		s.requireOffsets("g", "0@12")
	})
}

func TestGroupMovesOnlyOnceAllItsPartitionsExist(t *testing.T) {
	inv.Covers(t, "INV-B31")
	simulateStandby(t, func(s *standby) {
		move := "mirror move-group g" + s.from
		s.source.setPartitions(2)
		s.source.expect(0, "group reset t g --to 0@4,1@0")
		s.expect(5, move, "is not moved", "run the copier")
		s.catchUp(0, "")
		s.expect(0, "mirror promote t"+s.from)

		s.source.setPartitions(3)
		s.source.sendWithKafka([]*kgo.Record{{Partition: 2, Value: []byte("late")}})
		s.source.expect(0, "group reset t g --to 0@6,1@0,2@1")
		const advice = "topic update t --kafka-partitions 3 --accept moved-keys"
		s.expect(5, move, "is not moved", advice)
		s.expect(0, advice)
		s.expect(0, move, "stops at the copied end")
		s.requireOffsets("g", "0@6,1@0,2@0")
	})
}

// The source's offsets name other records than those that were copied.
func TestLatecomersOfASourceWithAnotherHistoryAreRefused(t *testing.T) {
	inv.Covers(t, "INV-B31", "INV-B32")
	simulateFakeSource(t, 1, func(k *fakeKafka, s *standby) {
		k.change(func(state *fakeState) { state.offsets["g"] = 1 })
		s.catchUp(0, "")
		s.expect(0, "mirror promote t"+s.from)
		for want, millis := range map[string][]int64{
			"has lost records that were copied": {1, 2},
			"another record at offset 2":        {1, 2, 7, 8},
		} {
			k.change(func(state *fakeState) { state.millis, state.offsets["g"] = millis, int64(len(millis)) })
			s.expect(5, "mirror move-group g"+s.from, want)
			s.expect(5, "mirror append-late t --yes"+s.from, want)
		}
		s.requireOffsets("g", "0@1")
	})
}

func TestLateRecordsAreAppendedUnchangedAndOnce(t *testing.T) {
	inv.Covers(t, "INV-B32")
	skipIfShort(t)
	simulate(t, setup{brokers: 1}, func(source *fixture) {
		s := source.newStandby(2)
		appendLate := "mirror append-late t --yes" + s.from
		s.catchUp(0, "")
		s.expect(5, appendLate, "is not promoted")
		s.expect(0, "mirror promote t --groups="+s.from)
		want := s.sendWithKafka([]*kgo.Record{{Partition: 1, Value: []byte("own")}})
		describe := func(records []*kgo.Record) (text string) {
			for _, r := range records {
				text += fmt.Sprintf("%#v %#v %#v %d\n", r.Key, r.Value, append([]kgo.RecordHeader{}, r.Headers...),
					r.Timestamp.UnixMilli())
			}
			return text
		}
		for range 2 {
			want = append(want, source.sendWithKafka([]*kgo.Record{
				{Partition: 1, Key: []byte("deleted")},
				{Partition: 1, Key: []byte{}, Value: []byte{}, Timestamp: time.UnixMilli(5)},
				{Partition: 1, Value: []byte("\n\x00\xff"), Headers: []kgo.RecordHeader{{Key: "null"}}},
			})...)
			s.expect(8, "mirror promote t --dry-run --groups="+s.from, "mirror append-late t")
			s.expect(2, "mirror append-late t"+s.from, "t/1 lacks")
			s.expect(0, appendLate, "appended 3 late records")
			s.expect(0, "mirror promote t --groups="+s.from)
			s.expect(2, "group delete t "+mirror.ReportGroup, "counts the late records")
			s.expect(0, appendLate, "appended 0 late records")
			if got := describe(s.fetchFrom(1, 10)); got != describe(want) {
				s.t.Fatalf("got:\n%swant:\n%s", got, describe(want))
			}
		}
		source.sendWithKafka(numbered(0, 5, 1))
		source.trimBefore(13)
		s.expect(0, appendLate, "has deleted those before 13", "appended 2 late records")
		source.setPartitions(4)
		source.sendWithKafka([]*kgo.Record{{Partition: 0, Value: []byte("v")}, {Partition: 2, Value: []byte("v")}})
		s.expect(5, appendLate, "has no partition 2", "topic update t --kafka-partitions 4 --accept moved-keys")
		s.setPartitions(5)
		s.expect(0, appendLate, "appended 2 late records")
		s.expect(0, "mirror promote t --dry-run --groups="+s.from, "No obstacle was found")
	})
}

// The fake returns one record at a time, and the interrupted batch had three.
func TestInterruptedLateBatchIsRepeatedWhole(t *testing.T) {
	inv.Covers(t, "INV-B32")
	simulateFakeSource(t, 1, func(k *fakeKafka, s *standby) {
		s.catchUp(0, "")
		s.expect(0, "mirror promote t --groups="+s.from)
		k.change(func(state *fakeState) { state.millis = append(state.millis, 4, 5, 6, 7) })
		m := s.open()
		appendUpTo := func(ctx context.Context, end storage.Offset) error {
			var b batch.SparseBuilder
			for offset := storage.Offset(3); offset < end; offset++ {
				s.must(b.AddCopied(&batch.Record{Value: []byte("late")}, 0, offset))
			}
			data, err := b.Build(nil, batch.SparseOptions{Base: 3, End: storage.End(end)})
			s.must(err)
			_, err = s.Client.Mirrors().AppendLateBatch(ctx,
				&v1.AppendLateBatchRequest{Topic: topic, Uid: m.uid, Batch: data})
			return err
		}
		s.setAllFull(true)
		if appendUpTo(s.within(time.Minute), 6) == nil || m.describe().GetLateClaimOffsets()[0] != 6 {
			s.t.Fatalf("got the mirror %v, want an open claim", m.describe())
		}
		s.setAllFull(false)
		s.Sleep(time.Minute)
		s.requireReason(appendUpTo(s.ctx, 4), v1.Reason_CONFLICT)
		s.expect(0, "mirror append-late t --yes"+s.from, "appended 4 late records")
		s.requireRecordsAt(0, 1, 2, 3, 4, 5, 6)
	})
}

func TestLateRecordsOfATableNeedConsent(t *testing.T) {
	simulateFakeSource(t, 1, func(k *fakeKafka, s *standby) {
		s.catchUp(0, "")
		s.expect(0, "mirror promote t --groups="+s.from)
		appendLate := "mirror append-late t --yes" + s.from
		for _, setting := range []string{"key_index", "compaction"} {
			k.change(func(state *fakeState) { state.millis = append(state.millis, 4) })
			s.expect(0, "topic override t --yes "+setting+"=on")
			s.expect(5, appendLate, "appended 0 late records", "--accept older-values")
			s.expect(0, appendLate+" --accept older-values", "appended 1 late record")
			s.expect(0, "topic override t --yes "+setting+"=off")
		}
	})
}

func TestFailoverReportsAFailedRewind(t *testing.T) {
	inv.Covers(t, "INV-B33")
	simulateStandby(t, func(s *standby) {
		s.source.commitOffset(4, "g")
		s.catchUp(0, "")
		m := s.open()
		call(s.fixture, s.Client.Mirrors().CopyGroups, &v1.CopyGroupsRequest{
			Topic:  topic,
			Uid:    m.uid,
			Groups: []*v1.CopiedGroup{{Group: "g", Offsets: []*v1.CopiedOffset{{Offset: 10}}}},
		})
		members := &team{fixture: s.fixture} // they have nothing to commit
		leave := members.add()
		members.awaitMembers(1)
		const failOver = "mirror promote t --source-lost --yes"
		s.expect(7, failOver, "promoted topic t", "not all groups are rewound")
		leave()
		s.expect(0, failOver, "rewound group g")
	})
}

// The group reads t, and writes to a topic that has a copier of its own.
func TestFailoverRewindsAGroupWhoseOutputIsMissing(t *testing.T) {
	inv.Covers(t, "INV-B31", "INV-B33")
	simulateStandby(t, func(s *standby) {
		s.source.expect(0, "topic create --kafka-partitions 1 out")
		s.catchUp(0, "--topics out")
		defer s.startCopier(s.properties)()
		process := func(upTo int64) {
			s.source.sendWithKafka([]*kgo.Record{{Topic: "out", Value: []byte("v")}})
			s.source.commitOffset(upTo, "g")
			s.Sleep(20 * time.Second)
		}
		process(4)
		s.catchUp(0, "--topics out")
		process(8)
		s.source.commitOffset(3, "new", "moved")
		s.Sleep(20 * time.Second)
		s.commitOffset(6, "moved")

		const failOver = "mirror promote --all --source-lost --yes"
		s.expect(0, failOver+" --rewind-groups --dry-run", "group g may skip", "by 4 offsets", "no checkpoint")
		s.expect(0, failOver+" --rewind-groups=false", "promoted topic t", "group g may skip")
		s.requireOffsets("g", "0@8")
		s.expect(0, failOver, "rewound group g", "group new may skip", "it stays where it is")
		s.requireOffsets("g", "0@4")
		s.requireOffsets("new", "0@3")
		s.expect(0, failOver+" --rewind-groups", "rewound group new")
		s.expect(0, failOver+" --rewind-groups", "no copied group is past")

		s.expect(5, "mirror move-group g"+s.from, "--source-lost")
		m := call(s.fixture, s.Client.Mirrors().ListMirrors, &v1.ListMirrorsRequest{Topic: topic}).GetMirrors()[0]
		_, err := s.Client.Mirrors().CopyGroups(s.ctx, &v1.CopyGroupsRequest{
			Topic: topic, Uid: m.GetUid(), AfterPromotion: true,
			Groups: []*v1.CopiedGroup{{Group: "g", Offsets: []*v1.CopiedOffset{{Offset: 8}}}},
		})
		s.requireReason(err, v1.Reason_CONFLICT)
		s.Sleep(20 * time.Second)
		for name, want := range map[string]string{"g": "0@4", "new": "0@0", "moved": "0@6"} {
			s.requireOffsets(name, want)
		}
	})
}

// The group reads t, and starts to write to a new topic. The copier selects that topic, but cannot
// create its mirror, because the source does not return its settings.
func TestFailoverRewindsAGroupWhoseOutputHasNoMirrorYet(t *testing.T) {
	inv.Covers(t, "INV-B33")
	simulateFakeSource(t, 1, func(k *fakeKafka, s *standby) {
		const output = "t-out"
		stop := s.startCopier(s.properties)
		defer stop()
		s.awaitCopy(3)
		process := func(upTo int64) {
			k.change(func(state *fakeState) { state.offsets["g"] = upTo })
			s.Sleep(20 * time.Second)
		}
		process(1)
		k.intercept(func(_ kmsg.Request, res kmsg.Response) {
			switch res := res.(type) {
			case *kmsg.MetadataResponse:
				described := res.Topics[0]
				described.Topic, described.TopicID = new(output), [16]byte{2}
				res.Topics = append(res.Topics, described)
			case *kmsg.ListOffsetsResponse: // it has as many records as t
				res.Topics = append(res.Topics,
					kmsg.ListOffsetsResponseTopic{Topic: output, Partitions: res.Topics[0].Partitions})
			case *kmsg.DescribeConfigsResponse:
				res.Resources = append(res.Resources,
					kmsg.DescribeConfigsResponseResource{ResourceName: output, ErrorCode: kerr.RequestTimedOut.Code})
			}
		})
		process(3)
		s.requireText(stop().Stderr, "topic "+output+": not copied yet")
		s.requireOffsets("g", "0@3")
		s.expect(0, "mirror promote t --source-lost --yes")
		s.requireOffsets("g", "0@1")
	})
}
