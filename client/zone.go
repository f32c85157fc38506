package client

import (
	"context"
	"net/http"
	"sort"
	"time"

	"connectrpc.com/connect/v2/connecthttp"

	malachiv1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/codec"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
)

const (
	// keylessTries is how many sequence numbers are tried for a preferred range. It also bounds the
	// skew: a zone's only primary gets at most this many times its share of the records.
	keylessTries = 8
	// routesMaxAge is short, because a range gets a new primary with each segment.
	routesMaxAge = 2 * time.Second
)

// zoneSender names the client's zone to one broker, and notes which broker that recommends.
type zoneSender struct {
	next       connecthttp.HTTPClient
	brokers    *brokers
	zone, base string
}

// Do implements connecthttp.HTTPClient.
func (z *zoneSender) Do(req *http.Request) (*http.Response, error) {
	req.Header.Set(codec.ZoneHeader, z.zone)
	res, err := z.next.Do(req)
	if err != nil {
		return nil, err
	}
	if local := res.Header.Get(codec.ZoneServerHeader); local != "" {
		z.brokers.adoptLocal(z.base, local)
	}
	return res, nil
}

// adoptLocal takes a recommendation, unless the last one still works and is in the zone.
func (b *brokers) adoptLocal(from, base string) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if !b.hasLocalLocked() || b.local.base == from {
		b.local = b.findOrAddLocked(base)
	}
	if b.local != nil && b.local.failures > 0 {
		b.maybeProbeLocked(b.local)
	}
}

func (b *brokers) hasLocalLocked() bool {
	return b.local != nil && b.local.failures == 0 && time.Since(b.local.failedAt) > failoverHold
}

// preferLocal returns the recommended broker of the client's zone if it works, and otherwise s.
func (b *brokers) preferLocal(s *server) *server {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.hasLocalLocked() {
		return b.local
	}
	return s
}

// zoneRoutes says where keyless batches should go. It is immutable. A stale one costs only a hop.
type zoneRoutes struct {
	routes  []*malachiv1.Route // in the order of the keyspace
	fetched time.Time
}

// findRoute returns the route that holds p, or nil.
func (z *zoneRoutes) findRoute(p storage.Position) *malachiv1.Route {
	i := sort.Search(len(z.routes), func(i int) bool {
		s := z.routes[i].GetSlice()
		return storage.Slice{Prefix: s.GetPrefix(), Depth: uint8(min(s.GetDepth(), storage.MaxDepth))}.Last() >= p
	})
	if i == len(z.routes) {
		return nil
	}
	return z.routes[i]
}

// chooseSequence skips the sequence numbers whose position is not in a preferred range.
func (z *zoneRoutes) chooseSequence(id storage.ProducerID, next uint64) uint64 {
	last := next + keylessTries - 1
	for next < last && !z.findRoute(batch.KeylessPosition(id, next)).GetPreferred() {
		next++
	}
	return next
}

// chooseServer returns the likely primary of a batch, or nil.
func (l *lane) chooseServer(p *pendingBatch) *server {
	t := l.topic
	z := t.zoneRoutes.Load()
	if z == nil || !l.keyless {
		return l.preferred
	}
	if time.Since(z.fetched) > routesMaxAge && !t.refreshing.Swap(true) {
		t.client.start(t.refreshRoutes)
	}
	if s := t.client.brokers.findHealthy(z.findRoute(p.keyless).GetServer()); s != nil {
		return s
	}
	return t.client.brokers.preferLocal(l.preferred)
}

func (t *topic) refreshRoutes(ctx context.Context) {
	defer t.refreshing.Store(false)
	routes, _ := t.client.fetchRoutes(ctx, t.name) // without routes, batches go to any range
	t.zoneRoutes.Store(&zoneRoutes{routes, time.Now()})
}
