package risks

import (
	"cmp"
	"encoding/binary"
	"encoding/json"
	"errors"
	"net/http"
	"os/exec"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/testcluster"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
	"github.com/malachilog/malachi/internal/settings"
	"github.com/malachilog/malachi/internal/testutil/testport"
)

const inherit = "inherit"

// fixture is a broker with a bucket and a Kafka listener.
type fixture struct {
	*testing.T
	broker *testcluster.Broker
	client *client.Client
	admin  malachiv1connect.AdminServiceClient
	uids   map[string]string // by topic
}

func newFixture(t *testing.T, program string) *fixture {
	bucket := t.TempDir()
	c := testcluster.NewProcesses(t, 1, program)
	b := c.Brokers[0]
	b.Bucket, b.Kafka, b.Vnodes = "dir:"+bucket, testport.Reserve(t, 1)[0], 1
	b.Start()
	f := &fixture{T: t, broker: b, client: c.Client(), uids: map[string]string{}}
	f.admin = f.client.Admin()
	set, _ := f.parseSettings("segment_max_age=1s")
	testcluster.Call(t, f.admin.UpdatePolicy, &v1.UpdatePolicyRequest{Settings: set})
	return f
}

func (f *fixture) must(err error) {
	f.Helper()
	if err != nil {
		f.Fatal(err)
	}
}

// run runs a program that knows only this broker.
func (f *fixture) run(env []string, program string, args ...string) *outcome {
	cmd := exec.CommandContext(f.Context(), program, args...)
	cmd.Env = append([]string{"HOME=" + f.broker.Dir, "MALACHI_SERVER=" + f.broker.URL()}, env...)
	text, err := cmd.CombinedOutput()
	if _, exited := errors.AsType[*exec.ExitError](err); !exited {
		f.must(err)
	}
	return &outcome{Text: string(text), Refused: err != nil}
}

func (f *fixture) malachi(args ...string) *outcome { return f.run(nil, f.broker.Binary, args...) }

// parsePairs lets a later value replace an earlier one.
func parsePairs(text string) map[string]string {
	out := map[string]string{}
	for pair := range strings.FieldsSeq(text) {
		name, value, _ := strings.Cut(pair, "=")
		out[name] = value
	}
	return out
}

func (f *fixture) parseSettings(text string) (set *v1.PolicySettings, unset []string) {
	set, pairs := &v1.PolicySettings{}, parsePairs(text)
	for _, s := range settings.All {
		if value := pairs[s.Name]; value == inherit {
			unset = append(unset, s.Name)
		} else if value != "" {
			f.must(s.Parse(set, value))
		}
	}
	return set, unset
}

func (f *fixture) createPolicy(name, changes string) {
	set, unset := f.parseSettings("retention_max_age=off " + changes)
	testcluster.Call(f.T, f.admin.CreatePolicy, &v1.CreatePolicyRequest{Name: name, Settings: set, Unset: unset})
}

// prepare creates the policies, the topic and the records of a request.
func (f *fixture) prepare(r request) {
	f.createPolicy(r.name, r.policy)
	if r.action == "bind" {
		f.createPolicy(r.otherPolicy(), r.argument)
	}
	f.uids[r.name] = testcluster.Call(f.T, f.admin.CreateTopic, &v1.CreateTopicRequest{
		Name: r.name, Policy: r.name, Overrides: parsePairs(r.overrides), DeletionProtection: r.isProtected,
		KafkaPartitions: int32(max(r.partitions, 1)), Partitioner: "murmur2",
	}).GetTopic().GetUid()
	var prefix string
	if r.hasAvroKeys {
		prefix = f.registerKeySchema(r.name)
	}
	f.must(f.client.Produce(f.Context(), r.name,
		client.Record{Key: []byte(prefix + "a"), Value: []byte("1")},
		client.Record{Key: []byte(prefix + "a"), Value: []byte("2")},
		client.Record{Key: []byte(prefix + "b"), Value: []byte("3")},
		client.Record{Key: []byte(prefix + "c"), Tombstone: true}))
	if r.action == "delete" || r.action == "purge" { // a deletion's own flush gives up on a slow machine
		testcluster.Call(f.T, f.admin.FlushTopic, &v1.FlushTopicRequest{Topic: r.name})
	}
	if r.action == "purge" {
		testcluster.Call(f.T, f.admin.DeleteTopic, &v1.DeleteTopicRequest{Name: r.name})
	}
}

