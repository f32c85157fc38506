package scenarios

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"net"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
	"github.com/twmb/franz-go/pkg/kversion"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/e2e/sim/world"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
	"github.com/malachilog/malachi/services/broker"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/tiering/objectstore/memstore"
)

// other is the second topic of a transaction.
const other = "u"

// writeToEach returns a transaction that gives some keys a value in each topic.
func writeToEach(keys []string, value any, topics ...string) (writes []client.Write) {
	var records []client.Record
	for _, key := range keys {
		records = append(records, client.Record{Key: []byte(key), Value: fmt.Append(nil, value)})
	}
	for _, name := range topics {
		writes = append(writes, client.Write{Topic: name, Records: records})
	}
	return writes
}

// countValues requires that each key of a topic has the values 0, 1, 2 and so on.
func (f *fixture) countValues(name string) counts {
	f.t.Helper()
	records, _ := f.readAll(name)
	read := counts{}
	for _, r := range records {
		f.must(read.accept(string(r.Key), string(r.Value)))
	}
	return read
}

// writeText is writeToEach for calls without the SDK, with one key.
func writeText(value string, topics ...string) (writes []*v1.TopicWrite) {
	for _, name := range topics {
		writes = append(
			writes,
			&v1.TopicWrite{Topic: name, Records: []*v1.Record{{Key: text("0"), Value: text(value)}}},
		)
	}
	return writes
}

// stageKafka begins a transaction, and writes a record to a partition of the topic.
func (f *fixture) stageKafka(k *kgo.Client, partition int32, value string) error {
	f.t.Helper()
	f.must(k.BeginTransaction())
	return k.ProduceSync(f.within(time.Minute), &kgo.Record{Partition: partition, Value: []byte(value)}).FirstErr()
}

// commitKafka is stageKafka and a commit. If the record is refused, it aborts, and returns why.
func (f *fixture) commitKafka(k *kgo.Client, partition int32, value string) error {
	f.t.Helper()
	err := f.stageKafka(k, partition, value)
	f.must(k.EndTransaction(f.within(time.Minute), kgo.TransactionEndTry(err == nil)))
	return err
}

func (f *fixture) requireReason(err error, want v1.Reason) {
	f.t.Helper()
	if err == nil || client.AsError("", err).Reason != want {
		f.t.Fatalf("got %v, want %v", err, want)
	}
}

func (f *fixture) getTransaction(id string) *v1.Transaction {
	return call(f, f.Client.Transactions().GetTransaction, &v1.GetTransactionRequest{Id: id}).GetTransaction()
}

func (f *fixture) listUnfinished() []*v1.Transaction {
	return call(f, f.Client.Transactions().ListTransactions, &v1.ListTransactionsRequest{}).GetTransactions()
}

func (f *fixture) awaitNoTransaction() {
	f.t.Helper()
	f.until("all transactions have ended", func() bool { return len(f.listUnfinished()) == 0 })
}

