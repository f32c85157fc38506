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
	"github.com/malachilog/malachi/internal/core/frontier"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/services/api/rpc"
)

// eventHeartbeat is below the idle timeouts of common proxies, which start at 30 seconds.
const eventHeartbeat = 25 * time.Second

// eventFeed is one request of the route for server-sent events. It implements rpc.EventSource.
type eventFeed struct {
	service *Service
	req     *v1.SubscribeRequest
	last    int32 // how many records to send from before the end, if req has no cursor
	// keys, if not nil, replaces req and last for a feed of several keys.
	keys *v1.FollowRequest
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
	case query.Has("key") == query.Has("key_prefix") || len(query["key_prefix"]) > 1:
		return nil, rpc.Fail(v1.Reason_INVALID_ARGUMENT, nil, "set either one key_prefix, or key once for each key")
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
		last, err := strconv.Atoi(query.Get("last"))
		if err != nil || last < 1 || last > maxLastRecords {
			return nil, badParameter(query, "last", "1 to "+strconv.Itoa(maxLastRecords))
		}
		feed.last = int32(last)
	}
	// The last key of a feed that had several continues from their cursor.
	if keys := query["key"]; len(keys) > 1 || (len(keys) == 1 && frontier.IsKeysToken(req.Cursor)) {
		feed.keys = feed.newFollowRequest(keys)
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

func (e *eventFeed) newFollowRequest(keys []string) *v1.FollowRequest {
	req := &v1.FollowRequest{
		Topic: e.req.Topic, Cursor: e.req.Cursor, Last: e.last, Encoding: e.req.Encoding,
		HeartbeatMs: e.req.HeartbeatMs,
	}
	if e.last == 0 {
		req.Start = e.req.Start
	}
	for _, key := range keys {
		req.Keys = append(req.Keys, &v1.Payload{Form: &v1.Payload_Data{Data: []byte(key)}})
	}
	return req
}

// Request implements rpc.EventSource. The gate thus checks the same keys that Stream follows.
func (e *eventFeed) Request() any {
	if e.keys != nil {
		return e.keys
	}
	return e.req
}

// Stream implements rpc.EventSource.
func (e *eventFeed) Stream(ctx context.Context, out *rpc.EventWriter) error {
	send := newEventSender(ctx, out)
	if e.keys != nil {
		return e.service.followKeys(ctx, e.keys, func(m *v1.FollowResponse) error { return send(m.Page) })
	}
	// A feed that does not fit is refused before it searches for its last records.
	if err := admission.From(ctx).ReserveFeed(1); err != nil {
		return err
	}
	return e.service.stream(ctx, e.req, e.last, send)
}

// newEventSender returns a function that sends each page as an event.
func newEventSender(ctx context.Context, out *rpc.EventWriter) func(*v1.FetchResponse) error {
	isFirst := true
	return func(page *v1.FetchResponse) error {
		if page.Cursor == "" { // the feed is still searching for its last records
			return out.KeepAlive(ctx)
		}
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
}
