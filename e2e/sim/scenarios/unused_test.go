package scenarios

import (
	"context"
	"sync"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/inv"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

func TestRestoreReplacesATopicThatHasNeverHeldARecord(t *testing.T) {
	inv.Covers(t, "INV-F2")
	simulate(t, oneTiered, func(f *fixture) {
		f.setDefaults(&v1.PolicySettings{RetentionMaxAge: maxAge(time.Hour)})
		from := f.loseNumbered(20)
		n := f.newCluster(setup{bucket: true})
		n.expect(0, "topic create t --kafka-partitions 2")
		call(n, n.admin().UpdateTopic, &v1.UpdateTopicRequest{Name: topic, DeletionProtection: new(true)})
		if got := n.fetchAll(2); len(got) > 0 { // a reader makes the brokers open segments
			f.t.Fatalf("the new topic has the records %v", got)
		}
		producer := n.connectKafkaProducer()
		producer.ForceMetadataRefresh()

		n.expect(0, "restore --yes --from "+from, "it replaces this cluster's topic t", "1 topic restored")
		n.requireNumbered(20)
		n.must(producer.ProduceSync(n.within(time.Minute), numbered(20, 30, 2)...).FirstErr())
		n.requireNumbered(30)
		if !call(n, n.admin().DescribeTopic, &v1.DescribeTopicRequest{Name: topic}).GetTopic().GetDeletionProtection() {
			f.t.Error("the restored topic has lost the deletion protection of the replaced one")
		}
		policy := call(n, n.admin().DescribePolicy, &v1.DescribePolicyRequest{Name: "default"}).GetPolicy()
		if got := policy.GetEffective().GetRetentionMaxAge().GetMax().AsDuration(); got != time.Hour {
			f.t.Errorf("the default policy keeps records for %v, want the source's hour", got)
		}
		n.expect(0, "restore --yes --from "+from, "already restored")
		n.requireNumbered(30)
	})
}

func TestRestoreKeepsATopicThatItCannotReplace(t *testing.T) {
	inv.Covers(t, "INV-F2")
	for name, c := range map[string]struct {
		create  string
		use     func(*fixture)
		records int
		why     string
	}{
		"open record": {"2", func(f *fixture) { f.sendWithKafka(numbered(0, 1, 2)) }, 1, "another topic named t"},
		"trimmed": {"2", func(f *fixture) {
			f.sendWithKafka(numbered(0, 1, 2))
			f.expect(0, "topic trim t --all --yes")
		}, 0, "another topic named t"},
		"consumed": {"2", func(f *fixture) {
			assigned := make(chan struct{})
			f.newKafka(kgo.ConsumerGroup("g"), kgo.ConsumeTopics(topic), kgo.OnPartitionsAssigned(
				func(context.Context, *kgo.Client, map[string][]int32) { close(assigned) }))
			<-assigned
		}, 0, "the Kafka group g consumes"},
		"other partitions": {"3", func(*fixture) {}, 0, "with 3 Kafka partitions instead of 2"},
	} {
		t.Run(name, func(t *testing.T) {
			simulate(t, oneTiered, func(f *fixture) {
				from := f.loseNumbered(10)
				n := f.newCluster(oneTiered)
				n.expect(0, "topic create t --kafka-partitions "+c.create)
				c.use(n)
				n.expect(exitPartly, "restore --yes --from "+from, "it will NOT be restored while", c.why)
				if got := n.readNames(topic).sum(); got != c.records {
					f.t.Errorf("the topic has %d records, want its own %d", got, c.records)
				}
			})
		})
	}
}

// The write arrives at a different step of the restore each time.
func TestWriteDuringAReplacementIsNotLost(t *testing.T) {
	inv.Covers(t, "INV-F2")
	skipIfShort(t)
	simulate(t, oneTiered, func(f *fixture) {
		from := f.loseNumbered(10)
		outcomes := map[bool]int{}
		for delay := time.Duration(0); outcomes[true] < 3; delay += 60 * time.Millisecond {
			n := f.newCluster(oneTiered)
			n.expect(0, "topic create t --kafka-partitions 2")
			uid := n.findPlannedUID(from)
			var writer sync.WaitGroup
			writer.Go(func() {
				<-time.After(delay)
				n.report(n.Client.Produce(n.within(time.Minute), topic, client.Record{Key: []byte("new")}))
			})
			_, err := n.admin().RestoreTopic(n.within(time.Minute), &v1.RestoreTopicRequest{From: from, Uid: uid})
			writer.Wait()
			want := 11
			if err != nil {
				n.requireReason(err, v1.Reason_TOPIC_EXISTS)
				want = 1
			}
			n.Client = n.newClient()
			if got := n.readNames(topic); got.sum() != want {
				f.t.Fatalf("a write after %v and a restore with the error %v have left %v", delay, err, got)
			}
			outcomes[err == nil]++
			n.PowerLoss(n.Running()...)
		}
		if outcomes[false] == 0 {
			f.t.Error(errNoFault)
		}
	})
}

// The application keeps trying its key, and Terraform has created its topic again.
func TestRunningApplicationDoesNotBlockTheRestoreOfAProtectedCluster(t *testing.T) {
	simulate(t, protectedBy(rootKey, 1), func(f *fixture) {
		f.fillSource()
		call(f, f.Client.Access().PutUser, &v1.PutUserRequest{User: &v1.User{
			Name: "writer", Grants: &v1.Grants{Write: []string{topic}},
			Keys: []*v1.ApiKey{{Hash: hashOf(adminKey).String()}},
		}})
		f.run("tiering", "flush")
		f.PowerLoss(f.Running()...)

		n := f.newCluster(protectedBy(rootKey, 1))
		n.createTopic(topic, 1, "")
		var application sync.WaitGroup
		application.Go(func() {
			for n.ctx.Err() == nil {
				sdk := n.clientWith(n.Running()[0], adminKey)
				if sdk.Produce(n.within(callTimeout), topic, client.Record{Key: []byte("new")}) == nil {
					return
				}
				<-time.After(20 * time.Millisecond)
			}
		})
		n.expect(0, "restore --yes --from "+f.Cluster.Bucket.URL, "1 topic restored", "restored 2 users")
		application.Wait()
		n.Client = n.newClient()
		if got := n.readNames(topic); got.sum() != 2 {
			f.t.Errorf("got the records %v, want the restored one and the new one", got)
		}
	})
}
