package kafka

import (
	"cmp"
	"fmt"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
	"github.com/twmb/franz-go/pkg/kversion"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/e2e/testcluster"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/testutil/testwait"
)

// transactor is a producer whose transactions do not time out within a test.
type transactor struct {
	adminClient
	id string
}

func (c *cluster) connectTransactor(id string, options ...kgo.Opt) transactor {
	a, _ := c.connectAdmin(append([]kgo.Opt{
		kgo.TransactionalID(id), kgo.TransactionTimeout(time.Hour), kgo.RecordPartitioner(kgo.ManualPartitioner()),
	}, options...)...)
	return transactor{a, id}
}

func (p transactor) send(records ...*kgo.Record) error {
	return p.k.ProduceSync(p.t.Context(), records...).FirstErr()
}

// begin starts a transaction with its first records.
func (p transactor) begin(records ...*kgo.Record) {
	p.t.Helper()
	check(p.t, p.k.BeginTransaction())
	check(p.t, p.send(records...))
}

func (p transactor) end(commit kgo.TransactionEndTry) error {
	return p.k.EndTransaction(p.t.Context(), commit)
}

func (p transactor) identify() (producer int64, epoch int16) {
	producer, epoch, err := p.k.ProducerID(p.t.Context())
	check(p.t, err)
	return producer, epoch
}

// addOffset adds an offset of the group "g" in partition 0 of the topic "in".
func (p transactor) addOffset(offset int64, member string, generation int32) error {
	producer, epoch := p.identify()
	res := p.call(&kmsg.TxnOffsetCommitRequest{
		TransactionalID: p.id, ProducerID: producer, ProducerEpoch: epoch,
		Group: "g", MemberID: member, Generation: generation,
		Topics: []kmsg.TxnOffsetCommitRequestTopic{
			{Topic: "in", Partitions: []kmsg.TxnOffsetCommitRequestTopicPartition{{Offset: offset}}},
		},
	})
	return kerr.ErrorForCode(res.(*kmsg.TxnOffsetCommitResponse).Topics[0].Partitions[0].ErrorCode)
}

// runWithBothProtocols runs a test on one broker, with the original protocol and with KIP-890. The
// topics "in" and "out" have two partitions, and "elastic" has none.
func runWithBothProtocols(t *testing.T, test func(t *testing.T, c *cluster, protocol kgo.Opt, bumps bool)) {
	t.Helper()
	for bumps, versions := range map[bool]*kversion.Versions{false: kversion.V3_7_0(), true: kversion.Stable()} {
		t.Run(fmt.Sprint("KIP-890=", bumps), func(t *testing.T) {
			t.Parallel()
			c := start(t, testcluster.New(t, 1), "elastic")
			c.createPartitioned("in", 2)
			c.createPartitioned("out", 2)
			test(t, c, kgo.MaxVersions(versions), bumps)
		})
	}
}

// overlappingBatches are so small that a connection has several requests in flight.
var overlappingBatches = kgo.ProducerBatchMaxBytes(512)

// The staging partition of a producer follows the broker that gets its first batch.
func TestProducerKeepsItsOrderAcrossStagingPartitions(t *testing.T) {
	t.Parallel()
	const transactions, each = 40, 100
	c := start(t, testcluster.New(t, 3))
	c.createPartitioned("out", 6)
	p := c.connectTransactor("x", overlappingBatches)
	for i := range transactions {
		p.begin(spread("out", i*each, (i+1)*each, 6)...)
		check(t, p.end(kgo.TryCommit))
	}
	c.wantNumbered("out", transactions*each)
}

func TestTopicsGetOnlyCommittedRecords(t *testing.T) {
	t.Parallel()
	runWithBothProtocols(t, func(t *testing.T, c *cluster, protocol kgo.Opt, bumps bool) {
		p, n, acknowledged := c.connectTransactor("x", protocol, overlappingBatches), 0, ledger{}
		for _, commit := range []kgo.TransactionEndTry{kgo.TryAbort, kgo.TryCommit, kgo.TryAbort, kgo.TryCommit} {
			_, before := p.identify()
			records := spread("out", n, n+100, 2)
			p.begin(records...)
			check(t, p.send(spread("elastic", n, n+100, 1)...))
			c.wantCount("out", n)
			check(t, p.end(commit))
			if commit {
				n += 100
				acknowledged.add(records...)
			}
			c.wantNumbered("out", n)
			c.wantNumbered("elastic", n)
			if _, after := p.identify(); (after > before) != bumps {
				t.Errorf("the epoch went from %d to %d", before, after)
			}
		}
		acknowledged.wantEqual(t, c.fetchAll("out", 2)) // the estimates of a sole writer are exact
	})
}

