package kafka

import (
	"context"
	"crypto/rand"
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/e2e/testcluster"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/testutil/testwait"
)

func TestOnlyTheFirstRecordOfAFetchExceedsItsLimits(t *testing.T) {
	t.Parallel()
	c := start(t, testcluster.New(t, 1))
	c.createPartitioned("t", 4)
	asked, want := kmsg.FetchRequestTopic{Topic: "t"}, ledger{}
	for p := range int32(4) {
		// A client could send the first record before it has added the others to its batch.
		var batch []kmsg.Record
		for i := range int32(6) {
			value := make([]byte, 1000)
			batch = append(batch, kmsg.Record{OffsetDelta: i, Value: value})
			want.add(&kgo.Record{Topic: "t", Partition: p, Offset: int64(i), Value: value})
		}
		req := request("t", 0, 0, batch...)
		req.Topics[0].Partitions[0].Partition = p
		check(t, c.dial(0).produce(req))
		asked.Partitions = append(asked.Partitions, kmsg.FetchRequestTopicPartition{Partition: p})
	}
	// The limits of the response and of each partition, and the records that fit. Only the
	// response's limit cuts its first batch.
	for _, limits := range [][3]int32{
		{10_000, 10_000, 6}, {15_000, 10_000, 12}, {100_000, 10_000, 24}, {3000, 10_000, 2}, {100_000, 2500, 12},
		{100_000, 10, 6}, {10, 10_000, 1},
	} {
		for i := range asked.Partitions {
			asked.Partitions[i].PartitionMaxBytes = limits[1]
		}
		res := c.dial(0).
			call(&kmsg.FetchRequest{Version: 11, MaxBytes: limits[0], Topics: []kmsg.FetchRequestTopic{asked}})
		var records int32
		for _, p := range res.(*kmsg.FetchResponse).Topics[0].Partitions {
			got, next := kgo.ProcessFetchPartition(kgo.ProcessFetchPartitionOpts{}, &p, kgo.DefaultDecompressor(), nil)
			records += int32(len(got.Records))
			if got.Err != nil || next != int64(len(got.Records)) {
				t.Errorf("%v: %d records lead to offset %d: %v", limits, len(got.Records), next, got.Err)
			}
		}
		if records != limits[2] {
			t.Errorf("%v: got %d records", limits, records)
		}
	}
	want.wantEqual(t, c.fetchAll("t", 4))
}

func TestLargeRecordsAdvanceBesideBusyPartitions(t *testing.T) {
	t.Parallel()
	const partitions, fetches = 16, 20
	c := start(t, testcluster.New(t, 1))
	c.createPartitioned("t", partitions)
	c.send(&kgo.Record{Topic: "t", Value: make([]byte, 2000)})
	c.send(spread("t", 1, partitions, partitions)...)
	asked := kmsg.FetchRequestTopic{Topic: "t"}
	for p := range int32(partitions) {
		asked.Partitions = append(asked.Partitions,
			kmsg.FetchRequestTopicPartition{Partition: p, PartitionMaxBytes: 1000})
	}
	w, wasEmpty := c.dial(0), false
	for range fetches {
		res := w.call(&kmsg.FetchRequest{Version: 11, MaxBytes: 1 << 20, Topics: []kmsg.FetchRequestTopic{asked}})
		isEmpty := len(res.(*kmsg.FetchResponse).Topics[0].Partitions[0].RecordBatches) == 0
		if isEmpty && wasEmpty {
			t.Fatal("two consecutive responses lack the large record")
		}
		wasEmpty = isEmpty
	}
}

func TestCutBatchIsChargedOnce(t *testing.T) {
	t.Parallel()
	const count, size = 900, 1000
	c := startEnforcing(t)
	c.createPartitioned("t", 1)
	w, _ := c.signIn(c.addUser(&v1.User{Name: "app", Grants: &v1.Grants{Read: []string{"t"}, Write: []string{"t"}}}))
	check(t, w.produce(request("t", 0, 0, slices.Repeat([]kmsg.Record{{Value: make([]byte, size)}}, count)...)))
	for offset := int64(0); offset < count; {
		got, next := w.fetch("t", place{0, offset}, 32<<10)
		check(t, got.Err)
		offset = next
	}
	if charged := c.readMetric(`user_read.*"app"`); charged < 0.9*count*size || charged > 1.2*count*size {
		t.Errorf("%d bytes were charged as %v", count*size, charged)
	}
}

