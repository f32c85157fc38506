package kafka

import (
	"bytes"
	"encoding/json"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/e2e/testcluster"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/testutil/testhost"
	"github.com/malachilog/malachi/internal/testutil/testport"
	"github.com/malachilog/malachi/internal/testutil/testwait"
)

// pipeline tests an application that must write each numbered record of the topic "in" to its
// outputs: once, and in the order of its key. No instance may exit, unless the test kills it.
type pipeline struct {
	*cluster
	servers    string
	partitions int
	outputs    []string
	instances  []*program
	sent       atomic.Int64
	stopInput  func()
}

// startPipeline starts three brokers, and writes to "in": first a backlog, and then steadily, so
// that faults interrupt transactions.
func startPipeline(t *testing.T, partitions, backlog int, outputs ...string) *pipeline {
	p := &pipeline{partitions: partitions, outputs: outputs}
	p.cluster, p.servers = startKillable(t)
	for _, topic := range append([]string{"in"}, outputs...) {
		p.createPartitioned(topic, int32(partitions))
	}
	p.send(spread("in", 0, backlog, partitions)...)
	p.sent.Store(int64(backlog))
	p.writeSteadily(p.cluster)
	return p
}

// writeSteadily continues the input in a cluster, until stopInput is called.
func (p *pipeline) writeSteadily(c *cluster) {
	t := p.t
	k, stop := c.connect(kgo.RecordPartitioner(kgo.ManualPartitioner())), make(chan struct{})
	var writer sync.WaitGroup
	writer.Go(func() {
		const step = 10
		for next := int(p.sent.Load()); ; next += step {
			select {
			case <-stop:
				return
			case <-time.After(100 * time.Millisecond):
			}
			err := k.ProduceSync(t.Context(), spread("in", next, next+step, p.partitions)...).FirstErr()
			if err != nil && t.Context().Err() == nil {
				t.Error("writing the input:", err)
			}
			p.sent.Add(step)
		}
	})
	p.stopInput = sync.OnceFunc(func() {
		close(stop)
		writer.Wait()
	})
	t.Cleanup(p.stopInput)
}

// count returns the number of records of each output and key. It reads with the native API, which
// has no isolation levels, and fails at the first duplicate, gap or reordering.
func (p *pipeline) count() (all []int) {
	p.t.Helper()
	for _, topic := range p.outputs {
		var seen [keys]int
		for _, r := range p.read(topic) {
			key, _ := strconv.Atoi(string(r.Key))
			if want := numbered(topic, key+keys*seen[key]); !bytes.Equal(r.Value, want.Value) {
				p.t.Fatalf("key %s of %s has %s, want %s", r.Key, topic, r.Value, want.Value)
			}
			seen[key]++
		}
		all = append(all, seen[:]...)
	}
	return all
}

func (p *pipeline) await(what string, try func() error) {
	p.t.Helper()
	p.instances[0].await(p.t, what, func() error {
		if i := slices.IndexFunc(p.instances, (*program).hasExited); i >= 0 {
			p.t.Fatalf("instance %d exited before %s", i, what)
		}
		return try()
	})
}

// awaitProgress waits until every key has advanced twice, because one commit can precede the fault.
func (p *pipeline) awaitProgress(when string) {
	p.t.Helper()
	before, advances := p.count(), 0
	p.await("all keys advance "+when, func() error {
		now := p.count()
		for i := range now {
			if now[i] == before[i] {
				return fmt.Errorf("key %d of %s stays at %d records", i%keys, p.outputs[i/keys], now[i])
			}
		}
		before, advances = now, advances+1
		if advances < 2 {
			return fmt.Errorf("they have advanced once, to %v", now)
		}
		return nil
	})
}

// pauseLeader pauses the leader of the only metadata shard, which decides commits. It resumes it as
// soon as it is replaced, because Java would wait 30 seconds for a paused broker.
func (c *cluster) pauseLeader() {
	awaitLeader := func(asked, former *testcluster.Broker) (leader *testcluster.Broker) {
		admin := c.Client(asked).Admin()
		testwait.Until(c.t, "the shard has a new leader", func() bool {
			groups := testcluster.Call(c.t, admin.GetClusterStatus, &v1.GetClusterStatusRequest{}).GetGroups()
			shard := groups[slices.IndexFunc(groups, func(g *v1.MetadataGroup) bool { return g.GetVnode() == 0 })]
			for _, b := range c.Brokers {
				if b != former && b.ID == shard.GetLeader() {
					leader = b
				}
			}
			return leader != nil
		})
		return leader
	}
	paused := awaitLeader(c.Brokers[0], nil)
	paused.Signal(syscall.SIGSTOP)
	awaitLeader(c.Brokers[paused.Number%len(c.Brokers)], paused)
	paused.Signal(syscall.SIGCONT)
}

