package fetch

import (
	"context"
	"time"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/services/api/rpc"
)

// Subscribe streams pages, and heartbeats while there is nothing. It ends with an error that says
// why; the last cursor resumes it.
func (s *Service) Subscribe(
	ctx context.Context, req *v1.SubscribeRequest, stream malachiv1connect.FetchServiceSubscribeServerStream,
) error {
	return s.stream(ctx, req, 0, func(page *v1.FetchResponse) error {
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

// stream passes the pages of a subscription to send, for any protocol, until something fails. Other
// streams can get the same pages, so send must not modify them.
//
// If last is not 0 and req has no cursor, the stream begins with that many of the newest records.
// Until it has found them, its pages are empty and have no cursor.
func (s *Service) stream(
	ctx context.Context, req *v1.SubscribeRequest, last int32, send func(*v1.FetchResponse) error,
) error {
	r, err := s.parseSubscription(ctx, req)
	if err != nil {
		return err
	}
	k := newFollowedKey(r)
	f := &feedStream{service: s, ticket: admission.From(ctx), send: send, heartbeat: r.Wait, keys: []*followedKey{k}}
	if last > 0 && req.GetCursor() == "" {
		k.search = newHistorySearch(req, last)
	} else if err := f.beginKey(ctx, req.GetTopic(), k, req.GetCursor(), req.GetStart()); err != nil {
		return err
	}
	if k.hasSelector {
		var leave func()
		k.audience, leave = s.joinAudience(ctx, req, f.ticket.Zone())
		defer leave()
	} else {
		k.req.Part.Watchlist = new(Watchlist)
		defer k.req.Part.Watchlist.Close()
	}
	return f.ticket.WhileHealthy(ctx, f.run)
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
