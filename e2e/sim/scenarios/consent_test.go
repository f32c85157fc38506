package scenarios

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/malachilog/malachi/e2e/inv"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/storage"
)

// createPartitions returns the code of Kafka's call.
func (f *fixture) createPartitions(name string, count int32, validateOnly bool) int16 {
	return ask[*kmsg.CreatePartitionsResponse](f, f.Running()[0], &kmsg.CreatePartitionsRequest{
		Topics: []kmsg.CreatePartitionsRequestTopic{{Topic: name, Count: count}}, ValidateOnly: validateOnly,
	}).Topics[0].ErrorCode
}

func (f *fixture) requirePartitions(name string, want int32) {
	f.t.Helper()
	if got := f.readTopic(name); got.GetKafkaPartitions() != want || len(got.GetLabels()) > 0 {
		f.t.Fatalf("got %v, want %d partitions and no label", got, want)
	}
}

func TestKeysMoveOnlyWithConsent(t *testing.T) {
	inv.Covers(t, "INV-U1")
	simulate(t, setup{brokers: 1}, func(f *fixture) {
		f.createTopic(topic, 4, "")
		f.produceKeys(topic, 20)
		_, err := f.admin().UpdateTopic(f.ctx, &v1.UpdateTopicRequest{
			Name: topic, KafkaPartitions: new(int32(4)), Labels: &v1.LabelSet{Labels: map[string]string{"a": "b"}},
		})
		f.requireReason(err, v1.Reason_CONSENT_REQUIRED)
		f.requirePartitions(topic, 0)
		if n := f.readTopic(topic).GetActiveRanges(); n != 4 {
			f.t.Errorf("the refused conversion has left %d ranges, want 4", n)
		}
		f.expect(0, "topic update t --kafka-partitions 1 --partitioner murmur2")

		const grow = "topic update t --kafka-partitions 2 --yes"
		f.expect(5, grow, "later records first", "to proceed, run: malachi ", grow+" --accept moved-keys")
		f.expect(5, grow+" --accept unread-erasures")
		f.expect(2, grow+" --accept move-keys", "want one of moved-keys")
		f.requirePartitions(topic, 1)
		f.expect(0, grow+" --accept moved-keys")
		f.expect(0, grow) // it changes nothing

		f.expect(5, "topic update t --partitioner crc32", "--accept moved-keys")
		f.expect(0, "topic update t --partitioner murmur2")
		f.expect(0, "topic update t --partitioner crc32 --accept all")

		_, err = f.admin().UpdateTopic(f.ctx, &v1.UpdateTopicRequest{Name: topic, KafkaPartitions: new(int32(0))})
		f.requireReason(err, v1.Reason_CONSENT_REQUIRED)
		f.requirePartitions(topic, 2)
		f.expect(0, "topic update t --kafka-partitions 0 --accept changed-offsets")
	})
}

func TestKafkaAddsPartitionsExceptToACompactedTopicWithRecords(t *testing.T) {
	inv.Covers(t, "INV-U1")
	simulate(t, setup{brokers: 1, bucket: true}, func(f *fixture) {
		f.expect(0, "topic create log --kafka-partitions 1")
		f.expect(0, "topic create table --kafka-partitions 1 --override cleanup.policy=compact")
		if code := f.createPartitions("table", 2, false); code != 0 {
			f.t.Errorf("the empty topic gives the code %d, want 0", code)
		}
		for name, want := range map[string]int16{"log": 0, "table": kerr.PolicyViolation.Code} {
			f.produceKeys(name, 5)
			for _, validateOnly := range []bool{true, false} {
				if code := f.createPartitions(name, 3, validateOnly); code != want {
					f.t.Errorf("topic %s gives the code %d, want %d", name, code, want)
				}
			}
		}
		f.requirePartitions("log", 3)
		f.requirePartitions("table", 2)
	})
}

