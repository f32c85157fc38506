package scenarios

import (
	"context"
	"fmt"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/e2e/sim/world"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/services/broker"
	"github.com/malachilog/malachi/tiering"
	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/objectstore/memstore"
)

const exitPartly = 7

func withBackupInterval(brokers int, interval time.Duration) setup {
	return setup{brokers: brokers, bucket: true, configure: func(c *broker.Config) { c.BackupInterval = interval }}
}

func (s *scenario) pickDuration(most time.Duration) time.Duration {
	return time.Duration(s.rng.Int64N(int64(most) + 1))
}

// copyBucket returns the URL of a copy with the objects that have arrived.
func (f *fixture) copyBucket(hasArrived func(objectstore.Info) bool) string {
	to := f.World.Bucket(fmt.Sprint("copy-", f.rng.Uint64()))
	f.copyObjects(to, hasArrived)
	return to.URL
}

func (f *fixture) copyObjects(to *world.Bucket, hasArrived func(objectstore.Info) bool) {
	f.must(objectstore.Each(f.ctx, f.Cluster.Bucket, "", func(o objectstore.Info) (err error) {
		if hasArrived(o) {
			_, err = to.Put(f.ctx, o.Key, objectstore.ContentOf(f.readObject(o.Key)), objectstore.PutOptions{})
		}
		return err
	}))
}

func (f *fixture) restoreFrom(url string, flags ...string) world.Result {
	return f.RunCommand(f.within(world.Patience), append([]string{"restore", "--yes", "--from", url}, flags...)...)
}

func (f *fixture) requireExit(result world.Result, code int, text string) {
	f.t.Helper()
	if result.ExitCode != code || !strings.Contains(result.Stderr, text) {
		f.t.Fatalf("got %+v, want exit code %d and %q", result, code, text)
	}
}

func (f *fixture) readNames(name string) counts {
	records, _ := f.readAll(name)
	names := counts{}
	for _, r := range records {
		names[nameRecord(r)]++
	}
	return names
}

// writeStamped writes a value for each key, and notes when the records were acknowledged.
func (f *fixture) writeStamped(keys []string, acked map[string]time.Time) {
	value := fmt.Sprint(len(acked))
	var records []client.Record
	for _, key := range keys {
		records = append(records, client.Record{Key: []byte(key), Value: []byte(value)})
	}
	f.must(f.Client.Produce(f.within(world.Patience), topic, records...))
	for _, key := range keys {
		acked[key+"="+value] = time.Now()
	}
}

// requireComplete checks the complete time of the restored topic, and returns it.
func (f *fixture) requireComplete(from string, acked map[string]time.Time) (complete time.Time) {
	for _, t := range call(f, f.admin().PlanRestore, &v1.PlanRestoreRequest{From: from}).GetTopics() {
		if t.GetName() == topic {
			complete = t.GetCompleteTime().AsTime()
		}
	}
	restored := f.readNames(topic)
	for name, at := range acked {
		if at.Before(complete) && restored[name] == 0 {
			f.t.Fatalf("%s of %v is lost, but the restore is complete until %v", name, at, complete)
		}
	}
	return complete
}

