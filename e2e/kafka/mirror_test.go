package kafka

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/e2e/testcluster"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/testutil/testhost"
	"github.com/malachilog/malachi/internal/testutil/testwait"
)

// startMirrorTarget starts three broker processes with a bucket, which compacted mirrors need.
func startMirrorTarget(t testing.TB) *cluster {
	base, bucket := testcluster.NewProcesses(t, 3, testhost.Binary(t)), "dir:"+t.TempDir()
	for _, b := range base.Brokers {
		b.Bucket = bucket
	}
	return start(t, base)
}

// launchCopier runs `mirror run` in a process of its own. The flags can replace --topics '*'.
func (c *cluster) launchCopier(properties string, flags ...string) *program {
	var servers []string
	for _, b := range c.Brokers {
		servers = append(servers, b.URL())
	}
	command := []string{testhost.Binary(c.t), "--server", strings.Join(servers, ",")}
	return launch(c.t, command, append([]string{"mirror", "run", "--from", properties, "--topics", "*"}, flags...)...)
}

// findMirror returns nil if the topic has never been a mirror.
func (c *cluster) findMirror(topic string) *v1.Mirror {
	for _, m := range testcluster.Call(c.t, c.native.Mirrors().ListMirrors, &v1.ListMirrorsRequest{}).GetMirrors() {
		if m.GetTopic() == topic {
			return m
		}
	}
	return nil
}

// awaitCopy waits until a mirror has these end offsets.
func (c *cluster) awaitCopy(copier *program, topic string, want []int64) {
	c.t.Helper()
	copier.await(c.t, topic+" is copied", func() error {
		var got []int64
		for _, p := range c.findMirror(topic).GetPartitions() {
			got = append(got, p.GetEndOffset())
		}
		if !slices.Equal(got, want) {
			return fmt.Errorf("it ends at %v, want %v", got, want)
		}
		return nil
	})
}

// inspector reads a cluster as a read_committed consumer does. It shares no code with the copier,
// and works with Apache Kafka too.
type inspector struct {
	t testing.TB
	k *kgo.Client
}

func (c *cluster) inspect() inspector { return inspector{c.t, c.connect()} }

// listOffsets returns the start or the end of each partition.
func (i inspector) listOffsets(topic string, partitions int32, which int64) []int64 {
	i.t.Helper()
	req, asked := kmsg.NewPtrListOffsetsRequest(), kmsg.ListOffsetsRequestTopic{Topic: topic}
	for p := range partitions {
		asked.Partitions = append(asked.Partitions,
			kmsg.ListOffsetsRequestTopicPartition{Partition: p, CurrentLeaderEpoch: -1, Timestamp: which})
	}
	req.Topics = append(req.Topics, asked)
	return testwait.Value(i.t, "the offsets are listed", func() ([]int64, error) {
		res, err := req.RequestWith(i.t.Context(), i.k)
		if err != nil {
			return nil, err
		}
		offsets := make([]int64, partitions)
		for _, listed := range res.Topics {
			for _, p := range listed.Partitions {
				if p.ErrorCode != 0 {
					return nil, kerr.ErrorForCode(p.ErrorCode)
				}
				offsets[p.Partition] = p.Offset
			}
		}
		return offsets, nil
	})
}

// readRecords describes every committed record of a topic that has no open transaction.
func (c *cluster) readRecords(topic string, partitions int32) ledger {
	c.t.Helper()
	i, found := c.inspect(), ledger{}
	starts, ends := i.listOffsets(topic, partitions, earliest), i.listOffsets(topic, partitions, latest)
	for p := range partitions {
		next := starts[p]
		testwait.NoError(c.t, "a partition is read", func() error {
			w := c.dial(0)
			defer w.Close()
			for next < ends[p] {
				page, after := w.fetchCommitted(topic, place{p, next})
				if page.Err != nil || after == next {
					return fmt.Errorf("it stays at offset %d of %d: %w", next, ends[p], page.Err)
				}
				for _, r := range page.Records {
					found[place{p, r.Offset}] = fmt.Sprintf("%#v %#v %#v %d", r.Key, r.Value, r.Headers,
						r.Timestamp.UnixMilli())
				}
				next = after
			}
			return nil
		})
	}
	return found
}

// fetchCommitted returns the committed records of one request, and the offset that follows them.
func (w wire) fetchCommitted(topic string, from place) (kgo.FetchPartition, int64) {
	req, asked := kmsg.NewPtrFetchRequest(), kmsg.NewFetchRequestTopicPartition()
	asked.Partition, asked.FetchOffset, asked.PartitionMaxBytes = from.partition, from.offset, 1<<20
	req.Version, req.IsolationLevel = 11, 1
	req.Topics = []kmsg.FetchRequestTopic{{Topic: topic, Partitions: []kmsg.FetchRequestTopicPartition{asked}}}
	res := w.call(req).(*kmsg.FetchResponse)
	options := kgo.ProcessFetchPartitionOpts{
		Offset: from.offset, Partition: from.partition, IsolationLevel: kgo.ReadCommitted(),
	}
	return kgo.ProcessFetchPartition(options, &res.Topics[0].Partitions[0], kgo.DefaultDecompressor(), nil)
}