func TestConfirmationCoversOnlyWhatWasPreviewed(t *testing.T) {
	inv.Covers(t, "INV-U1")
	simulate(t, setup{brokers: 1}, func(f *fixture) {
		short := &v1.PolicySettings{RetentionMaxAge: maxAge(time.Second)}
		preview := func(req *v1.PreviewPolicyRequest) string {
			req.ConfirmDeletion = true
			return call(f, f.admin().PreviewPolicy, req).GetDigest()
		}
		shorten := func(previewed string) error {
			_, err := f.admin().UpdatePolicy(f.ctx,
				&v1.UpdatePolicyRequest{Name: "p", Settings: short, ConfirmDeletion: true, Previewed: previewed})
			return err
		}
		f.expect(0, "policy create p --retention-max-age 7d --segment-max-age 1s")
		ofNoTopic := preview(&v1.PreviewPolicyRequest{Name: "p", Settings: short})
		f.createTopic(topic, 1, "p")
		ofOneTopic := preview(&v1.PreviewPolicyRequest{Name: "p", Settings: short})
		f.createTopic(other, 1, "")
		f.createTopic("third", 1, "")
		ofWeek := preview(&v1.PreviewPolicyRequest{Name: "p", Topic: "third"})
		call(f, f.admin().UpdateTopic, &v1.UpdateTopicRequest{
			Name: other, Policy: new("p"), Previewed: call(f, f.admin().PreviewTopic, &v1.PreviewTopicRequest{
				Update: &v1.UpdateTopicRequest{Name: other, Policy: new("p")},
			}).GetDigest(),
		})

		f.requireReason(shorten(ofNoTopic), v1.Reason_CONFLICT)
		f.requireReason(shorten(ofOneTopic), v1.Reason_CONFLICT)
		f.expect(0, "topic describe "+other, "Keeps: records for 7d")
		ofBoth := preview(&v1.PreviewPolicyRequest{Name: "p", Settings: short})
		f.must(shorten(ofBoth))
		f.must(shorten(ofBoth)) // as after a lost response

		bind := &v1.UpdateTopicRequest{Name: "third", Policy: new("p"), ConfirmDeletion: true, Previewed: ofWeek}
		_, err := f.admin().UpdateTopic(f.ctx, bind)
		f.requireReason(err, v1.Reason_CONFLICT)
		bind.Previewed = preview(&v1.PreviewPolicyRequest{Name: "p", Topic: "third"})
		call(f, f.admin().UpdateTopic, bind)
	})
}

// requireHeld requires that a topic outlasts its retention, until its settings are confirmed.
func (f *fixture) requireHeld(name, policy string, records int) {
	f.t.Helper()
	f.Sleep(10 * time.Minute)
	if got := f.countRecords(name); got != records {
		f.t.Fatalf("topic %s has %d records during its hold, want %d", name, got, records)
	}
	f.expect(0, "topic bind --yes "+name+" "+policy)
	f.requireWithin(5*time.Minute, "the retention applies", func() bool { return f.countRecords(name) == 0 })
}

func TestHoldOutlastsTheProtection(t *testing.T) {
	inv.Covers(t, "INV-F1", "INV-U1")
	simulate(t, setup{brokers: 1}, func(f *fixture) {
		f.expect(0, "policy create p --segment-max-age 1s")
		f.expect(0, "topic create t --policy p --deletion-protection")
		f.produceKeys(topic, 20)
		f.expect(0, "policy update p --retention-max-age 1s", "deletion is held")
		for _, isProtected := range []string{"false", "true", "false"} {
			f.expect(0, "topic update t --yes --deletion-protection="+isProtected)
		}
		f.requireHeld(topic, "p", 20)
	})
}

// Terraform applies the changes of a plan in any order, so each of them can keep less for a while.
func TestDeclaredChangesAreHeldWithoutProtection(t *testing.T) {
	inv.Covers(t, "INV-F1", "INV-U1")
	simulate(t, setup{brokers: 1}, func(f *fixture) {
		f.expect(0, "policy create p --segment-max-age 1s")
		f.expect(0, "topic create t --policy p")
		f.expect(0, "topic create overridden --policy p --override retention.ms=-1")
		f.produceKeys(topic, 20)
		f.produceKeys("overridden", 20)
		call(f, f.admin().UpdatePolicy, &v1.UpdatePolicyRequest{
			Name: "p", Settings: &v1.PolicySettings{RetentionMaxAge: maxAge(time.Second)}, Declarative: true,
		})
		call(f, f.admin().UpdateTopic, &v1.UpdateTopicRequest{
			Name: "overridden", Overrides: map[string]string{"retention.ms": "inherit"}, Declarative: true,
		})
		if out := f.expect(0, "topic create later --policy p -o json"); strings.Contains(out, "holdEndTime") {
			f.t.Errorf("a topic that was created after the change is held:\n%s", out)
		}
		f.requireHeld(topic, "p", 20)
		f.requireHeld("overridden", "p", 20)
	})
}

