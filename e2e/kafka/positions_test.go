package kafka

import (
	"bytes"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/cmd/malachi/cli"
	"github.com/malachilog/malachi/e2e/testcluster"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

// run runs the CLI, checks its exit code, and returns its stdout and stderr.
func (c *cluster) run(code int, args ...string) string {
	c.t.Helper()
	var out bytes.Buffer
	root := cli.NewRoot(cli.Deps{Streams: cli.Streams{In: strings.NewReader(""), Out: &out, Err: &out}})
	if got := cli.Run(c.t.Context(), root, append([]string{"--server", c.Brokers[0].URL()}, args...)); got != code {
		c.t.Fatalf("%v exited with %d, want %d: %s", args, got, code, &out)
	}
	return out.String()
}

func (c *cluster) wantOutput(text string, code int, args ...string) {
	c.t.Helper()
	if got := c.run(code, args...); !strings.Contains(got, text) {
		c.t.Fatalf("%v printed %q, want %q", args, got, text)
	}
}

// readPlaces returns the records of "t" as PARTITION@OFFSET=VALUE, and the cursor after them.
func (c *cluster) readPlaces(cfg client.ConsumeConfig) (out []string, cursor string) {
	c.t.Helper()
	cfg.ExitAtEnd = true
	consumer, err := c.native.Consume("t", cfg)
	check(c.t, err)
	for r, err := range consumer.Records(c.t.Context()) {
		check(c.t, err)
		out = append(out, fmt.Sprintf("%d@%d=%s", *r.Partition, r.Offset, r.Value))
	}
	return out, consumer.Cursor()
}

func listPlaces(records []*kgo.Record) (out []string) {
	for _, r := range records {
		out = append(out, fmt.Sprintf("%d@%d=%s", r.Partition, r.Offset, r.Value))
	}
	return out
}

func wantSame(t testing.TB, what string, got, want []string) {
	t.Helper()
	if !slices.Equal(got, want) {
		t.Fatalf("%s:\ngot  %v\nwant %v", what, got, want)
	}
}

// wantKafkaView checks that native reads of "t" agree with a Kafka consumer, from and up to every
// record, and that a skip passes exactly one.
func (c *cluster) wantKafkaView(partitions int32) {
	c.t.Helper()
	var all []string
	for number := range partitions {
		records := c.fetchFrom("t", place{number, c.findOffset("t", number, earliest)})
		want, start := listPlaces(records), client.AtOffset(number, 0)
		all = append(all, want...)
		got, _ := c.readPlaces(client.ConsumeConfig{From: start, Until: client.AtOffset(number, 1<<62)})
		wantSame(c.t, "up to a future offset", got, want)
		c.run(0, "group", "reset", "t", "g", "--to", fmt.Sprint(number, "@", c.findOffset("t", number, earliest)))
		for i, r := range records {
			got, cursor := c.readPlaces(client.ConsumeConfig{From: start, Until: client.AtOffset(number, r.Offset)})
			wantSame(c.t, "before "+want[i], got, want[:i])
			got, _ = c.readPlaces(client.ConsumeConfig{From: client.Cursor(cursor), MaxRecords: 1})
			wantSame(c.t, "from "+cursor, got, want[i:])
			got, _ = c.readPlaces(client.ConsumeConfig{From: start, Filter: client.Filter{Key: r.Key}})
			wantSame(c.t, "with the key of "+want[i], got, listPlaces(slices.DeleteFunc(slices.Clone(records),
				func(o *kgo.Record) bool { return !bytes.Equal(o.Key, r.Key) })))
			c.wantOutput(fmt.Sprintf("skipped the record at %d@%d\n", number, r.Offset),
				0, "group", "reset", "t", "g", "--skip", fmt.Sprint(number))
		}
		c.wantOutput("none to skip", 5, "group", "reset", "t", "g", "--skip", fmt.Sprint(number))
	}
	whole, _ := c.readPlaces(client.ConsumeConfig{})
	for r, err := range c.native.Search(c.t.Context(), "t", client.SearchConfig{}) {
		check(c.t, err)
		whole = append(whole, fmt.Sprintf("%d@%d=%s", *r.Partition, r.Offset, r.Value))
	}
	for _, r := range whole {
		if !slices.Contains(all, r) {
			c.t.Fatalf("%s is not among the records of a Kafka consumer: %v", r, all)
		}
	}
}

func TestOffsetsAgreeWithKafkaAfterAConversionAndAddedPartitions(t *testing.T) {
	t.Parallel()
	c := start(t, testcluster.New(t, 1), "t")
	c.writeNative("t", 0, 6)
	c.repartition("t", 2)
	c.send(spread("t", 6, 12, 2)...)
	c.roll("t")
	c.repartition("t", 3)
	c.send(spread("t", 12, 18, 3)...)
	for _, r := range spread("t", 0, 4, 1) { // some get shadow tombstones
		check(t, c.native.Produce(t.Context(), "t", client.Record{Key: r.Key, Tombstone: true}))
	}
	if native, kafka := len(c.read("t")), len(c.fetchAll("t", 3)); native >= kafka {
		t.Fatalf("there is no shadow tombstone among %d records", kafka)
	}
	c.wantKafkaView(3)
}

func TestOffsetsAgreeWithKafkaAfterCompactionAndARestore(t *testing.T) {
	t.Parallel()
	base, bucket := testcluster.New(t, 1), "dir:"+t.TempDir()
	base.Brokers[0].Bucket = bucket
	c := start(t, base)
	c.run(0, "topic", "create", "t", "--kafka-partitions", "1", "--override", "cleanup.policy=compact")
	for i, key := range "aabcbdda" {
		c.put(0, string(key), fmt.Sprint(i))
	}
	c.run(0, "topic", "compact", "t", "--wait")
	testcluster.Call(t, c.native.Admin().FlushTopic, &v1.FlushTopicRequest{Topic: "t"})
	c.put(0, "lost", "x")
	c.put(0, "lost", "y")
	lost := fmt.Sprint("0@", c.findOffset("t", 0, latest))
	uid := testcluster.Call(t, c.native.Admin().DescribeTopic, &v1.DescribeTopicRequest{Name: "t"}).GetTopic().GetUid()

	restored := start(t, testcluster.New(t, 1))
	testcluster.Call(t, restored.native.Admin().RestoreTopic,
		&v1.RestoreTopicRequest{From: bucket, Cluster: c.native.Cluster(), Uid: uid})
	restored.put(0, "e", "new")
	if all := restored.fetchAll("t", 1); len(all) != 5 || all[4].Offset < 1<<44 {
		t.Fatalf("got %v, want four compacted records, and one after a jump", listPlaces(all))
	}
	restored.wantKafkaView(1)
	restored.wantOutput("was lost", 8, "consume", "t", "--from", lost, "--exit-at-end")
	restored.wantOutput("DATA_LOST", 8, "consume", "t", "--from", lost, "--exit-at-end", "--fail-on-gap")
}

func TestPartitionReadFollowsItsPartitionThroughASplit(t *testing.T) {
	t.Parallel()
	c := start(t, testcluster.New(t, 1))
	c.createPartitioned("t", 1)
	c.put(0, "k", "0")
	consumer, err := c.native.Consume("t", client.ConsumeConfig{From: client.AtOffset(0, 0)})
	check(t, err)
	var got []string
	for r, err := range consumer.Records(t.Context()) {
		check(t, err)
		if got = append(got, string(r.Value)); len(got) == 3 {
			break
		}
		c.repartition("t", int32(len(got)+1)) // while the next page is awaited
		c.put(1, "k", "another partition")
		c.put(0, "k", fmt.Sprint(len(got)))
	}
	wantSame(t, "the values", got, []string{"0", "1", "2"})
}

func TestResetToAnOffsetChangesOnlyItsPartition(t *testing.T) {
	t.Parallel()
	c := start(t, testcluster.New(t, 1))
	c.createPartitioned("t", 2)
	sent := c.send(spread("t", 0, 10, 2)...)
	w := c.dial(0)
	check(t, w.commit("g", "t", place{0, 2}, "note"))
	c.wantOutput("no committed offset in partition 1", 5, "group", "reset", "t", "g", "--skip", "1")
	c.wantOutput("would skip the record at 0@2", 0, "group", "reset", "t", "g", "--skip", "0", "--dry-run")
	c.wantOutput("past the end of its partition, which is 1@5", 2, "group", "reset", "t", "g", "--to", "1@6")
	c.wantOutput(`"lag": "4"`, 0, "group", "reset", "t", "g", "--to", "1@4", "-o", "json")
	w.wantCommitted("g", "t", 2, "note", nil)

	k := c.connect(kgo.ConsumerGroup("g"), kgo.ConsumeTopics("t"), kgo.DisableAutoCommit(),
		kgo.ClientID("app\x1b[31m\nsecond line"))
	ledger{}.add(sent[4], sent[6], sent[8], sent[9]).wantEqual(t, c.poll(k, 4))
	if host := c.awaitMembers(1).GetMembers()[0].GetHost(); !strings.HasPrefix(host, "127.") {
		t.Errorf("the member's host is %q", host)
	}
	c.wantOutput("127.", 0, "group", "describe", "t", "g")
	c.wantOutput("stop them first", 5, "group", "reset", "t", "g", "--skip", "0", "--force")
	w.wantCommitted("g", "t", 2, "note", nil)
}

func TestResetRefusesAnOffsetOfADeletedTopic(t *testing.T) {
	t.Parallel()
	c := start(t, testcluster.New(t, 1))
	for range 2 {
		_, _ = c.native.Admin().DeleteTopic(t.Context(), &v1.DeleteTopicRequest{Name: "t"})
		c.run(0, "topic", "create", "t", "--kafka-partitions", "1")
		c.send(spread("t", 0, 3, 1)...)
	}
	c.wantOutput("0@1 is before the start", 2, "group", "reset", "t", "g", "--to", "0@1")
	c.wantKafkaView(1)
}

func TestDeletionOfAGroupWithoutCommitsIsExplained(t *testing.T) {
	t.Parallel()
	c := start(t, testcluster.New(t, 1))
	c.createPartitioned("t", 1)
	c.put(0, "k", "v")
	c.poll(c.connect(kgo.ConsumerGroup("g"), kgo.ConsumeTopics("t"), kgo.DisableAutoCommit()), 1)
	c.wantOutput("listed until you stop its Kafka consumers", 3, "group", "delete", "t", "g")
}

func TestCreatingAKafkaGroupByAResetNeedsItsGrant(t *testing.T) {
	t.Parallel()
	c := startEnforcing(t)
	c.createPartitioned("t", 1)
	key := c.addUser(&v1.User{Name: "app", Grants: &v1.Grants{Consume: []string{"t/*"}, Group: []string{"own"}}})
	app := testcluster.OpenClient(t, client.Config{
		Servers: []string{c.Brokers[0].URL()}, Credential: client.StaticCredential(key),
	})
	to := client.GroupReset{To: client.AtOffset(0, 0)}
	_, err := app.ResetGroup(t.Context(), "t", "g", to)
	wantText(t, err, "permission_denied")
	_, err = app.ResetGroup(t.Context(), "t", "own", to)
	check(t, err)
}

func TestKeyLimitAppliesToAReadByOffset(t *testing.T) {
	t.Parallel()
	c := startEnforcing(t)
	c.createPartitioned("t", 1)
	for _, key := range []string{"bob", "ann", "bob"} {
		check(t, c.native.Produce(t.Context(), "t", client.Record{Key: []byte(key), Value: []byte(key)}))
	}
	signIn := func(credential string) *client.Client {
		return testcluster.OpenClient(t, client.Config{
			Servers: []string{c.Brokers[0].URL()}, Credential: client.StaticCredential(credential),
		})
	}
	app := signIn(c.addUser(&v1.User{Name: "app", Grants: &v1.Grants{Read: []string{"t"}}}))
	limited := signIn(testcluster.Call(t, app.Access().CreateToken, &v1.CreateTokenRequest{
		ReadKeys: &v1.ReadKeys{Topics: []string{"t"}, Keys: &v1.ReadKeys_Key{Key: text("ann")}},
	}).GetToken())
	read := func(key string) (out []string) {
		for r, err := range limited.History(t.Context(), "t", []byte(key), client.HistoryConfig{From: client.AtOffset(0, 0)}) {
			out = append(out, fmt.Sprintf("%d=%s %t", r.Offset, r.Value, errors.Is(err, client.ErrPermissionDenied)))
		}
		return out
	}
	wantSame(t, "its own key", read("ann"), []string{"1=ann false"})
	wantSame(t, "another key", read("bob"), []string{"0= true"})
}