func TestDefaultsLoseAtMostSixMinutes(t *testing.T) {
	inv.Covers(t, "INV-B1")
	skipIfShort(t)
	const ranges = 100
	cluster := setup{brokers: 1, bucket: true}
	simulate(t, cluster, func(f *fixture) {
		call(f, f.admin().CreateTopic, &v1.CreateTopicRequest{Name: topic, Nonce: topic, KafkaPartitions: ranges})
		f.createTopic("idle", 2, "")
		acked, keys := map[string]time.Time{}, spreadKeys(10*ranges)
		for end := time.Now().Add(8*time.Minute + f.pickDuration(6*time.Minute)); time.Now().Before(end); {
			f.Sleep(f.pickDuration(time.Minute))
			f.writeStamped(keys, acked)
		}
		status := call(f, f.admin().GetTieringStatus, &v1.GetTieringStatusRequest{})
		if age := status.GetBackupAge().AsDuration(); age == 0 || age > 7*time.Minute ||
			status.GetStoredSegments() > 3*ranges {
			f.t.Errorf("the status is %v", status)
		}
		f.PowerLoss(f.Running()...)
		destroyed, from := time.Now(), f.Cluster.Bucket.URL
		n := f.newCluster(cluster)
		n.requireExit(n.restoreFrom(from), 0, "are complete until")
		complete := n.requireComplete(from, acked)
		if destroyed.Sub(complete) > 6*time.Minute+10*time.Second ||
			complete.Before(status.GetCompleteTime().AsTime()) {
			f.t.Errorf("destroyed at %v, and complete until %v", destroyed, complete)
		}
		restored := n.readNames(topic)
		for name, at := range acked {
			if restored[name] == 0 && destroyed.Sub(at) > 6*time.Minute {
				f.t.Fatalf("%s is lost, although it was %v old", name, destroyed.Sub(at))
			}
		}
		if _, gaps := n.readAll(topic); len(gaps) != ranges {
			f.t.Errorf("got %d gaps, want one for each range", len(gaps))
		}
	})
}

// transfer copies each record to two topics, exactly once.
func (f *fixture) transfer(ctx context.Context, exitAtEnd bool) error {
	m, err := f.Client.ConsumeGroup(topic, "transfers",
		client.GroupConfig{ExitAtEnd: exitAtEnd, OnGap: func(client.Gap) {}})
	if err != nil {
		return err
	}
	defer func() { _ = m.Leave(f.within(time.Second)) }() // the cluster may be gone
	return m.Process(ctx, func(_ context.Context, records []client.Record, out *client.Output) error {
		for _, r := range records {
			out.Add("debits", client.Record{Key: r.Key, Value: r.Value})
			out.Add("credits", client.Record{Key: r.Key, Value: r.Value})
		}
		return nil
	})
}

// startPipelines runs transfer, and a Kafka group that copies each record at least once.
func (f *fixture) startPipelines() (stop func()) {
	ctx, cancel := context.WithCancel(f.ctx)
	k := f.newKafka(kgo.ConsumerGroup("copier"), kgo.ConsumeTopics(topic), kgo.DisableAutoCommit())
	var running sync.WaitGroup
	running.Go(func() {
		if err := f.transfer(ctx, false); ctx.Err() == nil {
			f.report(err)
		}
	})
	running.Go(func() {
		for ctx.Err() == nil {
			for _, r := range k.PollFetches(ctx).Records() {
				done := make(chan error, 1)
				k.Produce(ctx, &kgo.Record{Topic: "copies", Key: r.Key, Value: r.Value},
					func(_ *kgo.Record, err error) { done <- err })
				select {
				case err := <-done:
					if err != nil {
						return
					}
					_ = k.CommitRecords(ctx, r) // the next commit covers it
				case <-ctx.Done():
					return
				}
			}
		}
	})
	return func() {
		cancel()
		running.Wait()
	}
}

func (f *fixture) createTransferTopics() {
	f.createPartitioned("murmur2")
	f.createTopic("debits", 2, "")
	f.createTopic("credits", 1, "")
	call(f, f.admin().CreateTopic, &v1.CreateTopicRequest{Name: "copies", Nonce: "copies", KafkaPartitions: 1})
}

func TestDestroyedPipelinesSkipNoInput(t *testing.T) {
	inv.Covers(t, "INV-B1", "INV-B2", "INV-B3")
	skipIfShort(t)
	cluster := withBackupInterval(3, 80*time.Second)
	for _, lag := range []time.Duration{0, 2 * time.Minute} {
		t.Run(fmt.Sprint("lag=", lag), func(t *testing.T) {
			simulate(t, cluster, func(f *fixture) {
				f.destroyPipelines(time.Minute+lag/2+f.pickDuration(3*time.Minute), lag)
			})
		})
	}
	t.Run("before the first periodic watermark", func(t *testing.T) {
		simulate(t, cluster, func(f *fixture) { f.destroyPipelines(f.pickDuration(time.Minute), time.Minute) })
	})
}

