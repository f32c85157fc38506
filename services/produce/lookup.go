package produce

import (
	"context"
	"fmt"
	"slices"
	"time"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/storage"
)

const (
	// maxLookupTime ends a lookup in time for a client with the default timeout to learn the cause.
	maxLookupTime = 5 * time.Second
	// minLookupBytes may be scanned even above the caller's rate. A retry restarts the lookup, so
	// a caller with a low rate could otherwise never finish one.
	minLookupBytes = 16 << 20
	// historyPageRecords is the page size of a lookup that passes over newer records.
	historyPageRecords = 500
)

// readLastID returns the ID of the key's last committed record, or "" if it has none.
func (c *call) readLastID(ctx context.Context) (string, error) {
	last, err := c.findRecord(ctx, 1, func(string) bool { return true })
	if last.GetTombstone() {
		c.conditional.tombstoneID = last.GetId()
	}
	return last.GetId(), err
}

// holdsAttempt reports whether the topic holds the records with these IDs, although the primary has
// refused them because of lastID. A range can store a request and then forget its producer.
func (c *call) holdsAttempt(ctx context.Context, ids []string, lastID string) (bool, error) {
	// Deletions take a key's oldest records first, so the request's last record stays longest.
	cond, own := c.conditional, ids[len(ids)-1]
	if lastID == own || lastID == "" || !cond.retry {
		return lastID == own, nil
	}
	if cond.lastID == "" {
		return c.holdsFirst(ctx, ids)
	}
	// A stored attempt follows the record that the condition names.
	found, err := c.findRecord(ctx, historyPageRecords, func(id string) bool { return id == own || id == cond.lastID })
	if err != nil {
		return false, fmt.Errorf("%w: %w", storage.ErrOutcomeUnknown, err)
	}
	return found.GetId() == own, nil
}

// holdsFirst is holdsAttempt for if_absent. A stored attempt has the key's oldest records in its
// range, so the length of the key's history does not matter.
func (c *call) holdsFirst(ctx context.Context, ids []string) (bool, error) {
	ctx, cancel := context.WithTimeout(ctx, maxLookupTime)
	defer cancel()
	t, err := c.s.deps.Topics.ReadTopic(ctx, c.name) // the cache may lack the attempt's segment
	if err != nil {
		return false, fmt.Errorf("%w: %w", storage.ErrOutcomeUnknown, err)
	}
	cond := c.conditional
	cond.readHistory = true
	found, scanned, err := c.s.holders.FindFirst(ctx, t, cond.ticket.Owner(), cond.key, ids)
	cond.scanned += scanned
	if found || err == nil {
		return found, nil
	}
	if ctx.Err() != nil {
		err = newLookupError(c.name, "its time limit")
	}
	return false, fmt.Errorf("%w: %w", storage.ErrOutcomeUnknown, err)
}

// findRecord returns the key's newest committed record whose ID is wanted. It returns nil only
// after it has searched all that the topic retains. It ignores gaps: ReadLast reports one only for
// a declared loss or a trim, which are final, and fails on any other unreadable data.
func (c *call) findRecord(
	ctx context.Context, pageSize int32, isWanted func(id string) bool,
) (*v1.FetchedRecord, error) {
	cond := c.conditional
	cond.readHistory = true
	req := &v1.ReadLastRequest{
		Topic: c.name, Count: pageSize, MaxValueBytes: 1, Encoding: v1.Encoding_DATA,
		Filter: &v1.Filter{Key: rpc.Payload(cond.key, v1.Encoding_DATA)},
	}
	for began := time.Now(); ; {
		page, err := c.s.deps.ReadLast(ctx, req)
		cond.ticket.ReleaseResponse()
		cond.scanned += int(page.GetScannedBytes())
		cond.ticket.Charge(cond.scanned)
		if err != nil && ctx.Err() != nil && req.GetBefore() != "" {
			return nil, newLookupError(c.name, "the call's deadline")
		} else if err != nil {
			return nil, err
		}
		for _, r := range slices.Backward(page.GetRecords()) {
			if isWanted(r.GetId()) {
				return r, nil
			}
		}
		switch _, debt := cond.ticket.Allowance(); {
		case !page.GetHasOlder():
			return nil, nil
		case debt > 0 && cond.scanned >= minLookupBytes:
			limited := newLookupError(c.name, "the caller's write rate")
			limited.Retry = debt
			return nil, limited
		case time.Since(began) >= maxLookupTime:
			return nil, newLookupError(c.name, "its time limit")
		}
		req.Before = page.GetStartCursor()
	}
}

// newLookupError does not wrap storage.ErrUnavailable, which would repeat the lookup in this call.
func newLookupError(topic, limit string) *rpc.Error {
	return rpc.Fail(v1.Reason_UNAVAILABLE, map[string]string{"topic": topic},
		"the search for the key's last record reached %s, probably because the key index of topic %s "+
			"is still being built: try again later", limit, topic)
}