// wantCopyOf checks that the mirror has each record of the source at the same offset. It returns
// how many other records the mirror has.
func (c *cluster) wantCopyOf(source *cluster, topic string, partitions int32) (others int) {
	c.t.Helper()
	want, got := source.readRecords(topic, partitions), c.readRecords(topic, partitions)
	if len(want) == 0 {
		c.t.Fatalf("the source of %s is empty", topic)
	}
	for at, record := range want {
		if got[at] != record {
			c.t.Fatalf("%s has %.300q at %+v, want %.300q", topic, got[at], at, record)
		}
	}
	return len(got) - len(want)
}

// vary gives some records headers, old timestamps, and null or empty keys and values.
func vary(records []*kgo.Record) []*kgo.Record {
	for i, r := range records {
		switch i % 10 {
		case 0:
			r.Headers = []kgo.RecordHeader{{Key: "a", Value: []byte("1")}, {Key: "a"}, {Key: "", Value: []byte{}}}
		case 1:
			r.Timestamp = time.Now().Add(-time.Hour)
		case 2:
			r.Key = nil
		case 3:
			r.Key = []byte{}
		case 4:
			r.Value = nil
		case 5:
			r.Value = []byte{}
		}
	}
	return records
}

func (a adminClient) deleteRecords(topic string, before place) {
	asked := []kmsg.DeleteRecordsRequestTopicPartition{{Partition: before.partition, Offset: before.offset}}
	res := a.call(&kmsg.DeleteRecordsRequest{
		TimeoutMillis: 60_000, Topics: []kmsg.DeleteRecordsRequestTopic{{Topic: topic, Partitions: asked}},
	}).(*kmsg.DeleteRecordsResponse)
	check(a.t, kerr.ErrorForCode(res.Topics[0].Partitions[0].ErrorCode))
}

func TestMirrorsOfKafkaKeepEveryOffsetThroughKills(t *testing.T) {
	inv.Covers(t, "INV-B5")
	source, properties := startMirrorSource(t)
	c := startMirrorTarget(t)
	a, _ := source.connectAdmin()
	partitions := map[string]int32{"compacted": 1, "transactional": 2, "trimmed": 2}
	check(t, a.create("compacted", 1, "cleanup.policy=compact", "segment.ms=100", "min.cleanable.dirty.ratio=0"))
	check(t, a.create("transactional", 2))
	check(t, a.create("trimmed", 2))

	transactor, sent := source.connectTransactor("writer"), 0
	write := func() {
		source.send(spread("compacted", sent, sent+200, 1)...)
		source.send(vary(spread("trimmed", sent, sent+200, 2))...)
		for _, outcome := range []kgo.TransactionEndTry{kgo.TryAbort, kgo.TryCommit, kgo.TryAbort} {
			transactor.begin(spread("transactional", sent, sent+200, 2)...)
			check(t, transactor.end(outcome))
		}
		sent += 200
	}
	testwait.Until(t, "the source has compacted its topic", func() bool {
		write()
		return len(source.readRecords("compacted", 1)) < sent
	})
	a.deleteRecords("trimmed", place{0, 73}) // within a batch
	copier, inspector := c.launchCopier(properties), source.inspect()
	awaitCopies := func() {
		for topic, n := range partitions {
			// Kafka writes a transaction's markers after it responds, so its ends can still move.
			source.readRecords(topic, n)
			c.awaitCopy(copier, topic, inspector.listOffsets(topic, n, latest))
		}
	}
	c.killEach(func() {
		write()
		awaitCopies()
		write() // the kill of the copier or of the next broker can interrupt these
		copier.kill()
		copier = c.launchCopier(properties)
	})

	check(t, a.grow("trimmed", 3))
	check(t, a.create("later", 1))
	partitions["trimmed"], partitions["later"] = 3, 1
	source.send(append(spread("trimmed", 0, 100, 3), spread("later", 0, 100, 1)...)...)
	awaitCopies()
	for topic, n := range partitions {
		others := c.wantCopyOf(source, topic, n)
		if others != 0 && topic != "compacted" { // which the source has compacted further
			t.Errorf("%s has %d records that its source lacks", topic, others)
		}
	}
	if got := c.inspect().listOffsets("trimmed", 3, earliest); !slices.Equal(got, []int64{73, 0, 0}) {
		t.Errorf("the mirror starts at %v", got)
	}
	c.wantNumbered("transactional", sent)
	c.run(0, "mirror", "status", "--from", properties, "--compare")
	if output := copier.out.String() + copier.log.String(); strings.Contains(output, sourcePassword) {
		t.Errorf("the copier has printed its password: %s", output)
	}
}