func TestNewProducerFencesItsPredecessor(t *testing.T) {
	t.Parallel()
	runWithBothProtocols(t, func(t *testing.T, c *cluster, protocol kgo.Opt, _ bool) {
		zombie, successor := c.connectTransactor("x", protocol), c.connectTransactor("x", protocol)
		zombie.begin(numbered("out", 7))
		producer, epoch := zombie.identify()
		successor.begin(numbered("out", 0))
		wantError(t, zombie.addOffset(1, "", -1), kerr.InvalidProducerEpoch)
		ended := zombie.call(
			&kmsg.EndTxnRequest{TransactionalID: "x", ProducerID: producer, ProducerEpoch: epoch, Commit: true},
		)
		wantError(t, kerr.ErrorForCode(ended.(*kmsg.EndTxnResponse).ErrorCode), kerr.ProducerFenced)
		resumed := zombie.call(&kmsg.InitProducerIDRequest{
			TransactionalID: new("x"), TransactionTimeoutMillis: 60_000, ProducerID: producer, ProducerEpoch: epoch,
		})
		wantError(t, kerr.ErrorForCode(resumed.(*kmsg.InitProducerIDResponse).ErrorCode), kerr.ProducerFenced)
		wantError(t, zombie.send(numbered("out", 8)), kerr.InvalidProducerEpoch)
		const transactional = 0x10
		late := requestWith("out",
			kmsg.RecordBatch{Attributes: transactional, ProducerID: producer, ProducerEpoch: epoch}, kmsg.Record{})
		late.TransactionID = new("x")
		w := c.dial(0)
		for range 2 { // librdkafka would take a closed connection for an outage
			wantError(t, w.produce(late), kerr.InvalidProducerEpoch)
		}
		check(t, successor.end(kgo.TryCommit))
		c.wantNumbered("out", 1)
	})
}

func TestCommitBeforeItsRecordsIsRepeatedOnce(t *testing.T) {
	t.Parallel()
	p := start(t, testcluster.New(t, 1)).connectTransactor("x")
	producer, epoch := p.identify()
	coordinator := p.k.SeedBrokers()[0] // the client itself would retry
	for _, want := range []error{kerr.ConcurrentTransactions, kerr.InvalidTxnState} {
		res, err := coordinator.Request(t.Context(),
			&kmsg.EndTxnRequest{TransactionalID: "x", ProducerID: producer, ProducerEpoch: epoch, Commit: true})
		check(t, err)
		wantError(t, kerr.ErrorForCode(res.(*kmsg.EndTxnResponse).ErrorCode), want)
	}
}

func TestOffsetsAreUnstableUntilTheirTransactionEnds(t *testing.T) {
	t.Parallel()
	runWithBothProtocols(t, func(t *testing.T, c *cluster, protocol kgo.Opt, _ bool) {
		p := c.connectTransactor("x", protocol)
		reader, _ := c.connectAdmin(kgo.MaxVersions(kversion.V2_5_0()))
		wantStable := func(offset int64, err error) {
			t.Helper()
			got := reader.call(&kmsg.OffsetFetchRequest{Group: "g", RequireStable: true, Topics: []kmsg.OffsetFetchRequestTopic{
				{Topic: "in", Partitions: []int32{0, 1}},
			}}).(*kmsg.OffsetFetchResponse).Topics[0].Partitions
			wantError(t, kerr.ErrorForCode(got[0].ErrorCode), err)
			if got[0].Offset != offset || got[1].ErrorCode != 0 {
				t.Fatalf("got %+v, want offset %d, and no error for the other partition", got, offset)
			}
		}
		c.send(spread("in", 0, 10, 1)...)
		for _, commit := range []kgo.TransactionEndTry{kgo.TryAbort, kgo.TryCommit} {
			wantStable(-1, nil)
			p.begin(numbered("out", 0))
			check(t, p.addOffset(5, "", -1))
			wantStable(-1, kerr.UnstableOffsetCommit)
			c.dial(0).wantCommitted("g", "in", -1, "", nil)
			check(t, p.end(commit))
		}
		wantStable(5, nil)

		// The transaction of a member that its group does not have cannot commit.
		p.begin(numbered("out", 1))
		wantError(t, p.addOffset(6, "gone", 1), kerr.UnknownMemberID)
		wantStable(5, nil)
		wantError(t, p.end(kgo.TryCommit), kerr.InvalidTxnState)
		c.wantNumbered("out", 1)
	})
}

