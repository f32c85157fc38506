package kafka

import (
	"encoding/json"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"testing"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/e2e/testcluster"
)

// Each client gets a broker, the name of a topic and group, and a first number. It produces 100
// numbers, prints the next 100 records of its group, and commits.
func TestClientsResumeInAGroup(t *testing.T) {
	python := findTool(t, "kafka-python") + "/bin/python"
	clients := map[string][]string{
		"kcat":            {"testdata/kcat.sh"},
		"confluent-kafka": {python, "testdata/client.py", "confluent-kafka"},
		"kafka-python":    {python, "testdata/client.py", "kafka-python"},
		"kafkajs": {
			"env",
			"NODE_PATH=" + findTool(t, "kafkajs") + "/node_modules",
			"node",
			"testdata/client.cjs",
		},
		"sarama": {findTool(t, "sarama")},
		"java":   append(findJava(t, "kafka-java"), "testdata/Client.java"),
	}
	c := start(t, testcluster.New(t, 3))
	for name, command := range clients {
		c.createPartitioned(name, 3)
		for first := 100; first <= 200; first += 100 {
			t.Run(fmt.Sprint(name, "/", first), func(t *testing.T) {
				got := strings.Fields(launch(t, command, c.seeds[0], name, strconv.Itoa(first)).finish(t))
				var want []string
				for i := range 100 {
					want = append(want, strconv.Itoa(first+i))
				}
				if slices.Sort(got); !slices.Equal(got, want) {
					t.Errorf("it consumed %v", got)
				}
			})
			c.roll(name) // the group resumes before unused offsets
		}
	}
}

func TestKafkaCommandLineTools(t *testing.T) {
	java := findJava(t, "kafka-java")
	c := start(t, testcluster.New(t, 1))
	steps := [][2]string{
		{"TopicCommand --create --topic t --partitions 2 --config retention.ms=9000", "Created topic t"},
		{"TopicCommand --alter --topic t --partitions 3", ""},
		{
			"ConfigCommand --alter --topic t --add-config cleanup.policy=compact --delete-config retention.ms",
			"Completed",
		},
		{"TopicCommand --describe", "PartitionCount: 3\tReplicationFactor: 1\tConfigs: cleanup.policy=compact\n"},
		{
			"consumer.group.ConsumerGroupCommand --group g --topic t --reset-offsets --to-earliest --execute",
			"NEW-OFFSET",
		},
		{"consumer.group.ConsumerGroupCommand --all-groups --describe", "LAG"},
		{"TopicCommand --delete --topic t", ""},
	}
	args := []string{"testdata/Tools.java"}
	for _, step := range steps {
		args = append(args, "org.apache.kafka.tools."+step[0]+" --bootstrap-server "+c.seeds[0])
	}
	rest := launch(t, java, args...).finish(t)
	for _, step := range steps {
		out, after, finished := strings.Cut(rest, "\f")
		if rest = after; !finished || !strings.Contains(out, step[1]) || strings.Contains(out, "Error") {
			t.Errorf("%s printed %s", step[0], out)
		}
	}
}

// parseEvents returns the records in the events of one name.
func parseEvents(p *program, name string) ledger {
	out := ledger{}
	for line := range strings.Lines(p.out.String()) {
		var e struct {
			Name, Value string
			Partition   int32
			Offset      int64
		}
		if strings.Contains(line, name) && json.Unmarshal([]byte(line), &e) == nil && e.Name == name {
			out[place{e.Partition, e.Offset}] = e.Value
		}
	}
	return out
}

func TestVerifiableClientsSurviveKills(t *testing.T) {
	inv.Covers(t, "INV-W1", "INV-W2")
	java := findJava(t, "kafka-java")
	c, servers := startKillable(t)
	c.createPartitioned("t", 6)
	producer := launch(
		t,
		java,
		"org.apache.kafka.tools.VerifiableProducer",
		"--bootstrap-server",
		servers,
		"--topic",
		"t",
		"--throughput",
		"50",
		"--repeating-keys",
		"50",
		"--command-config",
		writeProperties(t, "retries=1000000 enable.idempotence=true"),
	)
	consumer := launch(
		t,
		java,
		"org.apache.kafka.tools.VerifiableConsumer",
		"--bootstrap-server",
		servers,
		"--topic",
		"t",
		"--group-id",
		"g",
		"--verbose",
	)
	awaitEvents := func(p *program, name string, n int) {
		p.await(t, "more events are "+name, func() error {
			if got := len(parseEvents(p, name)); got < n {
				return fmt.Errorf("%d of %d", got, n)
			}
			return nil
		})
	}
	const acked, consumed = "producer_send_success", "record_data"
	c.killEach(func() {
		n := len(parseEvents(producer, acked)) + 300
		awaitEvents(producer, acked, n)
		awaitEvents(consumer, consumed, n)
	})
	check(t, producer.cmd.Process.Signal(syscall.SIGTERM))
	<-producer.exited
	stored := c.fetchAll("t", 6)
	parseEvents(producer, acked).wantEqual(t, stored)
	awaitEvents(consumer, consumed, len(stored))
	parseEvents(consumer, consumed).wantEqual(t, stored)
	if failed := strings.Count(producer.out.String(), "producer_send_error"); failed > 1 { // one can race the shutdown
		t.Errorf("%d records failed", failed)
	}
}