// Native and Kafka producers write to two topics, and the members of a group copy one of them.
func TestTransactionsTakeEffectOnceThroughFaults(t *testing.T) {
	inv.Covers(t, "INV-X1", "INV-X2", "INV-X3", "INV-X4", "INV-X8")
	skipIfShort(t)
	simulate(t, setup{}, func(f *fixture) {
		const copied = "copy"
		for _, name := range []string{topic, other, copied} {
			f.createTopic(name, 2, "")
		}
		w, members, keys := f.newWorkers(), f.newWorkers(), spreadKeys(5)
		native, err := f.Client.OpenProducer(f.ctx, "native")
		f.must(err)
		w.start(func(*rand.Rand) bool {
			err := native.Transact(f.ctx, writeToEach(keys[1:], native.Sequence(), topic, other)...)
			f.report(err)
			return err == nil
		})
		committed := 0
		k := f.connectKafkaProducer(kgo.TransactionalID("kafka"), kgo.TransactionTimeout(time.Hour),
			kgo.RetryTimeout(world.Patience), kgo.RequestRetries(1000))
		// franz-go gives up on a transaction if the broker that it asks for the coordinator refuses
		// the connection. The test then repeats the request after the faults.
		var unconfirmed *kmsg.EndTxnRequest
		w.start(func(rng *rand.Rand) bool {
			if unconfirmed != nil {
				return false
			}
			commit, value := rng.IntN(3) > 0, "aborted"
			if commit {
				value, committed = fmt.Sprint(committed), committed+1
			}
			err := k.BeginTransaction()
			for _, name := range []string{topic, other} {
				record := &kgo.Record{Topic: name, Key: []byte(keys[0]), Value: []byte(value)}
				err = errors.Join(err, k.ProduceSync(f.ctx, record).FirstErr())
			}
			f.report(err)
			id, epoch, err := k.ProducerID(f.ctx)
			f.report(err)
			err = k.EndTransaction(f.ctx, kgo.TransactionEndTry(commit))
			if _, unreachable := errors.AsType[*net.OpError](err); unreachable {
				unconfirmed = &kmsg.EndTxnRequest{
					TransactionalID: "kafka", ProducerID: id, ProducerEpoch: epoch, Commit: commit,
				}
				return false
			}
			f.report(err)
			return true
		})
		for _, b := range f.Brokers() {
			sdk := f.newClient(b)
			members.start(func(rng *rand.Rand) bool {
				ctx, cancel := context.WithTimeout(members.ctx, time.Duration(rng.Int64N(int64(faultDuration))))
				defer cancel()
				m, err := sdk.ConsumeGroup(topic, "g", client.GroupConfig{Session: 4 * time.Second})
				f.report(err)
				f.checkTemporary(
					ctx,
					m.Process(ctx, func(_ context.Context, in []client.Record, out *client.Output) error {
						for _, r := range in {
							out.Add(copied, client.Record{Key: r.Key, Value: r.Value})
						}
						return nil
					}),
				)
				return true
			})
		}
		w.runFaults(f.pickAny, func() {
			for _, name := range []string{topic, copied} {
				f.setRanges(name, 1<<f.rng.IntN(3))
			}
		})
		if unconfirmed != nil {
			f.await("the transaction has ended", func() error {
				res, err := unconfirmed.RequestWith(f.ctx, k)
				if err != nil {
					return err
				}
				return kerr.ErrorForCode(res.ErrorCode)
			})
		}
		want := counts{keys[0]: committed}
		for _, key := range keys[1:] {
			want[key] = int(native.Sequence())
		}
		f.await("the group has caught up", func() error { return f.countValues(copied).cover(want) })
		members.stop()
		f.awaitNoTransaction()
		for _, name := range []string{topic, other, copied} {
			if got := f.countValues(name); got.cover(want) != nil || got.sum() != want.sum() {
				f.t.Errorf("topic %s has %v, want %v", name, got, want)
			}
		}
	})
}

// The power fails a little later in each transaction, until one is acknowledged. Nothing retries.
func TestTransferIsWholeAfterACrashAtEachStep(t *testing.T) {
	inv.Covers(t, "INV-X1", "INV-X2", "INV-X8")
	skipIfShort(t)
	simulate(t, setup{}, func(f *fixture) {
		const step = 250 * time.Microsecond
		f.createTopic(topic, 1, "")
		f.createTopic(other, 1, "")
		send := func(value string) error {
			records := []*v1.Record{{Value: text(value)}}
			_, err := malachiv1connect.NewTransactionServiceClient(f.connectTo(f.Brokers()[0])).Transact(
				f.within(callTimeout), &v1.TransactRequest{
					Writes: []*v1.TopicWrite{{Topic: topic, Records: records}, {Topic: other, Records: records}},
				})
			return err
		}
		count := func(name, value string) int {
			records, _ := f.readAll(name)
			return len(slices.DeleteFunc(records, func(r client.Record) bool { return string(r.Value) != value }))
		}
		unacknowledged := map[int]int{} // by the number of stored records
		for delay, acknowledged := step, false; !acknowledged; delay += step {
			f.await("the segments are open", func() error { return send("-") })
			result := make(chan error)
			go func() { result <- send(delay.String()) }()
			f.Sleep(delay)
			f.PowerLoss(f.Running()...)
			acknowledged = <-result == nil
			f.start(f.Brokers()...)
			f.awaitNoTransaction()
			n := count(topic, delay.String())
			if m := count(other, delay.String()); n != m || n > 1 || (acknowledged && n == 0) {
				f.t.Fatalf("after %v, the topics have %d and %d records; acknowledged: %v", delay, n, m, acknowledged)
			}
			if !acknowledged {
				unacknowledged[n]++
			}
		}
		f.t.Log(unacknowledged)
		if len(unacknowledged) < 2 {
			f.t.Error("the crashes were not on both sides of the commit")
		}
	})
}