func TestAdminCallsDescribeTransactions(t *testing.T) {
	t.Parallel()
	c := start(t, testcluster.New(t, 3))
	c.createPartitioned("out", 2)
	open, done, k := c.connectTransactor("open"), c.connectTransactor("done"), c.connect()
	done.begin(numbered("out", 0))
	check(t, done.end(kgo.TryCommit))
	open.begin(numbered("out", 1))
	producer, epoch := open.identify()

	for state, want := range map[string]string{"Ongoing": "open", "CompleteCommit": "done"} {
		req := &kmsg.ListTransactionsRequest{StateFilters: []string{state}, DurationFilterMillis: -1}
		listed, err := req.RequestWith(t.Context(), k) // from all brokers
		check(t, err)
		if len(listed.TransactionStates) != 1 || listed.TransactionStates[0].TransactionalID != want {
			t.Errorf("%s: got %+v, want %s", state, listed, want)
		}
	}

	ids := &kmsg.DescribeTransactionsRequest{TransactionalIDs: []string{"open", "missing"}}
	described := open.call(ids).(*kmsg.DescribeTransactionsResponse).TransactionStates
	if d := described[0]; d.State != "Ongoing" || d.ProducerID != producer || d.ProducerEpoch != epoch ||
		d.TimeoutMillis != 3_600_000 || d.StartTimestamp <= 0 || len(d.Topics) != 1 || d.Topics[0].Topic != "out" {
		t.Errorf("got %+v", d)
	}
	wantError(t, kerr.ErrorForCode(described[1].ErrorCode), kerr.TransactionalIDNotFound)

	writers := open.call(&kmsg.DescribeProducersRequest{Topics: []kmsg.DescribeProducersRequestTopic{
		{Topic: "out", Partitions: []int32{0, 1}},
	}}).(*kmsg.DescribeProducersResponse).Topics[0].Partitions
	if got := writers[0].ActiveProducers; len(got) != 1 || got[0].ProducerID != producer ||
		len(writers[1].ActiveProducers) != 0 {
		t.Errorf("got %+v", writers)
	}
}

func TestKafkaTransactionsTool(t *testing.T) {
	java := findJava(t, "kafka-java")
	c := start(t, testcluster.New(t, 3))
	c.createPartitioned("out", 1)
	p := c.connectTransactor("x")
	p.begin(numbered("out", 0))
	producer, _ := p.identify()
	steps := [][2]string{
		{"list", `\nx\s+\d+\s+ID\s+Ongoing`},
		{"describe --transactional-id x", `x\s+ID\s+0\s+Ongoing\s+3600000\s.*out-0`},
		{"describe-producers --topic out --partition 0", `\nID\s+0\s`},
		{"find-hanging --topic out --partition 0", `^Topic.*\s*$`},
		{"forceTerminateTransaction --transactionalId x", `^$`},
		{"list", `\nx\s+\d+\s+ID\s+CompleteAbort`},
	}
	args := []string{"testdata/Tools.java"}
	for _, step := range steps {
		line := "org.apache.kafka.tools.TransactionsCommand --bootstrap-server " + c.seeds[0] + " " + step[0]
		args = append(args, strings.ReplaceAll(line, " ", "\t"))
	}
	printed := strings.ReplaceAll(launch(t, java, args...).finish(t), fmt.Sprint(producer), "ID")
	for _, step := range steps {
		var out string
		if out, printed, _ = strings.Cut(printed, "\f\n"); !regexp.MustCompile(step[1]).MatchString(out) {
			t.Errorf("%s printed %s, want %q", step[0], out, step[1])
		}
	}
	wantError(t, p.end(kgo.TryCommit), kerr.ProducerFenced)
}

func TestTransactionsBeyondTheLimitsAreRefused(t *testing.T) {
	t.Parallel()
	base := testcluster.New(t, 1)
	b := base.Brokers[0]
	b.TransactionMaxTimeout, b.TransactionMaxBytes = 2*time.Hour, 1<<20
	c := start(t, base)
	c.createPartitioned("out", 1)
	_, _, err := c.connectTransactor("x", kgo.TransactionTimeout(3*time.Hour)).k.ProducerID(t.Context())
	wantError(t, err, kerr.InvalidTransactionTimeout)
	c.awaitLog("raise transaction_max_timeout")
	_, _, err = c.connectTransactor("~x").k.ProducerID(t.Context())
	wantError(t, err, kerr.InvalidRequest)

	p := c.connectTransactor(
		"x",
		kgo.TransactionTimeout(2*time.Hour),
		kgo.ProducerBatchCompression(kgo.NoCompression()),
	)
	large := func() *kgo.Record { return &kgo.Record{Topic: "out", Value: make([]byte, 600<<10)} }
	p.begin(large(), large())
	b.Stop() // only sealed segments count
	b.Start()
	testwait.Until(t, "a batch is refused", func() bool {
		err = p.send(numbered("out", 1))
		return err != nil
	})
	wantError(t, err, kerr.PolicyViolation)
	c.awaitLog("raise transaction_max_bytes")
	check(t, p.end(kgo.TryAbort))
	p.begin(numbered("out", 0))
	check(t, p.end(kgo.TryCommit))
	c.wantNumbered("out", 1)
}