// destroyPipelines restores from a copy of the bucket that receives each object up to lag late.
func (f *fixture) destroyPipelines(after, lag time.Duration) {
	f.createTransferTopics()
	f.run("tiering", "flush")
	began := time.Now()
	stop := f.startPipelines()
	defer stop()
	acked := map[string]time.Time{}
	for end := began.Add(after); time.Now().Before(end); {
		f.Sleep(f.pickDuration(10 * time.Second))
		// These topics get ahead of the others in the bucket.
		call(f, f.admin().RollTopic, &v1.RollTopicRequest{Topic: []string{topic, "debits"}[f.rng.IntN(2)]})
		f.writeStamped(spreadKeys(4), acked)
	}
	f.Sleep(f.pickDuration(10*time.Second) >> f.rng.IntN(12)) // during a commit, an upload or neither
	f.PowerLoss(f.Running()...)
	destroyed := time.Now()
	stop()
	from := f.copyBucket(func(o objectstore.Info) bool {
		return !o.Modified.After(began) || destroyed.Sub(o.Modified) >= f.pickDuration(lag)
	})
	f.Cluster.Bucket.Vanish() // or the restore would find the missing objects there

	n := f.newCluster(setup{brokers: 1, bucket: true})
	result := n.restoreFrom(from, "--rewind-groups")
	if result.ExitCode != exitPartly {
		f.must(result.Err())
	}
	if complete := n.requireComplete(from, acked); lag == 0 && destroyed.Sub(complete) > 150*time.Second {
		f.t.Errorf("destroyed at %v, and complete until %v", destroyed, complete)
	}
	for name, other := range map[string]string{"debits": "credits", "credits": "debits"} {
		if n.readNames(other).cover(n.readNames(name)) != nil {
			n.requireExit(result, exitPartly, "topic "+name+": transactions may be torn from offset")
		}
	}
	if again := n.restoreFrom(from, "--rewind-groups"); strings.Contains(again.Stderr, ": group ") {
		f.t.Errorf("no input was deleted, and the groups are rewound, but: %s", again.Stderr)
	}
	input := n.readNames(topic)
	defer n.startPipelines()()
	for _, name := range []string{"debits", "credits", "copies"} {
		n.await("each input is in "+name, func() error { return n.readNames(name).cover(input) })
	}
}

func TestRestoreReportsRisksUnlessFlushed(t *testing.T) {
	inv.Covers(t, "INV-B2", "INV-B3")
	cluster := setup{brokers: 1, bucket: true}
	simulate(t, cluster, func(f *fixture) {
		f.createTransferTopics()
		acked := map[string]time.Time{}
		work := func() {
			f.writeStamped(spreadKeys(4), acked)
			f.must(f.transfer(f.within(world.Patience), true))
		}
		copyWithout := func(part string) string {
			return f.copyBucket(func(o objectstore.Info) bool { return !strings.Contains(o.Key, part) })
		}
		restore := func(from string, code int, text string, flags ...string) *fixture {
			f.t.Helper()
			n := f.newCluster(cluster)
			n.requireExit(n.restoreFrom(from, flags...), code, text)
			return n
		}
		work()
		f.run("tiering", "flush")
		from := f.Cluster.Bucket.URL
		if _, gaps := restore(from, 0, "are complete until").readAll("debits"); len(gaps) > 0 {
			f.t.Errorf("a flushed topic has the gaps %v", gaps)
		}
		credits := call(f, f.admin().DescribeTopic, &v1.DescribeTopicRequest{Name: "credits"}).GetTopic().GetUid()
		restore(copyWithout(credits), exitPartly, "topic credits was not restored")
		withoutCredits := copyWithout("/v1/" + credits)
		n := restore(copyWithout("/w1/"), exitPartly, "restart at the earliest record", "--rewind-groups")
		n.must(n.transfer(n.within(world.Patience), true))
		if got := n.readNames("debits").sum(); got != 8 {
			f.t.Errorf("a restarted group has left %d records, want each of 4 twice", got)
		}

		work()
		f.flush() // the position is now ahead of the output
		restore(from, exitPartly, "group transfers: it is rewound, so it can repeat")
		n = restore(from, exitPartly, "group transfers: its position may not match", "--rewind-groups=false")
		n.requireExit(n.restoreFrom(from, "--rewind-groups"), exitPartly, "not at its rewound position")
		n = restore(from, 0, "groups resume as of", "--rewind-groups")
		n.must(n.transfer(n.within(world.Patience), true))
		if got := n.readNames("debits"); len(got) != 8 || got.sum() != 8 {
			f.t.Errorf("a rewound group has left %v", got)
		}
		f.run("topic", "trim", topic, "--all", "--yes")
		restore(from, exitPartly, "group transfers: some of its input has since been deleted", "--rewind-groups")

		f.PowerLoss(f.Running()...)
		f.Cluster.Bucket.Vanish()
		restore(withoutCredits, exitPartly, "may be torn from offset 0", "--topic", "debits")
	})
}

