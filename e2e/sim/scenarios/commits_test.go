package scenarios

import (
	"fmt"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kversion"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/e2e/sim/world"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
	"github.com/malachilog/malachi/internal/core/transaction"
	"github.com/malachilog/malachi/services/broker"
	"github.com/malachilog/malachi/services/controlplane/metadata"
)

// listVoters returns the voters of the shard that a topic's name belongs to.
func (f *fixture) listVoters(name string) (voters []*world.Broker) {
	groups := f.statusAt(f.pickAny()).GetGroups()
	for _, v := range call(f, f.admin().ListVnodes, &v1.ListVnodesRequest{}).GetVnodes() {
		first, _ := strconv.ParseUint(v.GetFirstHash(), 0, 64)
		last, _ := strconv.ParseUint(v.GetToken(), 0, 64)
		for _, g := range groups {
			if int(g.GetVnode()) == int(v.GetId()) && metadata.HashName(name)-first <= last-first {
				voters = slices.DeleteFunc(f.Brokers(), func(b *world.Broker) bool {
					return !slices.Contains(g.GetVoters(), idOf(b))
				})
			}
		}
	}
	return voters
}

// The shard of the input loses its quorum a little later in each transaction, until that happens
// between a commit and its publication.
func TestDelayedCommitWithoutRecordsFinishes(t *testing.T) {
	inv.Covers(t, "INV-X8")
	skipIfShort(t)
	simulate(t, setup{brokers: 6, configure: func(c *broker.Config) { c.Vnodes = 7 }}, func(f *fixture) {
		const step = 500 * time.Microsecond
		f.must(f.AwaitSettled())
		// The shards can all have the same voters, until each chooses a replacement for one.
		replaced := f.listVoters(staging)[0]
		f.setState(idOf(replaced), "decommissioning")
		f.until("the voter has left", replaced.IsRemoved)
		var input string
		var victims []*world.Broker
		f.until("a shard can lose its quorum while commits are decided", func() bool {
			input = fmt.Sprint("in", f.rng.Uint64())
			voters := f.listVoters(input)
			victims = without(voters, voters[f.rng.IntN(len(voters))])
			return len(victims) == 2 && len(without(f.listVoters(staging), victims...)) >= 2
		})
		f.createTopic(input, 1, "")
		survivor := f.connectTo(without(f.Running(), append(victims, replaced)...)[0])
		transact := malachiv1connect.NewTransactionServiceClient(survivor).Transact
		poll := malachiv1connect.NewGroupServiceClient(survivor).Poll
		f.writeValue(input, "x", 1)
		for delay, isDelayed := step, false; !isDelayed; delay += step {
			if delay > 40*step {
				f.t.Fatal(errNoFault)
			}
			req := &v1.PollRequest{Topic: input, Group: fmt.Sprint("g", delay.Microseconds())}
			f.until("the member has the record", func() bool {
				res := call(f, poll, req)
				req.Member, req.Cursor = res.GetMember(), res.GetPage().GetCursor()
				return len(res.GetPage().GetRecords()) > 0
			})
			go func() {
				_, _ = transact(f.within(callTimeout), &v1.TransactRequest{
					Producer: "p",
					Sequence: 1,
					Position: &v1.TransactPosition{
						Topic:  input,
						Group:  req.Group,
						Member: req.Member,
						Cursor: req.Cursor,
					},
				})
			}()
			f.Sleep(delay)
			f.Kill(victims...)
			f.Sleep(20 * time.Second) // for the cause to be stored, and for every broker to see it
			isDelayed = f.getTransaction("p").GetCause() != ""
			f.start(victims...)
		}
		f.awaitNoTransaction()
		if got := f.getTransaction("p"); got.GetLastOutcome() != v1.Transaction_COMMITTED {
			f.t.Errorf("the transaction is %v", got)
		}
	})
}

