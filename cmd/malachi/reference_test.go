package main

import (
	"flag"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/spf13/cobra"
	"golang.org/x/text/language"
	"golang.org/x/text/message"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/program"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/internal/core/group"
	"github.com/malachilog/malachi/internal/core/transaction"
	"github.com/malachilog/malachi/internal/schema"
	"github.com/malachilog/malachi/internal/schema/avro"
	"github.com/malachilog/malachi/internal/schema/jsonschema"
	"github.com/malachilog/malachi/internal/schema/protobuf"
	"github.com/malachilog/malachi/internal/schema/registry"
	"github.com/malachilog/malachi/services/api/gate"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/controlplane/split"
	"github.com/malachilog/malachi/services/groups"
	"github.com/malachilog/malachi/services/schemas/rest"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/journal"
	"github.com/malachilog/malachi/tiering/policy/topicconfig"
)

var rewrite = flag.Bool("rewrite", false, "regenerate docs/reference")

// TestReference checks that the generated pages in docs/reference are up to date.
func TestReference(t *testing.T) {
	for name, page := range map[string]func(*testing.T) string{
		"commands.md": commandsPage, "errors.md": errorsPage, "metrics.md": metricsPage, "limits.md": limitsPage,
		"api.md": apiPage, "configuration.md": configurationPage,
	} {
		path, want := filepath.Join("../../docs/reference", name), page(t)
		if *rewrite {
			if err := os.WriteFile(path, []byte(want), 0o644); err != nil {
				t.Fatal(err)
			}
			continue
		}
		if got, err := os.ReadFile(path); err != nil || string(got) != want {
			t.Errorf("%s is out of date (%v): go test ./cmd/malachi -run TestReference -rewrite", path, err)
		}
	}
}

func commandsPage(*testing.T) string {
	var out strings.Builder
	root := newRoot(terminal.Streams{In: strings.NewReader(""), Out: io.Discard, Err: io.Discard})
	out.WriteString("# Commands\n\nThis is the output of `malachi COMMAND --help`. Every command takes these flags:\n" +
		"\n```text\n" + program.FormatFlags(root.PersistentFlags()) + "```\n")
	var each func(*cobra.Command)
	each = func(c *cobra.Command) {
		if c != root && (!c.IsAvailableCommand() || c.Name() == "completion") {
			return
		}
		if c != root && c.RunE != nil && (!c.HasSubCommands() || c.HasLocalFlags()) {
			text := strings.TrimSpace(c.Long)
			if text == "" {
				text = c.Short
			}
			fmt.Fprintf(&out, "\n## %s\n\n```text\n%s\n\n%s\n", c.CommandPath(), c.UseLine(), text)
			if c.Example != "" {
				fmt.Fprintf(&out, "\nExamples:\n%s\n", c.Example)
			}
			if own := program.FormatFlags(c.LocalNonPersistentFlags()); own != "" {
				fmt.Fprintf(&out, "\nFlags:\n%s", own)
			}
			out.WriteString("```\n")
		}
		for _, sub := range c.Commands() {
			each(sub)
		}
	}
	each(root)
	return out.String()
}

// errorsPage takes the meaning of each reason from the API's definition.
func errorsPage(t *testing.T) string {
	proto, err := os.ReadFile("../../proto/malachi/v1/common.proto")
	if err != nil {
		t.Fatal(err)
	}
	var out strings.Builder
	out.WriteString("# Errors\n\n" +
		"An API error has a Connect code and a `malachi.v1.ErrorDetail` with a stable reason. Retry a\n" +
		"retryable error after its `retry_delay`; the producers and consumers of the SDKs do so\n" +
		"automatically. If `outcome_unknown` is set, a write may have been stored. For partial failures, see\n" +
		"[producing](../develop/producing.md#http-and-grpc).\n\n" +
		"In JSON, the reason is in `details[0].debug`:\n\n" +
		"```json\n" +
		"{\"code\": \"not_found\", \"message\": \"…\",\n" +
		" \"details\": [{\"type\": \"malachi.v1.ErrorDetail\", \"value\": \"…\",\n" +
		"              \"debug\": {\"reason\": \"TOPIC_NOT_FOUND\", \"metadata\": {\"request_id\": \"…\"}}}]}\n" +
		"```\n\n" +
		"| reason | Connect code | retryable | meaning |\n" +
		"| --- | --- | --- | --- |\n")
	for _, m := range regexp.MustCompile(`(?m)((?:^  // .*\n)+)  ([A-Z_]+) = (\d+);`).FindAllStringSubmatch(
		string(proto), -1) {
		number, ok := v1.Reason_value[m[2]]
		if !ok || number == 0 {
			continue
		}
		code, _, _, _ := rpc.Describe(rpc.Fail(v1.Reason(number), nil, ""))
		retryable := "no"
		if (&client.Error{Code: code, Reason: v1.Reason(number)}).Temporary() {
			retryable = "yes"
		}
		meaning := strings.Join(strings.Fields(strings.ReplaceAll(m[1], "//", "")), " ")
		fmt.Fprintf(&out, "| `%s` | `%s` | %s | %s |\n", m[2], code, retryable, meaning)
	}
	if n := strings.Count(out.String(), "\n| `"); n != len(v1.Reason_name)-1 {
		t.Errorf("%d reasons are explained, of %d", n, len(v1.Reason_name)-1)
	}
	out.WriteString("\n## CLI exit codes\n\n| code | meaning |\n| --- | --- |\n")
	for _, e := range exit.Meanings {
		fmt.Fprintf(&out, "| %d | %s |\n", e.Code, e.Text)
	}
	return out.String()
}

