package admin

import (
	"context"
	"slices"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	api "github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/kafka"
)

// logDirName stands for a broker's storage. Tools expect an absolute path.
const logDirName = "/malachi"

// listReassignments serves ListPartitionReassignments. A reassignment is complete when it returns.
func listReassignments(
	context.Context, *kafka.Call, *kmsg.ListPartitionReassignmentsRequest, *kmsg.ListPartitionReassignmentsResponse,
) error {
	return nil
}

// reassignPartitions serves AlterPartitionReassignments, with which tools change a topic's
// replication factor.
func (s service) reassignPartitions(
	ctx context.Context, c *kafka.Call,
	req *kmsg.AlterPartitionAssignmentsRequest, res *kmsg.AlterPartitionAssignmentsResponse,
) error {
	ctx, cancel := withTimeout(ctx, req.TimeoutMillis)
	defer cancel()
	res.AllowReplicationFactorChange = req.AllowReplicationFactorChange
	arrived := noteArrival(s, c, req.Topics,
		func(t kmsg.AlterPartitionAssignmentsRequestTopic) string { return t.Topic })
	for _, requested := range req.Topics {
		t, err := s.readTopicToChange(ctx, c, arrived, requested.Topic, access.ClusterAlter)
		if err == nil {
			err = s.reassignTopic(ctx, c, t, requested.Partitions, req.AllowReplicationFactorChange)
		}
		out := kmsg.AlterPartitionAssignmentsResponseTopic{Topic: requested.Topic}
		for _, p := range requested.Partitions {
			result := kmsg.AlterPartitionAssignmentsResponseTopicPartition{Partition: p.Partition}
			result.ErrorCode, result.ErrorMessage = report(ctx, c, err)
			out.Partitions = append(out.Partitions, result)
		}
		res.Topics = append(res.Topics, out)
	}
	return nil
}

// reassignTopic declares the number of replicas that all partitions ask for. It refuses to move
// replicas, because an operator would rely on that to empty a broker.
func (s service) reassignTopic(
	ctx context.Context, c *kafka.Call, t *metadata.Topic,
	requested []kmsg.AlterPartitionAssignmentsRequestTopicPartition,
	mayChangeFactor bool,
) error {
	state, err := s.ControlPlane.ReadState(ctx)
	if err != nil {
		return err
	}
	nodes, current := c.Nodes(), kafka.CountReplicas(state, t)
	factors, numbers, moves := map[int]bool{}, map[int32]bool{}, false
	for _, p := range requested {
		if _, err := kafka.FindPartition(t, p.Partition); err != nil {
			return err
		}
		if p.Replicas == nil {
			return kerr.NoReassignmentInProgress
		}
		listed, _ := nodes.ListReplicas(t, p.Partition, current)
		slices.Sort(listed)
		slices.Sort(p.Replicas)
		factors[len(p.Replicas)], numbers[p.Partition] = true, true
		moves = moves || !slices.Equal(listed, p.Replicas)
	}
	switch {
	case !moves:
		return nil
	case factors[current] || factors[0] || len(factors) > 1 || len(numbers) < t.Partitions.Count:
		return kafka.Fail(kerr.InvalidReplicaAssignment, "Malachi places replicas by the topic's policy: "+
			"a reassignment can only change their number, for all partitions; to empty a broker, decommission it")
	case !mayChangeFactor:
		return kerr.InvalidReplicationFactor
	}
	changes := changes{}
	changes.setReplicas(state, t, len(requested[0].Replicas))
	if _, err := s.plan(ctx, c, state, t, changes); err != nil {
		return err
	}
	_, err = kafka.CallNative(ctx, c, api.AdminServiceUpdateTopicProcedure, s.Native.UpdateTopic,
		&v1.UpdateTopicRequest{Name: t.Name, Uid: t.UID.String(), Overrides: changes})
	return err
}

// describeLogDirs gives the whole size of each partition that Metadata lists on this broker,
// including what is only in the bucket.
func (s service) describeLogDirs(
	ctx context.Context, c *kafka.Call, req *kmsg.DescribeLogDirsRequest, res *kmsg.DescribeLogDirsResponse,
) error {
	ctx, cancel := withTimeout(ctx, 0)
	defer cancel()
	need := access.Need{Actions: []access.Action{access.View, access.Manage, access.ClusterDescribe}, AnyName: true}
	if err := c.Ticket.Require(ctx, need); err != nil {
		res.ErrorCode, _ = report(ctx, c, denyCluster(err))
		return nil
	}
	wanted, visible := map[string]map[int32]bool{}, admission.ListFilter(ctx)
	for _, requested := range req.Topics {
		if wanted[requested.Topic] == nil {
			wanted[requested.Topic] = map[int32]bool{}
		}
		for _, number := range requested.Partitions {
			wanted[requested.Topic][number] = true
		}
	}
	topics, _ := s.Server.ListTopics(ctx)
	topics = slices.DeleteFunc(topics, func(t *metadata.Topic) bool {
		return t.Partitions.Count == 0 || !visible(t.Name, "") || (req.Topics != nil && wanted[t.Name] == nil)
	})
	dir, sizes := kmsg.NewDescribeLogDirsResponseDir(), s.MeasureRanges(ctx, topics)
	nodes, state := c.Nodes(), s.ControlPlane.CachedState()
	for _, t := range topics {
		out, factor := kmsg.DescribeLogDirsResponseDirTopic{Topic: t.Name}, kafka.CountReplicas(state, t)
		for number := range int32(t.Partitions.Count) {
			if listed, _ := nodes.ListReplicas(t, number, factor); !slices.Contains(listed, s.cfg.Self.NodeID()) ||
				(req.Topics != nil && !wanted[t.Name][number]) {
				continue
			}
			p := kmsg.DescribeLogDirsResponseDirTopicPartition{Partition: number}
			for _, r := range t.Partition(number) {
				p.Size += int64(sizes[r.ID])
			}
			out.Partitions = append(out.Partitions, p)
		}
		if err := c.ReserveEntries(len(out.Partitions), len(t.Name)); err != nil {
			return err
		}
		if len(out.Partitions) > 0 {
			dir.Topics = append(dir.Topics, out)
		}
	}
	dir.Dir = logDirName
	res.Dirs = append(res.Dirs, dir)
	return nil
}
