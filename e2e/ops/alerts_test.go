package ops

import (
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"go.yaml.in/yaml/v3"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/testcluster"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/testutil/testhost"
	"github.com/malachilog/malachi/internal/testutil/testwait"
)

// asked is an expression of a panel or alert.
type asked struct{ where, expr string }

func panels(t *testing.T) (out []asked) {
	t.Helper()
	for _, d := range readDashboards(t) {
		for _, p := range d.Panels {
			for _, target := range p.Targets {
				out = append(out, asked{d.UID + ": " + p.Title, d.expand(target.Expr)})
			}
		}
	}
	return out
}

func alerts(t *testing.T) (out []asked) {
	t.Helper()
	raw, err := os.ReadFile("../../deploy/prometheus/alerts.yaml")
	if err != nil {
		t.Fatal(err)
	}
	page, err := os.ReadFile("../../docs/alerts.md")
	if err != nil {
		t.Fatal(err)
	}
	var file struct {
		Groups []struct {
			Rules []struct {
				Alert, Expr string
				Annotations struct{ Runbook string }
			}
		}
	}
	if err := yaml.Unmarshal(raw, &file); err != nil {
		t.Fatal(err)
	}
	for _, g := range file.Groups {
		for _, r := range g.Rules {
			out = append(out, asked{r.Alert, r.Expr})
			if r.Annotations.Runbook != "docs/alerts.md#"+strings.ToLower(r.Alert) ||
				!strings.Contains(string(page), "\n### "+r.Alert+"\n") {
				t.Errorf("docs/alerts.md does not say what to do about %s, or the alert does not lead there", r.Alert)
			}
		}
	}
	return out
}

var (
	metricIn  = regexp.MustCompile(`\b((?:malachi|go|process)_\w+)(\{[^}]*\})?`)
	matcherIn = regexp.MustCompile(`(\w+)\s*(?:=~|!~|!=|=)`)
	groupedIn = regexp.MustCompile(`\b(?:by|without|on|ignoring)\s*\(([^)]*)\)`)
)

// unknown returns the metrics and labels in an expression that no broker exports, apart from labels
// that Prometheus adds.
func unknown(expr string, has map[string][]string) (out []string) {
	added := []string{"instance", "job", clusterLabel}
	any := slices.Clone(added)
	for _, m := range metricIn.FindAllStringSubmatch(expr, -1) {
		labels, ok := has[m[1]]
		if !ok && m[1] != clusterLabel {
			out = append(out, m[1])
			continue
		}
		any = append(any, labels...)
		for _, l := range matcherIn.FindAllStringSubmatch(m[2], -1) {
			if !slices.Contains(slices.Concat(added, labels), l[1]) {
				out = append(out, m[1]+"{"+l[1]+"}")
			}
		}
	}
	for _, g := range groupedIn.FindAllStringSubmatch(expr, -1) {
		for l := range strings.SplitSeq(g[1], ",") {
			if l = strings.TrimSpace(l); l != "" && !slices.Contains(any, l) {
				out = append(out, l)
			}
		}
	}
	return out
}

// clusterLabel separates clusters. A scraped broker gets it as an optional target label.
const clusterLabel = "malachi_cluster"

// copierMetric is from a copier instead of a broker. TestMigrationGuide in e2e/kafka reads it.
const copierMetric = "malachi_copier_skipped_topics"

// icebergPrefix starts the metrics of malachi-iceberg, whose own tests compare their names.
const icebergPrefix = "malachi_iceberg_"

func TestClustersAreNotMixed(t *testing.T) {
	t.Parallel()
	for _, a := range alerts(t) {
		for _, m := range regexp.MustCompile(`\b(?:sum|min|max|avg|count|group)(?: by )?\([^)]*`).FindAllString(a.expr, -1) {
			if !strings.Contains(m, " by ("+clusterLabel) {
				t.Errorf("%s: %s) aggregates all clusters", a.where, m)
			}
		}
	}
	for _, p := range panels(t) {
		for _, m := range metricIn.FindAllStringSubmatch(p.expr, -1) {
			if m[1] != clusterLabel && !strings.Contains(m[2], clusterLabel+`="$cluster"`) {
				t.Errorf("%s: %s selects all clusters", p.where, m[0])
			}
		}
	}
}

func TestEachAlertHasAPanel(t *testing.T) {
	t.Parallel()
	all := panels(t)
	for _, a := range alerts(t) {
		for _, m := range metricIn.FindAllStringSubmatch(a.expr, -1) {
			showsMetric := func(p asked) bool { return strings.Contains(p.expr, m[1]+"{") }
			if m[1] != clusterLabel && !slices.ContainsFunc(all, showsMetric) {
				t.Errorf("no panel shows %s, which %s uses", m[1], a.where)
			}
		}
	}
}

func TestUnknownMetricsAreDetected(t *testing.T) {
	t.Parallel()
	has := map[string][]string{"malachi_a": {"topic"}}
	for expr, want := range map[string]string{
		`sum by (topic, instance) (malachi_a{topic="x"})`: "[]", `malachi_b / malachi_a`: "[malachi_b]",
		`malachi_a{group="x"}`: "[malachi_a{group}]", `max by (group) (malachi_a)`: "[group]",
	} {
		if got := fmt.Sprint(unknown(expr, has)); got != want {
			t.Errorf("%s: %s, want %s", expr, got, want)
		}
	}
}

var (
	sampleIn = regexp.MustCompile(`(?m)^(\w+)(?:\{(.*)\})? \S+$`)
	labelIn  = regexp.MustCompile(`(\w+)="`)
)