// blockCommit commits a transaction that reaches the topic, but not the other one, whose only
// replica is on the broker that it returns stopped.
func (f *fixture) blockCommit() (stuck *v1.Transaction, holder *world.Broker) {
	f.createPolicy("single", &v1.PolicySettings{ReplicationFactor: new(int32(1))})
	f.createTopic(other, 1, "single")
	f.writeValue(other, "-", 1)
	holder = f.findPrimary(other)
	f.Kill(holder)
	f.until("the transaction is delayed", func() bool {
		_, _ = f.Client.Transactions().Transact(f.within(callTimeout), &v1.TransactRequest{
			Producer: "p", Sequence: 1, Writes: writeText("x", topic, other),
		})
		all := f.listUnfinished()
		return len(all) == 1 && strings.Contains(all[0].GetCause(), "topic "+other)
	})
	f.requireValues(topic, "x")
	return f.listUnfinished()[0], holder
}

// The next publisher starts again at the first record, although the topic has since lost the
// segment that has it.
func TestResumedPublicationRepeatsNothing(t *testing.T) {
	inv.Covers(t, "INV-X2", "INV-X8")
	restart := func(f *fixture, after time.Duration) {
		running := f.Running()
		f.PowerLoss(running...)
		f.Sleep(after)
		f.start(running...)
	}
	day := func(f *fixture) {
		f.roll()
		f.flush()
		restart(f, 24*time.Hour)
	}
	for name, c := range map[string]struct {
		meanwhile func(*fixture)
		want      string
	}{
		"trim": {func(f *fixture) {
			day(f)
			all := &v1.TrimTopicRequest{Topic: topic, All: true}
			call(f, f.admin().TrimTopic, all)
			if call(f, f.admin().TrimTopic, all).GetOffsets() > 0 {
				f.t.Error("a second trim has deleted something")
			}
		}, ""},
		"retention": {func(f *fixture) {
			f.setDefaults(&v1.PolicySettings{RetentionMaxAge: maxAge(time.Hour)})
			day(f)
			// A repeated record would be new, and would therefore stay for another hour.
			f.requireWithin(10*time.Minute, "the topic is empty", func() bool {
				records, _ := f.readAll(topic)
				return len(records) == 0
			})
		}, ""},
		"compaction": {func(f *fixture) {
			f.setDefaults(&v1.PolicySettings{Compaction: new(true)})
			f.writeValue(topic, "y", 1)
			day(f)
			f.compact()
		}, "y"},
		"split and merge": {func(f *fixture) {
			for _, n := range []int32{4, 1} {
				f.setRanges(topic, n)
				day(f)
				f.writeValue(topic, "y", 1)
			}
		}, "xyy"},
	} {
		t.Run(name, func(t *testing.T) {
			if name != "trim" {
				skipIfShort(t)
			}
			simulate(t, setup{bucket: true}, func(f *fixture) {
				f.createTopic(topic, 1, "")
				_, holder := f.blockCommit()
				c.meanwhile(f)
				restart(f, 0)
				f.start(holder)
				f.until("the transaction is published", func() bool {
					if f.hasLogged(nil, "already used this sequence") {
						f.t.Fatal("the repeated batch is refused")
					}
					return len(f.listUnfinished()) == 0
				})
				f.requireValues(topic, c.want)
				f.requireValues(other, "-x")
			})
		})
	}
}