func TestOnlyKafkaGoGetsNoCommitMarker(t *testing.T) {
	t.Parallel()
	c := start(t, testcluster.New(t, 1))
	a, _ := c.connectAdmin()
	check(t, a.create("t", 1))
	c.send(spread("t", 0, 1, 1)...)
	c.roll("t")
	a.wantTrim("t", 0, 1, 1, nil) // it saves the producers, in a control batch
	fetch := func(greeting, version int16) []*kgo.Record {
		w := c.dial(0)
		w.call(&kmsg.ApiVersionsRequest{Version: greeting})
		res := w.call(&kmsg.FetchRequest{Version: version, MaxBytes: 1, Topics: []kmsg.FetchRequestTopic{
			{Topic: "t", Partitions: []kmsg.FetchRequestTopicPartition{{FetchOffset: 1, PartitionMaxBytes: 1}}},
		}}).(*kmsg.FetchResponse)
		got, _ := kgo.ProcessFetchPartition(kgo.ProcessFetchPartitionOpts{KeepControlRecords: true},
			&res.Topics[0].Partitions[0], kgo.DefaultDecompressor(), nil)
		check(t, got.Err)
		return got.Records
	}
	for versions, markers := range map[[2]int16]int{{0, 10}: 0, {0, 11}: 1, {2, 10}: 1} {
		if got := fetch(versions[0], versions[1]); len(got) != markers || (markers > 0 && !got[0].Attrs.IsControl()) {
			t.Fatalf("a client with the versions %v gets %v", versions, got)
		}
	}
	next := c.send(spread("t", 1, 2, 1)...)[0]
	if got := fetch(0, 10); len(got) != 1 || got[0].Offset != next.Offset {
		t.Errorf("kafka-go then gets %v", got)
	}
}

func TestNewPartitionRefusesASecondBatchBeforeTheFirst(t *testing.T) {
	inv.Covers(t, "INV-W2")
	t.Parallel()
	c, record := start(t, testcluster.New(t, 1), "elastic"), kmsg.Record{Value: []byte("v")}
	a, _ := c.connectAdmin()
	check(t, a.create("t", 1))
	wantError(t, c.dial(0).produce(request("t", 0, 1, record)), kerr.OutOfOrderSequenceNumber)
	check(t, c.dial(0).produce(request("t", 0, 0, record)))
	check(t, c.dial(0).produce(request("t", 0, 1, record)))
	c.wantCount("t", 2)

	for _, name := range []string{"t", "elastic"} {
		check(t, a.remove(name))
		check(t, a.create(name, 1))
		check(t, c.dial(0).produce(request(name, 0, 2, record))) // the producer has not noticed
	}
}

func TestSearchByTimeFindsRecordsOfAFastClock(t *testing.T) {
	t.Parallel()
	c := start(t, testcluster.New(t, 1))
	c.createPartitioned("t", 1)
	all, ahead := spread("t", 0, 4, 1), time.Now().Add(3*time.Hour)
	for i, minutes := range []time.Duration{0, 1, 3, 2} {
		all[i].Timestamp = ahead.Add(minutes * time.Minute)
		c.send(all[i])
	}
	const maxTimestamp, earliestLocal, lastUploaded = -3, -4, -5
	for millis, want := range map[int64]int64{
		all[0].Timestamp.UnixMilli(): all[0].Offset, all[1].Timestamp.UnixMilli(): all[1].Offset,
		all[3].Timestamp.UnixMilli(): all[2].Offset, all[2].Timestamp.UnixMilli() + 1: -1,
		maxTimestamp: all[2].Offset, earliestLocal: 0, lastUploaded: -1,
	} {
		if got := c.findOffset("t", 0, millis); got != want {
			t.Errorf("time %d is at offset %d, want %d", millis, got, want)
		}
	}
}

func TestSearchByTimeReadsLittleOfCopiedHistory(t *testing.T) {
	t.Parallel()
	const count, size, outlier, maxTimestamp = 100, 100 << 10, 10, -3
	c := startEnforcing(t)
	c.createPartitioned("t", 1)
	all, began := spread("t", 0, count, 1), time.Now().AddDate(0, 0, -7)
	for i, r := range all {
		r.Timestamp, r.Value = began.Add(time.Duration(i)*time.Hour), make([]byte, size)
		_, _ = rand.Read(r.Value)
	}
	all[outlier].Timestamp = began.AddDate(1, 0, 0)
	key := c.addUser(&v1.User{Name: "app", Grants: &v1.Grants{Read: []string{"t"}, Write: []string{"t"}}})
	k := c.connect(withKey(key), kgo.ProducerLinger(0))
	for _, r := range all {
		check(t, k.ProduceSync(t.Context(), r).FirstErr())
	}
	w, _ := c.signIn(key)
	searches := 0.0
	want := func(millis int64, index int) {
		t.Helper()
		searches++
		res := w.call(&kmsg.ListOffsetsRequest{Version: 5, Topics: []kmsg.ListOffsetsRequestTopic{
			{Topic: "t", Partitions: []kmsg.ListOffsetsRequestTopicPartition{{Timestamp: millis}}},
		}}).(*kmsg.ListOffsetsResponse)
		if got := res.Topics[0].Partitions[0]; got.Offset != all[index].Offset {
			t.Errorf("time %d is at %+v, want offset %d", millis, got, all[index].Offset)
		}
	}
	want(maxTimestamp, outlier)
	want(all[90].Timestamp.UnixMilli(), outlier)
	testcluster.Call(t, c.native.Admin().TrimTopic,
		&v1.TrimTopicRequest{Topic: "t", BeforeKafkaOffsets: map[int32]int64{0: all[outlier+1].Offset}})
	want(maxTimestamp, count-1)
	want(all[90].Timestamp.UnixMilli(), 90)
	c.roll("t")
	want(all[80].Timestamp.UnixMilli()+1, 81)
	if read := c.readMetric(`user_read.*"app"`); read == 0 || read > searches*3*size {
		t.Errorf("%v searches have read %v bytes", searches, read)
	}
}

