package conformance

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/conformance/protocol"
	"github.com/malachilog/malachi/e2e/inv"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/testutil/testwait"
)

var scenarios = []struct {
	name string
	run  func(*trial)
}{
	{"records", recordsSurviveUnchanged},
	{"errors", errorsAreTyped},
	{"latest", latestSkipsOnlyOldRecords},
	{"cursor", cursorsResumeAndReportGaps},
	{"filters", filtersSelectRecords},
	{"decode", recordsAreDecodedOrSayWhyNot},
	{"state-tombstones", tombstonesDifferFromEmptyValues},
	{"state-nulls", nullsCanBeWrittenAgain},
	{"state-partitions", recordsFollowThePartitionerOrNameTheirPartition},
	{"state-conditions", conditionsNameTheLastRecord},
	{"state-retries", storedAppendsAreNeverRefused},
	{"state-counter", concurrentIncrementsAreExact},
	{"state-compaction", groupsResumeWithinCompactedRecords},
	{"lost-response", lostResponsesRepeatNothing},
	{"burst", burstsAreStoredOnceAndInOrder},
	{"split-and-merge", resendsSurviveSplitsAndMerges},
	{"rebalance", func(t *trial) { rebalancesRepeatNothing(t, protocol.Job{}) }},
	{"heartbeat", busyMembersSendHeartbeats},
	{"eviction", evictedMembersRejoin},
	{"handler-throws", func(t *trial) { unprocessedRecordsAreRedelivered(t, protocol.Throw) }},
	{"handler-is-canceled", func(t *trial) { unprocessedRecordsAreRedelivered(t, protocol.Cancel) }},
	{"progress", progressIsCommittedWithinAPage},
	{"stop", stopEndsAfterTheCurrentRecord},
	{"manual-commit", onlyManualCommitsCount},
	{"batches", batchesSpanPagesAndHaveATimeLimit},
	{"output", outputIsStoredBeforeItsInputIsCommitted},
	{"retries", failedRecordsAreRetriedInOrder},
	{"dead-letter-fails", recordsWaitForTheirDeadLetters},
	{"crashes", crashingRecordsBecomeDeadLetters},
	{"concurrent-rebalance", func(t *trial) { rebalancesRepeatNothing(t, concurrent) }},
	{"concurrent-backoff", backoffsDelayOnlyTheirKeys},
	{"concurrent-release", rebalancesWaitOnlyForTheRangesThatMove},
	{"concurrent-crash", oneCrashStartsNoSearch},
	{"flush", flushesFailAfterALostRecord},
	{"producer-is-canceled", canceledWritesAreUnknown},
	{"expired-token", expiredTokensAreRenewed},
}

func TestConformance(t *testing.T) {
	inv.Covers(t, "INV-G13", "INV-P12")
	in := install(t)
	native := in.startNativeSDKs(t)
	sdks := slices.Concat(native, in.startBrowserSDKs(t))
	// A single broker has no elections, so nothing but a scenario's own fault disturbs it.
	single := startCluster(t, 1)
	for _, scenario := range scenarios {
		t.Run(scenario.name, func(t *testing.T) { runWithEach(t, single, sdks, scenario.run) })
	}
	t.Run("discovery", func(t *testing.T) { onlyUsersDiscoverBrokers(t, single) })
	// Browsers are left out, because nginx limits their requests to 1 MiB.
	t.Run("large", func(t *testing.T) { runWithEach(t, single, native, largeRecordsTravelFromKafkaAndBack) })
	t.Run("kill", func(t *testing.T) {
		c := startCluster(t, 3)
		var starting atomic.Int32 // SDKs that do not use the broker yet
		starting.Store(int32(len(sdks)))
		kill := sync.OnceFunc(c.brokers[0].Kill)
		var all sync.WaitGroup
		for _, s := range sdks {
			busy := sync.OnceFunc(func() { starting.Add(-1) })
			all.Go(func() {
				defer busy() // if it fails early, or -run leaves it out
				t.Run(s.name, func(t *testing.T) {
					jobsSurviveABrokerKill(newTrial(t, c, s), func() {
						busy()
						testwait.Until(t, "all SDKs use the broker", func() bool { return starting.Load() == 0 })
						kill()
					})
				})
			})
		}
		all.Wait()
	})
}

