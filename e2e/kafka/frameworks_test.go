package kafka

import (
	"bytes"
	"encoding/json"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"os/exec"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/malachilog/malachi/internal/testutil/testhost"
	"github.com/malachilog/malachi/internal/testutil/testport"
)

// awaitValue waits until a program has given a key this value.
func (c *cluster) awaitValue(p *program, topic, key, want string) {
	c.t.Helper()
	p.await(c.t, fmt.Sprintf("key %s has %.100s", key, want), func() error {
		got, _, err := c.native.Get(c.t.Context(), topic, []byte(key))
		if err == nil && string(got.Value) != want {
			err = fmt.Errorf("it has %.100q", got.Value)
		}
		return err
	})
}

// awaitCommits waits until a program has moved a group past the last record of each partition.
func (c *cluster) awaitCommits(p *program, group, topic string, partitions int32) {
	c.t.Helper()
	k, next := c.connect(), map[int32]int64{}
	for _, r := range c.fetchAll(topic, partitions) {
		next[r.Partition] = r.Offset + 1
	}
	p.await(c.t, "the group's offsets are committed", func() error {
		res, err := (&kmsg.OffsetFetchRequest{Group: group}).RequestWith(c.t.Context(), k)
		if err != nil {
			return err
		}
		behind := func(p kmsg.OffsetFetchResponseTopicPartition) bool { return p.Offset != next[p.Partition] }
		if len(res.Topics) == 0 || len(res.Topics[0].Partitions) < int(partitions) ||
			slices.ContainsFunc(res.Topics[0].Partitions, behind) {
			return fmt.Errorf("they are %v, want %v", res.Topics, next)
		}
		return nil
	})
}

func TestStreamsSurvivesKills(t *testing.T) {
	java := findJava(t, "kafka-java")
	c, servers := startKillable(t)
	c.createPartitioned("numbers", 3)
	c.createPartitioned("counts", 1)
	launchApp := func() *program {
		return launch(t, java, "testdata/CountDistinct.java", writeProperties(t, "bootstrap.servers="+servers,
			"state.dir="+t.TempDir(), "application.id=app group.instance.id=only commit.interval.ms=200",
			"repartition.purge.interval.ms=1000"))
	}
	app, sent := launchApp(), 0
	progress := func() {
		c.send(spread("numbers", sent, sent+100, 3)...)
		sent += 100
		for digit := range 10 {
			c.awaitValue(app, "counts", strconv.Itoa(digit), strconv.Itoa(sent/10))
		}
	}
	c.killEach(progress)
	c.roll("app-digits-repartition")
	app.kill()
	app = launchApp() // it has no local state, and restores it from the changelog
	app.await(t, "the repartition topic is purged", func() error {
		progress()
		if c.findOffset("app-digits-repartition", 0, earliest) == 0 {
			return os.ErrExist
		}
		return nil
	})
}

func TestFlinkSurvivesKills(t *testing.T) {
	java := findJava(t, "kafka-flink")
	c, servers := startKillable(t)
	c.createPartitioned("in", 6)
	c.createPartitioned("out", 3)
	job, sent := launch(t, java, "testdata/Copy.java", servers), 0
	send := func() {
		c.send(spread("in", sent, sent+100, 6)...)
		sent += 100
	}
	awaitCopies := func() {
		job.await(t, "all records are copied", func() error {
			copied := map[string]bool{}
			for _, r := range c.read("out") {
				copied[string(r.Value)] = true
			}
			for i := range sent {
				if !copied[string(numbered("in", i).Value)] {
					return fmt.Errorf("record %d of %d is missing", i, sent)
				}
			}
			return nil
		})
	}
	c.killEach(func() {
		send()
		awaitCopies()
		send() // the next kill or restart can interrupt these
	})
	awaitCopies()
	c.awaitCommits(job, "flink", "in", 6) // at a checkpoint
}

