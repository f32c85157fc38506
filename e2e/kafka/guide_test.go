package kafka

import (
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/e2e/testcluster"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/internal/testutil/testguide"
	"github.com/malachilog/malachi/internal/testutil/testhost"
	"github.com/malachilog/malachi/internal/testutil/testport"
	"github.com/malachilog/malachi/internal/testutil/testwait"
)

// guide runs the code blocks of the migration guide in one directory. It replaces only addresses.
type guide struct {
	t      *testing.T
	dir    string
	blocks testguide.Blocks // that are left
	// prelude has what earlier blocks have exported.
	prelude string
}

func openGuide(t *testing.T, source, target *cluster) *guide {
	page, err := os.ReadFile("../../docs/kafka/migration.md")
	check(t, err)
	text := strings.NewReplacer("kafka1:9092", source.seeds[0], "broker1:9092", target.seeds[0]).Replace(string(page))
	g := &guide{t: t, dir: t.TempDir(), blocks: testguide.Parse(text)}
	g.prelude = fmt.Sprintf("cd %q\nexport PATH=$PWD:$PATH MALACHI_KEY_FILE=admin.key MALACHI_SERVER=%s\n",
		g.dir, target.Brokers[0].URL())
	check(t, os.Symlink(testhost.Binary(t), filepath.Join(g.dir, "malachi")))
	g.addTool("kafka-topics.sh", "kafka-java", "org.apache.kafka.tools.TopicCommand")
	g.addTool("kafka-console-producer.sh", "kafka-java", "org.apache.kafka.tools.ConsoleProducer")
	g.addTool("connect-mirror-maker.sh", "kafka-mirror", "org.apache.kafka.connect.mirror.MirrorMaker")
	return g
}

func (g *guide) save(name, text string) {
	check(g.t, os.WriteFile(filepath.Join(g.dir, name), []byte(text), 0o700))
}

func (g *guide) addTool(script, tool, class string) {
	here, err := os.Getwd()
	check(g.t, err)
	words := strings.Join(findJava(g.t, tool), "' '")
	words = strings.NewReplacer("'../", "'"+here+"/../", "=testdata", "="+here+"/testdata").Replace(words)
	g.save(script, fmt.Sprintf("#!/bin/sh\nexec '%s' %s \"$@\"\n", words, class))
}

// take returns the next block, which must contain a text.
func (g *guide) take(text string) string {
	g.t.Helper()
	block := g.blocks[0].Code
	check(g.t, wantSubstring(block, text))
	g.blocks = g.blocks[1:]
	return block
}

func (g *guide) launch(block string) *program {
	p := launch(g.t, testguide.Shell{Prelude: g.prelude}.Command(g.t.Context(), block).Args)
	g.prelude += regexp.MustCompile(`export .*\n`).FindString(block)
	return p
}

// start runs a block whose last line replaces the shell, so that it can be killed.
func (g *guide) start(block string) *program {
	last := strings.LastIndex(strings.TrimRight(block, " \n"), "\n") + 1
	return g.launch(block[:last] + "exec " + block[last:])
}

// run requires a block's exit code, and parts of its output.
func (g *guide) run(block string, code int, parts ...string) {
	g.t.Helper()
	p := g.launch(block)
	testwait.Until(g.t, "the block has ended", p.hasExited)
	if got := p.cmd.ProcessState.ExitCode(); got != code {
		g.t.Fatalf("%s exits with %d, want %d", block, got, code)
	}
	for _, part := range parts {
		check(g.t, wantSubstring(p.out.String()+p.log.String(), part))
	}
}

// requireRefusedPlan checks that a copier without the policy's grant does not fail unnoticed.
func (g *guide) requireRefusedPlan(c *cluster) {
	all, address := []string{"*"}, testport.Reserve(g.t, 1)[0]
	g.save("weak.key", c.addUser(&v1.User{Name: "weak", Grants: &v1.Grants{Read: all, Write: all, Manage: all}}))
	const run = "malachi --key-file weak.key mirror run --from kafka.properties --topics customers"
	g.run(run+" --dry-run", 0, "topic customers: it is not copied", "policy")
	copier := g.start(run + " --metrics " + address)
	defer copier.kill()
	copier.await(g.t, "the alert's metric counts the topic", func() error {
		res, err := http.Get("http://" + address + "/metrics")
		if err != nil {
			return err
		}
		defer res.Body.Close()
		text, _ := io.ReadAll(res.Body)
		return wantSubstring(string(text), "\nmalachi_copier_skipped_topics 1\n")
	})
}