func TestGrantsApplyToKafkaTransactions(t *testing.T) {
	t.Parallel()
	c := startEnforcing(t, "own", "other")
	c.createPartitioned("in", 1)
	grants := &v1.Grants{Write: []string{"own"}, Transaction: []string{"app-*"}}
	login := withKey(c.addUser(&v1.User{Name: "app", Grants: grants}))
	p := c.connectTransactor("app-1", login)
	p.begin(numbered("own", 0))
	wantError(t, p.addOffset(0, "", -1), kerr.GroupAuthorizationFailed)

	// Another user can neither fence the producer, nor end or see its transaction.
	stranger := c.connectTransactor("app-1",
		withKey(c.addUser(&v1.User{Name: "stranger", Grants: &v1.Grants{Write: []string{"own"}}})))
	_, _, err := stranger.k.ProducerID(t.Context())
	wantError(t, err, kerr.TransactionalIDAuthorizationFailed)
	producer, epoch := p.identify()
	ended := stranger.call(&kmsg.EndTxnRequest{TransactionalID: "app-1", ProducerID: producer, ProducerEpoch: epoch})
	wantError(t, kerr.ErrorForCode(ended.(*kmsg.EndTxnResponse).ErrorCode), kerr.TransactionalIDAuthorizationFailed)
	for want, caller := range []transactor{stranger, p} {
		res := caller.call(&kmsg.ListTransactionsRequest{DurationFilterMillis: -1})
		if got := res.(*kmsg.ListTransactionsResponse).TransactionStates; len(got) != want {
			t.Errorf("got %+v, want %d transactions", got, want)
		}
	}

	check(t, p.end(kgo.TryCommit))
	c.wantNumbered("own", 1)
	wantError(t, cmp.Or(p.k.BeginTransaction(), p.send(numbered("other", 0))), kerr.TopicAuthorizationFailed)
}

func TestTopicBecomesElasticBetweenTransactions(t *testing.T) {
	t.Parallel()
	runWithBothProtocols(t, func(t *testing.T, c *cluster, protocol kgo.Opt, _ bool) {
		convert := func(partitions int32) error {
			_, err := c.native.Admin().UpdateTopic(t.Context(),
				&v1.UpdateTopicRequest{Name: "out", KafkaPartitions: &partitions, Accept: []string{"all"}})
			return err
		}
		check(t, convert(5))
		p := c.connectTransactor("x", protocol)
		p.begin(spread("out", 0, 100, 5)...)
		if err := convert(0); err == nil || !strings.Contains(err.Error(), "malachi transaction list") {
			t.Fatalf("a conversion during a transaction: %v", err)
		}
		check(t, p.end(kgo.TryCommit))
		for i, partitions := range []int32{0, 2} {
			check(t, convert(partitions))
			p = c.connectTransactor("x", protocol)
			p.begin(spread("out", 100*(i+1), 100*(i+2), 1)...)
			check(t, p.end(kgo.TryCommit))
			c.wantNumbered("out", 100*(i+2))
		}
	})
}

func TestEndWaitsForTransactionsWithOffsets(t *testing.T) {
	inv.Covers(t, "INV-X6")
	t.Parallel()
	c := start(t, testcluster.New(t, 1))
	p, sink := c.connectTransactor("x"), c.connectTransactor("sink")
	for _, topic := range []string{"in", "state", "a-changelog", "out"} {
		check(t, p.create(topic, 1))
	}
	p.begin(numbered("state", 0), numbered("a-changelog", 0))
	check(t, p.addOffset(0, "", -1))
	sink.begin(numbered("out", 0))
	for topic, want := range map[string]error{
		"in": nil, "out": nil, "a-changelog": kerr.LeaderNotAvailable, "state": kerr.LeaderNotAvailable,
	} {
		res := c.dial(0).call(&kmsg.ListOffsetsRequest{Version: 5, Topics: []kmsg.ListOffsetsRequestTopic{
			{Topic: topic, Partitions: []kmsg.ListOffsetsRequestTopicPartition{{Timestamp: latest}}},
		}})
		wantError(t, kerr.ErrorForCode(res.(*kmsg.ListOffsetsResponse).Topics[0].Partitions[0].ErrorCode), want)
	}
	check(t, p.end(kgo.TryCommit))
	if end := c.findOffset("state", 0, latest); end != 1 {
		t.Errorf("the state ends at %d, want 1", end)
	}
}
