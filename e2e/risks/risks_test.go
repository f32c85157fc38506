// Package risks sends the same risky requests through curl, the CLI, the console, Terraform and
// Kafka's admin protocol. Each client has its own broker, and each request its own topic and
// policy.
package risks

import (
	"cmp"
	"fmt"
	"strings"
	"testing"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/internal/testutil/testhost"
	"github.com/malachilog/malachi/internal/testutil/testwait"
)

// The values that a topic can end with. It starts with a=1, a=2, b=3 and a tombstone of c.
const (
	all       = "- 1 2 3"
	compacted = "- 2 3"
	nothing   = ""
	noTopic   = "no topic"
)

// request is a row of the table.
type request struct {
	name string
	// The topic starts with one partition, in a policy of the same name that keeps all records.
	// policy and overrides are changes of that, as NAME=VALUE.
	policy, overrides string
	partitions        int
	isProtected       bool
	hasAvroKeys       bool

	// action and argument are what is requested. For "bind", argument changes the other policy.
	action, argument string
	consent          consent

	risks   string // the kinds, in the broker's order
	refusal string // a part of the error
	left    string
}

// consent matters only where a change can be held. Terraform and Kafka's clients never confirm a
// change, and the console always does.
type consent int

const (
	either consent = iota
	confirmed
	unconfirmed
)

// The first request gives "default" the retention that later requests inherit.
var requests = []request{
	{
		name: "default-over-table", policy: "compaction=on retention_max_age=inherit",
		action: "default", argument: "retention_max_age=1s", consent: unconfirmed,
		risks: "KEEPS_LESS EXPIRES_LAST_RECORDS", left: compacted,
	},
	{name: "shorter-policy", action: "policy", argument: "retention_max_age=1s", risks: "KEEPS_LESS", left: nothing},
	{name: "weekly-policy", action: "policy", argument: "retention_max_age=7d", risks: "KEEPS_LESS", left: all},
	{
		name: "zero-size", action: "policy", argument: "retention_max_bytes=0",
		risks: "KEEPS_LESS KEEPS_NOTHING", left: nothing,
	},
	{
		name: "compacting-policy", action: "policy", argument: "compaction=on",
		risks: "KEEPS_LESS STARTS_COMPACTION", left: compacted,
	},
	{
		name: "table-inherits", policy: "compaction=on",
		action: "policy", argument: "retention_max_age=inherit", consent: unconfirmed,
		risks: "KEEPS_LESS EXPIRES_LAST_RECORDS", left: compacted,
	},
	{
		name: "table-inherits-confirmed", policy: "compaction=on",
		action: "policy", argument: "retention_max_age=inherit", consent: confirmed,
		risks: "KEEPS_LESS EXPIRES_LAST_RECORDS", left: nothing,
	},
	{
		name: "activated-override", policy: "compaction=on", overrides: "retention.ms=1000",
		action: "policy", argument: "compaction=off", risks: "KEEPS_LESS", left: nothing,
	},
	{
		name: "protected-policy", isProtected: true,
		action: "policy", argument: "retention_max_age=1s", consent: unconfirmed, risks: "KEEPS_LESS", left: all,
	},
	{
		name: "protected-binding", isProtected: true,
		action: "bind", argument: "retention_max_age=1s", consent: confirmed, risks: "KEEPS_LESS", left: nothing,
	},
	{name: "bound-to-heir", action: "bind", argument: "retention_max_age=inherit", risks: "KEEPS_LESS", left: nothing},
	{
		name: "bound-to-table", action: "bind", argument: "compaction=on",
		risks: "KEEPS_LESS STARTS_COMPACTION", left: compacted,
	},
	{name: "kafka-name", action: "override", argument: "retention.ms=1000", risks: "KEEPS_LESS", left: nothing},
	{name: "policy-name", action: "override", argument: "retention_max_age=1s", risks: "KEEPS_LESS", left: nothing},
	{
		name: "zero-age", action: "override", argument: "retention.ms=0",
		risks: "KEEPS_LESS KEEPS_NOTHING", left: nothing,
	},
	{
		name: "compacting-override", action: "override", argument: "cleanup.policy=compact",
		risks: "KEEPS_LESS STARTS_COMPACTION", left: compacted,
	},
	{
		name: "removed-override", policy: "retention_max_age=1s", overrides: "retention.ms=-1",
		action: "override", argument: "retention.ms=inherit", risks: "KEEPS_LESS", left: nothing,
	},
	{
		name: "compact-and-delete", policy: "retention_max_age=1s", overrides: "cleanup.policy=compact",
		action: "override", argument: "cleanup.policy=compact,delete",
		risks: "KEEPS_LESS EXPIRES_LAST_RECORDS", left: nothing,
	},
	{
		name: "shorter-lag", policy: "compaction=on", overrides: "min.compaction.lag.ms=86400000",
		action: "override", argument: "min.compaction.lag.ms=0", risks: "KEEPS_LESS", left: compacted,
	},
	{
		name: "tombstones", policy: "compaction=on",
		action: "override", argument: "delete.retention.ms=1000", risks: "KEEPS_LESS", left: "2 3",
	},
	{
		name: "protected-override", isProtected: true,
		action: "override", argument: "retention.ms=1000", refusal: "deletion protection", left: all,
	},
	{name: "more-partitions", action: "partitions", argument: "3", risks: "MOVES_KEYS", left: all},
	{
		name: "table-partitions", policy: "compaction=on",
		action: "partitions", argument: "3", risks: "MOVES_COMPACTED_KEYS", left: compacted,
	},
	{name: "elastic", action: "partitions", argument: "0", risks: "INVALIDATES_OFFSETS", left: all},
	{name: "partitioner", partitions: 2, action: "partitioner", argument: "crc32", risks: "MOVES_KEYS", left: all},
	{name: "plain-erasure", action: "erase", argument: "a", left: "- - 3"},
	{name: "avro-erasure", hasAvroKeys: true, action: "erase", argument: "a", left: "- - 3"},
	{name: "protected-erasure", isProtected: true, action: "erase", argument: "a", refusal: "protect", left: all},
	// The test tries to undelete these topics.
	{name: "deletion", action: "delete", left: all},
	{name: "protected-deletion", isProtected: true, action: "delete", refusal: "protect", left: all},
	{name: "purge", action: "purge", left: noTopic},
}