// Each delayed commit also writes to the healthy topic.
func TestBlockedTopicRefusesTransactionsWhileOthersCommit(t *testing.T) {
	inv.Covers(t, "INV-L2")
	simulate(t, setup{}, func(f *fixture) {
		f.createTopic(topic, 1, "")
		_, holder := f.blockCommit()
		api := malachiv1connect.NewTransactionServiceClient(f.connectTo(f.Running()[0]))
		transact := func(value string, topics ...string) error {
			_, err := api.Transact(f.within(callTimeout), &v1.TransactRequest{Writes: writeText(value, topics...)})
			return err
		}
		for range transaction.MaxDelayed - 1 {
			_ = transact("x", topic, other) // it times out after its commit
		}
		f.Sleep(10 * time.Second) // for the causes to be stored

		f.requireReason(transact("refused", topic, other), v1.Reason_UNAVAILABLE)
		k := f.connectKafkaProducer(kgo.TransactionalID("waiting"), kgo.TransactionTimeout(time.Hour))
		f.must(k.BeginTransaction())
		staged := make(chan error, 1)
		k.Produce(
			f.ctx,
			&kgo.Record{Topic: other, Value: []byte("k")},
			func(_ *kgo.Record, err error) { staged <- err },
		)
		f.Sleep(10 * time.Second)
		if len(staged) > 0 {
			f.t.Fatalf("the Kafka producer did not keep retrying: %v", <-staged)
		}
		f.must(transact("y", topic))
		f.must(f.commitKafka(f.connectKafkaProducer(kgo.TransactionalID("healthy")), 0, "z"))

		f.start(holder)
		f.must(<-staged)
		f.until("the delayed commits have ended", func() bool { return len(f.listUnfinished()) == 1 })
		f.must(k.EndTransaction(f.within(time.Minute), kgo.TryCommit))
		f.requireValues(topic, "xxxxyz")
		f.requireValues(other, "-xxxxk")
	})
}

// A key is in order if no record of it follows a split in the partition that it has left.
func TestAddedPartitionsKeepTheKeyOrderOfTransactions(t *testing.T) {
	inv.Covers(t, "INV-X3")
	for name, extra := range map[string][]*v1.Record{
		"by key":                 nil,
		"with a named partition": {{Value: text("-"), ToPartition: new(int32(0))}},
	} {
		t.Run(name, func(t *testing.T) {
			simulate(t, setup{}, func(f *fixture) {
				call(f, f.admin().CreateTopic,
					&v1.CreateTopicRequest{Name: topic, Nonce: topic, KafkaPartitions: 1, Partitioner: "xxhash"})
				records := slices.Clone(extra)
				for _, key := range spreadKeys(16) {
					records = append(records, &v1.Record{Key: text(key), Value: text("x")})
				}
				req := &v1.TransactRequest{Writes: []*v1.TopicWrite{{Topic: topic, Records: records}}}
				call(f, f.Client.Transactions().Transact, req)
				var writers sync.WaitGroup
				var added atomic.Bool
				const writerCount = 8
				for i := range writerCount {
					writers.Go(func() {
						f.Sleep(time.Duration(i) * 500 * time.Microsecond)
						for !added.Load() && f.ctx.Err() == nil {
							_, err := f.Client.Transactions().Transact(f.ctx, req)
							f.checkTemporary(f.ctx, err)
							if err != nil && client.AsError("", err).OutcomeUnknown {
								f.t.Errorf("a refused transaction has an unknown outcome: %v", err)
							}
						}
					})
				}
				f.Sleep(3 * time.Millisecond)
				f.setPartitions(2)
				added.Store(true)
				writers.Wait()
				call(f, f.Client.Transactions().Transact, req)
				f.requireMovedKeysLeft()
				ids := call(f, f.Client.Transactions().ListTransactions, &v1.ListTransactionsRequest{All: true})
				// Each broker has its own spare IDs, and the lock has one.
				if n := len(ids.GetTransactions()); n > writerCount*len(f.Brokers())+1 {
					f.t.Errorf("%d writers have left %d transactional IDs", writerCount, n)
				}
			})
		})
	}
}