// A blocked transaction delays no other. A deletion of its topic, or an operator, can end it.
func TestBlockedCommitCanBeEnded(t *testing.T) {
	inv.Covers(t, "INV-X1", "INV-X8")
	skipIfShort(t)
	for name, end := range map[string]func(*fixture, *v1.Transaction, *world.Broker) (want string){
		"deletion": func(f *fixture, _ *v1.Transaction, holder *world.Broker) string {
			f.expect(0, "topic delete --yes --now "+other)
			f.awaitNoTransaction()
			f.start(holder)
			f.createTopic(other, 1, "")
			return ""
		},
		"give up": func(f *fixture, stuck *v1.Transaction, holder *world.Broker) string {
			call(f, f.Client.Transactions().GiveUpTransaction,
				&v1.GiveUpTransactionRequest{Id: stuck.GetId(), Serial: stuck.GetSerial()})
			f.Sleep(faultDuration) // an append that was under way has failed
			f.start(holder)
			return "-"
		},
	} {
		t.Run(name, func(t *testing.T) {
			simulate(t, setup{}, func(f *fixture) {
				f.createTopic(topic, 1, "")
				stuck, holder := f.blockCommit()
				f.must(f.Client.Transact(f.ctx, writeToEach([]string{"0"}, "y", topic)...))
				want := end(f, stuck, holder)
				f.must(f.Client.Transact(f.ctx, writeToEach([]string{"0"}, "z", topic, other)...))
				f.awaitNoTransaction()
				f.requireValues(topic, "xyz")
				f.requireValues(other, want+"z")
			})
		})
	}
}

func TestGiveUpEndsOnlyTheNamedStuckCommit(t *testing.T) {
	simulate(t, setup{}, func(f *fixture) {
		f.createTopic(topic, 1, "")
		f.blockCommit()
		api, result := f.Client.Transactions(), make(chan error, 1)
		go func() {
			_, err := api.Transact(
				f.ctx,
				&v1.TransactRequest{Producer: "q", Sequence: 1, Writes: writeText("y", other)},
			)
			result <- err
		}()
		f.until("both commits are stuck", func() bool { return len(f.listUnfinished()) == 2 })
		_, err := api.GiveUpTransaction(f.ctx, &v1.GiveUpTransactionRequest{Id: "q", Serial: 7})
		f.requireReason(err, v1.Reason_CONFLICT)
		call(f, api.GiveUpTransaction, &v1.GiveUpTransactionRequest{Id: "q"})
		f.requireReason(<-result, v1.Reason_STALE_SEQUENCE)
		if q := f.getTransaction("q"); q.GetLastOutcome() != v1.Transaction_GIVEN_UP {
			f.t.Errorf("the named transaction is %v", q)
		}
		if p := f.getTransaction("p"); p.GetState() != v1.Transaction_COMMITTING {
			f.t.Errorf("the other transaction is %v", p)
		}
	})
}

// As with plain writes, only a range that has never had a segment needs the policy.
func TestTransactionThatNeedsADeletedPolicyIsRefused(t *testing.T) {
	lazy := setup{brokers: 1, configure: func(c *broker.Config) { c.EagerHeads = false }}
	simulate(t, lazy, func(f *fixture) {
		f.createPolicy("gone", nil)
		f.createTopic(other, 1, "gone")
		k := f.newKafkaProducer(2, "gone", kgo.TransactionalID("kip890"))
		f.must(f.commitKafka(k, 0, "a"))
		call(f, f.admin().DeletePolicy, &v1.DeletePolicyRequest{Name: "gone", Force: true})
		f.must(f.commitKafka(k, 0, "b"))
		old := f.connectKafkaProducer(kgo.TransactionalID("old"), kgo.MaxVersions(kversion.V3_6_0()))
		for _, k := range []*kgo.Client{k, old} {
			if err := f.commitKafka(k, 1, "-"); !errors.Is(err, kerr.PolicyViolation) {
				f.t.Fatalf("the Kafka transaction returned %v", err)
			}
		}
		native := &v1.TransactRequest{Producer: "p", Sequence: 1, Writes: writeText("c", other)}
		_, err := f.Client.Transactions().Transact(f.ctx, native)
		f.requireReason(err, v1.Reason_POLICY_UNRESOLVED)
		if classify(err) != refused || len(f.listUnfinished()) > 0 {
			f.t.Fatalf("after %v, these are unfinished: %v", err, f.listUnfinished())
		}
		call(f, f.admin().CreatePolicy, &v1.CreatePolicyRequest{Name: "gone"})
		call(f, f.Client.Transactions().Transact, native)
		f.requireValues(topic, "ab")
		f.requireValues(other, "c")
	})
}

