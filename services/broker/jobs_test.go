package broker_test

import (
	"context"
	"maps"
	"os"
	"regexp"
	"slices"
	"strings"
	"sync"
	"testing"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/e2e/testcluster"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/internal/jobs"
	"github.com/malachilog/malachi/internal/testutil/testport"
	"github.com/malachilog/malachi/internal/testutil/testwait"
	"github.com/malachilog/malachi/tiering/objectstore/drivers"
	"github.com/malachilog/malachi/tiering/objectstore/objecttest"
)

// saboteur makes a job panic on all brokers at once.
type saboteur struct {
	mu       sync.Mutex
	running  map[string][]context.CancelFunc // ends the loops of each job that has started
	nextTask map[string]bool                 // the jobs whose next task panics
}

func (s *saboteur) intercept(ctx context.Context, task jobs.Task, next func(context.Context)) {
	// Gossip leaves the cluster when its context ends, so it panics only at its start.
	hasLoop := task.Subject == jobs.Subject{} && ctx.Value(s) == nil &&
		task.Job != "transaction-trim" && task.Job != "gossip"
	loop, cancel := context.WithCancel(context.WithValue(ctx, s, true))
	defer cancel()
	if s.enter(task.Job, hasLoop, cancel) {
		panic("injected")
	}
	next(loop)
	if hasLoop {
		<-loop.Done() // some loops end by themselves
		if ctx.Err() == nil {
			panic("injected")
		}
	}
}

// enter reports whether the task must panic at once.
func (s *saboteur) enter(job string, hasLoop bool, cancel context.CancelFunc) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	if hasLoop {
		s.running[job] = append(s.running[job], cancel)
	}
	defer delete(s.nextTask, job)
	return s.nextTask[job]
}

func (s *saboteur) strike(job string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.nextTask[job] = len(s.running[job]) == 0
	for _, cancel := range s.running[job] {
		cancel()
	}
}

func (s *saboteur) listLoops() []string {
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.Sorted(maps.Keys(s.running))
}

func listDocumentedJobs(t *testing.T) (names []string) {
	page, err := os.ReadFile("../../docs/reference/jobs.md")
	if err != nil {
		t.Fatal(err)
	}
	for _, match := range regexp.MustCompile("`([a-z-]+)`").FindAllStringSubmatch(string(page), -1) {
		names = append(names, match[1])
	}
	return names
}

func TestEveryJobCanPanicWhileWritesAndReadsContinue(t *testing.T) {
	inv.Covers(t, "INV-L1")
	if testing.Short() {
		t.Skip("make test ALL=1 runs it")
	}
	minio := objecttest.StartMinIO(t)
	minio.Environment(t)
	s := &saboteur{running: map[string][]context.CancelFunc{}, nextTask: map[string]bool{"gossip": true}}
	cluster, bucket := testcluster.New(t, 3), minio.BucketURL(t)
	key := access.NewKey([32]byte{1})
	hash, _ := access.HashKey(key)
	cluster.ClientConfig.Credential = client.StaticCredential(key)
	cluster.ForbidErrors(jobs.LogMessage)
	for _, b := range cluster.Brokers {
		b.AdminKeys, b.Bucket, b.Kafka = []access.KeyHash{hash}, bucket, testport.Reserve(t, 1)[0]
		b.InterceptJob, b.EagerHeads, b.Buckets = s.intercept, true, drivers.NewOpener()
	}
	cluster.Start()
	c, documented := cluster.Client(), listDocumentedJobs(t)
	isOff := map[string]bool{
		"certificate-reload": true, "config-reload": true, "gossip-key-reload": true, "oidc-key-refresh": true,
	}
	// These have no loop or task to intercept. The tests of their packages make them panic.
	ofRequests := []string{"tail-stream", "follower-read", "kafka-end-lookup", "feed-window"}
	for _, job := range documented {
		if isOff[job] || slices.Contains(ofRequests, job) {
			continue
		}
		s.strike(job)
		useNewTopic(t, c, job)
		testwait.Until(t, "the status names the job "+job, func() bool {
			status := testcluster.Call(t, c.Admin().GetClusterStatus, &v1.GetClusterStatusRequest{IncludeHealth: true})
			return slices.ContainsFunc(status.GetHealth().GetCauses(), func(cause *v1.HealthCause) bool {
				return strings.Contains(cause.GetText(), "job "+job+" has panicked")
			})
		})
	}
	for _, job := range s.listLoops() {
		if !slices.Contains(documented, job) {
			t.Errorf("the reference does not list the job %s", job)
		}
	}
	testcluster.Call(t, c.Admin().FlushTopic, &v1.FlushTopicRequest{Topic: "upload"})
}

// useNewTopic writes a record and a transaction to a new topic, and reads both. The topic has
// several ranges, so that the background opens the segments of some.
func useNewTopic(t *testing.T, c *client.Client, topic string) {
	t.Helper()
	testcluster.Call(t, c.Admin().CreateTopic, &v1.CreateTopicRequest{Name: topic, Nonce: topic, InitialRanges: 4})
	if err := c.Produce(t.Context(), topic, client.Record{Value: []byte("x")}); err != nil {
		t.Fatal(err)
	}
	records := []*v1.Record{{Value: &v1.Payload{Form: &v1.Payload_Text{Text: "x"}}}}
	testcluster.Call(t, c.Transactions().Transact, &v1.TransactRequest{
		Producer: topic, Sequence: 1, Writes: []*v1.TopicWrite{{Topic: topic, Records: records}},
	})
	consumer, err := c.Consume(topic, client.ConsumeConfig{ExitAtEnd: true})
	if err != nil {
		t.Fatal(err)
	}
	got := ""
	for r, err := range consumer.Records(t.Context()) {
		if err != nil {
			t.Fatal(err)
		}
		got += string(r.Value)
	}
	if got != "xx" {
		t.Errorf("topic %s has the values %q, want two records", topic, got)
	}
}
