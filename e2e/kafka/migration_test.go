package kafka

import (
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/malachilog/malachi/e2e/inv"
)

// reader is a consumer group that remembers what it has processed, in any cluster.
type reader struct {
	group string
	seen  map[place]int
}

// process joins the group, processes and commits n records of a topic, and leaves.
func (r *reader) process(c *cluster, topic string, n int) {
	c.t.Helper()
	k := c.connect(kgo.ConsumerGroup(r.group), kgo.ConsumeTopics(topic), kgo.DisableAutoCommit())
	defer k.Close()
	records := c.poll(k, n)[:n]
	check(c.t, k.CommitRecords(c.t.Context(), records...))
	if r.seen == nil {
		r.seen = map[place]int{}
	}
	for _, record := range records {
		at := place{record.Partition, record.Offset}
		if r.seen[at]++; r.seen[at] > 1 {
			c.t.Fatalf("the group %s has repeated %+v", r.group, at)
		}
	}
}

// finish processes the rest of a topic, and checks that the group has then seen all of it.
func (r *reader) finish(c *cluster, topic string, partitions int32) {
	c.t.Helper()
	all := c.readRecords(topic, partitions)
	r.process(c, topic, len(all)-len(r.seen))
	if !maps.EqualFunc(r.seen, all, func(int, string) bool { return true }) {
		c.t.Fatalf("the group %s has skipped records", r.group)
	}
}

// The test moves Streams and Flink applications under load.
func TestApplicationsMoveFromKafkaWithTheirOffsets(t *testing.T) {
	inv.Covers(t, "INV-B6")
	streams, flink := findJava(t, "kafka-java"), compileJava(t, "kafka-flink", "testdata/CopyOnce.java")
	source, properties := startMirrorSource(t)
	p := &pipeline{cluster: startMirrorTarget(t), partitions: 2, outputs: []string{"out", "INCREMENTING", "POOLING"}}
	a, _ := source.connectAdmin()
	for _, topic := range append([]string{"in"}, p.outputs...) {
		check(t, a.create(topic, 2))
	}
	savepoints, stopFile := t.TempDir(), filepath.Join(t.TempDir(), "stop")
	launchApplications := func(c *cluster) {
		servers := strings.Join(c.seeds, ",")
		config := writeProperties(t, "bootstrap.servers="+servers, "state.dir="+t.TempDir(),
			`application.id=app processing.guarantee=exactly_once_v2 statestore.cache.max.bytes=0
			session.timeout.ms=6000 heartbeat.interval.ms=500`)
		p.instances = []*program{
			launch(t, streams, "testdata/Count.java", config),
			launch(t, flink, "CopyOnce", servers, savepoints, stopFile),
		}
	}
	p.writeSteadily(source)
	launchApplications(source)
	running, lagging := &reader{group: "running"}, &reader{group: "lagging"}
	lagging.process(source, "in", 10)

	p.wantOutput("INCREMENTING", 0, "mirror", "run", "--from", properties, "--topics", "*", "--plan")
	copier := p.launchCopier(properties)
	copier.await(t, "all topics have mirrors", func() error {
		for _, topic := range append([]string{"in"}, p.outputs...) {
			if p.findMirror(topic) == nil {
				return fmt.Errorf("%s has none", topic)
			}
		}
		return nil
	})
	p.awaitProgress("in the mirrors")
	p.cluster.run(0, "mirror", "status", "--from", properties, "--compare")

	// The job stops under load, so that its savepoint has transactions of the source.
	check(t, os.WriteFile(stopFile, nil, 0o600))
	p.instances[1].finish(t)
	check(t, os.Remove(stopFile))
	p.stopInput()
	p.instances[0].kill() // which can leave a transaction open
	running.process(source, "in", int(p.sent.Load()))
	p.cluster.run(0, "mirror", "promote", "--all", "--from", properties, "--yes")

	p.writeSteadily(p.cluster)
	launchApplications(p.cluster)
	p.awaitProgress("after the promotion")
	copier.kill()
	p.finish("app")
	running.finish(p.cluster, "in", 2)
	lagging.finish(p.cluster, "in", 2)
}