// Neither a periodic manifest nor a watermark shows yet that transactions use the topics.
func TestFirstTransactionIsNotTornSilently(t *testing.T) {
	inv.Covers(t, "INV-B3")
	cluster := setup{brokers: 1, bucket: true}
	simulate(t, cluster, func(f *fixture) {
		f.createTransferTopics()
		f.run("tiering", "flush")
		f.must(f.Client.Transact(f.ctx, writeToEach([]string{"k"}, 0, topic, "credits")...))
		f.roll()
		f.auditBucket()
		f.PowerLoss(f.Running()...)
		n := f.newCluster(cluster)
		n.requireExit(n.restoreFrom(f.Cluster.Bucket.URL), exitPartly, "topic t: transactions may be torn")
	})
}

func TestGroupsNewerThanTheWatermarkRestart(t *testing.T) {
	inv.Covers(t, "INV-B2")
	cluster := setup{brokers: 1, bucket: true}
	simulate(t, cluster, func(f *fixture) {
		f.createTransferTopics()
		f.writeStamped(spreadKeys(4), map[string]time.Time{})
		f.run("tiering", "flush")
		process := func(f *fixture) {
			defer f.startPipelines()()
			f.until("all output is written", func() bool {
				return f.readNames("copies").sum() == 4 && f.readNames("debits").sum() == 4
			})
		}
		process(f)
		f.flush() // the positions, but not the output
		f.PowerLoss(f.Running()...)
		n := f.newCluster(cluster)
		result := n.restoreFrom(f.Cluster.Bucket.URL, "--rewind-groups")
		if result.Err() != nil || strings.Count(result.Stdout, "restarts at the earliest record") != 2 {
			f.t.Fatalf("got %+v", result)
		}
		process(n)
	})
}

func TestIdleClusterWritesOneWatermarkAMinute(t *testing.T) {
	skipIfShort(t)
	simulate(t, withBackupInterval(1, time.Minute), func(f *fixture) {
		f.createTransferTopics()
		f.writeStamped(spreadKeys(4), map[string]time.Time{})
		f.must(f.transfer(f.within(world.Patience), true))
		f.Sleep(3*time.Minute + 30*time.Second)
		const minutes = 28
		before := f.Cluster.Bucket.Calls(memstore.Put)
		f.Sleep(minutes * time.Minute)
		if puts := f.Cluster.Bucket.Calls(memstore.Put) - before; puts != minutes {
			f.t.Errorf("%d PUTs in %d minutes", puts, minutes)
		}
		listed, err := f.Cluster.Bucket.List(f.ctx, f.Client.Cluster()+"/w1/", "", 100)
		f.must(err)
		if len(listed.Objects) >= minutes {
			f.t.Errorf("%d watermarks are kept", len(listed.Objects))
		}
		status := call(f, f.admin().GetTieringStatus, &v1.GetTieringStatusRequest{})
		if age := status.GetBackupAge().AsDuration(); age == 0 || age > time.Minute {
			f.t.Errorf("the status is %v", status)
		}
	})
}

