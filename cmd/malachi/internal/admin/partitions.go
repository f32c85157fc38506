package admin

import (
	"fmt"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/tiering/policy/override"
)

// addPartitionRows lists the partitions of a topic, if it has any.
func addPartitionRows(d *v1.DescribeTopicResponse, row func(...any)) {
	for i, p := range d.GetKafka().GetPartitions() {
		if i == 0 {
			row()
			row("KAFKA PARTITION", "RANGE SEQ", "END OFFSET", "START OFFSET", "LEADER", "LEADER ADDRESS", "BLOCKED")
		}
		var end any = ""
		if p.EndOffset != nil {
			end = p.GetEndOffset()
		}
		row(p.GetPartition(), p.GetRangeSeq(), end, p.GetStartOffset(), p.GetLeader(), p.GetLeaderAddress(),
			p.GetBlockedBy())
	}
	if name := d.GetTopic().GetPartitioner(); name != "" {
		if d.GetTopic().GetPartitionerProvisional() {
			name = "not chosen yet (the first native key selects the one that fits the Kafka producers)"
		}
		row()
		row("Partitioner: " + name)
	}
}

// addSettingRows lists a partitioned topic's settings as Kafka's tools do. If the response has
// none, it lists the overrides.
func addSettingRows(d *v1.DescribeTopicResponse, row func(...any)) {
	t, settings := d.GetTopic(), d.GetKafka().GetSettings()
	if len(settings) == 0 {
		addOverrideRows(t, row)
		return
	}
	row()
	row("SETTING", "VALUE", "SOURCE")
	for _, s := range settings {
		source := "policy or default"
		switch {
		case s.GetOverridden() && s.GetInert():
			source = "topic, without effect"
		case s.GetOverridden():
			source = "topic"
		}
		row(s.GetName(), s.GetValue(), source)
	}
	if value := t.GetOverrides()[override.NameKeyIndex]; value != "" { // Kafka has no such setting
		row(override.NameKeyIndex, value, "topic")
	}
	replicas := fmt.Sprintf("Replicas: %d, from the policy %s", d.GetKafka().GetReplicas(), t.GetPolicy())
	if declared := t.GetOverrides()[override.NameReplicas]; declared != "" {
		replicas += fmt.Sprintf("; a Kafka client has declared %s, which changes only what Metadata lists", declared)
	}
	row()
	row(replicas)
	row(fmt.Sprintf("To change a setting, run `malachi topic override %s NAME=VALUE`.", t.GetName()))
}
