package mirrors

import (
	"context"
	"fmt"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/partition"
	"github.com/malachilog/malachi/internal/each"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/produce"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
)

// The limits of one request.
const (
	maxTopics  = 1000
	maxBatches = 4096
	maxGroups  = 1000
)

const (
	// batchMemory estimates the state of one append.
	batchMemory = 2 << 10
	// concurrency limits the metadata reads and writes of one request at a time.
	concurrency = 32
)

// CopyBatches appends batches to mirrors.
func (s *Service) CopyBatches(ctx context.Context, req *v1.CopyBatchesRequest) (*v1.CopyBatchesResponse, error) {
	if err := admitBatches(ctx, req); err != nil {
		return nil, err
	}
	copies := make([]produce.Copy, len(req.GetBatches()))
	highest := make([]int32, len(req.GetTopics())) // partition of each topic
	for i, b := range req.GetBatches() {
		h, err := batch.CheckCopied(b.GetBatch(), b.GetPartition())
		if err != nil {
			return nil, &rpc.Error{Reason: v1.Reason_INVALID_BATCH, Text: fmt.Sprint("batch ", i), Cause: err}
		}
		copies[i] = produce.Copy{Partition: b.GetPartition(), Data: b.GetBatch(), Header: h}
		highest[b.GetTopicIndex()] = max(highest[b.GetTopicIndex()], b.GetPartition())
	}
	topics, refusals := make([]*metadata.Topic, len(highest)), make([]error, len(highest))
	each.Run(len(topics), concurrency, func(i int) {
		topics[i], refusals[i] = s.findCopying(ctx, req.GetTopics()[i], req.GetUids()[i], highest[i])
	})

	out := &v1.CopyBatchesResponse{Errors: map[int32]*v1.ProduceError{}}
	var accepted []produce.Copy
	var indexes []int32 // of accepted, in the request
	for i, b := range req.GetBatches() {
		if refusal := refusals[b.GetTopicIndex()]; refusal != nil {
			out.Errors[int32(i)] = describeError(refusal)
			continue
		}
		copies[i].Topic = topics[b.GetTopicIndex()]
		accepted, indexes = append(accepted, copies[i]), append(indexes, int32(i))
	}
	for i, err := range s.deps.Append(ctx, accepted) {
		if err != nil {
			out.Errors[indexes[i]] = describeError(err)
		}
	}
	return out, nil
}

// admitBatches checks the limits of a request. Checking a batch decompresses it, so the decoded
// sizes are reserved and charged first.
func admitBatches(ctx context.Context, req *v1.CopyBatchesRequest) error {
	topics, batches := len(req.GetTopics()), len(req.GetBatches())
	if topics > maxTopics || topics != len(req.GetUids()) || batches > maxBatches {
		return rpc.Fail(v1.Reason_INVALID_ARGUMENT, nil,
			"send at most %d batches for at most %d topics, and the UID of each topic", maxBatches, maxTopics)
	}
	decoded, largest := 0, 0
	for i, b := range req.GetBatches() {
		hasTopic := b.GetTopicIndex() >= 0 && int(b.GetTopicIndex()) < topics
		if !hasTopic || b.GetPartition() < 0 || b.GetPartition() >= partition.Max {
			return rpc.Fail(v1.Reason_INVALID_ARGUMENT, nil, "batch %d names no topic or partition", i)
		}
		h, _ := batch.ParseHeader(b.GetBatch()) // CheckCopied reports a failure
		decoded += batch.HeaderSize + int(h.PlainBytes)
		largest = max(largest, int(h.PlainBytes))
	}
	return admitDecoded(ctx, decoded, largest+batches*batchMemory)
}

// admitDecoded charges the decoded bytes of a request, and reserves its memory.
func admitDecoded(ctx context.Context, decoded, memory int) error {
	if decoded > storage.LimitRequest.Max {
		return fmt.Errorf("uncompressed %w", storage.LimitRequest.Exceeded(decoded))
	}
	ticket := admission.From(ctx)
	if err := ticket.CheckHealth(); err != nil {
		return err
	}
	if err := ticket.Reserve(ctx, memory); err != nil {
		return err
	}
	ticket.Charge(decoded)
	return nil
}

// findCopying is readCopying, unless the cache has the mirror and its partition. If the cache has
// missed a promotion, the primaries refuse the batches once the promotion has sealed their ranges.
func (s *Service) findCopying(ctx context.Context, name, uid string, number int32) (*metadata.Topic, error) {
	t, isCached := s.cp.CachedTopic(name)
	if isCached && t.UID.String() == uid && t.ExplainNotCopying() == "" && int(number) < t.Partitions.Count {
		return t, nil
	}
	return s.readCopying(ctx, name, uid)
}

func describeError(err error) *v1.ProduceError {
	code, text, detail, _ := rpc.Describe(err)
	return &v1.ProduceError{Code: code.String(), Message: text, Detail: detail}
}
