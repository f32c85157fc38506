package fetch

// A feed of several keys is one feed for each key, on one goroutine and one stream. Each key has
// its own position, which only that key's pages and windows move. Adding or removing a key
// therefore cannot affect the others (INV-E1).
//
// This file starts such a feed, and feedstream.go keeps it running.

import (
	"context"
	"errors"
	"slices"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
	"github.com/malachilog/malachi/internal/core/frontier"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/storage"
)

// Follow streams the records of several keys. It ends with an error that says why; the last cursor
// resumes it.
func (s *Service) Follow(
	ctx context.Context, req *v1.FollowRequest, stream malachiv1connect.FeedServiceFollowServerStream,
) error {
	return s.followKeys(ctx, req, stream.Send)
}

// keysFeed is a feedStream whose pages have the cursor of all its keys.
type keysFeed struct {
	feedStream
	isAnnounced []bool // for each key, whether a response has had its start
}

// followKeys is Follow for any protocol.
func (s *Service) followKeys(ctx context.Context, req *v1.FollowRequest, send func(*v1.FollowResponse) error) error {
	keys, err := s.parseKeys(ctx, req)
	if err != nil {
		return err
	}
	f := &keysFeed{
		service: s, ticket: admission.From(ctx), heartbeat: keys[0].req.Wait, keys: keys,
		isAnnounced: make([]bool, len(keys)),
	}
	f.send = func(page *v1.FetchResponse) error {
		m, err := f.newResponse(page)
		if err != nil {
			return err
		}
		return send(m)
	}
	// A feed that does not fit is refused before it reads anything.
	if err := f.ticket.ReserveKeysFeed(len(keys), len(keys)); err != nil {
		return err
	}
	err = f.ticket.WhileHealthy(ctx, func(ctx context.Context) error {
		if err := f.start(ctx, req); err != nil {
			return err
		}
		return f.run(ctx)
	})
	if e, ok := errors.AsType[*rpc.Error](err); ok && e.Reason == v1.Reason_BEYOND_END {
		delete(e.Metadata, "nearest_cursor") // it is of one key, so the others would begin again
	}
	return err
}

// parseKeys returns the keys of a request, without positions.
func (s *Service) parseKeys(ctx context.Context, req *v1.FollowRequest) (keys []*followedKey, _ error) {
	invalid := func(format string, args ...any) error {
		return rpc.Fail(v1.Reason_INVALID_ARGUMENT, nil, format, args...)
	}
	switch {
	case len(req.GetKeys()) == 0:
		return nil, invalid("the feed has no keys: name at least one")
	case len(req.GetKeys()) > storage.LimitFeedKeys.Max:
		return nil, storage.LimitFeedKeys.Exceeded(len(req.GetKeys()))
	case req.GetEncoding() == v1.Encoding_RAW:
		return nil, invalid("encoding RAW: want TEXT, JSON or DATA")
	case req.GetLast() < 0 || req.GetLast() > maxLastRecords:
		return nil, invalid("last %d: want 0 to %d", req.GetLast(), maxLastRecords)
	case req.GetLast() > 0 && req.GetStart().GetAt() != nil:
		return nil, invalid("set either start or last, not both")
	}
	for i, key := range req.GetKeys() {
		one := &v1.SubscribeRequest{
			Topic: req.GetTopic(), Filter: &v1.Filter{Key: key}, KeyCursor: true, Encoding: req.GetEncoding(),
			Decode: req.GetDecode(), MaxRecords: req.GetMaxRecords(), HeartbeatMs: req.GetHeartbeatMs(),
		}
		r, err := s.parseSubscription(ctx, one)
		if err != nil {
			return nil, err
		}
		// The cursor knows a key only by its hash.
		same := slices.IndexFunc(keys, func(k *followedKey) bool { return *k.req.scope.key == *r.scope.key })
		if same >= 0 {
			return nil, invalid("keys %d and %d are the same: name each key once", same, i)
		}
		k := newFollowedKey(r)
		if req.GetLast() > 0 {
			k.search = newHistorySearch(one, req.GetLast())
		}
		keys = append(keys, k)
	}
	return keys, nil
}

// start gives each key that needs no search its position, so the first page has all their cursors.
// The others join the cursor one by one, each in the same page as its last records. A stream that
// breaks in between thus loses nothing, and keeps its progress.
func (f *keysFeed) start(ctx context.Context, req *v1.FollowRequest) error {
	saved, err := frontier.SplitKeys(req.GetCursor())
	if err != nil {
		return badCursor(err)
	}
	for _, k := range f.keys {
		cursor := req.GetCursor()
		if saved != nil {
			cursor = saved[*k.req.scope.key]
		}
		if cursor == "" && req.GetLast() > 0 {
			continue
		}
		k.search = nil // a cursor overrides last
		err := f.beginKey(ctx, req.GetTopic(), k, cursor, req.GetStart())
		// A key with a cursor must stay in the feed's cursor, or it would begin again.
		if cursor == "" && f.setAsideIfBlocked(k, err) {
			continue
		} else if err != nil {
			return err
		}
		if k.before, err = k.at.Token(); err != nil {
			return err
		}
	}
	if f.topic == nil {
		f.topic, _, err = f.service.resolveStart(ctx, req.GetTopic(), "", nil, keyScope{})
	}
	return err
}

// newResponse gives a page the cursor of all keys that have begun, and the starts of the new ones.
func (f *keysFeed) newResponse(page *v1.FetchResponse) (_ *v1.FollowResponse, err error) {
	m := &v1.FollowResponse{Page: page, Heartbeat: len(page.Records) == 0}
	frontiers, positions := make([]*frontier.Frontier, 0, len(f.keys)), 0
	for i, k := range f.keys {
		if !k.hasBegun {
			continue
		}
		frontiers = append(frontiers, &k.at)
		positions += len(k.at.Positions)
		if !f.isAnnounced[i] {
			f.isAnnounced[i] = true
			m.Starts = append(m.Starts, &v1.KeyStart{Index: int32(i), Before: k.before})
		}
	}
	if err := f.ticket.ReserveKeysFeed(len(f.keys), positions); err != nil {
		return nil, err
	}
	if page.Cursor, err = frontier.KeysToken(f.topic.UID, frontiers); err != nil {
		return nil, badCursor(err)
	}
	page.Server = "" // another key's range can have another primary
	return m, nil
}
