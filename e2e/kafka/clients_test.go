package kafka

import (
	"encoding/json"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"testing"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/e2e/testcluster"
)

// listGroupClients returns programs that get a broker, the name of a topic and group, and a first
// number. Each produces 100 numbers, prints the next 100 records of its group, and commits.
func listGroupClients(t *testing.T) map[string][]string {
	python := findTool(t, "kafka-python") + "/bin/python"
	return map[string][]string{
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
}

func TestClientsResumeInAGroup(t *testing.T) {
	clients := listGroupClients(t)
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
				slices.Sort(got)
				if !slices.Equal(got, want) {
					t.Errorf("it consumed %v", got)
				}
			})
			c.roll(name) // the group resumes before unused offsets
		}
	}
}

func TestClientsExplainUnsupportedSettings(t *testing.T) {
	clients := map[string][]string{
		"java":            append(findJava(t, "kafka-java"), "testdata/Refused.java"),
		"confluent-kafka": {findTool(t, "kafka-python") + "/bin/python", "testdata/refused.py"},
	}
	c := start(t, testcluster.New(t, 3))
	c.createPartitioned("t", 1)
	for name, command := range clients {
		t.Run(name, func(t *testing.T) {
			out := launch(t, command, c.seeds[0]).finish(t)
			for _, want := range []string{"assignor", "transaction timeout is larger than the maximum"} {
				if !strings.Contains(strings.ToLower(out), want) {
					t.Errorf("its errors do not contain %q", want)
				}
			}
		})
	}
}

// Each client gets a broker, a zone, a number of records, and offsets. It prints that many records
// from the start of the topic, and again after it has moved all partitions to each offset.
func TestConsumersReadInTheirZone(t *testing.T) {
	clients := map[string][]string{
		"java":            append(findJava(t, "kafka-java"), "testdata/Rack.java"),
		"confluent-kafka": {findTool(t, "kafka-python") + "/bin/python", "testdata/rack.py"},
	}
	base := testcluster.New(t, 3)
	for _, b := range base.Brokers {
		b.Attributes = map[string]string{"zone": fmt.Sprint("zone", b.Number)}
	}
	c := start(t, base)
	const partitions, count = 6, 300
	c.createPartitioned("t", partitions)
	c.send(spread("t", 0, count, partitions)...)
	c.roll("t")
	a, _ := c.connectAdmin()
	for p := range int32(partitions) {
		end := c.findOffset("t", p, latest)
		a.wantTrim("t", p, end, end, nil)
	}
	// Without compression, a fetch has at least the bytes of its values.
	k := c.connect(kgo.RecordPartitioner(kgo.ManualPartitioner()), kgo.ProducerBatchCompression(kgo.NoCompression()))
	records := spread("t", count, 2*count, partitions)
	check(t, k.ProduceSync(t.Context(), records...).FirstErr())
	var want []string
	for _, r := range records {
		want = append(want, string(r.Value))
	}
	outOfRange := []string{"0", strconv.Itoa(1 << 50)}
	for name, command := range clients {
		t.Run(name, func(t *testing.T) {
			out := launch(t, append(command, c.seeds[1], "zone1", strconv.Itoa(count)), outOfRange...).finish(t)
			passes := slices.Collect(slices.Chunk(strings.Fields(out), count))
			for i, got := range passes {
				slices.Sort(got)
				if !slices.Equal(got, want) {
					t.Errorf("pass %d has other records", i)
				}
			}
			if len(passes) != 1+len(outOfRange) {
				t.Errorf("it made %d passes", len(passes))
			}
		})
	}
	// The broker in the zone has served all of them.
	least := len(clients) * (1 + len(outOfRange)) * count * len(want[0])
	got := c.readMetric(`network_bytes_total{from_zone="zone1",purpose="fetch",to_zone="zone1"}`)
	if got < float64(least) {
		t.Errorf("%v bytes were fetched within the zone, want at least %d", got, least)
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