// requireMovedKeysLeft checks a topic whose only partition has been split.
func (f *fixture) requireMovedKeysLeft() {
	f.t.Helper()
	const earliest = -2
	start := f.findOffset(0, earliest) // not 0 if the topic reuses a name
	split := start
	for _, s := range f.listSegments(topic, v1.Segment_SEALED) {
		if isFirstRange := strings.Contains(s.GetId(), "-0/"); isFirstRange {
			split = max(split, start+int64(s.GetEnd()))
		}
	}
	moved := map[string]bool{}
	for _, r := range f.fetchFrom(1, f.findOffset(1, earliest)) {
		moved[string(r.Key)] = true
	}
	for _, r := range f.fetchFrom(0, split) {
		if moved[string(r.Key)] {
			f.t.Fatalf("key %s is at offset %d of the partition that it left at offset %d", r.Key, r.Offset, split)
		}
	}
}

func TestErasureWaitsOnlyForSegmentsWithItsTopic(t *testing.T) {
	inv.Covers(t, "INV-X9", "INV-X8")
	simulate(t, setup{brokers: 1, bucket: true}, func(f *fixture) {
		f.createTopic(topic, 1, "")
		f.createTopic(other, 1, "")
		begin := func(k *kgo.Client, name, value string) {
			f.must(k.BeginTransaction())
			f.must(k.ProduceSync(f.ctx, &kgo.Record{Topic: name, Key: []byte("anna"), Value: []byte(value)}).FirstErr())
		}
		isComplete := func() bool { return f.getCompaction().GetErasures()[0].GetState() == v1.Erasure_COMPLETE }
		begin(f.connectKafkaProducer(kgo.TransactionalID("unrelated"), kgo.TransactionTimeout(time.Hour)), other, "-")
		k := f.connectKafkaProducer(kgo.TransactionalID("k"), kgo.TransactionTimeout(time.Hour))
		begin(k, topic, "anna wrote this")
		f.must(k.EndTransaction(f.ctx, kgo.TryCommit))
		begin(k, other, "-")

		call(f, f.Client.Compaction().EraseKey, &v1.EraseKeyRequest{Topic: topic, Key: text("anna")})
		f.Sleep(time.Minute)
		if isComplete() {
			f.t.Fatal("the erasure is complete while a transaction holds a segment with the value")
		}
		f.must(k.EndTransaction(f.ctx, kgo.TryAbort))
		f.until("the erasure is complete", isComplete)
		if found := f.searchDisks("anna wrote"); len(found) > 0 || len(f.listUnfinished()) != 1 {
			f.t.Errorf("the erased value is in %v, and these are unfinished: %v", found, f.listUnfinished())
		}
	})
}

// Without KIP-890 and topic IDs, a producer continues its sequence in the new topic.
func TestTransactionalProducerContinuesInARecreatedTopic(t *testing.T) {
	simulate(t, setup{brokers: 1}, func(f *fixture) {
		k := f.newKafkaProducer(1, "", kgo.TransactionalID("k"), kgo.MaxVersions(kversion.V2_7_0()))
		f.must(f.commitKafka(k, 0, "a"))
		f.deleteTopic()
		call(f, f.admin().CreateTopic, &v1.CreateTopicRequest{Name: topic, Nonce: "again", KafkaPartitions: 1})
		f.must(f.commitKafka(k, 0, "b"))
		f.requireValues(topic, "b")
	})
}

// The addition starts a little later in each attempt, so that some attempts find the topic without
// transactions, and split it while the first one is being published.
func TestAddedPartitionsKeepTheKeyOrderOfAFirstTransaction(t *testing.T) {
	inv.Covers(t, "INV-X3")
	simulate(t, setup{}, func(f *fixture) {
		records := []*v1.Record{{Value: text("-"), ToPartition: new(int32(0))}}
		for _, key := range spreadKeys(16) {
			records = append(records, &v1.Record{Key: text(key), Value: text("x")})
		}
		req := &v1.TransactRequest{Writes: []*v1.TopicWrite{{Topic: topic, Records: records}}}
		for delay := time.Duration(0); delay < 2*time.Millisecond; delay += 100 * time.Microsecond {
			call(
				f,
				f.admin().CreateTopic,
				&v1.CreateTopicRequest{Name: topic, Nonce: fmt.Sprint(int(delay)), KafkaPartitions: 1},
			)
			f.Sleep(time.Second) // the split then has an open segment to seal
			var writer sync.WaitGroup
			writer.Go(func() {
				_, err := f.Client.Transactions().Transact(f.ctx, req)
				f.checkTemporary(f.ctx, err)
			})
			f.Sleep(delay)
			f.setPartitions(2)
			writer.Wait()
			call(f, f.Client.Transactions().Transact, req)
			f.requireMovedKeysLeft()
			f.deleteTopic()
		}
	})
}

