package kafka

import (
	"slices"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"
)

// retryableCodes has the only retryable codes that each API returns. The protocol calls many codes
// retryable, but each client retries only some of them in each API, and fails or stalls on others.
// TestClientsSurviveEveryRetryableCode in e2e/kafka therefore injects every entry into real
// clients.
//
// The first code of an API replaces any that is not listed. An API that names topics must list the
// codes of a missing topic, or it would report that topic as an outage.
var retryableCodes = map[kmsg.Key][]*kerr.Error{
	kmsg.Metadata: {kerr.LeaderNotAvailable, kerr.UnknownTopicOrPartition, kerr.UnknownTopicID},
	kmsg.Produce: {
		kerr.RequestTimedOut, // unlike the others, it does not deny that the batch is stored
		kerr.NotLeaderForPartition, kerr.NotEnoughReplicas, kerr.KafkaStorageError, kerr.CorruptMessage,
		kerr.UnknownTopicOrPartition, kerr.UnknownTopicID,
	},
	kmsg.Fetch: {
		kerr.NotLeaderForPartition, kerr.UnknownTopicOrPartition, kerr.UnknownTopicID,
		kerr.FetchSessionIDNotFound, kerr.InvalidFetchSessionEpoch, kerr.FetchSessionTopicIDError,
	},
	kmsg.ListOffsets: {kerr.NotLeaderForPartition, kerr.LeaderNotAvailable, kerr.UnknownTopicOrPartition},

	kmsg.FindCoordinator:        {kerr.CoordinatorNotAvailable},
	kmsg.JoinGroup:              {kerr.NotCoordinator, kerr.CoordinatorLoadInProgress},
	kmsg.SyncGroup:              {kerr.NotCoordinator},
	kmsg.Heartbeat:              {kerr.NotCoordinator},
	kmsg.LeaveGroup:             {kerr.NotCoordinator},
	kmsg.ConsumerGroupHeartbeat: {kerr.NotCoordinator, kerr.CoordinatorLoadInProgress},
	kmsg.OffsetCommit:           {kerr.NotCoordinator, kerr.UnknownTopicOrPartition, kerr.UnknownTopicID},
	// After NOT_COORDINATOR, librdkafka would keep its partitions, and never read them.
	kmsg.OffsetFetch: {kerr.CoordinatorLoadInProgress, kerr.UnstableOffsetCommit, kerr.UnknownTopicID},

	// After COORDINATOR_NOT_AVAILABLE, kafka-python would stall unless it has a transactional ID.
	kmsg.InitProducerID:  {kerr.CoordinatorLoadInProgress, kerr.NotCoordinator, kerr.ConcurrentTransactions},
	kmsg.AddOffsetsToTxn: {kerr.CoordinatorNotAvailable, kerr.NotCoordinator, kerr.ConcurrentTransactions},
	kmsg.EndTxn:          {kerr.CoordinatorNotAvailable, kerr.NotCoordinator, kerr.ConcurrentTransactions},
	kmsg.TxnOffsetCommit: {kerr.NotCoordinator, kerr.UnknownTopicOrPartition},
	// After KAFKA_STORAGE_ERROR, librdkafka would fail the transaction.
	kmsg.AddPartitionsToTxn: {
		kerr.CoordinatorNotAvailable, kerr.NotCoordinator, kerr.ConcurrentTransactions, kerr.UnknownTopicOrPartition,
	},

	kmsg.ListGroups:            {kerr.CoordinatorLoadInProgress},
	kmsg.DescribeGroups:        {kerr.NotCoordinator, kerr.CoordinatorLoadInProgress},
	kmsg.ConsumerGroupDescribe: {kerr.NotCoordinator, kerr.CoordinatorLoadInProgress},
	kmsg.DeleteGroups:          {kerr.NotCoordinator},
	kmsg.OffsetDelete:          {kerr.NotCoordinator, kerr.UnknownTopicOrPartition},
	kmsg.ListTransactions:      {kerr.CoordinatorLoadInProgress},
	kmsg.DescribeTransactions:  {kerr.CoordinatorLoadInProgress},
	kmsg.DescribeProducers:     {kerr.NotLeaderForPartition, kerr.UnknownTopicOrPartition},
	kmsg.DeleteRecords:         {kerr.NotLeaderForPartition, kerr.UnknownTopicOrPartition},

	kmsg.CreateTopics: {kerr.RequestTimedOut},
	kmsg.DeleteTopics: {kerr.RequestTimedOut, kerr.NotController, kerr.UnknownTopicOrPartition, kerr.UnknownTopicID},

	kmsg.CreatePartitions:             {kerr.RequestTimedOut, kerr.NotController, kerr.UnknownTopicOrPartition},
	kmsg.AlterConfigs:                 {kerr.RequestTimedOut, kerr.NotController, kerr.UnknownTopicOrPartition},
	kmsg.IncrementalAlterConfigs:      {kerr.RequestTimedOut, kerr.NotController, kerr.UnknownTopicOrPartition},
	kmsg.AlterPartitionAssignments:    {kerr.RequestTimedOut, kerr.NotController, kerr.UnknownTopicOrPartition},
	kmsg.DescribeConfigs:              {kerr.RequestTimedOut, kerr.UnknownTopicOrPartition},
	kmsg.DescribeLogDirs:              {kerr.RequestTimedOut},
	kmsg.DescribeACLs:                 {kerr.RequestTimedOut},
	kmsg.CreateACLs:                   {kerr.RequestTimedOut},
	kmsg.DeleteACLs:                   {kerr.RequestTimedOut},
	kmsg.DescribeUserSCRAMCredentials: {kerr.RequestTimedOut},
	kmsg.AlterUserSCRAMCredentials:    {kerr.RequestTimedOut},
}

// ListRetryableCodes returns all retryable codes that the listener can return in an API.
func ListRetryableCodes(api kmsg.Key) []*kerr.Error { return slices.Clone(retryableCodes[api]) }

// isRetryable also covers the code that the Java client calls retryable, but package kerr does not.
func isRetryable(code *kerr.Error) bool { return code.Retriable || code == kerr.ConcurrentTransactions }

// restrictCode returns the code that an API sends in place of a given one.
func restrictCode(api kmsg.Key, code *kerr.Error) *kerr.Error {
	if !isRetryable(code) {
		return code
	}
	switch listed := retryableCodes[api]; {
	case slices.Contains(listed, code):
		return code
	case len(listed) > 0:
		return listed[0]
	}
	return kerr.UnknownServerError // Report logs it
}