// The topic got its role after the eviction, so that segment has no lanes.
func TestPlainWriteToATransactionalTopicNeedsNoBucket(t *testing.T) {
	cluster := tiered
	cluster.brokers = 1
	simulate(t, cluster, func(f *fixture) {
		f.setDefaults(&v1.PolicySettings{LocalRetentionMaxAge: maxAge(0)})
		f.createTopic(topic, 1, "")
		f.writeValue(topic, "a", 1)
		f.awaitEviction()
		f.abandon("0", "never committed", time.Hour)
		f.Cluster.Bucket.Inject(memstore.Fault{Kind: memstore.HangBefore})
		f.Kill(f.Running()...) // the broker forgets the producers
		f.start(f.Brokers()...)
		f.must(f.Client.Produce(f.within(30*time.Second), topic, client.Record{Key: []byte("0"), Value: []byte("b")}))
		f.Cluster.Bucket.Heal()
		if !f.hasLogged(nil, "cannot load producers") {
			f.t.Fatal(errNoFault)
		}
		f.requireValues(topic, "ab")
	})
}

func (f *fixture) searchDisks(text string) (found []string) {
	for _, b := range f.Brokers() {
		found = append(found, searchFiles(b.Data.Files(), text)...)
	}
	return found
}

// abandon leaves a Kafka transaction with one record open.
func (f *fixture) abandon(key, value string, timeout time.Duration) {
	k := f.connectKafkaProducer(kgo.TransactionalID("abandoned"), kgo.TransactionTimeout(timeout))
	defer k.Close()
	f.must(k.BeginTransaction())
	f.must(k.ProduceSync(f.ctx, &kgo.Record{Key: []byte(key), Value: []byte(value)}).FirstErr())
}

func TestErasureWaitsForStagedValues(t *testing.T) {
	inv.Covers(t, "INV-X9", "INV-X8")
	simulate(t, setup{bucket: true}, func(f *fixture) {
		f.createTopic(topic, 1, "")
		f.must(f.Client.Transact(f.ctx, writeToEach([]string{"anna"}, "anna wrote this", topic)...))
		f.abandon("anna", "anna wrote that", time.Minute)
		f.writeValue(topic, "x", 1)
		f.requireValues(topic, "anna wrote thisx")
		call(f, f.Client.Compaction().EraseKey, &v1.EraseKeyRequest{Topic: topic, Key: text("anna")})
		explained := false
		f.until("the erasure is complete", func() bool {
			state := f.getCompaction()
			explained = explained || strings.Contains(state.GetError(), "malachi transaction list")
			return state.GetErasures()[0].GetState() == v1.Erasure_COMPLETE
		})
		if found := f.searchDisks("anna wrote"); len(found) > 0 || !explained {
			f.t.Errorf("the erased values are in %v; the wait was explained: %v", found, explained)
		}
		f.requireValues(topic, "x")
	})
}

func TestConversionWaitsForKafkaTransactions(t *testing.T) {
	simulate(t, setup{brokers: 1}, func(f *fixture) {
		f.createTopic(topic, 1, "")
		f.abandon("k", "staged by key", 10*time.Second)
		_, err := f.admin().UpdateTopic(f.ctx, &v1.UpdateTopicRequest{
			Name: topic, KafkaPartitions: new(int32(2)), Accept: []string{"moved-keys"},
		})
		if err == nil || client.AsError("", err).Reason != v1.Reason_CONFLICT {
			f.t.Fatalf("the conversion returned %v", err)
		}
		f.awaitNoTransaction()
		f.setPartitions(2)
	})
}

// The segments of the default policy are four times as large as those of the staging topic.
func TestLargeTransactionFillsSeveralStagingSegments(t *testing.T) {
	skipIfShort(t)
	simulate(t, setup{brokers: 1}, func(f *fixture) {
		k := f.newKafkaProducer(1, "", kgo.TransactionalID("large"), kgo.ProducerBatchCompression(kgo.NoCompression()))
		f.must(k.BeginTransaction())
		value := make([]byte, 900<<10)
		for range 2*root.StagingSegmentBytes/len(value) + 10 {
			f.must(k.ProduceSync(f.within(time.Minute), &kgo.Record{Value: value}).FirstErr())
		}
		f.must(k.EndTransaction(f.ctx, kgo.TryAbort))
	})
}