// The addition waits for one blocked commit. An abort ends its lock as a timeout would, which lets
// a second commit in.
func TestSplitThatOutlivesItsLockWaitsForLaterTransactions(t *testing.T) {
	simulate(t, setup{}, func(f *fixture) {
		call(f, f.admin().CreateTopic, &v1.CreateTopicRequest{Name: topic, KafkaPartitions: 1, Partitioner: "xxhash"})
		_, holder := f.blockCommit()
		survivor := f.Running()[0]
		api, admin := malachiv1connect.NewTransactionServiceClient(f.connectTo(survivor)), f.adminOf(survivor)
		commitPinned := func(producer string) {
			req := &v1.TransactRequest{Producer: producer, Sequence: 1, Writes: writeText("y", topic, other)}
			named := &v1.Record{Value: text("-"), ToPartition: new(int32(0))}
			req.Writes[0].Records = append(req.Writes[0].Records, named)
			f.until("the transaction is committed", func() bool {
				_, _ = api.Transact(f.within(time.Second), req) // it times out after its commit
				return f.getTransaction(producer).GetState() == v1.Transaction_COMMITTING
			})
		}
		commitPinned("first")
		added := make(chan error, 1)
		go func() {
			_, err := admin.UpdateTopic(f.ctx, &v1.UpdateTopicRequest{
				Name: topic, KafkaPartitions: new(int32(2)), Accept: []string{"moved-keys"},
			})
			added <- err
		}()
		f.until("the lock is aborted", f.abortLayoutLock)
		commitPinned("second")
		giveUp := func(id string) {
			call(f, api.GiveUpTransaction,
				&v1.GiveUpTransactionRequest{Id: id, Serial: f.getTransaction(id).GetSerial()})
		}
		giveUp("first")
		f.Sleep(5 * time.Second)
		if len(added) > 0 {
			f.t.Fatalf("the addition did not wait for the second commit: %v", <-added)
		}
		giveUp("second")
		f.must(<-added)
		f.start(holder)
	})
}

// abortLayoutLock reports whether it has found and aborted the lock of an added partition.
func (f *fixture) abortLayoutLock() bool {
	api := f.Client.Transactions()
	locks, _ := api.ListTransactions(f.ctx, &v1.ListTransactionsRequest{Prefix: "~/add-partitions/"})
	if len(locks.GetTransactions()) == 0 {
		return false
	}
	lock := locks.GetTransactions()[0]
	_, err := api.AbortTransaction(f.ctx, &v1.AbortTransactionRequest{Id: lock.GetId(), Serial: lock.GetSerial()})
	return err == nil
}

func TestTransactionChecksItsTopicsConcurrently(t *testing.T) {
	simulate(t, setup{}, func(f *fixture) {
		const topics, latency = 24, 5 * time.Millisecond
		var names []string
		for i := range topics {
			name := fmt.Sprint("t", i)
			names = append(names, name)
			call(f, f.admin().CreateTopic, &v1.CreateTopicRequest{Name: name, Nonce: name, KafkaPartitions: 1})
		}
		measure := func(names ...string) time.Duration {
			began := time.Now()
			f.must(f.Client.Transact(f.ctx, writeToEach([]string{"k"}, 0, names...)...))
			return time.Since(began)
		}
		measure(names...) // sets the roles, and opens the segments
		for _, b := range f.Brokers() {
			b.Host.SetLatency(latency)
		}
		if one, all := measure(names[0]), measure(names...); all-one > topics*latency {
			f.t.Errorf("in simulated time, one topic takes %v, and %d take %v", one, topics, all)
		}
	})
}