// run starts the instances, and applies all faults. With two, each must take over from the other.
func (p *pipeline) run(instances int, launchInstance func(number int) *program) {
	for i := range instances {
		p.instances = append(p.instances, launchInstance(i))
	}
	p.killEach(func() { p.awaitProgress("while brokers are killed") })
	p.pauseLeader()
	p.awaitProgress("after a broker's pause")

	last := instances - 1
	p.instances[last].kill()
	p.instances = p.instances[:last]
	if last > 0 {
		p.awaitProgress("without the killed instance")
	}
	p.instances = append(p.instances, launchInstance(last))
	if last == 0 {
		p.awaitProgress("after a restart")
	}

	check(p.t, p.instances[0].cmd.Process.Signal(syscall.SIGSTOP))
	if last > 0 {
		p.awaitProgress("without the paused instance")
	}
	sent := p.sent.Load()
	testwait.Until(p.t, "input arrives during the pause", func() bool { return p.sent.Load() >= sent+100 })
	check(p.t, p.instances[0].cmd.Process.Signal(syscall.SIGCONT))
	p.awaitProgress("after an instance's pause")
}

// finish stops the input, and checks that the outputs have all of it. group may be empty.
func (p *pipeline) finish(group string) {
	p.stopInput()
	sent := int(p.sent.Load())
	p.await("the outputs are complete", func() error {
		for i, n := range p.count() {
			if i%keys+keys*n < sent {
				return fmt.Errorf("key %d of %s has %d records, of %d for all keys", i%keys, p.outputs[i/keys], n, sent)
			}
		}
		return nil
	})
	if group != "" {
		p.awaitCommits(p.instances[0], group, "in", int32(p.partitions))
	}
	for _, topic := range p.outputs {
		p.wantNumbered(topic, sent)
	}
}

// The copier exits at the end of its input, so it gets a backlog that it does not finish.
func TestMessageCopierIsExact(t *testing.T) {
	java := findJava(t, "kafka-java")
	p := startPipeline(t, 1, 200_000, "out")
	fence := func() { p.connectTransactor("copier").identify() }
	launchCopier := func(int) *program {
		fence() // the copier reads its offset first, and would wait for its own transaction's timeout
		return launch(t, java, "org.apache.kafka.tools.TransactionalMessageCopier", "--broker-list", p.servers,
			"--input-topic", "in", "--input-partition", "0", "--output-topic", "out", "--consumer-group", "g",
			"--transactional-id", "copier", "--transaction-size", "10", "--enable-random-aborts")
	}
	p.run(1, launchCopier)

	zombie := p.instances[0]
	check(t, zombie.cmd.Process.Signal(syscall.SIGSTOP))
	p.instances[0] = launchCopier(0)
	p.awaitProgress("with a successor")
	check(t, zombie.cmd.Process.Signal(syscall.SIGCONT))
	testwait.Until(t, "the fenced copier exits", zombie.hasExited)
	p.awaitProgress("after the predecessor's exit")

	p.instances[0].kill()
	fence()
	copied := len(p.read("out"))
	p.wantNumbered("out", copied)
	p.dial(0).wantCommitted("g", "in", int64(copied), "", nil)
}

// A poll timeout would make an instance restore its state again, and hide an incomplete restore.
func TestStreamsAggregationIsExact(t *testing.T) {
	java, state := findJava(t, "kafka-java"), []string{t.TempDir(), t.TempDir()}
	p := startPipeline(t, 2, 0, "out")
	p.run(2, func(i int) *program {
		return launch(t, java, "testdata/Count.java", writeProperties(t, "bootstrap.servers="+p.servers,
			"state.dir="+state[i], `application.id=app processing.guarantee=exactly_once_v2 num.standby.replicas=1
			max.poll.interval.ms=3600000 session.timeout.ms=6000 heartbeat.interval.ms=500 statestore.cache.max.bytes=0`))
	})
	p.finish("app")
}

func TestLibrdkafkaPipelineIsExact(t *testing.T) {
	python := findTool(t, "kafka-python") + "/bin/python"
	t.Parallel()
	p := startPipeline(t, 4, 0, "out")
	p.run(2, func(i int) *program {
		return launch(t, []string{python, "testdata/transact.py"}, p.servers, fmt.Sprint("copier-", i))
	})
	p.finish("g")
}

// compileJava is findJava with the classes of a source file.
func compileJava(t *testing.T, tool, source string) []string {
	java, classes := findJava(t, tool), t.TempDir()
	path := &java[slices.Index(java, "-cp")+1]
	launch(
		t,
		[]string{"javac", "-J-XX:TieredStopAtLevel=1", "-proc:none", "-cp", *path, "-d", classes, source},
	).finish(t)
	*path += ":" + classes
	return java
}

