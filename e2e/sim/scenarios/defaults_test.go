package scenarios

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
	"google.golang.org/protobuf/proto"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/inv"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/manifest"
	"github.com/malachilog/malachi/tiering/policy/override"
)

func (f *fixture) produceKeys(name string, n int) {
	f.t.Helper()
	records := make([]client.Record, n)
	for i := range records {
		records[i] = client.Record{Key: fmt.Append(nil, "key-", i), Value: []byte("v")}
	}
	f.must(f.Client.Produce(f.ctx, name, records...))
}

func (f *fixture) countRecords(name string) int {
	records, _ := f.readAll(name)
	return len(records)
}

func (f *fixture) readTopic(name string) *v1.Topic {
	return call(f, f.admin().DescribeTopic, &v1.DescribeTopicRequest{Name: name}).GetTopic()
}

func TestClusterThatGrowsToThreeBrokersOutlivesItsFounder(t *testing.T) {
	inv.Covers(t, "INV-A7")
	simulate(t, setup{brokers: 1}, func(f *fixture) {
		founder := f.Brokers()[0]
		f.createTopic(topic, 1, "")
		f.produceKeys(topic, 100)
		f.addBroker()
		f.addBroker()
		f.requireWithin(2*time.Minute, "any broker can fail", func() bool {
			return strings.Contains(f.run("cluster", "status"), "Can fail now: any one broker")
		})
		f.Kill(founder)
		f.produceKeys(topic, 1)
		if got := f.countRecords(topic); got != 101 {
			f.t.Errorf("got %d records, want 101", got)
		}
	})
}

func TestReplacedBrokerDoesNotRaiseTheFactor(t *testing.T) {
	inv.Covers(t, "INV-A7")
	simulate(t, setup{brokers: 1}, func(f *fixture) {
		f.Kill(f.addBroker())
		f.addBroker()
		f.Sleep(time.Minute)
		p := call(f, f.admin().DescribePolicy, &v1.DescribePolicyRequest{Name: "default"}).GetPolicy()
		if got := p.GetEffective().GetReplicationFactor(); got != 1 {
			f.t.Errorf("with two running brokers, the factor is %d, want 1", got)
		}
	})
}

func TestCompactingPolicyKeepsLastRecordsAlsoAfterARestore(t *testing.T) {
	inv.Covers(t, "INV-A8")
	simulate(t, setup{brokers: 1, bucket: true}, func(f *fixture) {
		f.expect(0, "policy update default --segment-max-age 1s --retention-max-age 2s --yes")
		f.createPolicy("table", &v1.PolicySettings{Compaction: new(true)})
		f.expect(0, "policy create expiring --compaction on --retention-max-age inherit --yes")
		for _, name := range []string{"table", "expiring"} {
			f.createTopic(name, 1, name)
			f.produceKeys(name, 100)
		}
		f.requireWithin(5*time.Minute, "the inherited retention applies", func() bool {
			return f.countRecords("expiring") == 0
		})
		f.Sleep(time.Minute)
		f.run("tiering", "flush")
		f.PowerLoss(f.Running()...)
		restored := f.newCluster(setup{brokers: 1, bucket: true})
		restored.requireExit(restored.restoreFrom(f.Cluster.Bucket.URL), 0, "table")
		if got := restored.countRecords("table"); got != 100 {
			f.t.Errorf("got %d keys, want 100", got)
		}
		for name, origin := range map[string]string{"table": "compaction", "expiring": "default"} {
			p := call(restored, restored.admin().DescribePolicy, &v1.DescribePolicyRequest{Name: name}).GetPolicy()
			isAsSent := proto.Equal(p.GetSettings(), &v1.PolicySettings{Compaction: new(true)})
			if got := p.GetOrigins()["retention_max_age"]; got != origin || !isAsSent {
				f.t.Errorf("policy %s has its retention from %q, and sets %v; want %q, and only compaction",
					name, got, p.GetSettings(), origin)
			}
		}
	})
}

func TestEraseMarkerExpiresUnlessASettingKeepsIt(t *testing.T) {
	inv.Covers(t, "INV-A10")
	const week = 7 * 24 * time.Hour
	for _, c := range []struct {
		name, policy, overrides string
		want                    time.Duration // 0 if the marker stays
	}{
		{"default", "p --key-index off", "", week},
		{"off", "p --tombstone-retention off", "", 0},
		{"off in default", "default --tombstone-retention off", "", 0},
		{"longer", "p --tombstone-retention 30d", "", 30 * 24 * time.Hour},
		{"override", "p --key-index off", "--override compaction=on --override tombstone_retention=off", 0},
	} {
		t.Run(c.name, func(t *testing.T) {
			simulate(t, setup{brokers: 1, bucket: true}, func(f *fixture) {
				f.expect(0, "policy create p")
				f.expect(0, "topic create t --policy p "+c.overrides)
				f.produceKeys(topic, 3)
				f.expect(0, "topic erase t --key key-1 --yes --wait")
				f.expect(0, "policy update "+c.policy) // it also applies to earlier erasures
				e := f.getCompaction().GetErasures()[0]
				var got time.Duration
				if e.GetMarker() == v1.Erasure_EXPIRING {
					got = time.Until(e.GetMarkerExpireTime().AsTime()).Round(time.Hour)
				}
				if got != c.want {
					f.t.Errorf("the marker is %v for %v, want %v", e.GetMarker(), got, c.want)
				}
			})
		})
	}
}

