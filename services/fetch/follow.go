package fetch

// A feed of several keys is one feed for each key, on one goroutine and one stream. Each key has
// its own position, which only that key's pages and windows move. Adding or removing a key
// therefore cannot affect the others (INV-E1).
//
// This file starts such a feed, and keysfeed.go keeps it running.

import (
	"context"
	"errors"
	"fmt"
	"slices"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
	"github.com/malachilog/malachi/internal/core/frontier"
	"github.com/malachilog/malachi/internal/core/window"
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

// followKeys is Follow for any protocol.
func (s *Service) followKeys(ctx context.Context, req *v1.FollowRequest, send func(*v1.FollowResponse) error) error {
	keys, err := s.parseKeys(ctx, req)
	if err != nil {
		return err
	}
	f := &keysFeed{service: s, ticket: admission.From(ctx), send: send, heartbeat: keys[0].req.Wait, keys: keys}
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
		r, err := s.parseSubscription(ctx, &v1.SubscribeRequest{
			Filter: &v1.Filter{Key: key}, KeyCursor: true, Encoding: req.GetEncoding(), Decode: req.GetDecode(),
			MaxRecords: req.GetMaxRecords(), HeartbeatMs: req.GetHeartbeatMs(),
		})
		if err != nil {
			return nil, err
		}
		// The cursor knows a key only by its hash.
		same := slices.IndexFunc(keys, func(k *followedKey) bool { return *k.req.scope.key == *r.scope.key })
		if same >= 0 {
			return nil, invalid("keys %d and %d are the same: name each key once", same, i)
		}
		r.isStream, r.scope.converts = true, true
		selector, _ := window.SelectorOf(r.Filter)
		keys = append(keys, &followedKey{index: int32(i), req: r, selector: selector, isNew: true, isBehind: true})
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
	for i, k := range f.keys {
		cursor := req.GetCursor()
		if saved != nil {
			cursor = saved[*k.req.scope.key]
		}
		if cursor == "" && req.GetLast() > 0 {
			k.search = &historySearch{req: &v1.ReadLastRequest{
				Topic: req.GetTopic(), Count: req.GetLast(), Filter: &v1.Filter{Key: req.GetKeys()[i]}, KeyCursor: true,
				Encoding: req.GetEncoding(), Decode: req.GetDecode(),
			}}
			continue
		}
		err := f.addKey(ctx, req.GetTopic(), k, cursor, req.GetStart())
		// A key with a cursor must stay in the feed's cursor, or it would begin again.
		if cursor == "" && f.setAsideIfBlocked(k, err) {
			continue
		} else if err != nil {
			return err
		}
		before, err := k.at.Token()
		if err != nil {
			return err
		}
		f.starts = append(f.starts, &v1.KeyStart{Index: k.index, Before: before})
	}
	if f.topic == nil {
		f.topic, _, err = f.service.resolveStart(ctx, req.GetTopic(), "", nil, keyScope{})
	}
	return err
}

// searchKey makes one step of a key's search, and sends a page.
func (f *keysFeed) searchKey(ctx context.Context, k *followedKey) error {
	found, err := f.service.searchHistory(ctx, k.search)
	if err != nil {
		return err
	}
	if found == nil {
		return f.deliver(&v1.FetchResponse{})
	}
	if err := f.addKey(ctx, f.topic.Name, k, found.page.Cursor, nil); err != nil {
		return err
	}
	k.search, f.starts = nil, append(f.starts, &v1.KeyStart{Index: k.index, Before: found.before})
	return f.deliver(found.page)
}

// addKey makes a key a part of the feed's cursor. Without a cursor, it begins at start.
func (f *keysFeed) addKey(
	ctx context.Context, topic string, k *followedKey, cursor string, start *v1.StartPosition,
) error {
	t, at, err := f.service.resolveStart(ctx, topic, cursor, start, k.req.scope)
	if err != nil {
		return err
	}
	if f.topic != nil && f.topic.UID != t.UID {
		return fmt.Errorf("topic %s was replaced while the feed started: %w", t.Name, storage.ErrUnavailable)
	}
	f.topic, k.at, f.frontiers = t, at, append(f.frontiers, &k.at)
	return nil
}
