package main

import (
	"bytes"
	"flag"
	"fmt"
	"io"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/fetch/groups"
	"github.com/malachilog/malachi/services/rpc"
	"github.com/malachilog/malachi/services/telemetry"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/group"
	"github.com/malachilog/malachi/storage/journal"
)

var rewrite = flag.Bool("rewrite", false, "write docs/reference anew")

// TestReference: the pages of docs/reference say what the program does.
func TestReference(t *testing.T) {
	for name, page := range map[string]func(*testing.T) string{
		"commands.md": commandsPage, "errors.md": errorsPage, "metrics.md": metricsPage, "limits.md": limitsPage, "api.md": apiPage,
	} {
		path, want := filepath.Join("../../docs/reference", name), page(t)
		if *rewrite {
			if err := os.WriteFile(path, []byte(want), 0o644); err != nil {
				t.Fatal(err)
			}
			continue
		}
		if got, err := os.ReadFile(path); err != nil || string(got) != want {
			t.Errorf("%s is not of this program (%v): go test ./cmd/malachi -run TestReference -rewrite", path, err)
		}
	}
}

func commandsPage(*testing.T) string {
	var out strings.Builder
	root := newRoot(terminal.Streams{In: strings.NewReader(""), Out: io.Discard, Err: io.Discard})
	out.WriteString("# Commands\n\nWhat `malachi COMMAND --help` says. Every command takes these flags:\n\n```text\n" + flagTable(root.PersistentFlags()) + "```\n")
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
			if own := flagTable(c.LocalNonPersistentFlags()); own != "" {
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

func flagTable(set *pflag.FlagSet) string {
	return regexp.MustCompile(`(?m)[ \t]+$`).ReplaceAllString(set.FlagUsages(), "")
}

// errorsPage takes the meaning of each reason from the API's definition.
func errorsPage(t *testing.T) string {
	proto, err := os.ReadFile("../../proto/malachi/v1/common.proto")
	if err != nil {
		t.Fatal(err)
	}
	var out strings.Builder
	out.WriteString(`# Errors

Each error has a Connect code. That of a call that exists has, in its details, a ` + "`malachi.v1.ErrorDetail`" + ` with a reason. Where "again" is yes, the same call may succeed later, after
` + "`retry_delay`" + ` if that is given; the Go client does so by itself. Where ` + "`outcome_unknown`" + ` is set, a write may be in the log.

In JSON the reason stands in ` + "`details[0].debug`" + `, which brokers always write:

` + "```json" + `
{"code": "not_found", "message": "topic \"orders\": topic not found",
 "details": [{"type": "malachi.v1.ErrorDetail", "value": "…", "debug": {"reason": "TOPIC_NOT_FOUND", "metadata": {"request_id": "…"}}}]}
` + "```" + `

A produce call of several records can succeed in part: then ` + "`results[].error`" + ` has the code, message and detail of those that are not written.

| reason | Connect code | again | what it means, and what to do |
| --- | --- | --- | --- |
`)
	for _, m := range regexp.MustCompile(`(?m)^  // (.*)\n  ([A-Z_]+) = (\d+);`).FindAllStringSubmatch(string(proto), -1) {
		number, ok := v1.Reason_value[m[2]]
		if !ok || number == 0 {
			continue
		}
		code, _, _, _ := rpc.Describe(rpc.Fail(v1.Reason(number), nil, ""))
		again := "no"
		if (&client.Error{Code: code, Reason: v1.Reason(number)}).Temporary() {
			again = "yes"
		}
		fmt.Fprintf(&out, "| `%s` | `%s` | %s | %s |\n", m[2], code, again, m[1])
	}
	if n := strings.Count(out.String(), "\n| `"); n != len(v1.Reason_name)-1 {
		t.Errorf("%d reasons are explained, of %d", n, len(v1.Reason_name)-1)
	}
	out.WriteString("\n## Exit codes of commands\n\n| code | meaning |\n| --- | --- |\n")
	for _, e := range exit.Meanings {
		fmt.Fprintf(&out, "| %d | %s |\n", e.Code, e.Text)
	}
	return out.String()
}

func metricsPage(t *testing.T) string {
	m, err := telemetry.New(telemetry.Config{}, slog.New(slog.DiscardHandler))
	if err != nil {
		t.Fatal(err)
	}
	zero := func() bool { return false }
	none := func() int { return 0 }
	if err := m.ObserveReady(zero); err != nil {
		t.Fatal(err)
	}
	if err := m.Observe(telemetry.Gauges{
		Journal: func() journal.Stats { return journal.Stats{} }, StorageFailed: zero, DiskFull: zero, Serving: none, Topics: none, Leaderless: none,
		Disk: func() (uint64, uint64) { return 0, 0 }, DiskReserve: func() uint64 { return 0 }, Short: func() (int, int64) { return 0, 0 }, Blocked: none,
		Lags:      func() map[storage.BrokerID]int64 { return map[storage.BrokerID]int64{0: 0} },
		Groups:    func() []telemetry.GroupLag { return make([]telemetry.GroupLag, 1) },
		TopicName: func(storage.TopicUID) (string, bool) { return "", true },
		Tier:      func() telemetry.Tier { return telemetry.Tier{} }, CertificateEnds: func() time.Time { return time.Time{} },
	}); err != nil {
		t.Fatal(err)
	}
	m.Call("Produce", "ok", 0)
	m.Produced(storage.TopicUID{1}, 1, 1, "ok", 0)
	m.Fetched(storage.TopicUID{1}, 1, 1, 0, nil)
	m.Committed(0)
	m.Barrier(0)
	m.Requested("put", nil, 0)
	w := httptest.NewRecorder()
	m.Handler().ServeHTTP(w, httptest.NewRequest(http.MethodGet, "/metrics", nil))
	if err := m.Close(t.Context()); err != nil {
		t.Error(err)
	}
	var out bytes.Buffer
	out.WriteString("# Metrics\n\n`GET /metrics` on the operations port, in Prometheus text format, beside those of Go and of the process. [Alerts](../alerts.md) says which to look at.\n\n" +
		"| metric | type | labels | meaning |\n| --- | --- | --- | --- |\n")
	label := regexp.MustCompile(`(\w+)="`)
	for _, m := range regexp.MustCompile(`# HELP (malachi_\S+) (.*)\n# TYPE \S+ (\w+)\n(.*)`).FindAllStringSubmatch(w.Body.String(), -1) {
		var labels []string
		for _, l := range label.FindAllStringSubmatch(m[4], -1) {
			if l[1] != "le" {
				labels = append(labels, "`"+l[1]+"`")
			}
		}
		fmt.Fprintf(&out, "| `%s` | %s | %s | %s |\n", m[1], m[3], strings.Join(labels, ", "), m[2])
	}
	out.WriteString("\nA broker tells up to 1,998 topics and groups one by one. The others are added up under the name `_others`.\n")
	return out.String()
}

func limitsPage(*testing.T) string {
	var out strings.Builder
	out.WriteString("# Limits\n\nInput beyond a limit is refused immediately. For the limits in the first table the reason is `LIMIT_EXCEEDED`, and the\n" +
		"error's metadata has `limit`, `limit_UNIT` and, where known, `actual_UNIT` and `record_index`. The HTTP status is 429, but a retry\n" +
		"cannot succeed. A record's size includes key and headers. The records of a request that go to one range make one batch.\n\n" +
		"| `limit` | applies to | at most |\n| --- | --- | --- |\n")
	for _, l := range []storage.Limit{
		storage.LimitRecord, storage.LimitKey, storage.LimitHeaders, storage.LimitHeaderKey, storage.LimitJSONDepth,
		storage.LimitRecords, storage.LimitBatch, storage.LimitRequest, storage.LimitFields, storage.LimitCursor,
		metadata.LimitLabels, metadata.LimitLabelKey, metadata.LimitLabelValue,
	} {
		most := fmt.Sprintf("%d %s", l.Max, l.Unit)
		if l.Unit == "bytes" {
			most = strings.ReplaceAll(terminal.Size(uint64(l.Max)), ".0 ", " ")
		}
		fmt.Fprintf(&out, "| `%s` | %s | %s |\n", l.Name, l.Subject, most)
	}
	out.WriteString("\n| what | at most |\n| --- | --- |\n")
	for _, l := range [][2]string{
		{"a topic's name", fmt.Sprint(storage.MaxTopicName) + " characters"},
		{"ranges that a topic begins with", fmt.Sprint(storage.MaxInitialRanges)},
		{"ranges of a topic at a time; in its life", fmt.Sprintf("%d; %d", metadata.MaxActiveRanges, metadata.MaxRanges)},
		{"topics of a cluster", fmt.Sprint(metadata.MaxTopics) + " for each metadata group (`vnodes`)"},
		{"segments of a topic", fmt.Sprint(metadata.MaxSegments) + ", those that wait for their deletion aside"},
		{"consumer groups of a cluster", fmt.Sprint(metadata.MaxGroups) +
			" for each metadata group (`vnodes`); one topic may have them all"},
		{"a consumer group's name", fmt.Sprint(storage.MaxTopicName) + " characters"},
		{"members of a consumer group", fmt.Sprint(group.MaxMembers)},
		{"a member's name", fmt.Sprint(groups.MaxMemberName) + " B"},
		{"a member's session timeout", fmt.Sprintf("%d s (at least %d s)",
			group.MaxSessionMS/1000, group.MinSessionMS/1000)},
	} {
		fmt.Fprintf(&out, "| %s | %s |\n", l[0], l[1])
	}
	return out.String() + sizing
}

const sizing = `
## What a broker needs

| what | how much |
| --- | --- |
| disk at once | some 260 MB: the journal is written ahead. ` + "`disk_reserve`" + ` must stay free beside it |
| disk for records | what the [policies](../policies.md) keep, times the copies, divided by the brokers |
| memory | some 100 MB with 1,000 topics; under load up to 1 GB, also while another broker is away. Each closed segment of the cluster takes some 190 bytes on every broker |
| open files | one for each open segment and each connection. ` + "`malachi doctor limits`" + ` tells how many this machine allows |
`