func TestEarlySealsNeedAnUploadAndACoveredPolicy(t *testing.T) {
	simulate(t, withBackupInterval(1, 2*time.Second), func(f *fixture) {
		f.createPolicy("delayed", &v1.PolicySettings{TieringDelay: durationpb.New(time.Hour)})
		f.createPolicy("long", &v1.PolicySettings{SegmentMaxAge: durationpb.New(2 * time.Hour)})
		f.createPolicy("local", &v1.PolicySettings{Tiering: new(false)})
		want := counts{"default": 1, "delayed": 0, "long": 0, "local": 0}
		for name := range want {
			f.createTopic(name, 1, name)
		}
		call(f, f.admin().SetTieringPaused, &v1.SetTieringPausedRequest{Paused: true})
		for range 4 {
			for name := range want {
				f.writeValue(name, "v", 1)
			}
			f.Sleep(3 * time.Second)
		}
		for name, n := range want {
			if got := len(f.listSegments(name, v1.Segment_SEALED)); got != n {
				f.t.Errorf("topic %s has %d sealed segments, want %d", name, got, n)
			}
		}
		call(f, f.admin().SetTieringPaused, &v1.SetTieringPausedRequest{})
		f.until("seals resume", func() bool { return len(f.listSegments("default", v1.Segment_SEALED)) == 2 })
	})
}

func TestLongLocalRetentionLengthensTheAutomaticInterval(t *testing.T) {
	skipIfShort(t)
	const interval = 7 * time.Minute
	simulate(t, setup{brokers: 1, bucket: true}, func(f *fixture) {
		f.createPolicy("local", &v1.PolicySettings{LocalRetentionMaxAge: maxAge(tiering.MaxKeptEntries * interval)})
		f.createTopic(topic, 4, "local") // only one range is written
		f.writeValue(topic, "v", 1)
		f.flush()
		f.writeValue(topic, "v", 1)
		for sealed, wait := range []time.Duration{interval - 10*time.Second, 20 * time.Second} {
			f.Sleep(wait)
			if got := len(f.listSegments(topic, v1.Segment_SEALED)); got != 1+sealed {
				f.t.Errorf("%d segments are sealed, want %d", got, 1+sealed)
			}
		}
		status := call(f, f.admin().GetTieringStatus, &v1.GetTieringStatusRequest{})
		if got := status.GetBackupInterval().AsDuration(); got != interval {
			f.t.Errorf("the status shows an interval of %v", got)
		}
	})
}

// The documented price assumes these requests for a topic with one range and one group.
func TestRequestsOfOneBackupInterval(t *testing.T) {
	skipIfShort(t)
	simulate(t, setup{brokers: 1, bucket: true}, func(f *fixture) {
		f.createTopic(topic, 1, "")
		m, err := f.Client.ConsumeGroup(topic, "g", client.GroupConfig{})
		f.must(err)
		ctx, cancel := context.WithCancel(f.ctx)
		var member sync.WaitGroup
		defer member.Wait()
		defer cancel()
		member.Go(func() {
			for _, err := range m.Records(ctx) {
				if err != nil {
					break
				}
			}
			f.report(m.Leave(f.ctx))
		})
		work := func(minutes int) (requests int) {
			for range minutes {
				next := time.Now().Add(time.Minute)
				f.writeValue(topic, "v", 1)
				f.Sleep(time.Until(next))
			}
			return f.Cluster.Bucket.Calls(memstore.Put) + f.Cluster.Bucket.Calls(memstore.List)
		}
		const minutes, segments = 10, 2
		before := work(8)
		requests := work(minutes) - before - minutes // without the watermarks
		f.t.Logf("%d PUTs and LISTs for %d segments", requests, segments)
		if requests > 5*segments {
			f.t.Error("want at most 5 for each")
		}
	})
}