func TestCallsWithoutAProducerShareAnID(t *testing.T) {
	simulate(t, setup{brokers: 1}, func(f *fixture) {
		f.createTopic(topic, 1, "")
		write := &v1.TopicWrite{Topic: topic, Records: []*v1.Record{{Value: text("x")}}}
		for range 3 {
			call(f, f.Client.Transactions().Transact, &v1.TransactRequest{Writes: []*v1.TopicWrite{write}})
		}
		f.requireValues(topic, "xxx")
		all := call(f, f.Client.Transactions().ListTransactions, &v1.ListTransactionsRequest{All: true})
		if len(all.GetTransactions()) != 1 {
			f.t.Errorf("the IDs are %v", all)
		}
	})
}

func TestAbandonedTransactionReturnsItsSpace(t *testing.T) {
	inv.Covers(t, "INV-X8")
	skipIfShort(t)
	simulate(t, setup{}, func(f *fixture) {
		f.createTopic(topic, 1, "")
		f.abandon("k", "never committed", 10*time.Second)
		f.awaitNoTransaction()
		if got := f.getTransaction("abandoned").GetLastOutcome(); got != v1.Transaction_TIMED_OUT {
			f.t.Errorf("the outcome is %v", got)
		}
		running := f.Running()
		f.Kill(running...)
		f.Sleep(2 * time.Hour)
		f.start(running...)
		f.until("no segment has the record", func() bool {
			return !slices.ContainsFunc(f.searchDisks("never committed"), func(name string) bool {
				return !strings.HasSuffix(name, ".wal")
			})
		})
		f.requireValues(topic, "")
	})
}

// A recovery aborts the open transactions, and its new generation of lanes reaches the old ranges.
func TestCommitsAfterARecoveryAreStored(t *testing.T) {
	inv.Covers(t, "INV-X2")
	skipIfShort(t)
	simulate(t, setup{}, func(f *fixture) {
		f.createTopic(topic, 1, "")
		transact := func(value string) { f.must(f.Client.Transact(f.ctx, writeToEach([]string{"0"}, value, topic)...)) }
		transact("a")
		f.abandon("0", "never committed", time.Hour)
		founders, successors := f.Brokers(), f.addStopped(2)
		transact("b")
		f.until("all replicas are complete", func() bool {
			return f.haveSameReplicas(f.listSegments(topic, v1.Segment_OPEN, v1.Segment_SEALED)...)
		})
		f.Kill(founders...)
		f.runRecover(founders[0], "--yes", true)
		f.recovered = true
		f.start(founders[0])
		f.start(successors...)
		f.awaitNoTransaction()
		transact("c")
		f.requireValues(topic, "abc")
	})
}

// The same writes take the same bytes before and after the cluster's first transaction.
func TestPlainTopicPaysNothingForTransactions(t *testing.T) {
	inv.Covers(t, "INV-X10")
	simulate(t, setup{brokers: 1}, func(f *fixture) {
		measure := func(name string) (bytes uint64) {
			f.createTopic(name, 1, "")
			for range 2 {
				call(f, malachiv1connect.NewProduceServiceClient(f.connectTo(f.Brokers()[0])).Produce,
					&v1.ProduceRequest{Topic: name, Records: []*v1.Record{{Value: text("x")}}})
				call(f, f.admin().RollTopic, &v1.RollTopicRequest{Topic: name})
			}
			for _, s := range f.listSegments(name, v1.Segment_SEALED) {
				bytes += s.GetBytes()
			}
			return bytes
		}
		before := measure("a")
		f.createTopic(topic, 1, "")
		f.must(f.Client.Transact(f.ctx, writeToEach([]string{"0"}, "x", topic)...))
		if after := measure("b"); after != before || before == 0 {
			f.t.Errorf("the segments had %d bytes, and now have %d", before, after)
		}
	})
}