func formatLimit(most int, unit string) string {
	if unit == "bytes" {
		return strings.ReplaceAll(terminal.Size(uint64(most)), ".0 ", " ")
	}
	return strings.TrimSpace(message.NewPrinter(language.English).Sprintf("%d %s", most, unit))
}

func limitsPage(*testing.T) string {
	var out strings.Builder
	out.WriteString("# Limits\n\n" +
		"A topic can raise the first four limits, for [large records](../develop/large-records.md). The others are\n" +
		"fixed. The timeout and the size of a Kafka transaction are [settings](configuration.md). For\n" +
		"hardware requirements, see [sizing](../deploy/sizing.md).\n\n" +
		"## Requests\n\n" +
		"Exceeding one of these limits fails with `LIMIT_EXCEEDED`. The HTTP status is 429, but a retry\n" +
		"cannot succeed. The error's metadata has `limit`, `limit_UNIT` and, where known, `actual_UNIT` and\n" +
		"`record_index`. A record's size includes its key and headers. The records of a request that go to\n" +
		"one range form one batch. The [ingestion routes](../data/ingestion.md#responses) use status 413.\n\n" +
		"| `limit` | applies to | maximum |\n" +
		"| --- | --- | --- |\n")
	for _, l := range []storage.Limit{
		storage.LimitRecord, storage.LimitKey, storage.LimitHeaders, storage.LimitHeaderKey, storage.LimitJSONDepth,
		storage.LimitJSONItems,
		storage.LimitRecords, storage.LimitBatch, storage.LimitRequest, storage.LimitFields, storage.LimitCursor,
		storage.LimitFilter, storage.LimitFilterHeaders, storage.LimitFeedKeys,
		storage.LimitTransactionTopics, storage.LimitTransactionalID, transaction.LimitRecord,
		schema.LimitBytes, schema.LimitReferences, schema.LimitNesting, schema.LimitDepth, schema.LimitSteps,
		schema.LimitJSON, registry.LimitSubject, registry.LimitVersions, avro.LimitName, protobuf.LimitName,
		jsonschema.LimitNumber, jsonschema.LimitExponent, jsonschema.LimitPatternBytes, jsonschema.LimitPatternSize,
		jsonschema.LimitApplied, rest.LimitRequest, rest.LimitListed,
		storage.LimitGuest, storage.LimitBody, storage.LimitOTLPBytes, storage.LimitOTLPObjects,
		topicconfig.LimitLabels, topicconfig.LimitLabelKey, topicconfig.LimitLabelValue,
	} {
		fmt.Fprintf(&out, "| `%s` | %s | %s |\n", l.Name, l.Subject, formatLimit(l.Max, l.Unit))
	}
	out.WriteString("\n## Topics, groups and users\n\n| limit | maximum | error reason |\n| --- | --- | --- |\n")
	for _, l := range []struct {
		name    string
		maximum int
		reason  v1.Reason
	}{
		{"characters in a topic name", storage.MaxTopicName, v1.Reason_INVALID_TOPIC_NAME},
		{"characters in a group or policy name", storage.MaxTopicName, v1.Reason_INVALID_ARGUMENT},
		{"initial ranges of a topic", storage.MaxInitialRanges, v1.Reason_INVALID_ARGUMENT},
		{"ranges requested in a resize", metadata.MaxActiveRanges, v1.Reason_INVALID_ARGUMENT},
		{"active ranges of a topic after a split", metadata.MaxActiveRanges, v1.Reason_LIMIT_EXCEEDED},
		{"ranges over a topic's lifetime", metadata.MaxRanges, v1.Reason_LIMIT_EXCEEDED},
		{"metadata entries of a topic: one per segment, or per page of up to 2,048 folded segments",
			metadata.MaxSegments, v1.Reason_LIMIT_EXCEEDED},
		{"topics per metadata shard (`vnodes`)", metadata.MaxTopics, v1.Reason_LIMIT_EXCEEDED},
		{"consumer groups per metadata shard or topic", metadata.MaxGroups, v1.Reason_LIMIT_EXCEEDED},
		{"metadata shards", root.MaxVnodes, v1.Reason_LIMIT_EXCEEDED},
		{"size of the metadata that a shard split moves", split.MaxArcBytes, v1.Reason_ARC_TOO_LARGE},
		{"members of a consumer group", group.MaxMembers, v1.Reason_LIMIT_EXCEEDED},
		{"size of a member name", groups.MaxMemberName, v1.Reason_INVALID_ARGUMENT},
		{"session timeout in seconds", group.MaxSessionMS / 1000, v1.Reason_INVALID_ARGUMENT},
		{"size of the metadata of all transactional IDs; each user has a [quota](resources.md#quotas-of-a-user)",
			transaction.MaxBytes, v1.Reason_LIMIT_EXCEEDED},
		{"users", access.MaxUsers, v1.Reason_LIMIT_EXCEEDED},
		{"size of all users and ACLs together", access.MaxStateBytes, v1.Reason_LIMIT_EXCEEDED},
		{"ACLs of a principal", access.MaxACLs, v1.Reason_LIMIT_EXCEEDED},
		{"size of the resource name of an ACL", access.MaxACLName, v1.Reason_INVALID_ARGUMENT},
		{"grants of a user or token", access.MaxGrants, v1.Reason_LIMIT_EXCEEDED},
		{"keys of a user", access.MaxKeys, v1.Reason_LIMIT_EXCEEDED},
		{"OIDC claims of a user", access.MaxClaims, v1.Reason_LIMIT_EXCEEDED},
		{"certificates of a user", access.MaxCertificates, v1.Reason_LIMIT_EXCEEDED},
		{"size of a token", access.MaxTokenBytes, v1.Reason_LIMIT_EXCEEDED},
		{"event streams of a token's subject on one broker", gate.MaxEventStreams, v1.Reason_OVERLOADED},
	} {
		unit := ""
		if strings.HasPrefix(l.name, "size of ") {
			unit = "bytes"
		}
		fmt.Fprintf(&out, "| %s | %s | `%s` |\n", l.name, formatLimit(l.maximum, unit), l.reason)
	}
	// As in rangelog.Store.Create. The smallest journal file holds a checkpoint of this many.
	fmt.Fprintf(&out, `
## Open segments

A broker holds replicas of at most %d open segments, and refuses further ones. A range, or a
Kafka partition, has an open segment from its creation, or from its first write if eager_heads is
off. With a replication factor of 3, three brokers thus allow that many ranges in all, which is
fewer than the limit on topics above. Stay well below it: a sealed segment counts until its file is
complete, and the time of a failover or a shutdown grows with the ranges. See
[sizing](../deploy/sizing.md#many-ranges) for what each one costs.
`, journal.MaxLiveSegments-journal.MaxLiveSegments/16)
	return out.String() + `
## Typed columns

These limits apply to each [typed export](formats.md#typed-export-columns) and Iceberg table.

| limit | maximum | beyond it |
| --- | --- | --- |
| columns, nested ones included | 2,000 | A row with a value in a further field has an error. |
| fields and aliases of a schema, at all levels | 10,000 | the same |
| size of a field's name | 255 B | the same |
| levels of nested columns | 20 | The value is JSON text. |
| size of a row's cells | 32 MiB | The row has an error. |
| total size of the defaults above 4 KiB | 256 KiB | The rows that need a further default have an error. |
| versions and fields of all schemas | 20,000 | The export or the table stops before the next schema. |
| symbols of Protobuf enums, of up to 255 B | 20,000 | Rows keep their own version's symbols, which is logged. |

## Cluster size

Keep a cluster below about 30 brokers, because every broker replicates all metadata. This is a
design guideline and is not enforced. Adding metadata shards does not raise it. The largest simulated
clusters had 30 brokers with 1,000 native group members, and 100 idle brokers: see the
[measurements](measurements.md#messages-by-cluster-size). These costs grow with the number of
brokers:

- Every broker applies every metadata command, and a shard's leader sends it to all the others, as
  it does its heartbeats. The busiest of 100 idle brokers sends about 1,600 Raft messages a second.
- Each broker probes 16 others at a time. A hung disk is detected within 5 s, but a cut link takes
  about 3 s for every 16 brokers. Gossip detects a stopped broker.
- Any three brokers in different zones can share a segment. With many ranges, two simultaneous
  failures in different zones thus block some ranges.
- While consumers wait for records, their broker keeps one stream to each other primary of their
  open segments. Kafka consumers normally fetch from the primary, and then need none.

[Measurements](measurements.md#messages-by-cluster-size) has the message rates.
`
}