func TestLogAppendTimeReplacesTheProducersClock(t *testing.T) {
	t.Parallel()
	base := testcluster.New(t, 1)
	base.Brokers[0].Bucket = "dir:" + t.TempDir()
	c := start(t, base)
	a, _ := c.connectAdmin()
	check(t, a.create("t", 1, "message.timestamp.type=LogAppendTime", "cleanup.policy=compact"))
	var appended []int64
	for i := range int32(3) {
		res := c.dial(0).call(request("t", 0, i, kmsg.Record{Key: fmt.Append(nil, i%2), Value: []byte("v")}))
		appended = append(appended, res.(*kmsg.ProduceResponse).Topics[0].Partitions[0].LogAppendTime)
		testwait.Until(t, "the time changes", func() bool { return time.Now().UnixMilli() > appended[i]+5 })
	}
	for range 2 {
		var got []int64
		for _, r := range c.fetchAll("t", 1) {
			got = append(got, r.Timestamp.UnixMilli())
			if r.Attrs.TimestampType() != 1 || c.findOffset("t", 0, r.Timestamp.UnixMilli()) != r.Offset {
				t.Errorf("got %+v", r)
			}
		}
		if !slices.Equal(got, appended) || got[0] <= 0 {
			t.Fatalf("got the times %v, want %v", got, appended)
		}
		testcluster.Call(t, c.native.Compaction().CompactTopic, &v1.CompactTopicRequest{Topic: "t"})
		c.awaitCompaction("t")
		appended = appended[len(appended)-2:]
	}
}

func TestRunningConsumerContinuesUnderAReusedName(t *testing.T) {
	t.Parallel()
	c := start(t, testcluster.New(t, 1))
	a, _ := c.connectAdmin()
	check(t, a.create("t", 1))
	k := c.connect(kgo.ConsumeTopics("t"), kgo.FetchMaxWait(100*time.Millisecond))
	c.send(spread("t", 0, 3, 1)...)
	c.poll(k, 3)
	check(t, a.remove("t"))
	check(t, a.create("t", 1))
	want := ledger{}.add(c.send(spread("t", 3, 6, 1)...)...)
	ctx, cancel := context.WithTimeout(t.Context(), testwait.Limit)
	defer cancel()
	var got []*kgo.Record
	for len(got) < 3 && ctx.Err() == nil { // it can report that the topic was missing
		got = append(got, k.PollFetches(ctx).Records()...)
	}
	want.wantEqual(t, got)
}

func TestFetchSessionRepeatsRecordsUntilItsOffsetMoves(t *testing.T) {
	t.Parallel()
	c := start(t, testcluster.New(t, 1))
	c.createPartitioned("t", 3)
	c.send(spread("t", 0, 3, 3)...)
	w, req := c.dial(0), &kmsg.FetchRequest{Version: 11, MinBytes: 1, MaxBytes: 1 << 20}
	// fetch moves partitions to offsets, and checks which ones return records.
	fetch := func(offsets map[int32]int64, want ...int32) {
		t.Helper()
		req.Topics, req.MaxWaitMillis = []kmsg.FetchRequestTopic{{Topic: "t"}}, 0
		if offsets == nil { // otherwise a wait would reread all partitions, and hide a forgotten one
			req.MaxWaitMillis = 30_000
		}
		for p, at := range offsets {
			req.Topics[0].Partitions = append(req.Topics[0].Partitions,
				kmsg.FetchRequestTopicPartition{Partition: p, FetchOffset: at, PartitionMaxBytes: 1 << 20})
		}
		res := w.call(req).(*kmsg.FetchResponse)
		var got []int32
		for _, topic := range res.Topics {
			for _, p := range topic.Partitions {
				if len(p.RecordBatches) > 0 {
					got = append(got, p.Partition)
				}
			}
		}
		slices.Sort(got)
		if !slices.Equal(got, want) || res.SessionID == 0 {
			t.Fatalf("epoch %d: got records of %v in session %d, want %v", req.SessionEpoch, got, res.SessionID, want)
		}
		req.SessionID, req.SessionEpoch = res.SessionID, req.SessionEpoch+1
	}
	fetch(map[int32]int64{0: 0, 1: 0, 2: 1}, 0, 1)
	fetch(map[int32]int64{0: 1}, 1)
	fetch(map[int32]int64{1: 1})
	c.send(&kgo.Record{Topic: "t", Partition: 2})
	fetch(nil, 2)
	fetch(map[int32]int64{2: 2, 0: 0}, 0)
}