// startPostgres returns the port of a new server, and a function that runs SQL on it.
func startPostgres(t *testing.T, bin string) (port string, execute func(sql string)) {
	user := []string{"env"}
	if os.Getuid() == 0 { // the server refuses to run as root
		user = []string{"setpriv", "--reuid=postgres", "--regid=postgres", "--clear-groups"}
	}
	dir := strings.TrimSpace(launch(t, user, "mktemp", "-d", "/tmp/postgres.XXXXXX").finish(t))
	t.Cleanup(func() { os.RemoveAll(dir) })
	launch(t, user, bin+"/initdb", "-D", dir, "-U", "postgres", "-E", "UTF8", "--no-sync").finish(t)
	host, port, _ := net.SplitHostPort(testport.Reserve(t, 1)[0])
	server := launch(t, user, bin+"/postgres", "-D", dir, "-h", host, "-p", port, "-k", "", "-F",
		"-c", "wal_level=logical", "-c", "dynamic_shared_memory_type=mmap")
	address := []string{"-h", host, "-p", port, "-U", "postgres"}
	server.await(t, "PostgreSQL is ready", func() error {
		return exec.CommandContext(t.Context(), bin+"/pg_isready", address...).Run()
	})
	return port, func(sql string) { launch(t, append([]string{bin + "/psql"}, address...), "-c", sql).finish(t) }
}

func TestDebeziumOnConnectSurvivesKills(t *testing.T) {
	java, postgres := findJava(t, "kafka-java"), findInstalled(t, "/usr/lib/postgresql/*/bin", "install postgresql")
	c, servers := startKillable(t)
	port, execute := startPostgres(t, postgres)
	execute("create table accounts (id int primary key, balance int); insert into accounts values (1, 0), (2, 0)")
	rest := "http://" + testport.Reserve(t, 1)[0]
	config := writeProperties(t, "bootstrap.servers="+servers, "listeners="+rest, `
		group.id=connect plugin.discovery=service_load scheduled.rebalance.max.delay.ms=0 offset.flush.interval.ms=500
		config.storage.topic=_configs offset.storage.topic=_offsets status.storage.topic=_status
		key.converter=org.apache.kafka.connect.json.JsonConverter key.converter.schemas.enable=false
		value.converter=org.apache.kafka.connect.json.JsonConverter value.converter.schemas.enable=false`)
	worker := launch(t, java, "org.apache.kafka.connect.cli.ConnectDistributed", config)
	connector, _ := json.Marshal(map[string]string{
		"connector.class":                   "io.debezium.connector.postgresql.PostgresConnector",
		"plugin.name":                       "pgoutput",
		"database.hostname":                 "127.0.0.1",
		"database.port":                     port,
		"database.user":                     "postgres",
		"database.dbname":                   "postgres",
		"transforms":                        "row",
		"transforms.row.type":               "io.debezium.transforms.ExtractNewRecordState",
		"topic.prefix":                      "db",
		"topic.creation.default.partitions": "2",
		"topic.creation.default.replication.factor": "-1",
		"topic.creation.default.cleanup.policy":     "compact",
		"topic.creation.default.max.message.bytes":  "6000000",
		"producer.override.max.request.size":        "6000000",
	})
	worker.await(t, "the connector is created", func() error {
		return putJSON(t, rest+"/connectors/db/config", connector)
	})
	const topic, untouched = "db.public.accounts", `{"id":2,"balance":0}`
	c.awaitValue(worker, topic, `{"id":2}`, untouched)
	balance := 0
	progress := func() {
		balance++
		execute("update accounts set balance = balance + 1 where id = 1")
		c.awaitValue(worker, topic, `{"id":1}`, fmt.Sprintf(`{"id":1,"balance":%d}`, balance))
	}
	c.killEach(progress)
	worker.kill()
	worker = launch(t, java, "org.apache.kafka.connect.cli.ConnectDistributed", config)
	progress()

	cli := []string{testhost.Binary(t), "--server", c.Brokers[0].URL()}
	if got := launch(t, cli, "get", topic, `{"id":1}`).finish(t); !strings.Contains(got, `"balance":5`) {
		t.Errorf("malachi get printed %s", got)
	}
	if got := launch(t, cli, "consume", topic, "--exit-at-end").finish(t); strings.Count(got, untouched) != 1 {
		t.Errorf("the new worker has lost its offsets, and repeated the snapshot: %s", got)
	}
	a, _ := c.connectAdmin()
	a.wantConfigs(topic, "cleanup.policy=compact max.message.bytes=6000000")

	execute("create table documents (id int primary key, body text); " +
		"insert into documents values (1, repeat('0123456789', 500000))")
	c.awaitValue(
		worker,
		"db.public.documents",
		`{"id":1}`,
		`{"id":1,"body":"`+strings.Repeat("0123456789", 500_000)+`"}`,
	)
}