// scrape adds the metrics of a broker with their labels.
func scrape(t *testing.T, ops string, has map[string][]string) {
	t.Helper()
	res, err := http.Get(ops + "/metrics")
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = res.Body.Close() }()
	raw, err := io.ReadAll(res.Body)
	if err != nil {
		t.Fatal(err)
	}
	for _, s := range sampleIn.FindAllStringSubmatch(string(raw), -1) {
		if has[s[1]] == nil {
			has[s[1]] = []string{}
		}
		for _, l := range labelIn.FindAllStringSubmatch(s[2], -1) {
			if !slices.Contains(has[s[1]], l[1]) {
				has[s[1]] = append(has[s[1]], l[1])
			}
		}
	}
}

// The test first uses a producer, a mirror, a group and a transaction, so that all series exist.
func TestPanelsAndAlertsHaveTheirMetrics(t *testing.T) {
	t.Parallel()
	all := append(panels(t), alerts(t)...)
	bucket := "dir:" + t.TempDir()
	cluster := testcluster.New(t, 3)
	for _, b := range cluster.Brokers {
		b.Bucket, b.Attributes = bucket, map[string]string{"zone": fmt.Sprint(b.Number)}
	}
	cluster.Start()
	c, ctx := cluster.Client(), t.Context()
	testcluster.Call(t, c.Admin().CreateTopic, &v1.CreateTopicRequest{Name: "orders", Nonce: "the test's own"})
	if err := c.Produce(ctx, "orders", client.Record{Value: []byte("coffee")}); err != nil {
		t.Fatal(err)
	}
	testcluster.Call(t, c.Mirrors().CreateMirror, &v1.CreateMirrorRequest{
		Topic: "copied", SourceCluster: "east", StartOffsets: []int64{0}, Nonce: "the test's own",
	})
	testwait.NoError(t, "a transaction commits", func() error {
		res, err := http.Post(cluster.Brokers[0].URL()+"/malachi.v1.TransactionService/Transact", "application/json",
			strings.NewReader(`{"writes":[{"topic":"orders","records":[{"value":{"text":"tea"}}]}]}`))
		if err == nil && (res.Body.Close() != nil || res.StatusCode != http.StatusOK) {
			err = errors.New(res.Status)
		}
		return err
	})
	at := &v1.PollRequest{Topic: "orders", Group: "bills", WaitMs: 100}
	testwait.NoError(t, "the group reads the record", func() error {
		out, err := c.Groups().Poll(ctx, at)
		if err == nil && len(out.GetPage().GetRecords()) == 0 {
			at.Member, at.Cursor = out.GetMember(), out.GetPage().GetCursor()
			err = errors.New("nothing came")
		}
		return err
	})
	has := map[string][]string{ // these need TLS, users and Kafka clients, which TestDashboards has
		"malachi_tls_certificate_end_seconds":           {},
		"malachi_user_read_bytes_total":                 {"user"},
		"malachi_user_written_bytes_total":              {"user"},
		"malachi_kafka_request_duration_seconds_count":  {"api"},
		"malachi_kafka_request_duration_seconds_bucket": {"api", "le"},
	}
	has[copierMetric] = nil
	// These exist only during their faults, which a scenario of the simulated cluster causes.
	has["malachi_topic_hot_range_percent"] = []string{"topic", "range", "partition"}
	has["malachi_group_stuck_range_lag_seconds"] = []string{"topic", "group", "range", "partition"}
	testcluster.Call(t, c.Admin().RollTopic, &v1.RollTopicRequest{Topic: "orders"}) // for its sealed bytes
	testcluster.Call(t, c.Admin().CreateTopic, &v1.CreateTopicRequest{Name: "open", Nonce: "the test's own"})
	if err := c.Produce(ctx, "open", client.Record{Value: []byte("milk")}); err != nil {
		t.Fatal(err)
	}
	testwait.NoError(t, "all metrics exist", func() error {
		for _, b := range cluster.Brokers {
			scrape(t, b.OpsURL(), has)
		}
		var missing []string
		for _, a := range all {
			for _, u := range unknown(a.expr, has) {
				if !strings.HasPrefix(u, icebergPrefix) {
					missing = append(missing, a.where+" names "+u)
				}
			}
		}
		if missing != nil {
			return errors.New("no broker has it:\n" + strings.Join(missing, "\n"))
		}
		return nil
	})
}

// Prometheus must parse all expressions, and each alert must fire only on its condition.
func TestPromtool(t *testing.T) {
	t.Parallel()
	tool := prometheusTool(t, "promtool")
	run := func(args ...string) {
		t.Helper()
		if out, err := exec.CommandContext(t.Context(), tool, args...).CombinedOutput(); err != nil {
			t.Errorf("promtool %s: %v\n%s", strings.Join(args, " "), err, out)
		}
	}
	testhost.DependOn(t, "../../deploy/prometheus")
	run("check", "rules", "../../deploy/prometheus/alerts.yaml")
	run("test", "rules", "../../deploy/prometheus/alerts_test.yaml")
	type rule struct {
		Record string `yaml:"record"`
		Expr   string `yaml:"expr"`
	}
	var rules []rule
	for i, p := range panels(t) {
		rules = append(rules, rule{fmt.Sprint("panel:", i), p.expr})
	}
	raw, err := yaml.Marshal(map[string]any{"groups": []any{map[string]any{"name": "panels", "rules": rules}}})
	if err != nil {
		t.Fatal(err)
	}
	file := filepath.Join(t.TempDir(), "panels.yaml")
	if err := os.WriteFile(file, raw, 0o600); err != nil {
		t.Fatal(err)
	}
	run("check", "rules", file)
}