// runWithEach runs a scenario with all SDKs concurrently.
func runWithEach(t *testing.T, c *cluster, sdks []sdk, run func(*trial)) {
	t.Helper()
	var all sync.WaitGroup
	for _, s := range sdks {
		all.Go(func() { t.Run(s.name, func(t *testing.T) { run(newTrial(t, c, s)) }) })
	}
	all.Wait()
}

func recordsSurviveUnchanged(t *trial) {
	t.createTopic(1)
	headers := []protocol.Header{{Key: "é", Value: []byte{0, 255}}, {Key: "a", Value: []byte{}}}
	records := []protocol.Record{
		{Key: nil, Value: []byte("no key")},
		{Key: []byte{}, Value: []byte("empty key")},
		{Key: []byte{255, 0}, Value: []byte{}, Headers: append(headers, headers...)},
	}
	for i := range 30 { // more than nginx accepts in one request
		records = append(records, protocol.Record{Key: []byte("k"), Value: bytes.Repeat([]byte{byte(i)}, 64<<10)})
	}
	t.start("produce", job{next: each(records)}).mustSucceed()
	describe := func(r protocol.Record) string {
		return fmt.Sprintf("%v %x %x %v", r.Key == nil, r.Key, r.Value, r.Headers)
	}
	var missing sync.Map
	for _, r := range records {
		missing.Store(describe(r), true)
	}
	t.start("consume", job{Job: protocol.Job{ExitAtEnd: true}, handle: func(r protocol.Record) protocol.Action {
		if _, ok := missing.LoadAndDelete(describe(r)); !ok {
			t.Errorf("unexpected record %.200s", describe(r))
		}
		return ""
	}}).mustSucceed()
	for r := range missing.Range {
		t.Errorf("missing record %.200s", r)
	}
}

// The burst fills many batches of each lane, and some of their responses are lost.
func burstsAreStoredOnceAndInOrder(t *trial) {
	const count = 100
	t.createTopic(2)
	var writes atomic.Int32
	t.connectTo(startProxy(t.T, t.urls[0], func(method string) bool {
		return method == "Produce" && writes.Add(1)%7 == 0
	}))
	records := numbered(0, count)
	for i := range records {
		records[i].Key = []byte("k") // so that one lane has them all
		records[i].Headers = []protocol.Header{{Key: "padding", Value: make([]byte, 100<<10)}}
	}
	t.start("produce", job{next: each(records)}).mustSucceed()
	var l ledger
	member := t.start("group", job{handle: l.add})
	member.await("it has all records", l.has(count))
	member.mustCancel()
	for _, got := range []*ledger{t.stored(), &l} {
		got.mustBeExact(t, count)
		if !slices.IsSorted(got.list()) {
			t.Errorf("records are out of order: %v", got.list())
		}
	}
}

func errorsAreTyped(t *trial) {
	for _, op := range []string{"produce", "consume", "group"} {
		t.start(op, job{next: inRounds(1, 1)}).mustFail(protocol.Error{Reason: v1.Reason_TOPIC_NOT_FOUND})
	}
	t.start("create", job{credential: func() string { return "mlk_unknown" }}).
		mustFail(protocol.Error{Reason: v1.Reason_UNAUTHENTICATED})
	t.start("create", job{}).mustSucceed()
	t.start("create", job{}).mustFail(protocol.Error{Reason: v1.Reason_TOPIC_EXISTS})
}

// latestSkipsOnlyOldRecords loses the first page. A retry from latest would skip its records.
func latestSkipsOnlyOldRecords(t *trial) {
	t.createTopic(1)
	t.write(numbered(100, 3))
	resolved, written := make(chan struct{}), make(chan struct{})
	var fetches atomic.Int32
	t.connectTo(startProxy(t.T, t.urls[0], func(method string) bool {
		if method == "GetCursor" && fetches.Load() == 0 {
			select {
			case resolved <- struct{}{}:
				<-written
			case <-written:
			}
		}
		return method == "Fetch" && fetches.Add(1) == 1
	}))
	var l ledger
	consumer := t.start("consume", job{Job: protocol.Job{Latest: true}, handle: l.add})
	func() {
		defer close(written)
		select {
		case <-resolved:
			t.write(numbered(0, 3))
		case <-time.After(testwait.Limit):
			t.Fatal("timed out waiting until the consumer asks for a cursor")
		}
	}()
	consumer.await("it has the new records", l.has(3))
	consumer.mustCancel()
	l.mustBeExact(t, 3)
}