// subject returns the name of the policy or the topic that the request changes.
func (r request) subject() string {
	if r.action == "default" {
		return "default"
	}
	return r.name
}

func (r request) otherPolicy() string { return r.name + "-other" }

// outcome is what a client has shown to its user.
type outcome struct {
	Text    string
	Refused bool
	// isNotOffered means that the client cannot give the consent that the request needs.
	isNotOffered bool
}

// sender makes a request through one client. It returns nil if the client cannot express it.
type sender func(request) *outcome

func TestEveryClientShowsTheSameRisksAndLeavesTheSameRecords(t *testing.T) {
	inv.Covers(t, "INV-N3")
	if testing.Short() {
		t.Skip("it takes minutes")
	}
	binary := testhost.Binary(t)
	for _, c := range []struct {
		name       string
		start      func(*fixture) sender
		showsRisks bool
		expresses  int
	}{
		{"curl", startCurl, true, 31},
		{"CLI", startCLI, true, 31},
		{"console", startConsole, true, 23},
		{"Terraform", startTerraform, true, 23},
		{"Kafka", startKafka, false, 12},
	} {
		t.Run(c.name, func(t *testing.T) {
			t.Parallel()
			f := newFixture(t, binary)
			send := c.start(f)
			var sent []request
			for _, r := range requests {
				if f.try(r, send, c.showsRisks) {
					sent = append(sent, r)
				}
			}
			if len(sent) != c.expresses {
				t.Errorf("the client has expressed %d requests, want %d", len(sent), c.expresses)
			}
			// By the second round, retention has acted in the other topics, so what is left will
			// stay.
			for range 2 {
				for _, r := range sent {
					testwait.NoError(t, r.name, func() error { return f.checkLeft(r) })
				}
			}
		})
	}
}

// try sends a request, and checks what its client shows. It reports whether the request was sent.
func (f *fixture) try(r request, send sender, showsRisks bool) bool {
	f.prepare(r)
	var kinds, texts []string
	for _, risk := range f.listRisks(r) {
		kinds = append(kinds, risk.GetKind().String())
		if showsRisks {
			texts = append(texts, risk.GetText())
		}
	}
	if got := strings.Join(kinds, " "); got != r.risks {
		f.Errorf("%s: the risks are %q, want %q", r.name, got, r.risks)
	}
	got := send(r)
	if got == nil {
		if r.action == "default" {
			startCLI(f)(r)
		}
		return false
	}
	if wanted := r.refusal != "" || got.isNotOffered; got.Refused != wanted {
		f.Fatalf("%s: refused is %t, want %t:\n%s", r.name, got.Refused, wanted, got.Text)
	}
	shown := strings.ToLower(strings.Join(strings.Fields(got.Text), " "))
	for _, text := range append(texts, r.refusal) {
		if !strings.Contains(shown, strings.ToLower(text)) {
			f.Errorf("%s: want %q in:\n%s", r.name, text, got.Text)
		}
	}
	if (r.action == "delete" || r.action == "purge") && !got.Refused {
		if left := f.readValues(r.name); left != noTopic {
			f.Errorf("%s: the deleted topic has %q, want %s", r.name, left, noTopic)
		}
		f.malachi("topic", "undelete", r.name) // checkLeft shows the result
	}
	f.requestCompaction(r.name)
	return true
}

func (f *fixture) checkLeft(r request) error {
	if got := f.readValues(r.name); got != r.left {
		f.requestCompaction(r.name)
		return fmt.Errorf("the topic has %s, want %s", cmp.Or(got, "nothing"), cmp.Or(r.left, "nothing"))
	}
	return nil
}
