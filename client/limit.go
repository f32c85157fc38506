package client

import (
	"context"
	"fmt"

	malachiv1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/storage/batch"
)

// checkLimits refuses records if one of them is large, and exceeds the limit of the topic.
func (t *topic) checkLimits(ctx context.Context, records []Record) error {
	for i := range records {
		err := t.checkLimit(ctx, &records[i])
		if err != nil && len(records) > 1 {
			return fmt.Errorf("record %d: %w", i, err)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// checkLimit refuses a large record that exceeds the limit of the topic. It asks again before it
// does, because the limit may have been raised. Only the broker refuses other records.
func (t *topic) checkLimit(ctx context.Context, r *Record) error {
	if !isLarge(r) {
		return nil
	}
	stored := toStored(r)
	if batch.Limit(t.recordLimit.Load()).Check(&stored) == nil {
		return nil
	}
	resp, err := t.client.getRoutes(ctx, &malachiv1.GetRoutesRequest{Topic: t.name, ConfirmLimit: true})
	if err != nil {
		return err
	}
	return t.noteLimit(resp).Check(&stored)
}

// noteLimit remembers and returns the limit that a broker has reported.
func (t *topic) noteLimit(resp *malachiv1.GetRoutesResponse) batch.Limit {
	limit := batch.Limit(resp.GetRecordMaxBytes())
	t.recordLimit.Store(int64(limit))
	return limit
}

// isLarge is batch.Record.IsLarge. It allocates nothing.
func isLarge(r *Record) bool {
	for i := range r.Headers {
		if len(r.Headers[i].Key) > MaxHeaderKeyBytes {
			return true
		}
	}
	return len(r.Headers) > MaxHeaders || len(r.Key) > MaxKeyBytes || countBytes(r) > MaxRecordBytes
}

// countBytes is batch.Record.Bytes.
func countBytes(r *Record) int {
	n := len(r.Key) + len(r.Value)
	for i := range r.Headers {
		n += len(r.Headers[i].Key) + len(r.Headers[i].Value)
	}
	return n
}

// toStored returns the parts of r that have limits.
func toStored(r *Record) batch.Record {
	out := batch.Record{Key: r.Key, Value: r.Value, Headers: make([]batch.RecordHeader, len(r.Headers))}
	for i, h := range r.Headers {
		out.Headers[i] = batch.RecordHeader{Key: []byte(h.Key), Value: h.Value}
	}
	return out
}