func putJSON(t *testing.T, url string, body []byte) error {
	req, err := http.NewRequestWithContext(t.Context(), http.MethodPut, url, bytes.NewReader(body))
	check(t, err)
	req.Header.Set("Content-Type", "application/json")
	res, err := http.DefaultClient.Do(req)
	if err != nil {
		return err
	}
	defer res.Body.Close()
	if text, _ := io.ReadAll(res.Body); res.StatusCode >= http.StatusMultipleChoices {
		return fmt.Errorf("%s: %s", res.Status, text)
	}
	return nil
}

// launchMirrorMaker copies the topic "orders" with the configuration of the migration guide.
func (c *cluster) launchMirrorMaker(java []string, source *cluster) *program {
	guide, err := os.ReadFile("../../docs/kafka/migration.md")
	check(c.t, err)
	_, config, _ := strings.Cut(string(guide), "```properties")
	config, _, _ = strings.Cut(config, "```")
	servers := strings.Join(c.seeds, ",")
	config = strings.NewReplacer("kafka1:9092", source.seeds[0], "broker1:9092", servers).Replace(config)
	if !strings.Contains(config, source.seeds[0]) || !strings.Contains(config, servers) {
		c.t.Fatal("the guide has other addresses")
	}
	return launch(c.t, java, "org.apache.kafka.connect.mirror.MirrorMaker",
		writeProperties(c.t, config, "plugin.discovery=service_load",
			"malachi.offset.storage.partitions=1 malachi.status.storage.partitions=1"), "--clusters", "malachi")
}

func TestMirrorMakerMigratesTopicsAndGroups(t *testing.T) {
	java := findJava(t, "kafka-mirror")
	c, _ := startKillable(t)
	source := apacheKafka{}.start(t)
	a, _ := source.connectAdmin()
	check(t, a.create("orders", 3, "retention.ms=86400000", "segment.bytes=10000000"))
	mirror := c.launchMirrorMaker(java, source)
	group := []kgo.Opt{kgo.ConsumerGroup("billing"), kgo.ConsumeTopics("orders")}
	consumer, sent := source.connect(group...), 0
	c.killEach(func() {
		records := source.send(spread("orders", sent, sent+100, 3)...)
		sent += len(source.poll(consumer, len(records)))
		check(t, consumer.CommitUncommittedOffsets(t.Context()))
		for _, r := range records[len(records)-keys:] {
			c.awaitValue(mirror, "orders", string(r.Key), string(r.Value))
		}
	})
	c.wantNumbered("orders", sent)
	a, _ = c.connectAdmin()
	a.wantConfigs("orders", "retention.ms=86400000 segment.bytes=10000000")

	consumer.Close()
	c.awaitCommits(mirror, "billing", "orders", 3)
	mirror.kill()
	ledger{}.add(c.send(spread("orders", sent, sent+100, 3)...)...).wantEqual(t, c.poll(c.connect(group...), 100))
}
