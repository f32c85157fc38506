package fetch

// The feeds of one key usually wake together, at the same position. The first of them makes the
// page, and the others send the same one.

import (
	"context"
	"fmt"
	"slices"
	"sync/atomic"
	"time"

	"google.golang.org/protobuf/proto"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/frontier"
	"github.com/malachilog/malachi/internal/lru"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
)

// sharedPageLifetime is how long a page is kept at least, unless memory is short. A feed that is
// slower makes its own.
const sharedPageLifetime = time.Second

// audience is the streams whose requests differ only in their positions and heartbeats.
type audience struct {
	request string
	streams atomic.Int32 // changes under windowSet.mu
}

// hasOthers reports whether more than one stream belongs to a, which may be nil.
func (a *audience) hasOthers() bool { return a != nil && a.streams.Load() > 1 }

// sharedPage never changes once it is published.
type sharedPage struct {
	key      sharedPageKey
	topic    *metadata.Topic
	from, to frontier.Frontier
	page     *v1.FetchResponse
	encoding *rpc.SharedEncoding // separate, so that a stalled client does not hold the page too
	receipt
	memory int // of the page and its encoding
	madeAt time.Time
}

type sharedPageKey struct {
	audience *audience
	offsets  storage.Offset // the sum for all positions
}

func (a *audience) keyAt(f *frontier.Frontier) sharedPageKey {
	key := sharedPageKey{audience: a}
	for i := range f.Positions {
		key.offsets += f.Positions[i].Offset
	}
	return key
}

// receipt says what making a page has involved, so that another feed can account for it too.
type receipt struct {
	records, bytes, scanned int
	values                  int // of rpc.ValueBytes each
	// isFromWindows means that the page refers to no buffer of its own call.
	isFromWindows bool
	traces        []func(Tracer, time.Time)
}

// sharedPages is guarded by windowSet.mu.
type sharedPages struct {
	audiences       map[string]*audience
	pages           lru.Map[sharedPageKey, *sharedPage] // in the order in which they were made
	bytes, maxBytes int
}

func (c *sharedPages) add(p *sharedPage) {
	if c.pages.Peek(p.key) != nil || p.memory > c.maxBytes {
		return
	}
	c.pages.Put(p.key, p)
	for c.bytes += p.memory; c.bytes > c.maxBytes; {
		c.removeOldest()
	}
}

func (c *sharedPages) removeOldest() { c.bytes -= c.pages.RemoveOldest().memory }

func (c *sharedPages) dropExpired(now time.Time) {
	for c.pages.Len() > 0 && now.Sub(c.pages.Oldest().madeAt) >= sharedPageLifetime {
		c.removeOldest()
	}
}

func (c *sharedPages) dropAll() {
	for c.pages.Len() > 0 {
		c.removeOldest()
	}
}

// joinAudience adds a stream to the audience of its request, until leave is called. The audience is
// nil if pages depend on the caller's grants, as decoded ones do.
func (s *Service) joinAudience(ctx context.Context, req *v1.SubscribeRequest, zone string) (_ *audience, leave func()) {
	common := proto.CloneOf(req)
	common.Cursor, common.Start, common.HeartbeatMs = "", nil, 0
	encoded, err := proto.MarshalOptions{Deterministic: true}.Marshal(common)
	if err != nil || req.GetDecode() || req.GetFilter().GetDecodedKey() != nil {
		return nil, func() {}
	}
	// A caller that names its zone gets no hint of another broker.
	request := fmt.Sprintf("%s %t %s", codecOf(ctx), zone == "", encoded)
	c := &s.windows.shared
	var a *audience
	s.windows.withLock(func() {
		if a = c.audiences[request]; a == nil {
			a = &audience{request: request}
			c.audiences[request] = a
		}
		a.streams.Add(1)
	})
	return a, func() {
		s.windows.withLock(func() {
			if a.streams.Add(-1) == 0 {
				delete(c.audiences, a.request)
			}
		})
	}
}

// sendSharedPage sends the page that another feed has made from the same position, or else makes
// one.
func (f *feedStream) sendSharedPage(ctx context.Context, k *followedKey, r request) error {
	shared := f.takeSharedPage(k)
	if shared == nil {
		page, made, err := f.makeSharedPage(ctx, k, r)
		if err != nil {
			return err
		}
		if made == nil {
			return f.deliver(page)
		}
		shared = made
	}
	page := shared.page
	return shared.encoding.Use(ctx, func() error { return f.deliver(page) })
}

// makeSharedPage makes the feed's next page. If other feeds can use it, it is also returned as
// shared.
func (f *feedStream) makeSharedPage(
	ctx context.Context, k *followedKey, r request,
) (*v1.FetchResponse, *sharedPage, error) {
	s := f.service
	if t, err := s.findLatest(f.topic); err == nil { // the page reports an error
		f.topic = t
	}
	made := &sharedPage{key: k.audience.keyAt(&k.at), topic: f.topic, from: cloneFrontier(k.at)}
	r.receipt = &made.receipt
	page, err := f.readPage(ctx, k, r)
	if err != nil || made.records == 0 || !made.isFromWindows {
		return page, nil, err
	}
	made.page, made.to, made.encoding = page, cloneFrontier(k.at), new(rpc.SharedEncoding)
	made.memory = f.ticket.CostOf(proto.Size(page)) + made.values*rpc.ValueBytes
	s.windows.withLock(func() {
		// The check is under the lock, so that PurgeWindows cannot miss a page that was read before
		// its pass.
		if t, err := s.findLatest(f.topic); err == nil && t == made.topic {
			made.madeAt = time.Now()
			s.windows.shared.add(made)
		}
	})
	return page, made, nil
}

// takeSharedPage returns a page that the feed could have made itself, or nil. It moves the feed
// past that page, and accounts for it as Read does.
func (f *feedStream) takeSharedPage(k *followedKey) *sharedPage {
	s, began := f.service, time.Now()
	var p *sharedPage
	s.windows.withLock(func() { p = s.windows.shared.pages.Peek(k.audience.keyAt(&k.at)) })
	if p == nil || !isSameFrontier(&p.from, &k.at) {
		return nil
	}
	// With other metadata, the records may have been deleted (INV-E1).
	if t, err := s.findLatest(f.topic); err != nil || t != p.topic {
		return nil
	}
	if allowance, _ := f.ticket.Allowance(); p.scanned > allowance || !f.reserveShared(p) {
		return nil
	}
	k.at = cloneFrontier(p.to)
	f.ticket.Charge(p.scanned)
	s.windows.fromWindows.Add(int64(p.scanned))
	for _, trace := range p.traces {
		trace(s.deps.Tracer, began)
	}
	if s.deps.Observe != nil {
		s.deps.Observe(p.topic.UID, p.records, p.bytes, time.Since(began), nil)
	}
	return p
}

// reserveShared counts a page against each of its feeds, because a stalled client can be the last
// to hold it (INV-E3).
func (f *feedStream) reserveShared(p *sharedPage) bool {
	if p.memory <= f.ticket.CostOf(feedPageBytes) {
		return true
	}
	memory := f.ticket.BeginPage(p.topic.UID)
	defer memory.End()
	return f.ticket.ReserveResponse(p.memory)
}

func cloneFrontier(f frontier.Frontier) frontier.Frontier {
	f.Positions = slices.Clone(f.Positions)
	return f
}

// isSameFrontier compares two frontiers of one audience, whose keys can only be equal or nil.
func isSameFrontier(a, b *frontier.Frontier) bool {
	return a.Since == b.Since && (a.Key == nil) == (b.Key == nil) && slices.Equal(a.Positions, b.Positions)
}
