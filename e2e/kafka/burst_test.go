package kafka

import (
	"context"
	"crypto/rand"
	"flag"
	"fmt"
	"math"
	"net/http"
	"os"
	"regexp"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"connectrpc.com/connect/v2"
	"connectrpc.com/connect/v2/connecthttp"
	"github.com/twmb/franz-go/pkg/kgo"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/e2e/testcluster"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/internal/testutil/testhost"
	"github.com/malachilog/malachi/internal/testutil/testwait"
	"github.com/malachilog/malachi/tiering/objectstore/objecttest"
)

var (
	burstMegabytes   = flag.Int("burst-mb", 300, "megabytes that each client sends in the burst test")
	burstSubscribers = flag.Int("burst-subscribers", 150, "slow subscribers in the burst test")
)

const burstPartitions, burstRecordBytes = 48, 10_000

// Each program gets a broker, a topic, a key, and the number and size of its records. Their keys
// are the numbers from 0. It sets nothing but its credential, and fails if a record does.
func TestBurstsOfDefaultClientsDisturbNobody(t *testing.T) {
	inv.Covers(t, "INV-L3")
	programs := map[string][]string{
		"java":       append(findJava(t, "kafka-java"), "testdata/Burst.java"),
		"librdkafka": {findTool(t, "kafka-python") + "/bin/python", "testdata/burst.py"},
		"sarama":     {findTool(t, "sarama"), "burst"},
		"kafkajs":    {"env", "NODE_PATH=" + findTool(t, "kafkajs") + "/node_modules", "node", "testdata/burst.cjs"},
		"franz-go":   nil, // it runs in this process
	}
	c, keyOf := startWithMinIO(t), map[string]string{}
	for name := range programs {
		keyOf[name] = c.addTenant(name, burstPartitions)
	}
	c.createPartitioned("careless.invalid", 3)
	careless := launch(t, programs["librdkafka"],
		c.seeds[0], "careless", c.addTenant("careless", 3), strconv.Itoa(math.MaxInt32), "100", "careless.invalid")
	testwait.Until(t, "the careless producer runs", func() bool { return len(c.read("careless")) > 0 })

	ctx, stop := context.WithCancel(t.Context())
	others := &bystanders{cluster: c}
	defer others.running.Wait()
	defer stop()
	others.watchMemory(ctx)
	others.useQuietTopic(ctx)
	others.replaySlowly(ctx)

	count := *burstMegabytes * 1e6 / burstRecordBytes
	for name, command := range programs {
		t.Run(name, func(t *testing.T) {
			if command == nil {
				check(t, c.sendBurst(name, keyOf[name], count))
				return
			}
			size := strconv.Itoa(burstRecordBytes)
			launch(t, command, c.seeds[0], name, keyOf[name], strconv.Itoa(count), size).finish(t)
		})
	}
	stop()
	others.running.Wait()

	check(t, careless.cmd.Process.Signal(syscall.SIGTERM))
	var valid int
	_, err := fmt.Sscan(careless.finish(t), &valid)
	check(t, err)
	c.wantKeys("careless", valid, true)
	c.wantCount("careless.invalid", 0)
	for name := range programs {
		c.wantKeys(name, count, name == "java" || name == "franz-go")
	}
}

func startWithMinIO(t *testing.T) *cluster {
	minio := objecttest.StartMinIO(t)
	minio.Environment(t)
	base, bucket := testcluster.NewProcesses(t, 3, testhost.Binary(t)), minio.BucketURL(t)
	key, hash := newKey("admin")
	base.ClientConfig.Credential = client.StaticCredential(key)
	for _, b := range base.Brokers {
		b.AdminKeys, b.Bucket = []access.KeyHash{hash}, bucket
	}
	c := start(t, base)
	testcluster.Call(t, c.native.Admin().UpdatePolicy, &v1.UpdatePolicyRequest{
		Name: "default", Settings: &v1.PolicySettings{TieringDelay: durationpb.New(0)},
	})
	return c
}

// addTenant creates a topic and a user of the same name, and returns the user's key.
func (c *cluster) addTenant(name string, partitions int32) string {
	c.createPartitioned(name, partitions)
	own := []string{name + "*"}
	return c.addUser(&v1.User{Name: name, Grants: &v1.Grants{Read: own, Write: own}})
}

// sendBurst sends incompressible records with franz-go.
func (c *cluster) sendBurst(topic, key string, count int) error {
	k, err := kgo.NewClient(kgo.SeedBrokers(c.seeds[0]), withKey(key))
	if err != nil {
		return err
	}
	defer k.Close()
	defer time.AfterFunc(testwait.Limit, k.Close).Stop() // it would retry forever
	all := make([]*kgo.Record, count)
	for i := range all {
		all[i] = &kgo.Record{Topic: topic, Key: fmt.Append(nil, i), Value: make([]byte, burstRecordBytes)}
		rand.Read(all[i].Value)
	}
	return k.ProduceSync(c.t.Context(), all...).FirstErr()
}

// wantKeys checks that a topic has the keys from 0 to n-1. Only a producer without idempotence may
// have stored one twice.
func (c *cluster) wantKeys(topic string, n int, idempotent bool) {
	consumer, err := c.native.Consume(topic, client.ConsumeConfig{ExitAtEnd: true})
	check(c.t, err)
	stored, total := map[string]bool{}, 0
	for r, err := range consumer.Records(c.t.Context()) {
		check(c.t, err)
		stored[string(r.Key)] = true
		total++
	}
	c.t.Logf("%s has %d records for %d that were sent", topic, total, n)
	for i := range n {
		if !stored[strconv.Itoa(i)] {
			c.t.Fatalf("%s lacks record %d", topic, i)
		}
	}
	if idempotent && total != n {
		c.t.Errorf("%s has duplicates", topic)
	}
}