// The job has one sink for each of Flink's ways to name transactions.
func TestFlinkSinksAreExact(t *testing.T) {
	java, checkpoints := compileJava(t, "kafka-flink", "testdata/CopyOnce.java"), t.TempDir()
	p := startPipeline(t, 2, 0, "INCREMENTING", "POOLING")
	p.run(1, func(int) *program { return launch(t, java, "CopyOnce", p.servers, checkpoints) })
	p.finish("flink")
}

// Flink takes its offsets from the checkpoint, and not from its group. If they had moved, it would
// read the topic again.
func TestFlinkContinuesExactlyAfterAnUndelete(t *testing.T) {
	inv.Covers(t, "INV-B9", "INV-W1")
	java, checkpoints := compileJava(t, "kafka-flink", "testdata/CopyOnce.java"), t.TempDir()
	base := testcluster.New(t, 1)
	base.Brokers[0].Bucket = "dir:" + t.TempDir()
	p := &pipeline{cluster: start(t, base), partitions: 2, outputs: []string{"INCREMENTING", "POOLING"}}
	for _, topic := range append([]string{"in"}, p.outputs...) {
		p.createPartitioned(topic, int32(p.partitions))
	}
	resume := func(when string) {
		p.writeSteadily(p.cluster)
		p.instances = []*program{launch(t, java, "CopyOnce", p.seeds[0], checkpoints)}
		p.awaitProgress(when)
	}
	resume("before the deletion")
	p.instances[0].kill()
	p.stopInput()
	const unread = 100
	end := int(p.sent.Add(unread))
	p.send(spread("in", end-unread, end, p.partitions)...)

	a, _ := p.connectAdmin()
	check(t, a.remove("in"))
	launch(t, []string{testhost.Binary(t), "--server", p.Brokers[0].URL()}, "topic", "undelete", "in").finish(t)
	resume("after the undelete")
	p.finish("flink")
}

// The source is MirrorMaker's, which reads from the same cluster.
func TestConnectSourceIsExact(t *testing.T) {
	java := findJava(t, "kafka-mirror")
	p, rest := startPipeline(t, 2, 0, "source.in"), "http://"+testport.Reserve(t, 1)[0]
	config := writeProperties(t, "bootstrap.servers="+p.servers, "listeners="+rest, `
		group.id=connect exactly.once.source.support=enabled plugin.discovery=service_load
		scheduled.rebalance.max.delay.ms=0 session.timeout.ms=6000 worker.sync.timeout.ms=60000
		config.storage.topic=_configs offset.storage.topic=_offsets status.storage.topic=_status
		offset.storage.partitions=2 status.storage.partitions=1
		key.converter=org.apache.kafka.connect.converters.ByteArrayConverter
		value.converter=org.apache.kafka.connect.converters.ByteArrayConverter`)
	connector := map[string]string{}
	for setting := range strings.FieldsSeq(`connector.class=org.apache.kafka.connect.mirror.MirrorSourceConnector
		topics=in source.cluster.alias=source target.cluster.alias=target exactly.once.support=required
		source.consumer.isolation.level=read_committed
		emit.offset-syncs.enabled=false sync.topic.acls.enabled=false sync.topic.configs.enabled=false
		source.cluster.bootstrap.servers=` + p.servers + " target.cluster.bootstrap.servers=" + p.servers) {
		name, value, _ := strings.Cut(setting, "=")
		connector[name] = value
	}
	body, _ := json.Marshal(connector)
	created := false
	p.run(1, func(int) *program {
		worker := launch(t, java, "org.apache.kafka.connect.cli.ConnectDistributed", config)
		if !created {
			worker.await(t, "the connector is created", func() error {
				return putJSON(t, rest+"/connectors/copy/config", body)
			})
			created = true
		}
		return worker
	})
	p.finish("")
}

// TestTxnEtl counts its records itself. No broker is killed: it fails at a refused connection.
func TestFranzGoPipelinesSurvivePauses(t *testing.T) {
	if testing.Short() {
		t.Skip("runs third-party tests")
	}
	c, seeds := startKillable(t)
	got, k := map[string]verdict{}, c.connect()
	var suite sync.WaitGroup
	defer suite.Wait()
	suite.Go(func() { runFranzTests(t, seeds, []string{"TestTxnEtl"}, got) })
	testwait.Until(t, "the pipelines have started", func() bool {
		groups, err := (&kmsg.ListGroupsRequest{}).RequestWith(t.Context(), k)
		return err == nil && len(groups.Groups) >= 3
	})
	c.pauseLeader()
	c.pauseLeader()
	suite.Wait()
	// Its own producer expects rising offsets, which estimates need not be after a failover.
	for _, balancer := range []string{"range", "cooperative-sticky", "cooperative-sticky/static"} {
		if v := got["TestTxnEtl/"+balancer]; v.action != "pass" {
			t.Errorf("%s: got %q:\n%.4000s", balancer, v.action, v.output)
		}
	}
}
