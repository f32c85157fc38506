package fetch

import (
	"cmp"
	"context"
	"net/http"
	"net/url"
	"strconv"
	"strings"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/services/api/rpc"
)

// eventHeartbeat is below the idle timeouts of common proxies, which start at 30 seconds.
const eventHeartbeat = 25 * time.Second

// eventFeed is one request of the route for server-sent events. It implements rpc.EventSource.
type eventFeed struct {
	service *Service
	req     *v1.SubscribeRequest
	last    int // how many records to send from before the end, if req has no cursor
}

// parseEventFeed translates the request into a subscription.
func (s *Service) parseEventFeed(r *http.Request, query url.Values) (_ rpc.EventSource, err error) {
	req := &v1.SubscribeRequest{
		Topic: r.PathValue("topic"),
		// A browser reconnects with its first URL, so the header must override the parameters.
		Cursor:      cmp.Or(r.Header.Get(rpc.LastEventIDHeader), query.Get("cursor")),
		Filter:      &v1.Filter{Key: findPayload(query, "key"), KeyPrefix: findPayload(query, "key_prefix")},
		KeyCursor:   query.Has("key"),
		Encoding:    v1.Encoding(v1.Encoding_value[strings.ToUpper(cmp.Or(query.Get("encoding"), "text"))]),
		HeartbeatMs: int32(eventHeartbeat / time.Millisecond),
	}
	switch {
	case len(query["key"])+len(query["key_prefix"]) != 1:
		return nil, rpc.Fail(v1.Reason_INVALID_ARGUMENT, nil, "set either one key or one key_prefix")
	case query.Has("start") && query.Has("last"):
		return nil, rpc.Fail(v1.Reason_INVALID_ARGUMENT, nil, "set either start or last, not both")
	case req.Encoding == v1.Encoding_ENCODING_UNSPECIFIED || req.Encoding == v1.Encoding_RAW:
		return nil, badParameter(query, "encoding", "text, json or data")
	}
	if req.Start, err = parseStartParameter(query); err != nil {
		return nil, err
	}
	feed := &eventFeed{service: s, req: req}
	if query.Has("last") {
		feed.last, err = strconv.Atoi(query.Get("last"))
		if err != nil || feed.last < 1 || feed.last > maxLastRecords {
			return nil, badParameter(query, "last", "1 to "+strconv.Itoa(maxLastRecords))
		}
	}
	return feed, nil
}

// findPayload returns the bytes of a parameter, or nil if it is absent.
func findPayload(query url.Values, name string) *v1.Payload {
	if !query.Has(name) {
		return nil
	}
	return &v1.Payload{Form: &v1.Payload_Data{Data: []byte(query.Get(name))}}
}

func parseStartParameter(query url.Values) (*v1.StartPosition, error) {
	switch query.Get("start") {
	case "", "earliest":
		return &v1.StartPosition{At: &v1.StartPosition_Earliest{Earliest: true}}, nil
	case "latest":
		return &v1.StartPosition{At: &v1.StartPosition_Latest{Latest: true}}, nil
	}
	at, err := time.Parse(time.RFC3339, query.Get("start"))
	if err != nil {
		return nil, badParameter(query, "start", "earliest, latest, or a time such as 2026-01-31T12:00:00Z")
	}
	return &v1.StartPosition{At: &v1.StartPosition_Time{Time: timestamppb.New(at)}}, nil
}

func badParameter(query url.Values, name, want string) error {
	return rpc.Fail(v1.Reason_INVALID_ARGUMENT, nil, "%s %s: want %s", name, access.Quote(query.Get(name)), want)
}

// Request implements rpc.EventSource. The gate thus checks the same filter that Stream applies.
func (e *eventFeed) Request() any { return e.req }

// Stream implements rpc.EventSource.
func (e *eventFeed) Stream(ctx context.Context, out *rpc.EventWriter) error {
	// A feed that does not fit is refused before it searches for its last records.
	if err := admission.From(ctx).ReserveFeed(1); err != nil {
		return err
	}
	isFirst := true
	send := func(page *v1.FetchResponse) error {
		// A named event moves the browser's last ID even without a listener, so it must have
		// neither records nor gaps.
		name := ""
		if !isFirst && len(page.Records) == 0 && len(page.Gaps) == 0 {
			name = "heartbeat"
		}
		isFirst = false
		return out.Send(ctx, name, page.Cursor,
			&v1.FetchResponse{Records: page.Records, Gaps: page.Gaps, Cursor: page.Cursor})
	}
	if e.last == 0 || e.req.Cursor != "" {
		return e.service.stream(ctx, e.req, send)
	}
	page, err := e.readHistory(ctx, out)
	if err != nil {
		return err
	}
	e.req.Cursor = page.Cursor
	if err := send(page); err != nil {
		return err
	}
	return e.service.stream(ctx, e.req, send)
}

// readHistory returns the first page of a feed that begins with its last records. If one ReadLast
// finds them all, they are on that page. Otherwise the page has only the cursor before the oldest,
// and the stream reads them again from there, so that a feed never holds more than one page.
func (e *eventFeed) readHistory(ctx context.Context, out *rpc.EventWriter) (*v1.FetchResponse, error) {
	req := &v1.ReadLastRequest{
		Topic: e.req.Topic, Count: int32(e.last), Filter: e.req.Filter, Encoding: e.req.Encoding,
		KeyCursor: e.req.KeyCursor,
	}
	for first := new(v1.FetchResponse); ; {
		found, err := e.readLast(ctx, req, out)
		if err != nil {
			return nil, err
		}
		req.Count -= int32(len(found.Records))
		isComplete := req.Count == 0 || !found.HasOlder
		if isComplete && req.Before == "" {
			return &v1.FetchResponse{Records: found.Records, Gaps: found.Gaps, Cursor: found.Cursor}, nil
		}
		first.Cursor = cmp.Or(first.Cursor, found.Cursor)
		if len(found.Records) > 0 || len(found.Gaps) > 0 {
			first.Cursor = found.StartCursor
		}
		if !found.HasOlder {
			first.Gaps = found.Gaps // they can precede the cursor, where the stream would not meet them
		}
		if isComplete {
			return first, nil
		}
		req.Before = found.StartCursor
		if err := e.keepAlive(ctx, out); err != nil {
			return nil, err
		}
	}
}

// readLast is ReadLast that waits for its turn for any time. A search has no event ID, so after an
// error it would begin again, and at a low read rate it might never finish.
func (e *eventFeed) readLast(
	ctx context.Context, req *v1.ReadLastRequest, out *rpc.EventWriter,
) (*v1.ReadLastResponse, error) {
	for {
		found, err := e.service.ReadLast(ctx, req)
		if err == nil || !admission.From(ctx).HasTimedOut() || ctx.Err() != nil {
			return found, err
		}
		if err := e.keepAlive(ctx, out); err != nil {
			return nil, err
		}
	}
}

// keepAlive ends one step of a search.
func (e *eventFeed) keepAlive(ctx context.Context, out *rpc.EventWriter) error {
	if err := out.KeepAlive(ctx); err != nil {
		return err
	}
	return e.service.checkDraining()
}
