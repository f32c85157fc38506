package provider

import (
	"cmp"
	"context"
	"fmt"
	"slices"

	"github.com/hashicorp/terraform-plugin-framework/diag"
	"github.com/hashicorp/terraform-plugin-framework/path"
	"github.com/hashicorp/terraform-plugin-framework/tfsdk"
	"github.com/hashicorp/terraform-plugin-framework/types"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/partition"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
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

func hasKafkaPartitioner(m topicModel) bool {
	p, _ := partition.ParsePartitioner(m.Partitioner.ValueString()) // validatePartitions reports an error
	return p != partition.XXHash
}

// planPartitioner warns of a change that separates keys from their earlier records.
func (t *topic) planPartitioner(ctx context.Context, next topicModel, diags *diag.Diagnostics) {
	if next.Partitioner.IsNull() || next.Partitioner.IsUnknown() {
		return
	}
	if hasKafkaPartitioner(next) {
		t.cluster.requireLevel(ctx, storage.LevelPartitioners, diags)
	}
	found, err := t.describeWithRetry(ctx, next.Name.ValueString())
	if now := found.GetTopic(); err != nil {
		diags.AddError(errorText(err), "")
	} else if now.GetKafkaPartitions() > 1 && partitionerOf(now) != next.Partitioner.ValueString() {
		warnOfMovedKeys(path.Root("partitioner"), now.GetName(), diags)
	}
}

func warnOfMovedKeys(at path.Path, name string, diags *diag.Diagnostics) {
	diags.AddAttributeWarning(at, fmt.Sprintf("keys of topic %s can move to another partition", name),
		"Their earlier records stay where they are, so consumers can read a key's later records first.")
}

// planPartitions rejects a change that the broker would refuse or ignore, and warns of one that
// stops Kafka consumers or moves keys.
func (t *topic) planPartitions(ctx context.Context, next topicModel, diags *diag.Diagnostics) {
	if next.KafkaPartitions.IsNull() || next.KafkaPartitions.IsUnknown() {
		return
	}
	name, at := next.Name.ValueString(), path.Root("kafka_partitions")
	found, err := t.describeWithRetry(ctx, name)
	switch has, n := int64(found.GetTopic().GetKafkaPartitions()), next.KafkaPartitions.ValueInt64(); {
	case err != nil:
		diags.AddError(errorText(err), "")
	case isMirror(found.GetTopic()) && n != has:
		refuseResizingMirror(at, found.GetTopic(), diags)
	case n > has:
		t.cluster.requireLevel(ctx, storage.LevelPartitions, diags)
		if n > 1 {
			warnOfMovedKeys(at, name, diags)
		}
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
			"set kafka_partitions = %d", name, has, has),
			"To get fewer partitions, apply 0 first, which invalidates all Kafka offsets.")
	}
}
