package admin

import (
	"fmt"
	"slices"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/tiering/policy/override"
)

// addPartitionRows lists the partitions of a topic, if it has any.
func addPartitionRows(d *v1.DescribeTopicResponse, row func(...any)) {
	for i, p := range listPartitions(d) {
		if i == 0 {
			row()
			row("KAFKA PARTITION", "RANGE SEQ", "END OFFSET", "START OFFSET", "LEADER", "LEADER ADDRESS", "BLOCKED")
		}
		var start, end any = "", ""
		if d.GetKafka() != nil {
			start = p.GetStartOffset()
		}
		if p.EndOffset != nil {
			end = p.GetEndOffset()
		}
		row(p.GetPartition(), p.GetRangeSeq(), end, start, p.GetLeader(), p.GetLeaderAddress(), p.GetBlockedBy())
	}
	if name := d.GetTopic().GetPartitioner(); name != "" {
		if d.GetTopic().GetPartitionerProvisional() {
			name = "not chosen yet (the first native key selects the one that fits the Kafka producers)"
		}
		row()
		row("Partitioner: " + name)
	}
}

// listPartitions derives the partitions from the ranges if the broker is too old to describe them.
func listPartitions(d *v1.DescribeTopicResponse) (all []*v1.KafkaPartition) {
	if d.GetKafka() != nil {
		return d.GetKafka().GetPartitions()
	}
	for _, r := range d.GetRanges() {
		if r.KafkaPartition == nil || r.GetState() == v1.Range_SEALED {
			continue
		}
		p := &v1.KafkaPartition{Partition: r.GetKafkaPartition(), RangeSeq: r.GetSeq(), BlockedBy: r.GetBlockedBy()}
		if r.CommittedEnd != nil {
			p.EndOffset = new(r.GetKafkaBaseOffset() + int64(r.GetCommittedEnd()))
		}
		all = append(all, p)
	}
	slices.SortFunc(all, func(a, b *v1.KafkaPartition) int { return int(a.GetPartition() - b.GetPartition()) })
	return all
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
	for _, name := range []string{override.NameKeyIndex, override.NameChangelog} { // Kafka has neither
		if value := t.GetOverrides()[name]; value != "" {
			row(name, value, "topic")
		}
	}
	replicas := fmt.Sprintf("Replicas: %d, from the policy %s", d.GetKafka().GetReplicas(), t.GetPolicy())
	if declared := t.GetOverrides()[override.NameReplicas]; declared != "" {
		replicas += fmt.Sprintf("; a Kafka client has declared %s, which changes only what Metadata lists", declared)
	}
	row()
	row(replicas)
	row(fmt.Sprintf("To change a setting, run `malachi topic override %s NAME=VALUE`.", t.GetName()))
}
