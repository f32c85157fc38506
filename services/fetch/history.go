package fetch

import (
	"cmp"
	"context"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/services/api/admission"
)

// history is the start of a feed that begins with its last records.
type history struct {
	page *v1.FetchResponse
	// before is the cursor from which ReadLast finds the earlier records, or "" if there are none.
	before string
}

// historySearch looks for a history in steps.
type historySearch struct {
	req    *v1.ReadLastRequest
	cursor string // before the oldest record so far
}

// newHistorySearch returns a search for the last records of a subscription.
func newHistorySearch(req *v1.SubscribeRequest, last int32) *historySearch {
	return &historySearch{req: &v1.ReadLastRequest{
		Topic: req.GetTopic(), Count: last, Filter: req.GetFilter(), KeyCursor: req.GetKeyCursor(),
		Encoding: req.GetEncoding(), Decode: req.GetDecode(),
	}}
}

// searchHistory makes one step, and returns nil if more are needed. The caller must then send a
// response.
//
// If one ReadLast finds all records, they are on the history's page. Otherwise that page has only
// the cursor before the oldest, and the stream reads them again from there, so that a feed never
// holds more than one page.
func (s *Service) searchHistory(ctx context.Context, search *historySearch) (*history, error) {
	req := search.req
	found, err := s.ReadLast(ctx, req)
	if err != nil {
		// A search has no cursor, so after an error it would begin again, and at a low read rate it
		// might never finish. It therefore waits for its turn for any time.
		if admission.From(ctx).HasTimedOut() && ctx.Err() == nil {
			return nil, nil
		}
		return nil, err
	}
	req.Count -= int32(len(found.Records))
	search.cursor = cmp.Or(search.cursor, found.Cursor)
	if len(found.Records) > 0 || len(found.Gaps) > 0 {
		search.cursor = found.StartCursor
	}
	if req.Count > 0 && found.HasOlder {
		req.Before = found.StartCursor
		return nil, nil
	}
	out := &history{page: &v1.FetchResponse{Cursor: search.cursor}, before: search.cursor}
	if !found.HasOlder {
		out.page.Gaps = found.Gaps // they can precede the cursor, where the stream would not meet them
		out.before = ""
	}
	if req.Before == "" {
		out.page = &v1.FetchResponse{
			Records: found.Records, Gaps: found.Gaps, Cursor: found.Cursor, Decoding: found.Decoding,
		}
	}
	return out, nil
}