func TestErasureIsInTheBucketWhenItStarts(t *testing.T) {
	cluster := setup{brokers: 1, bucket: true}
	simulate(t, cluster, func(f *fixture) {
		f.createTopic(topic, 1, "")
		f.writeStamped([]string{"erased", "kept"}, map[string]time.Time{})
		f.run("tiering", "flush")
		f.run("topic", "erase", topic, "--key", "erased", "--yes")
		f.PowerLoss(f.Running()...)
		n := f.newCluster(cluster)
		n.restoreFrom(f.Cluster.Bucket.URL) // its exit code depends on whether the marker is in a hole
		n.run("restore", "adopt")
		n.until("the erasure resumes", func() bool {
			names := n.readNames(topic)
			return names["erased=0"] == 0 && names["kept=0"] == 1
		})
	})
}

func TestFlushUploadsControlBatchesThatFollowIt(t *testing.T) {
	cluster := setup{brokers: 1, bucket: true}
	simulate(t, cluster, func(f *fixture) {
		call(f, f.admin().CreateTopic, &v1.CreateTopicRequest{Name: topic, Nonce: topic, KafkaPartitions: 1})
		f.createTopic("busy", 1, "")
		f.must(f.Client.Produce(f.within(world.Patience), topic, client.Record{}))
		f.flush()
		// The trim saves the producer table in a new segment.
		call(f, f.admin().TrimTopic, &v1.TrimTopicRequest{Topic: topic, BeforeKafkaOffsets: map[int32]int64{0: 1}})
		f.must(f.Client.Produce(f.within(world.Patience), "busy", client.Record{}))
		trimmed := time.Now()
		call(f, f.admin().FlushMetadata, &v1.FlushMetadataRequest{})
		if sealed := f.listSegments("busy", v1.Segment_SEALED); len(sealed) > 0 {
			f.t.Errorf("the flush has waited for newer records: %v", sealed)
		}
		f.PowerLoss(f.Running()...)
		n, from := f.newCluster(cluster), f.Cluster.Bucket.URL
		n.requireExit(n.restoreFrom(from, "--topic", topic), 0, "")
		if complete := n.requireComplete(from, nil); complete.Before(trimmed) {
			f.t.Errorf("flushed after %v, but complete until %v", trimmed, complete)
		}
	})
}

func TestTenantsFlushSealsOnlyItsOwnTopics(t *testing.T) {
	simulate(t, setup{brokers: 1, bucket: true}, func(f *fixture) {
		f.addAdmin()
		for _, name := range []string{"own", "other"} {
			call(f, f.admin().CreateTopic, &v1.CreateTopicRequest{Name: name, Nonce: name, KafkaPartitions: 1})
			f.must(f.Client.Produce(f.within(world.Patience), name, client.Record{}))
			f.expect(0, "tiering flush "+name)
			// The trim saves the producer table in a new segment.
			call(f, f.admin().TrimTopic, &v1.TrimTopicRequest{Topic: name, BeforeKafkaOffsets: map[int32]int64{0: 1}})
		}
		b, key := f.Running()[0], access.NewKey([32]byte{4})
		operator := f.accessAt(b, adminKey)
		call(f, operator.PutUser, &v1.PutUserRequest{User: &v1.User{
			Name: "tenant", Grants: &v1.Grants{Manage: []string{"own"}},
			Keys: []*v1.ApiKey{{Hash: hashOf(key).String()}},
		}})
		tenant, err := f.NewClient(client.Config{Servers: []string{b.URL()}, Credential: client.StaticCredential(key)})
		f.must(err)
		countSealed := func(name string) int { return len(f.listSegments(name, v1.Segment_SEALED)) }
		own, other := countSealed("own"), countSealed("other")

		call(f, operator.SetAccess, &v1.SetAccessRequest{Mode: v1.AccessMode_ENFORCE})
		call(f, tenant.Admin().FlushMetadata, &v1.FlushMetadataRequest{})
		call(f, operator.SetAccess, &v1.SetAccessRequest{Mode: v1.AccessMode_OPEN}) // the fixture has no key
		own, other = countSealed("own")-own, countSealed("other")-other
		if own != 1 || other != 0 {
			f.t.Errorf("the flush has sealed %d of the tenant's segments and %d others, want 1 and 0", own, other)
		}
	})
}