func TestDeletionWaitsForTheErasuresOfATable(t *testing.T) {
	inv.Covers(t, "INV-U1")
	simulate(t, setup{brokers: 1, bucket: true}, func(f *fixture) {
		for _, name := range []string{topic, other} {
			f.expect(0, "topic create --kafka-partitions 2 "+name)
			f.produceKeys(name, 5)
			f.expect(0, "group reset "+name+" iceberg-1 --to latest")
			f.expect(0, "group reset "+name+" billing --to earliest")
			f.expect(0, "topic erase --yes --key k1 "+name)
			f.expect(5, "topic delete --yes --now "+name, "iceberg-1", "--accept unread-erasures")
		}
		req := &kmsg.DeleteTopicsRequest{TopicNames: []string{topic}}
		res := ask[*kmsg.DeleteTopicsResponse](f, f.Running()[0], req)
		if code := res.Topics[0].ErrorCode; code != kerr.PolicyViolation.Code {
			f.t.Errorf("Kafka's deletion gives the code %d, want %d", code, kerr.PolicyViolation.Code)
		}
		f.expect(0, "topic trim t --all --yes")
		f.expect(5, "topic delete t --yes", "iceberg-1")
		f.expect(0, "group reset t iceberg-1 --to latest")
		f.expect(0, "topic delete t --yes")
		f.expect(0, "topic delete --yes --accept unread-erasures "+other)
	})
}

func TestRaiseEndsNoRetentionThatATopicHasAskedFor(t *testing.T) {
	for _, overrides := range []string{"retention.ms=20000", "cleanup.policy=delete"} {
		t.Run(overrides, func(t *testing.T) {
			simulate(t, setup{brokers: 1, bucket: true, level: storage.LevelImpliedInAll - 1}, func(f *fixture) {
				f.expect(0, "policy update default --retention-max-age 6d --yes")
				f.expect(0, "policy create table --compaction on --yes")
				f.expect(0, "policy update table --retention-max-age inherit --yes")
				f.expect(0, "topic create t --policy table --override "+overrides)
				before := f.readTopic(topic).GetKeeps()

				raise := fmt.Sprint("cluster level ", storage.LevelImpliedInAll)
				f.expect(5, raise, "topic t would stop expiring")
				f.expect(0, "policy update table --retention-max-age 6d --yes")
				f.expect(0, raise)
				if got := f.readTopic(topic).GetKeeps(); got != before {
					f.t.Errorf("the topic keeps %s, want %s", got, before)
				}
			})
		})
	}
}

func TestDeletionWaitsForACommittedTransaction(t *testing.T) {
	inv.Covers(t, "INV-U1")
	simulate(t, setup{}, func(f *fixture) {
		f.createTopic(topic, 1, "")
		_, holder := f.blockCommit()
		f.expect(6, "topic delete --yes "+other, "committed transaction", "--now")
		f.expect(0, "topic delete t --yes --now")
		f.start(holder)
		f.awaitNoTransaction()
		if got := f.countRecords(other); got != 2 {
			f.t.Errorf("got %d records, want the first one and that of the transaction", got)
		}
		f.expect(0, "topic delete --yes "+other)
	})
}

func TestUndeleteTearsATransactionOnlyWithConsent(t *testing.T) {
	inv.Covers(t, "INV-U1")
	for _, end := range []kgo.TransactionEndTry{kgo.TryCommit, kgo.TryAbort} {
		simulate(t, setup{bucket: true}, func(f *fixture) {
			f.createTopic(other, 1, "")
			producer := f.newKafkaProducer(1, "", kgo.TransactionalID("p"), kgo.TransactionTimeout(10*time.Minute))
			f.must(f.stageKafka(producer, 0, "x"))
			f.must(producer.ProduceSync(f.ctx, &kgo.Record{Topic: other}).FirstErr())
			f.expect(0, "topic delete t --yes")
			f.expect(5, "topic undelete t", "unfinished transaction", "--accept torn")
			f.must(producer.EndTransaction(f.ctx, end))
			if end == kgo.TryAbort {
				f.expect(0, "topic undelete t")
				return
			}
			f.requireValues(other, "")
			f.expect(5, "topic undelete t", "followed its deletion", "--accept torn")
			f.expect(0, "topic undelete t --accept torn")
		})
	}
}

func TestUndeleteNeedsConsentUnlessTheDeletionSavedAllCommits(t *testing.T) {
	inv.Covers(t, "INV-U1")
	simulate(t, setup{bucket: true}, func(f *fixture) {
		f.createTopic(topic, 1, "")
		call(f, f.Client.Transactions().Transact, &v1.TransactRequest{Writes: writeText("x", topic)})
		f.expect(0, "topic delete t --yes")
		f.Sleep(15 * time.Second) // for the final upload
		_, err := f.admin().UndeleteTopic(f.within(10*time.Second), &v1.UndeleteTopicRequest{Name: topic})
		if err == nil || !strings.Contains(err.Error(), "can still commit") {
			f.t.Errorf("an undelete soon after the deletion: got %v, want a wait", err)
		}
		f.expect(0, "topic undelete t")
		f.requireValues(topic, "x")

		call(f, f.Client.Transactions().Transact, &v1.TransactRequest{Writes: writeText("y", topic)})
		f.expect(0, "topic delete t --yes --now")
		f.expect(5, "topic undelete t", "did not save everything", "--accept torn")
	})
}
