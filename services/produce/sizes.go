package produce

import (
	"context"
	"errors"
	"fmt"

	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/tiering/policy/override"
)

// Builders accept every record that the format can hold. The checks in this file are thus all that
// keeps a large record out of a topic that does not allow it (INV-P14).

// FindRecordLimit returns the limit of a topic's records. Unless it is confirmed, it comes from the
// cache, and must not be used to refuse a record.
func (s *Service) FindRecordLimit(ctx context.Context, topic string, confirmed bool) (batch.Limit, error) {
	ctx, cancel := context.WithTimeout(ctx, policyTimeout)
	defer cancel()
	t, err := s.findTopic(ctx, topic)
	if err != nil {
		return 0, err
	}
	if !confirmed {
		return s.deps.Cluster.CachedState().SizesOf(t).Record, nil
	}
	sizes, err := s.readSizes(ctx, t)
	return sizes.Record, err
}

// readSizes returns the limits that the topic with t's name has now.
func (s *Service) readSizes(ctx context.Context, t *metadata.Topic) (override.Sizes, error) {
	t, err := s.deps.Topics.ReadTopic(ctx, t.Name)
	if err != nil {
		return override.Sizes{}, err
	}
	state, err := s.deps.Cluster.ReadState(ctx)
	if err != nil {
		return override.Sizes{}, err
	}
	return state.SizesOf(t), nil
}

// enforceSizes calls check with the cached limits of a topic. It confirms a refusal with the
// current ones, because they may just have been raised.
func (s *Service) enforceSizes(ctx context.Context, t *metadata.Topic, check func(override.Sizes) error) error {
	if check(s.deps.Cluster.CachedState().SizesOf(t)) == nil {
		return nil
	}
	sizes, err := s.readSizes(ctx, t)
	if err != nil {
		return err
	}
	return check(sizes)
}

// mayExceedSizes reports whether a batch needs more than its header and the cache to be accepted.
// sent is as in Request.SentBytes.
func (s *Service) mayExceedSizes(t *metadata.Topic, h *batch.Header, sent int) bool {
	if !h.HasLargeRecord() && !t.Overrides.HasOwnSize() { // every policy allows it
		return false
	}
	needsRecords, err := s.deps.Cluster.CachedState().SizesOf(t).CheckBatch(h, sent)
	return needsRecords || err != nil
}

// checkSizes refuses a request if one of its writes exceeds the limits of the topic.
func (s *Service) checkSizes(ctx context.Context, t *metadata.Topic, req *Request, writes []*write) error {
	for _, w := range writes {
		if !s.mayExceedSizes(t, &w.header, req.SentBytes) {
			continue
		}
		var d batch.Decoder
		err := s.enforceSizes(ctx, t, func(sizes override.Sizes) error {
			needsRecords, err := sizes.CheckBatch(&w.header, req.SentBytes)
			if !needsRecords {
				return err
			}
			return w.checkRecords(&d, sizes.Record.Check)
		})
		if isOversized(err) && len(req.Batches) > 0 {
			return rpc.Annotate(err, fmt.Sprint("batch ", w.index), "batch_index", fmt.Sprint(w.index))
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// checkRecordSizes is checkSizes for records that are not in batches yet.
func (s *Service) checkRecordSizes(ctx context.Context, t *metadata.Topic, records []batch.Record) error {
	return s.enforceSizes(ctx, t, func(sizes override.Sizes) error {
		for i := range records {
			if err := sizes.Record.Check(&records[i]); err != nil {
				return rpc.InRecord(i, err)
			}
		}
		return nil
	})
}

func isOversized(err error) bool {
	_, ok := errors.AsType[*storage.LimitError](err)
	return ok
}