func cursorsResumeAndReportGaps(t *trial) {
	t.createTopic(1)
	var l ledger
	var cursors []string
	for round, cursor := 0, ""; round < 2; round++ {
		t.write(numbered(12*round, 12))
		consumer := t.start("consume", job{Job: protocol.Job{Cursor: cursor, ExitAtEnd: true}, handle: l.add})
		consumer.mustSucceed()
		cursor = consumer.Cursor
		cursors = append(cursors, cursor)
	}
	l.mustBeExact(t, 24)
	_, err := t.client.Admin().TrimTopic(t.Context(), &v1.TrimTopicRequest{Topic: t.topic, All: true})
	check(t.T, err)
	testwait.Until(t.T, "the broker reports the gap", func() bool {
		cfg := client.ConsumeConfig{From: client.Cursor(cursors[0]), ExitAtEnd: true, FailOnGap: true}
		consumer, err := t.client.Consume(t.topic, cfg)
		check(t.T, err)
		for _, err := range consumer.Records(t.Context()) {
			return err != nil
		}
		return false
	})
	t.start("consume", job{Job: protocol.Job{Cursor: cursors[0], ExitAtEnd: true}, handle: l.add}).
		mustFail(protocol.Error{Reason: v1.Reason_DATA_TRIMMED})
}

// loseResponses connects through a proxy that loses the first and third response of each method.
// It calls between before it does so for Produce.
func (t *trial) loseResponses(between func()) (calls func(method string) int) {
	var mu sync.Mutex
	counts := map[string]int{}
	t.connectTo(startProxy(t.T, t.urls[0], func(method string) bool {
		mu.Lock()
		defer mu.Unlock()
		counts[method]++
		lose := counts[method] == 1 || counts[method] == 3
		if lose && method == "Produce" {
			between()
		}
		return lose
	}))
	return func(method string) int {
		mu.Lock()
		defer mu.Unlock()
		return counts[method]
	}
}

// mustReadExactly checks what a consumer and a group member get from the topic.
func (t *trial) mustReadExactly(count int) {
	var alone, inGroup ledger
	consumer := t.start("consume", job{Job: protocol.Job{ExitAtEnd: true}, handle: alone.add})
	member := t.start("group", job{handle: func(r protocol.Record) protocol.Action {
		inGroup.add(r)
		if inGroup.has(count)() {
			return protocol.Stop
		}
		return ""
	}})
	consumer.mustSucceed()
	alone.mustBeExact(t, count)
	member.mustSucceed()
	inGroup.mustBeExact(t, count)
	if g := t.describeGroup(); len(g.GetMembers()) != 0 {
		t.Errorf("the member has not left: %v", g)
	}
}

func (t *trial) describeGroup() *v1.DescribeGroupResponse {
	g, err := t.client.Groups().DescribeGroup(t.Context(), &v1.DescribeGroupRequest{Topic: t.topic, Group: "g"})
	check(t.T, err)
	return g
}

func lostResponsesRepeatNothing(t *trial) {
	t.createTopic(2)
	calls := t.loseResponses(func() {})
	t.start("produce", job{next: inRounds(40, 10)}).mustSucceed()
	t.stored().mustBeExact(t, 40)
	t.mustReadExactly(40)
	for _, method := range []string{"Produce", "Fetch", "Poll"} {
		if calls(method) < 4 {
			t.Errorf("%d calls of %s went through the proxy, want two losses and their retries", calls(method), method)
		}
	}
}

// resendsSurviveSplitsAndMerges changes the ranges between a stored attempt and its resend.
func resendsSurviveSplitsAndMerges(t *trial) {
	t.createTopic(1)
	var changes atomic.Int32
	t.loseResponses(func() {
		ranges, err := t.activeRanges(t.Context(), t.topic)
		if len(ranges) == 1 {
			_, err = t.client.Admin().SplitRange(t.Context(), &v1.SplitRangeRequest{Topic: t.topic, Range: ranges[0]})
		} else if err == nil {
			_, err = t.client.Admin().MergeRanges(t.Context(), &v1.MergeRangesRequest{Topic: t.topic, Ranges: ranges})
		}
		changes.Add(1)
		if err != nil {
			t.Error(err)
		}
	})
	t.start("produce", job{next: inRounds(64, 16)}).mustSucceed()
	if changes.Load() != 2 {
		t.Fatalf("the ranges changed %d times, want a split and a merge", changes.Load())
	}
	t.stored().mustBeExact(t, 64)
	t.connectTo(t.urls[0])
	t.mustReadExactly(64)
}

