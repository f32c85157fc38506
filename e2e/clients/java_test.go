package clients

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"strings"
	"testing"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/testcluster"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/testutil/testhost"
	"github.com/malachilog/malachi/internal/testutil/testwait"
)

const javaWorker = "../../.tools/java-worker"

func TestJavaWorkerWritesEachRecordOnceThroughBrokerKills(t *testing.T) {
	if testing.Short() {
		t.Skip("it runs a Java program")
	}
	if _, err := os.Stat(javaWorker); err != nil && os.Getenv("CI") != "true" {
		t.Skip("run make .tools/java-worker")
	}
	testhost.DependOn(t, "../../examples/java")
	cluster := testcluster.NewProcesses(t, 3, testhost.Binary(t))
	cluster.Start()
	cluster.AwaitThreeVoters(cluster.Brokers[0])
	c := cluster.Client()
	for _, name := range []string{"in", "out"} {
		testcluster.Call(
			t,
			c.Admin().CreateTopic,
			&v1.CreateTopicRequest{Name: name, InitialRanges: 4, IfNotExists: true},
		)
	}
	const keys, total = 50, 90_000
	records := make([]client.Record, total)
	for i := range records {
		records[i] = client.Record{Key: fmt.Append(nil, i%keys), Value: fmt.Appendf(nil, "job %d", i/keys)}
	}
	if err := c.Produce(t.Context(), "in", records...); err != nil {
		t.Fatal(err)
	}

	ctx := startJavaWorker(t, strings.ReplaceAll(strings.Join(cluster.URLs(), ","), "http://", ""))
	consumer, err := c.Consume("out", client.ConsumeConfig{})
	if err != nil {
		t.Fatal(err)
	}
	// The worker begins at the first broker, and then moves to the second.
	victims := map[int]*testcluster.Broker{1000: cluster.Brokers[0], total / 3: cluster.Brokers[1]}
	next, received := map[string]int{}, 0
	for record, err := range consumer.Records(ctx) {
		if err != nil {
			t.Fatalf("after %d of %d records: %v: %v", received, total, err, context.Cause(ctx))
		}
		if want := fmt.Sprint("JOB ", next[string(record.Key)]); string(record.Value) != want {
			t.Fatalf("key %s: got %q, want %q", record.Key, record.Value, want)
		}
		next[string(record.Key)]++
		received++
		if victim := victims[received]; victim != nil {
			victim.Kill()
			victim.Start()
		}
		if received == total {
			break
		}
	}
	testwait.Until(t, "the group has committed every record", func() bool {
		g, err := c.Groups().DescribeGroup(ctx, &v1.DescribeGroupRequest{Topic: "in", Group: "workers"})
		return err == nil && g.Lag != nil && g.GetLag() == 0
	})
}

// startJavaWorker returns a context that ends if the worker exits.
func startJavaWorker(t *testing.T, addresses string) context.Context {
	ctx, stop := context.WithCancelCause(t.Context())
	cmd := exec.CommandContext(ctx, "java", "-cp", javaWorker+"/classes:"+javaWorker+"/dependency/*",
		"Worker", addresses, "in", "out", "workers", "first")
	output := make(chan []byte)
	go func() {
		out, err := cmd.CombinedOutput()
		stop(fmt.Errorf("the worker has exited: %w", err))
		output <- out
	}()
	t.Cleanup(func() { t.Logf("the worker's output:\n%s", <-output) })
	return ctx
}
