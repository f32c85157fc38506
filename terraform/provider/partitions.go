package provider

import (
	"context"
	"fmt"

	"github.com/hashicorp/terraform-plugin-framework/diag"
	"github.com/hashicorp/terraform-plugin-framework/path"
	"github.com/hashicorp/terraform-plugin-framework/tfsdk"
	"github.com/hashicorp/terraform-plugin-framework/types"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage/partition"
)

func validatePartitions(ctx context.Context, config tfsdk.Config, ranges types.Int64, diags *diag.Diagnostics) {
	var n types.Int64
	at := path.Root("kafka_partitions")
	diags.Append(config.GetAttribute(ctx, at, &n)...)
	if err := metadata.ValidPartitions(n.ValueInt64()); err != nil {
		diags.AddAttributeError(at, errorText(err), "")
	} else if n.ValueInt64() > 0 && ranges.ValueInt64() > 0 {
		diags.AddAttributeError(at, "a partitioned topic has one range for each partition: remove ranges", "")
	}
}

// planPartitions rejects a change that the broker would refuse or ignore, and warns of one that
// stops Kafka consumers.
func (t *topic) planPartitions(ctx context.Context, next topicModel, diags *diag.Diagnostics) {
	if next.KafkaPartitions.IsNull() || next.KafkaPartitions.IsUnknown() {
		return
	}
	name, at := next.Name.ValueString(), path.Root("kafka_partitions")
	found, err := t.describeWithRetry(ctx, name)
	switch has, n := int64(found.GetTopic().GetKafkaPartitions()), next.KafkaPartitions.ValueInt64(); {
	case err != nil:
		diags.AddError(errorText(err), "")
	case n > has:
		t.cluster.requireLevel(ctx, partition.Level, diags)
	case n == 0 && has > 0:
		diags.AddAttributeWarning(
			at,
			fmt.Sprintf(
				"topic %s will become elastic: its Kafka consumers will fail, and lose their offsets",
				name,
			),
			"",
		)
	case n < has:
		diags.AddAttributeError(at, fmt.Sprintf("topic %s has %d Kafka partitions, which cannot be reduced: "+
			"apply 0 first, which invalidates all Kafka offsets", name, has), "")
	}
}