func rebalancesRepeatNothing(t *trial, member protocol.Job) {
	t.createTopic(4)
	var all, first, second ledger
	var leave atomic.Bool
	written := 0
	// writeUntil keeps records coming, so that the rebalance meets pages in progress.
	writeUntil := func(j *job, what string, done func() bool) {
		j.await(what, func() bool {
			if !done() && len(all.list()) > written-keys {
				t.write(numbered(written, keys))
				written += keys
			}
			return done()
		})
	}
	a := t.start("group", job{Job: member, handle: func(r protocol.Record) protocol.Action {
		all.add(r)
		first.add(r)
		if leave.Load() {
			return protocol.Stop
		}
		return ""
	}})
	writeUntil(a, "the first member works", first.has(1))
	b := t.start("group", job{Job: member, handle: func(r protocol.Record) protocol.Action {
		return cmp.Or(all.add(r), second.add(r))
	}})
	writeUntil(b, "the second member works", second.has(1))
	leave.Store(true)
	writeUntil(b, "the first member has left", a.hasEnded)
	a.mustSucceed()
	t.write(numbered(written, keys))
	b.await("the second member has taken over", all.has(written+keys))
	b.mustCancel()
	all.mustBeExact(t, written+keys)
}

func busyMembersSendHeartbeats(t *trial) {
	t.createTopic(1)
	t.write(numbered(0, 1))
	beaten, beat := context.WithCancel(t.Context())
	defer beat()
	t.connectTo(startProxy(t.T, t.urls[0], func(method string) bool {
		// Any heartbeat counts: after a stall, the last one can come before the handler starts.
		if method == "Heartbeat" {
			beat()
		}
		return false
	}))
	member := t.start("group", job{Job: protocol.Job{SessionMs: 3000}, handle: func(protocol.Record) protocol.Action {
		<-beaten.Done()
		return protocol.Cancel
	}})
	member.mustFail(protocol.Error{Canceled: true})
}

func evictedMembersRejoin(t *trial) {
	t.createTopic(1)
	t.write(numbered(0, 10))
	var l ledger
	member := t.start("group", job{handle: func(r protocol.Record) protocol.Action {
		l.add(r)
		if len(l.list()) == 7 {
			if _, err := t.client.ResetGroup(t.Context(), t.topic, "g", client.GroupReset{Force: true}); err != nil {
				t.Error(err)
			}
		}
		return ""
	}})
	member.await("it has started over", func() bool {
		got := l.list()
		return len(got) >= 17 && slices.Equal(got[len(got)-10:], []int{0, 1, 2, 3, 4, 5, 6, 7, 8, 9})
	})
	member.mustCancel()
}

// unprocessedRecordsAreRedelivered interrupts the handler in the middle of a page, and at its end.
func unprocessedRecordsAreRedelivered(t *trial, action protocol.Action) {
	t.createTopic(1)
	for page := range 3 {
		t.write(numbered(5*page, 5))
	}
	var processed ledger
	for _, failing := range []string{"7", "14"} {
		t.start("group", job{handle: func(r protocol.Record) protocol.Action {
			if string(r.Value) == failing {
				return action
			}
			return processed.add(r)
		}}).mustFail(protocol.Error{Canceled: action == protocol.Cancel})
		if g := t.describeGroup(); len(g.GetMembers()) != 0 {
			t.Fatalf("the member has not left: %v", g)
		}
	}
	member := t.start("group", job{handle: processed.add})
	member.await("every record is processed", processed.has(15))
	member.mustCancel()
	processed.mustBeExact(t, 15)
}

func canceledWritesAreUnknown(t *trial) {
	t.createTopic(1)
	var stored atomic.Bool
	t.connectTo(startProxy(t.T, t.urls[0], func(method string) bool {
		if method == "Produce" {
			stored.Store(true)
			<-t.Context().Done()
		}
		return false
	}))
	producer := t.start("produce", job{next: inRounds(1, 1)})
	producer.await("the broker has the record", stored.Load)
	producer.cancel()
	producer.mustFail(protocol.Error{Canceled: true, Unknown: true})
}

