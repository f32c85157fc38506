package provider

import (
	"cmp"
	"context"
	"slices"

	"github.com/hashicorp/terraform-plugin-framework/diag"
	"github.com/hashicorp/terraform-plugin-framework/path"
	"github.com/hashicorp/terraform-plugin-framework/tfsdk"
	"github.com/hashicorp/terraform-plugin-framework/types"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/partition"
	"github.com/malachilog/malachi/services/controlplane/metadata"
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
	var name types.String
	at = path.Root("partitioner")
	diags.Append(config.GetAttribute(ctx, at, &name)...)
	if !name.IsNull() && !name.IsUnknown() && !slices.Contains(partition.PartitionerNames(), name.ValueString()) {
		diags.AddAttributeError(at, "unknown partitioner: use murmur2, crc32, fnv1a or xxhash", "")
	}
}

func partitionerOf(t *v1.Topic) string { return cmp.Or(t.GetPartitioner(), partition.XXHash.String()) }

// planPartitions adds the known changes of a topic's partitions and partitioner to call.
func (t *topic) planPartitions(
	ctx context.Context, now, next topicModel, call *v1.UpdateTopicRequest, diags *diag.Diagnostics,
) {
	if p := next.Partitioner; !p.IsNull() && !p.IsUnknown() && !p.Equal(now.Partitioner) {
		call.Partitioner = p.ValueStringPointer()
	}
	if n := next.KafkaPartitions; !n.IsNull() && !n.IsUnknown() && !n.Equal(now.KafkaPartitions) {
		found, err := t.describeWithRetry(ctx, now.Name.ValueString())
		if err != nil {
			diags.AddError(errorText(err), "")
			return
		}
		if has := found.GetTopic(); isMirror(has) && int64(has.GetKafkaPartitions()) != n.ValueInt64() {
			refuseResizingMirror(path.Root("kafka_partitions"), has, diags)
			return
		}
		call.KafkaPartitions = new(int32(n.ValueInt64()))
	}
}
