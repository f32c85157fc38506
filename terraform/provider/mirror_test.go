package provider

import (
	"testing"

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
	for _, resize := range []string{"4", "null\n  kafka_partitions = 3", "null\n  kafka_partitions = 0"} {
		w.configure(ordersWithRanges(resize))
		w.wants(w.plan(1), "topic orders is a read-only mirror")
	}
}
