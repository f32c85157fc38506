package kafka

import (
	"fmt"
	"net"
	"slices"
	"strings"
	"testing"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/e2e/testcluster"
	listener "github.com/malachilog/malachi/services/kafka"
)

// listRetryClients returns programs that get a broker and trials, each as TASK,NAME,TOPIC. One
// process runs all trials concurrently, each with new clients whose ID is its name. It prints
// "NAME reported ERROR" for each error that reaches the application, and then repeats the task
// once. It prints "NAME done" after a success, or if the library lacks the task.
func listRetryClients(t *testing.T) map[string][]string {
	python, modules := findTool(t, "kafka-python")+"/bin/python", findTool(t, "kafkajs")+"/node_modules"
	return map[string][]string{
		"java":            append(findJava(t, "kafka-java"), "testdata/Retries.java"),
		"confluent-kafka": {python, "testdata/retries.py", "confluent-kafka"},
		"kafka-python":    {python, "testdata/retries.py", "kafka-python"},
		"kcat":            {python, "testdata/retries.py", "kcat"},
		"kafkajs":         {"env", "NODE_PATH=" + modules, "node", "testdata/retries.cjs"},
		"sarama":          {findTool(t, "sarama"), "retries"},
	}
}

// tasks has the tasks that use each API. For any other API, the task is one call of an admin
// client, and has the API's name. "consume" reads a record in a classic group and commits it, and
// "consume-new" does so with the consumer protocol.
var tasks = map[kmsg.Key]string{
	kmsg.Metadata:               "produce consume Metadata",
	kmsg.Produce:                "produce transact",
	kmsg.InitProducerID:         "produce transact",
	kmsg.FindCoordinator:        "consume consume-new transact",
	kmsg.Fetch:                  "consume",
	kmsg.ListOffsets:            "consume",
	kmsg.JoinGroup:              "consume",
	kmsg.SyncGroup:              "consume",
	kmsg.Heartbeat:              "consume",
	kmsg.LeaveGroup:             "consume",
	kmsg.ConsumerGroupHeartbeat: "consume-new",
	kmsg.OffsetCommit:           "consume consume-new",
	kmsg.OffsetFetch:            "consume consume-new",
	kmsg.AddPartitionsToTxn:     "transact",
	kmsg.AddOffsetsToTxn:        "transact",
	kmsg.TxnOffsetCommit:        "transact",
	kmsg.EndTxn:                 "transact",
}

// lastingCodes do not stand for an outage, so a client is right to report them.
var lastingCodes = []*kerr.Error{kerr.UnknownTopicOrPartition, kerr.UnknownTopicID, kerr.CorruptMessage}

// reportedCalls has the calls of producers and consumers in which no other code would keep an
// outage from the application.
var reportedCalls = []string{
	// KafkaJS repeats these calls after no error.
	"kafkajs transact AddOffsetsToTxn", "kafkajs transact TxnOffsetCommit", "kafkajs transact EndTxn",
	// librdkafka can report any error of a subscribed topic, although it keeps asking.
	"confluent-kafka consume Metadata", "kcat consume Metadata",
}

// mayReport reports whether the client may leave the retry to the application. Most admin clients
// always do that.
func (tr *trial) mayReport(client string) bool {
	return tr.isAdmin() || slices.Contains(lastingCodes, tr.code) ||
		slices.Contains(reportedCalls, client+" "+tr.task+" "+tr.api.Name())
}

func listFailures() []failure {
	all := []failure{{kmsg.OffsetFetch, nil}} // see Call.Dismiss
	for api := range kmsg.Key(kmsg.MaxKey + 1) {
		for _, code := range listener.ListRetryableCodes(api) {
			all = append(all, failure{api, code})
		}
	}
	return all
}