// bystanders are the native clients that run during the bursts. They never retry.
type bystanders struct {
	*cluster
	running sync.WaitGroup
}

// repeat calls step in the background until ctx ends. An error before that fails the test.
func (b *bystanders) repeat(ctx context.Context, who string, step func() error) {
	b.running.Go(func() {
		for pause.For(ctx, 200*time.Millisecond) == nil {
			if err := step(); err != nil && ctx.Err() == nil {
				b.t.Errorf("%s: got %v, want no error", who, err)
				return
			}
		}
	})
}

type bearer string

func (key bearer) RoundTrip(r *http.Request) (*http.Response, error) {
	r = r.Clone(r.Context())
	r.Header.Set("Authorization", "Bearer "+string(key))
	return http.DefaultTransport.RoundTrip(r)
}

func connectNative(b *testcluster.Broker, key string) *connect.Client {
	return connect.NewClient(connecthttp.NewTransport(&http.Client{Transport: bearer(key)}, b.URL()))
}

// useQuietTopic writes a record through each broker in turn, and reads it back.
func (b *bystanders) useQuietTopic(ctx context.Context) {
	key, cursor, rounds := b.addTenant("quiet", 0), "", 0
	var slowest time.Duration
	b.t.Cleanup(func() { b.t.Logf("the slowest of %d quiet rounds took %v", rounds, slowest) })
	b.repeat(ctx, "the quiet client", func() error {
		api, began := connectNative(b.Brokers[rounds%len(b.Brokers)], key), time.Now()
		_, err := malachiv1connect.NewProduceServiceClient(api).
			Produce(ctx, &v1.ProduceRequest{Topic: "quiet", Records: []*v1.Record{{}}})
		if err != nil {
			return err
		}
		page, err := malachiv1connect.NewFetchServiceClient(api).
			Fetch(ctx, &v1.FetchRequest{Topic: "quiet", Cursor: cursor, WaitMs: 20_000})
		if err == nil && len(page.GetRecords()) != 1 {
			return fmt.Errorf("a fetch returned %d records", len(page.GetRecords()))
		}
		cursor, slowest = page.GetCursor(), max(slowest, time.Since(began))
		rounds++
		return err
	})
}

// replaySlowly starts subscribers that each read 100 kB per second, and waits until all have
// records.
func (b *bystanders) replaySlowly(ctx context.Context) {
	const records, timePerRecord = 4000, 100 * time.Millisecond
	key := b.addTenant("history", 3)
	check(b.t, b.sendBurst("history", key, records))
	b.roll("history")
	testwait.Until(b.t, "the bucket has records", func() bool {
		return slices.ContainsFunc(b.Brokers, func(broker *testcluster.Broker) bool {
			text, _ := scrape(ctx, broker)
			return findSample(text, "tier_stored_bytes") > 0
		})
	})
	var started atomic.Int64
	for i := range *burstSubscribers {
		stream, err := malachiv1connect.NewFetchServiceClient(connectNative(b.Brokers[i%len(b.Brokers)], key)).
			Subscribe(ctx, &v1.SubscribeRequest{Topic: "history"})
		check(b.t, err)
		markStarted := sync.OnceFunc(func() { started.Add(1) })
		b.repeat(ctx, "a subscriber", func() error {
			res, err := stream.Receive()
			if err != nil {
				return err
			}
			n := len(res.GetPage().GetRecords())
			if n > 0 {
				markStarted()
			}
			return pause.For(ctx, time.Duration(n)*timePerRecord)
		})
	}
	testwait.Until(b.t, "all subscribers have records", func() bool {
		return b.t.Failed() || started.Load() == int64(*burstSubscribers)
	})
}

// watchMemory checks each broker's budgets. On Linux it also checks the resident size, which shows
// memory that no budget counts, against the minimum in docs/deploy/sizing.md.
func (b *bystanders) watchMemory(ctx context.Context) {
	limitsMiB := map[string]int{"requests": 384, "responses": 512, "resident": 2e9 >> 20}
	for _, broker := range b.Brokers {
		peaksMiB := map[string]int{}
		b.t.Cleanup(func() { b.t.Logf("the peaks of broker %d, in MiB: %v", broker.Number, peaksMiB) })
		b.repeat(ctx, fmt.Sprint("the memory of broker ", broker.Number), func() error {
			peaksMiB["resident"] = max(peaksMiB["resident"], readResidentPeakMiB(broker.Process.Cmd.Process))
			text, err := scrape(ctx, broker)
			for name, limit := range limitsMiB {
				reserved := findSample(text, `admission_reserved_bytes{budget="`+name)
				peaksMiB[name] = max(peaksMiB[name], int(reserved)>>20)
				if peaksMiB[name] > limit {
					return fmt.Errorf("%s: %d MiB exceed %d", name, peaksMiB[name], limit)
				}
			}
			return err
		})
	}
}

// readResidentPeakMiB returns 0 on other systems than Linux.
func readResidentPeakMiB(p *os.Process) int {
	status, _ := os.ReadFile(fmt.Sprintf("/proc/%d/status", p.Pid))
	found := regexp.MustCompile(`VmHWM:\s+(\d+) kB`).FindSubmatch(status)
	if found == nil {
		return 0
	}
	kibibytes, _ := strconv.Atoi(string(found[1]))
	return kibibytes >> 10
}