// registerKeySchema returns the bytes that precede an Avro string of one character.
func (f *fixture) registerKeySchema(topic string) string {
	resp, err := http.Post(f.broker.URL()+"/registry/subjects/"+topic+"-key/versions", "application/json",
		strings.NewReader(`{"schema": "\"string\""}`))
	f.must(err)
	defer resp.Body.Close()
	var registered struct{ ID uint32 }
	f.must(json.NewDecoder(resp.Body).Decode(&registered))
	return string(binary.BigEndian.AppendUint32([]byte{0}, registered.ID)) + "\x02"
}

// policyChange returns nil unless the request changes a policy.
func (f *fixture) policyChange(r request) *v1.PreviewPolicyRequest {
	if r.action != "policy" && r.action != "default" {
		return nil
	}
	set, unset := f.parseSettings(r.argument)
	return &v1.PreviewPolicyRequest{
		Name: r.subject(), Settings: set, Unset: unset, ConfirmDeletion: r.consent == confirmed,
	}
}

// topicChange returns nil unless the request updates a topic.
func (f *fixture) topicChange(r request) *v1.UpdateTopicRequest {
	update := &v1.UpdateTopicRequest{
		Name: r.name, ConfirmDeletion: r.consent == confirmed, Accept: []string{"all"},
	}
	switch r.action {
	case "bind":
		update.Policy = new(r.otherPolicy())
	case "override":
		update.Overrides = parsePairs(r.argument)
	case "partitioner":
		update.Partitioner = &r.argument
	case "partitions":
		n, err := strconv.ParseInt(r.argument, 10, 32)
		f.must(err)
		update.KafkaPartitions = new(int32(n))
	default:
		return nil
	}
	return update
}

func (f *fixture) listRisks(r request) []*v1.Risk {
	if change := f.policyChange(r); change != nil {
		return testcluster.Call(f.T, f.admin.PreviewPolicy, change).GetRisks()
	}
	if update := f.topicChange(r); update != nil && r.refusal == "" {
		return testcluster.Call(f.T, f.admin.PreviewTopic, &v1.PreviewTopicRequest{Update: update}).GetRisks()
	}
	return nil
}

// readValues returns a topic's sorted values, with "-" for a tombstone, or the text of an error.
func (f *fixture) readValues(topic string) string {
	resp, err := http.Post(f.broker.URL()+malachiv1connect.FetchServiceFetchProcedure, "application/json",
		strings.NewReader(`{"topic": "`+topic+`", "encoding": "DATA"}`))
	f.must(err)
	defer resp.Body.Close()
	if resp.StatusCode == http.StatusNotFound {
		return noTopic
	}
	var page struct {
		Message string
		Records []struct{ Value struct{ Data []byte } }
	}
	f.must(json.NewDecoder(resp.Body).Decode(&page))
	var values []string
	for _, r := range page.Records {
		values = append(values, cmp.Or(string(r.Value.Data), "-"))
	}
	slices.Sort(values)
	return page.Message + strings.Join(values, " ")
}

// requestCompaction asks for a pass in a compacted topic, unless one is pending.
func (f *fixture) requestCompaction(topic string) {
	service := f.client.Compaction()
	state, _ := service.GetCompaction(f.Context(), &v1.GetCompactionRequest{Topic: topic})
	if state.GetEnabled() && !state.GetPassRequested() {
		testcluster.Call(f.T, service.CompactTopic, &v1.CompactTopicRequest{Topic: topic})
	}
}