// planTrials gives each failure clients of its own, because a later rebalance would free a consumer
// that an earlier failure has left stuck.
func (c *cluster) planTrials(client string, producer *kgo.Client) (all []*trial) {
	for _, f := range listFailures() {
		names, isListed := tasks[f.api]
		if !isListed {
			names = f.api.Name()
		}
		for task := range strings.FieldsSeq(names) {
			tr := &trial{failure: f, task: task, name: fmt.Sprint(client, "-", task, "-", f), topic: "in", times: 1}
			if f.api == kmsg.OffsetFetch && !tr.mayReport(client) && (client == "kcat" || client == "confluent-kafka") {
				tr.times = 6 // librdkafka must not give up, because it would keep its partitions
			}
			if f == (failure{kmsg.Metadata, kerr.LeaderNotAvailable}) && client == "confluent-kafka" {
				tr.times = 3 // its first requests overlap, so a single failure can go unnoticed
			}
			if f.api == kmsg.Heartbeat || f.isOfSession() { // the consumer must not finish before these
				tr.topic = tr.name
				c.createPartitioned(tr.topic, 1)
				tr.release = func() { producer.Produce(c.t.Context(), numbered(tr.topic, 0), nil) }
			}
			all = append(all, tr)
		}
	}
	return all
}

// judge compares the output of a program with what the proxy has seen. It reports whether the
// client has met the failure.
func (tr *trial) judge(t *testing.T, client, output string) bool {
	tr.mu.Lock()
	defer tr.mu.Unlock()
	_, report, hasReported := strings.Cut(output, tr.name+" reported ")
	report, _, _ = strings.Cut(report, "\n")
	switch {
	case !strings.Contains(output, tr.name+" done\n"):
		t.Errorf("%s: got no progress after %d failures, want the task to finish: %s", tr.name, tr.injected, report)
	case hasReported && !tr.mayReport(client):
		t.Errorf("%s: the application got %q, want a retry", tr.name, report)
	case tr.injected > 0 && !tr.isRepeated && !tr.mayReport(client) && tr.api != kmsg.LeaveGroup:
		t.Errorf("%s: the client has ignored the error, want a retry", tr.name)
	case hasReported:
		t.Logf("%s: the application had to retry: %.100s", tr.name, report)
	}
	return tr.injected > 0
}

func TestClientsSurviveEveryRetryableCode(t *testing.T) {
	inv.Covers(t, "INV-W4", "INV-W13")
	clients := listRetryClients(t)
	l, err := net.Listen("tcp", "127.0.0.1:0")
	check(t, err)
	defer l.Close()
	base := testcluster.New(t, 1)
	base.Brokers[0].KafkaAdvertise = l.Addr().String()
	c := start(t, base)
	proxy := &failingProxy{broker: c.seeds[0]}
	go proxy.serve(l)
	c.createPartitioned("in", 1)
	c.createPartitioned("out", 1)
	producer := c.connect()
	check(t, producer.ProduceSync(t.Context(), numbered("in", 0)).FirstErr())
	// The first transaction of a cluster can meet real temporary errors.
	first := c.connectTransactor("first")
	first.begin(numbered("out", 0))
	check(t, first.end(kgo.TryCommit))

	injected, clientsRun := map[failure]bool{}, 0
	for client, command := range clients {
		t.Run(client, func(t *testing.T) {
			clientsRun++
			trials, args := c.planTrials(client, producer), []string{l.Addr().String()}
			for _, tr := range trials {
				proxy.trials.Store(tr.name, tr)
				args = append(args, tr.task+","+tr.name+","+tr.topic)
			}
			p := launch(t, command, args...)
			defer func() { // also if the program is stuck
				output, met := p.out.String(), 0
				for _, tr := range trials {
					if tr.judge(t, client, output) {
						injected[tr.failure] = true
						met++
					}
				}
				t.Logf("the client has met the failures of %d of %d trials", met, len(trials))
			}()
			p.finish(t)
		})
	}
	for _, f := range listFailures() {
		if !injected[f] && clientsRun == len(clients) {
			t.Errorf("no client has met %v, want a task that makes this call", f)
		}
	}
}