func expiredTokensAreRenewed(t *trial) {
	t.createTopic(1)
	createToken := func(lifetime time.Duration) string {
		request := &v1.CreateTokenRequest{AllGrants: true, Lifetime: durationpb.New(lifetime)}
		res, err := t.client.Access().CreateToken(t.Context(), request)
		check(t.T, err)
		return res.GetToken()
	}
	expired, valid := createToken(time.Second), createToken(time.Hour)
	holder := openClient(t.T, expired, t.urls...)
	testwait.Until(t.T, "the token has expired", func() bool {
		_, err := holder.Access().WhoAmI(t.Context(), &v1.WhoAmIRequest{})
		return err != nil && client.AsError("who am I", err).Reason == v1.Reason_TOKEN_EXPIRED
	})
	renewing := func(renewed string) func() string {
		first := each(expired)
		return func() string { return cmp.Or(first(), renewed) }
	}
	writer := valid
	if t.sdk.name == "go" { // brokers accept its batches only with a key
		writer = t.key
	}
	t.start("produce", job{next: inRounds(5, 5), credential: renewing(writer)}).mustSucceed()
	ops := []string{"consume", "group"}
	if t.sdk.protocol != "" {
		ops = append(ops, "subscribe")
	}
	for _, op := range ops {
		var l ledger
		reader := t.start(op, job{handle: l.add, credential: renewing(valid)})
		reader.await("it has the records", l.has(5))
		reader.mustCancel()
	}
	t.start("consume", job{credential: func() string { return expired }}).
		mustFail(protocol.Error{Reason: v1.Reason_TOKEN_EXPIRED})
}

// jobsSurviveABrokerKill kills the broker that a busy producer, two consumers and an exactly-once
// pipeline use.
func jobsSurviveABrokerKill(t *trial, kill func()) {
	t.createTopic(4)
	if t.sdk.browser { // the others discover the remaining brokers
		t.connectTo(t.urls...)
	}
	var alone, inGroup, inWorkers ledger
	var written, limit atomic.Int64
	limit.Store(1 << 40)
	consumer := t.start("consume", job{Job: protocol.Job{MaxRecords: 100}, handle: alone.add})
	member := t.start("group", job{Job: protocol.Job{MaxRecords: 100}, handle: inGroup.add})
	workers := t.start("group", job{
		Job: protocol.Job{Group: "workers", MaxRecords: 100, MaxAttempts: 1, Concurrency: 3}, handle: inWorkers.add,
	})
	first, second := t.sibling("first"), t.sibling("second")
	pipeline := t.start("group", job{
		Job:   protocol.Job{Group: "pipeline", MaxRecords: 100, ProcessInto: []string{first.topic, second.topic}},
		batch: func([]protocol.Record) protocol.Action { return "" },
	})
	producer := t.start("produce", job{next: func() []protocol.Record {
		// Stay close to the consumers, which are much slower because they report every record.
		for tick := time.Tick(10 * time.Millisecond); written.Load() < limit.Load() && t.Context().Err() == nil; <-tick {
			if n := int(written.Load()); alone.has(n - 2*keys)() {
				written.Add(keys)
				return numbered(n, keys)
			}
		}
		return nil
	}})
	consumer.await("it has records", alone.has(keys))
	member.await("it has records", inGroup.has(keys))
	workers.await("it has records", inWorkers.has(keys))
	pipeline.await("it has committed", func() bool { return len(first.read()) > 0 })
	kill()
	limit.Store(written.Load() + 4*keys)
	producer.mustSucceed()
	count := int(written.Load())
	t.stored().mustBeExact(t, count)
	consumer.await("it has all records", alone.has(count))
	alone.mustBeExact(t, count)
	member.await("it has all records", inGroup.has(count))
	inGroup.mustBeOrdered(t, count)
	workers.await("it has all records", inWorkers.has(count))
	inWorkers.mustBeOrdered(t, count)
	workers.mustCancel()
	consumer.mustCancel()
	member.mustCancel()
	for _, output := range []*trial{first, second} {
		pipeline.await("it has copied all records", func() bool { return output.stored().has(count)() })
		output.stored().mustBeExact(t, count)
	}
}
