package fetch

import (
	"context"
	"time"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
	"github.com/malachilog/malachi/internal/core/frontier"
	"github.com/malachilog/malachi/internal/core/window"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/controlplane/metadata"
)

// Subscribe streams pages, and heartbeats while there is nothing. It ends with an error that says
// why; the last cursor resumes it.
func (s *Service) Subscribe(
	ctx context.Context, req *v1.SubscribeRequest, stream malachiv1connect.FetchServiceSubscribeServerStream,
) error {
	return s.stream(ctx, req, func(page *v1.FetchResponse) error {
		idle := len(page.Records) == 0 && len(page.Batches) == 0
		return stream.Send(&v1.SubscribeResponse{Page: page, Heartbeat: idle})
	})
}

// parseSubscription returns a request whose wait is the heartbeat interval.
func (s *Service) parseSubscription(ctx context.Context, req *v1.SubscribeRequest) (request, error) {
	r, err := s.parseRequest(ctx, &v1.FetchRequest{
		Encoding:     req.GetEncoding(),
		BatchVersion: req.GetBatchVersion(),
		MaxRecords:   req.GetMaxRecords(),
		MaxBytes:     req.GetMaxBytes(),
		FailOnGap:    req.GetFailOnGap(),
		Filter:       req.GetFilter(),
		Decode:       req.GetDecode(),
		KeyCursor:    req.GetKeyCursor(),
	})
	if err != nil {
		return r, err
	}
	heartbeat, err := parseLimit("heartbeat_ms", req.GetHeartbeatMs(), int(defaultHeartbeat/time.Millisecond),
		int(maxWait/time.Millisecond))
	if err != nil {
		return r, err
	}
	if r.Wait = time.Duration(heartbeat) * time.Millisecond; r.Wait < minHeartbeat {
		return r, rpc.Fail(v1.Reason_INVALID_ARGUMENT, nil, "heartbeat_ms %d: want at least %d",
			heartbeat, minHeartbeat/time.Millisecond)
	}
	return r, nil
}

// subscription is the state of a stream.
type subscription struct {
	service *Service
	ticket  *admission.Ticket
	req     request
	topic   *metadata.Topic
	at      frontier.Frontier
	send    func(*v1.FetchResponse) error
}

// stream passes the pages of a subscription to send, for any protocol, until something fails. Other
// streams can get the same pages, so send must not modify them.
func (s *Service) stream(ctx context.Context, req *v1.SubscribeRequest, send func(*v1.FetchResponse) error) error {
	sub := &subscription{service: s, ticket: admission.From(ctx), send: send}
	if err := sub.start(ctx, req); err != nil {
		return err
	}
	if selector, isByKey := window.SelectorOf(sub.req.Filter); isByKey && s.hasWindows() {
		audience, leave := s.joinAudience(ctx, req, sub.ticket.Zone())
		defer leave()
		return sub.ticket.WhileHealthy(ctx, func(ctx context.Context) error {
			return sub.followFeed(ctx, selector, audience)
		})
	}
	sub.req.Part.Watchlist = new(Watchlist)
	defer sub.req.Part.Watchlist.Close()
	for {
		if err := sub.sendPage(ctx, sub.req); err != nil {
			return err
		}
	}
}

// start sends the first page. That does not wait, so that the client has a cursor to resume from.
func (sub *subscription) start(ctx context.Context, req *v1.SubscribeRequest) (err error) {
	s := sub.service
	if sub.req, err = s.parseSubscription(ctx, req); err != nil {
		return err
	}
	sub.req.isStream = true
	sub.topic, sub.at, err = s.resolveStart(ctx, req.GetTopic(), req.GetCursor(), req.GetStart(), sub.req.scope)
	if err != nil {
		return err
	}
	first := sub.req
	first.Wait = 0
	return sub.sendPage(ctx, first)
}

func (sub *subscription) sendPage(ctx context.Context, r request) error {
	return sub.deliver(sub.readPage(ctx, r))
}

func (sub *subscription) readPage(ctx context.Context, r request) (*v1.FetchResponse, error) {
	return sub.service.readStreamPage(ctx, sub.ticket, sub.topic, &sub.at, r)
}

// readStreamPage is fetchPage for a stream, which a shortage only delays.
func (s *Service) readStreamPage(
	ctx context.Context, ticket *admission.Ticket, t *metadata.Topic, at *frontier.Frontier, r request,
) (*v1.FetchResponse, error) {
	page, err := s.fetchPage(ctx, ticket, t, at, r)
	if err != nil && ticket.HasTimedOut() && ctx.Err() == nil {
		page = &v1.FetchResponse{}
		page.Cursor, err = at.Token()
	}
	return page, err
}

// deliver sends the result of readPage, and returns an error if the stream must end.
func (sub *subscription) deliver(page *v1.FetchResponse, err error) error {
	if err != nil {
		return err
	}
	if err := sub.send(page); err != nil {
		return err
	}
	return sub.service.checkDraining()
}

// checkDraining returns the error that ends a stream when the broker shuts down.
func (s *Service) checkDraining() error {
	select {
	case <-s.deps.Closing:
		return rpc.Fail(v1.Reason_SHUTTING_DOWN, nil, "the broker is shutting down; resume from the last cursor")
	default:
		return nil
	}
}
