package provider

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/malachilog/malachi/e2e/testcluster"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

func TestMirrorIsImportedAndListedButNotResized(t *testing.T) {
	w, c := start(t, "other")
	_, err := c.Mirrors().CreateMirror(t.Context(), &v1.CreateMirrorRequest{
		Topic: "orders", SourceCluster: "east", StartOffsets: []int64{0, 0}, Nonce: "the test's own",
		Overrides: map[string]string{"retention.ms": "86400000"},
	})
	if err != nil {
		t.Fatal(err)
	}
	out := w.apply(ordersWithRanges("null") + `
import {
  to = malachi_topic.orders
  id = "orders"
}
data "malachi_topics" "all" {}
output "mirrors" {
  value = [for t in data.malachi_topics.all.topics : "${t.mirror.state}-${t.mirror.source_cluster}" if t.mirror != null]
}`)
	w.wants(out, `mirrors = [ "copying-east", ]`)
	if got := describeOrders(t, c).GetTopic(); !isMirror(got) || got.GetOverrides()["retention.ms"] != "86400000" {
		t.Errorf("the import has changed the mirror: %v", got)
	}
	const partitions = "null\n  kafka_partitions = "
	for _, resize := range []string{"4", partitions + "3", partitions + "1", partitions + "0"} {
		w.configure(ordersWithRanges(resize))
		w.wants(w.plan(1), "topic orders is a read-only mirror, whose partitions follow its source")
	}
	w.apply(ordersWithRanges(partitions + "2"))
}

func TestGeneratedConfigurationOfAMirrorFollowsItsSource(t *testing.T) {
	w, c := start(t)
	testcluster.Call(t, c.Mirrors().CreateMirror, &v1.CreateMirrorRequest{
		Topic: "orders", SourceCluster: "east", StartOffsets: []int64{0, 0}, Nonce: "the test's own",
		Overrides: map[string]string{"retention.ms": "86400000"},
	})
	w.configure("provider \"malachi\" {}\nimport {\n  to = malachi_topic.orders\n  id = \"orders\"\n}\n")
	w.terraform(0, "plan", "-generate-config-out=generated.tf", "-out=saved")
	w.terraform(0, "apply", "saved")
	generated, err := os.ReadFile(filepath.Join(w.folder, "generated.tf"))
	if err != nil {
		t.Fatal(err)
	}
	w.wants(wrapped.ReplaceAllString(string(generated), " "),
		"kafka_partitions = null", "overrides = null", "ranges = null")
	updateOrders(t, c, &v1.UpdateTopicRequest{Overrides: map[string]string{"retention.ms": "172800000"}})
	w.wantNoWarning(w.plan(nothing))
}