func TestOverrideThatKeepsLessIsHeldOnlyOnRequest(t *testing.T) {
	inv.Covers(t, "INV-F1")
	simulate(t, setup{brokers: 1, bucket: true}, func(f *fixture) {
		f.expect(0, "policy update default --segment-max-age 1s")
		f.expect(0, "topic create t --deletion-protection")
		f.expect(0, "topic create lagging --deletion-protection --override compaction=on "+
			"--override min.compaction.lag.ms=30d")
		changes := map[string]map[string]string{
			topic: {"retention.ms": "1000"}, "lagging": {"min.compaction.lag.ms": "inherit"},
		}
		for name, overrides := range changes {
			f.produceKeys(name, 10)
			f.produceKeys(name, 10)
			req := &v1.UpdateTopicRequest{Name: name, Overrides: overrides}
			if _, err := f.admin().
				UpdateTopic(f.within(callTimeout), req); !strings.Contains(
				fmt.Sprint(err),
				"protection",
			) {
				f.t.Fatalf("%s: got %v, want a refusal", name, err)
			}
			req.AllowHold = true
			call(f, f.admin().PreviewTopic, &v1.PreviewTopicRequest{Update: req})
			end := call(f, f.admin().UpdateTopic, req).GetTopic().GetHoldEndTime()
			if left := time.Until(end.AsTime()).Round(time.Hour); left != 24*time.Hour {
				f.t.Errorf("%s is held for %v, want a day", name, left)
			}
		}
		f.Sleep(5 * time.Minute)
		for name := range changes {
			if got := f.countRecords(name); got != 20 {
				f.t.Errorf("%s has %d records during its hold, want 20", name, got)
			}
		}
		f.expect(0, "topic bind t default --yes")
		f.requireWithin(5*time.Minute, "the override applies", func() bool { return f.countRecords(topic) == 0 })
	})
}

// acceptsManyHeaders reports whether a Kafka producer can write a record that only Kafka allows.
func (f *fixture) acceptsManyHeaders(name string) bool {
	record := &kgo.Record{Topic: name, Headers: make([]kgo.RecordHeader, 70)}
	return f.newKafka().ProduceSync(f.within(time.Minute), record).FirstErr() == nil
}

func TestConvertedTopicEqualsOneThatWasCreatedWithPartitions(t *testing.T) {
	inv.Covers(t, "INV-A9")
	simulate(t, setup{brokers: 1}, func(f *fixture) {
		f.createTopic(topic, 2, "")
		f.produceKeys(topic, 10)
		f.expect(0, "topic update t --kafka-partitions 3 --accept moved-keys")
		if got := f.readTopic(topic); len(got.GetLegacyBehaviors()) > 0 || !got.GetPartitionerProvisional() {
			f.t.Errorf("got %v, want no legacy behavior, and an open choice of the partitioner", got)
		}
		if !f.acceptsManyHeaders(topic) {
			f.t.Error("the topic refuses a record that a new one accepts")
		}
		k := f.newKafka(kgo.RecordPartitioner(kgo.StickyKeyPartitioner(nil)))
		for i := range 60 {
			f.must(
				k.ProduceSync(f.ctx, &kgo.Record{Topic: topic, Key: fmt.Append(nil, "k", i), Value: []byte("v")}).
					FirstErr(),
			)
		}
		f.produceKeys(topic, 1)
		if got := f.readTopic(topic).GetPartitioner(); got != "murmur2" {
			f.t.Errorf("got the partitioner %s, want that of the Kafka producer", got)
		}
	})
}

// restoreAsOld continues in a cluster at the floor level, as after an upgrade. edit gives each
// topic the state that an earlier version would have stored.
func (f *fixture) restoreAsOld(edit func(*manifest.Topic)) *fixture {
	f.run("tiering", "flush")
	bucket, cluster := f.Cluster.Bucket, f.clusterID()
	f.PowerLoss(f.Running()...)
	uids, _, err := manifest.Topics(f.ctx, bucket, cluster)
	f.must(err)
	for _, uid := range uids {
		m, err := manifest.Newest(f.ctx, bucket, cluster, uid)
		f.must(err)
		edit(m)
		m.MetaVersion++
		f.must(manifest.Write(f.ctx, bucket, m))
	}
	n := f.newCluster(setup{brokers: 1, bucket: true, level: storage.FloorLevel})
	n.requireExit(n.restoreFrom(bucket.URL), 0, "")
	return n
}