// The source has ACLs, and the target has access control and a default retention.
func TestMigrationGuide(t *testing.T) {
	inv.Covers(t, "INV-B30", "INV-B31", "INV-B32", "INV-B34")
	findInstalled(t, "/usr/bin/jq", "install jq")
	source, properties := startMirrorSource(t)
	base := testcluster.New(t, 1)
	key, hash := newKey("admin")
	base.ClientConfig.Credential = client.StaticCredential(key)
	base.Brokers[0].AdminKeys, base.Brokers[0].Bucket = []access.KeyHash{hash}, "dir:"+t.TempDir()
	c := start(t, base)
	g := openGuide(t, source, c)
	g.save("admin.key", key)
	g.run(fmt.Sprintf("cp %q .; malachi policy update default --retention-max-age 1d --yes", properties), 0)

	a, _ := source.connectAdmin()
	check(t, a.create("orders", 2, "retention.bytes=1000000000"))
	check(t, a.create("payments", 1, "message.timestamp.type=LogAppendTime"))
	check(t, a.create("customers", 1, "cleanup.policy=compact"))
	source.send(slices.Concat(spread("orders", 0, 100, 2), spread("customers", 0, 5, 1))...)
	source.send(spread("payments", 0, 10, 1)...)
	group := []kgo.Opt{kgo.ConsumerGroup("billing"), kgo.ConsumeTopics("orders"), kgo.DisableAutoCommit()}
	billing := source.connect(group...)
	backlog := source.poll(billing, 100)
	check(t, billing.CommitRecords(t.Context(), backlog[0]))
	g.requireRefusedPlan(c)

	g.run(g.take("user create"), 0)
	copier := g.start(g.take("mirror run"))
	for topic, partitions := range map[string]int32{"orders": 2, "payments": 1, "customers": 1} {
		c.awaitCopy(copier, topic, source.inspect().listOffsets(topic, partitions, latest))
	}
	g.run(g.take("--compare"), 0, "100 equal", "retention.bytes=1000000000")
	g.run(g.take("--dry-run"), 8, "group billing still runs", "1 obstacle")
	g.run(g.take("promote"), 0, "group billing still runs")
	copier.kill()

	own := spread("orders", 100, 150, 2)
	producer := c.connect(withKey(key), kgo.RecordPartitioner(kgo.ManualPartitioner()))
	check(t, producer.ProduceSync(t.Context(), own...).FirstErr())
	check(t, billing.CommitRecords(t.Context(), backlog...))
	billing.Close()
	source.send(spread("payments", 10, 15, 1)...)
	latecomers, lastCheck := g.take("move-group"), g.take("--dry-run")
	g.run(lastCheck, 8, "move-group billing", "append-late payments", "2 obstacles")
	g.run(latecomers, 0)
	g.run(lastCheck, 0, "No obstacle was found")
	ledger{}.add(own...).wantEqual(t, c.poll(c.connect(append(group, withKey(key))...), len(own)))
	c.wantNumbered("payments", 15)
	theirs := source.poll(source.connect(kgo.ConsumeTopics("payments")), 1)[0]
	ours := c.poll(c.connect(withKey(key), kgo.ConsumeTopics("payments")), 1)[0]
	if !ours.Timestamp.Equal(theirs.Timestamp) || ours.Attrs.TimestampType() != theirs.Attrs.TimestampType() {
		t.Errorf("the copy of %+v is %+v", theirs, ours)
	}

	g.take("kafka->malachi") // TestMirrorMakerMigratesTopicsAndGroups has these two
	g.take("--clusters malachi")
	g.rollBack(source, key, append(backlog, own...))
}

// rollBack requires that the source's topic "orders" then has exactly the wanted records.
func (g *guide) rollBack(source *cluster, key string, want []*kgo.Record) {
	g.save("back.properties", g.take("malachi->kafka")+fmt.Sprintf(`plugin.discovery=service_load
		malachi.security.protocol=SASL_PLAINTEXT
		malachi.sasl.mechanism=PLAIN
		malachi.sasl.jaas.config=org.apache.kafka.common.security.plain.PlainLoginModule required \
			username="admin" password=%q;`, key))
	inspector := source.inspect()
	g.start(g.take("back.properties")).await(g.t, "Kafka has the new records", func() error {
		if ends := inspector.listOffsets("orders", 2, latest); int(ends[0]+ends[1]) < len(want) {
			return fmt.Errorf("it ends at %v", ends)
		}
		return nil
	})
	ledger{}.add(want...).wantEqual(g.t, source.poll(source.connect(kgo.ConsumeTopics("orders")), len(want)))
	if len(g.blocks) > 0 {
		g.t.Errorf("these blocks have not run: %q", g.blocks)
	}
}
