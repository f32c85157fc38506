package client

import (
	"cmp"
	"context"
	"fmt"
	"iter"
	"slices"
	"time"

	malachiv1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

// Get returns the last record of a key. It reflects every write that was acknowledged before the
// call. found is false only if the topic retains no record of the key; an incomplete lookup is an
// error. Lost records are skipped with a warning in Config.Logger; use Search to handle them.
//
// For a deleted key, Get finds the tombstone. Pass its ID to IfLast to create the key again.
func (c *Client) Get(ctx context.Context, topic string, key []byte) (r Record, found bool, err error) {
	if key == nil {
		return r, false, errNilKey
	}
	for r, err = range c.Search(ctx, topic, SearchConfig{Filter: Filter{Key: key}, Limit: 1}) {
		found = err == nil
	}
	return r, found, err
}

var errNilKey = fmt.Errorf("the key is nil, but records without a key cannot be looked up: %w", ErrInvalid)

// HistoryConfig configures History. Its fields are as in ConsumeConfig.
type HistoryConfig struct {
	From      Start
	FailOnGap bool
	OnGap     func(Gap)
}

// History yields the retained records of a key, oldest first, up to those that were acknowledged
// before the iteration began. An error ends the iteration.
func (c *Client) History(ctx context.Context, topic string, key []byte, cfg HistoryConfig) iter.Seq2[Record, error] {
	return yieldUntilError(ctx, c, func(ctx context.Context, yield func(Record) bool) error {
		if key == nil {
			return errNilKey
		}
		reader, err := c.Consume(topic, ConsumeConfig{
			Filter: Filter{Key: key}, ExitAtEnd: true, From: cfg.From, FailOnGap: cfg.FailOnGap, OnGap: cfg.OnGap,
		})
		if err != nil {
			return err
		}
		reader.encoding = malachiv1.Encoding_DATA // whole batches would mostly hold other keys
		if err := reader.resolveBounds(ctx); err != nil {
			return err
		}
		for cursor := reader.cursor; ; {
			p := reader.fetchPage(ctx, cursor, false)
			if err := reader.checkCompacted(p.GetGaps()); err != nil {
				return err
			}
			for _, g := range p.GetGaps() {
				reader.reportGap(g)
			}
			for _, fetched := range p.GetRecords() {
				if !yield(fromFetched(fetched)) {
					return nil
				}
			}
			cursor = p.GetCursor()
			if p.err != nil || p.GetAtTail() {
				return p.err
			}
		}
	})
}

// SearchConfig configures Search. The zero value yields all records.
type SearchConfig struct {
	Filter Filter
	// From (inclusive) and Until (exclusive) bound Record.AppendTime, and thereby what is scanned.
	From, Until time.Time
	// Limit ends the search after this many records; 0 means no limit.
	Limit int
	// OnGap is as in ConsumeConfig.
	OnGap func(Gap)
	// OnProgress is called on the loop's goroutine after the records of each response, with the
	// append time that the search has reached and the bytes that it has scanned in total.
	OnProgress func(reached time.Time, scannedBytes int64)
	// Decode has the broker replace keys and values in the wire format of a schema registry by
	// JSON: see Record.Decoded. Filter.Contains searches that JSON, whereas Filter.Key and
	// Filter.KeyPrefix match the stored bytes.
	Decode bool
	// OnUndecoded is called on the loop's goroutine with the number of keys and values of a
	// response that the broker could not decode, and the reason for the first. It has searched
	// their stored bytes, and so can have missed a match.
	OnUndecoded func(count int, reason string)
}

// Search yields the matching records of a topic, newest first. An error ends the iteration, and
// means that older records may match too.
func (c *Client) Search(ctx context.Context, topic string, cfg SearchConfig) iter.Seq2[Record, error] {
	return yieldUntilError(ctx, c, func(ctx context.Context, yield func(Record) bool) error {
		reader, err := c.openSearch(ctx, topic, &cfg)
		if err != nil {
			return err
		}
		req := &malachiv1.ReadLastRequest{
			Topic: topic, Before: reader.end, Encoding: malachiv1.Encoding_DATA, Filter: encodeFilter(reader.filter),
			Count: int32(min(cmp.Or(cfg.Limit, maxLastPage), maxLastPage)), Decode: cfg.Decode,
		}
		if req.Filter == nil && !cfg.From.IsZero() {
			// Only a filtered read reports how far all ranges were scanned. The oldest record of a
			// page does not show that, because a compacted range can be read ahead of the others.
			req.Filter = &malachiv1.Filter{}
		}
		if cfg.Decode { // MatchKey needs the stored keys, which are not returned
			reader.filter = nil
		}
		for yielded, scanned := 0, int64(0); ; {
			page, err := c.readLast(ctx, "search", req)
			if err != nil {
				return err
			}
			reportUndecoded(page.GetDecoding(), cfg.OnUndecoded)
			for _, g := range page.GetGaps() {
				reader.reportGap(g)
			}
			for _, fetched := range slices.Backward(page.GetRecords()) {
				if r := fromFetched(fetched); !r.AppendTime.Before(cfg.From) && matchRecord(reader.filter, &r) {
					if yielded++; !yield(r) || yielded == cfg.Limit {
						return nil
					}
				}
			}
			reached := page.GetScannedTo()
			if reached == nil && len(page.GetRecords()) > 0 { // the search has no filter
				reached, req.Count = page.GetRecords()[0].GetAppendTime(), maxLastPage
			} else if cfg.Limit > 0 {
				req.Count = int32(min(cfg.Limit-yielded, maxLastPage))
			}
			scanned += page.GetScannedBytes()
			if reached != nil && cfg.OnProgress != nil {
				cfg.OnProgress(reached.AsTime(), scanned)
			}
			if !page.GetHasOlder() || (reached != nil && reached.AsTime().Before(cfg.From)) {
				return nil
			}
			req.Before = page.GetStartCursor()
		}
	})
}

// openSearch returns a consumer that holds the filter, the end and the gap handler of a search.
func (c *Client) openSearch(ctx context.Context, topic string, cfg *SearchConfig) (*Consumer, error) {
	if cfg.Limit < 0 {
		return nil, fmt.Errorf("search %s: Limit is %d, want at least 0: %w", topic, cfg.Limit, ErrInvalid)
	}
	consume := ConsumeConfig{Filter: cfg.Filter, OnGap: cfg.OnGap}
	if !cfg.Until.IsZero() {
		consume.Until = At(cfg.Until)
		if cfg.From.After(cfg.Until) {
			return nil, fmt.Errorf("search %s: the time span ends before it starts: %w", topic, ErrInvalid)
		}
	}
	reader, err := c.Consume(topic, consume)
	if err == nil {
		err = c.discoverBrokers(ctx, topic)
	}
	if err == nil {
		err = reader.findEnd(ctx)
	}
	return reader, err
}

// yieldUntilError makes an iterator of read, which it cancels when the client is closed.
func yieldUntilError(
	ctx context.Context, c *Client, read func(context.Context, func(Record) bool) error,
) iter.Seq2[Record, error] {
	return func(yield func(Record, error) bool) {
		ctx, cancel := context.WithCancelCause(ctx)
		defer cancel(nil)
		defer c.onClose(func() { cancel(ErrClosed) })()
		if err := read(ctx, func(r Record) bool { return yield(r, nil) }); err != nil {
			yield(Record{}, err)
		}
	}
}

// fromFetched converts a record in the DATA encoding.
func fromFetched(m *malachiv1.FetchedRecord) Record {
	r := Record{
		Key: m.GetKey().GetData(), Value: m.GetValue().GetData(), ID: m.GetId(), Tombstone: m.GetTombstone(),
		Time: m.GetTime().AsTime().Local(), AppendTime: m.GetAppendTime().AsTime().Local(), Decoded: toDecoded(m),
		EraseMarker: m.GetEraseMarker(),
	}
	r.setPlace(m.Partition, m.Offset, 0)
	if r.Key == nil && m.GetKey() != nil {
		r.Key = []byte{}
	}
	for _, h := range m.GetHeaders() {
		r.addHeader(h.GetKey(), h.GetValue().GetData(), h.GetNull())
	}
	return r
}