func TestOneCommandEndsTheLegacyBehaviorsOfATopic(t *testing.T) {
	inv.Covers(t, "INV-A9")
	simulate(t, oneTiered, func(f *fixture) {
		f.expect(0, "topic create t --kafka-partitions 1")
		f.expect(0, "topic create sized")
		f = f.restoreAsOld(func(m *manifest.Topic) {
			m.Overrides = override.Set{}
			if m.Name == "sized" {
				var err error
				m.Overrides, err = m.Overrides.With(map[string]string{override.NameMessageBytes: "8MB"})
				f.must(err)
			}
		})
		f.expect(0, "topic describe t", "max.message.bytes", "only gzip and LZ4", "malachi topic upgrade t")
		f.expect(2, "topic upgrade t", "--yes")
		f.expect(0, "topic upgrade t --dry-run", "AFFECTS_CLIENTS")
		if f.acceptsManyHeaders(topic) {
			f.t.Error("the topic has changed without a confirmation")
		}
		f.expect(0, "topic upgrade t --yes")
		if got := f.readTopic(topic).GetLegacyBehaviors(); len(got) > 0 || !f.acceptsManyHeaders(topic) {
			f.t.Errorf("got %v, want no legacy behavior, and Kafka's limits", got)
		}
		f.expect(0, "topic upgrade t", "up to date")

		large := client.Record{Value: make([]byte, 2<<20)}
		f.expect(0, "topic override sized max.message.bytes=8MB", "is ignored")
		if err := f.newClient().Produce(f.ctx, "sized", large); err == nil {
			f.t.Error("a repeated size with a unit has taken effect")
		}
		f.expect(0, "topic upgrade sized --yes")
		f.expect(0, "topic override t max.message.bytes=8MB", "8000000")
		for _, name := range []string{"sized", topic} {
			f.must(f.newClient().Produce(f.ctx, name, large))
		}
	})
}

func TestUpgradeThatKeepsLessNeedsConsent(t *testing.T) {
	inv.Covers(t, "INV-F1")
	simulate(t, oneTiered, func(f *fixture) {
		f.expect(0, "topic create t --deletion-protection --override compaction=on --override tombstone_retention=1s")
		f = f.restoreAsOld(func(m *manifest.Topic) { m.Overrides.OwnTombstones = false })
		f.expect(2, "topic upgrade t", "with tombstones for 1s")
		f.expect(0, "topic upgrade t --yes", "deletion is held")
	})
}

func TestKafkaToolSetsASizeWithAUnit(t *testing.T) {
	simulate(t, setup{brokers: 1}, func(f *fixture) {
		f.expect(0, "topic create t --kafka-partitions 1")
		req := &kmsg.IncrementalAlterConfigsRequest{Resources: []kmsg.IncrementalAlterConfigsRequestResource{
			{
				ResourceType: kmsg.ConfigResourceTypeTopic,
				ResourceName: topic,
				Configs: []kmsg.IncrementalAlterConfigsRequestResourceConfig{
					{Name: "max.message.bytes", Value: new("8MB")},
				},
			},
		}}
		for range 2 { // a tool repeats its declaration
			res := ask[*kmsg.IncrementalAlterConfigsResponse](f, f.Running()[0], req)
			if got := f.readTopic(topic).GetOverrides()["max.message.bytes"]; res.Resources[0].ErrorCode != 0 ||
				got != "8000000" {
				f.t.Fatalf("got %+v and the size %q, want 8000000", res.Resources[0], got)
			}
		}
	})
}

// consumeInGroup returns the values that the group g has yet to commit, and commits them.
func (f *fixture) consumeInGroup() (values string) {
	m, err := f.Client.ConsumeGroup(topic, "g", client.GroupConfig{ExitAtEnd: true})
	f.must(err)
	for r, err := range m.Records(f.within(time.Minute)) {
		f.must(err)
		values += string(r.Value)
	}
	f.must(m.Leave(f.ctx))
	return values
}

func (f *fixture) findLastID(value string) (id string) {
	c, err := f.Client.Consume(topic, client.ConsumeConfig{ExitAtEnd: true, IDs: true})
	f.must(err)
	for r, err := range c.Records(f.within(time.Minute)) {
		f.must(err)
		if string(r.Value) == value {
			id = r.ID
		}
	}
	return id
}

func TestSkipReachesTheFirstRecordAfterASplitOrAMerge(t *testing.T) {
	inv.Covers(t, "INV-G3")
	simulate(t, setup{brokers: 1}, func(f *fixture) {
		f.createTopic(topic, 1, "")
		f.produceKeys(topic, 1)
		for i, ranges := range []int32{2, 1, 4, 2} {
			f.consumeInGroup()
			var finished []string
			for _, p := range f.describePolled().GetPositions() {
				finished = append(finished, p.GetRange())
			}
			f.setRanges(topic, ranges)
			f.must(f.Client.Produce(
				f.ctx,
				topic,
				client.Record{
					Key:   []byte("k"),
					Value: []byte("bad"),
				},
				client.Record{Key: []byte("k"), Value: []byte("good")},
			))
			target := f.findLastID("bad")
			if i%2 == 0 {
				target = finished[0]
			}
			f.expect(0, "group reset t g --skip="+target, `value "bad"`)
			if got := f.consumeInGroup(); got != "good" {
				f.t.Fatalf("with %d ranges, the group reads %q, want only the good record", ranges, got)
			}
		}
	})
}
