// Package outsideregistry looks schemas up in a registry that the operator has named, through
// Confluent's REST API. It only reads.
//
// Any bytes can look like an ID, so misses are cached too, and lookups have a rate limit. A lookup
// runs on a goroutine of its own, for at most lookupTimeout, and serves all callers that wait for
// it.
package outsideregistry

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"time"

	"golang.org/x/sync/singleflight"

	"github.com/malachilog/malachi/internal/core/fairshare"
	"github.com/malachilog/malachi/internal/locks"
	"github.com/malachilog/malachi/internal/lru"
	"github.com/malachilog/malachi/internal/panics"
	"github.com/malachilog/malachi/internal/schema"
	"github.com/malachilog/malachi/internal/schema/registry"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/services/host/machine"
	"github.com/malachilog/malachi/services/schemas"
	"github.com/malachilog/malachi/storage"
)

const (
	lookupTimeout = 5 * time.Second
	// After a failure, lookups fail at once for downTime.
	downTime = 5 * time.Second
	// A lookup starts every lookupInterval on average, and lookupBurst can start at once.
	lookupsPerSecond, lookupBurst = 50, 100
	lookupInterval                = time.Second / lookupsPerSecond
	// userQuota applies to both the rate and the burst.
	userQuota = fairshare.Half
	// maxAge is how long the subjects of a schema are believed, if the registry answers.
	maxAge = time.Minute

	maxCachedBytes, minEntryBytes = 16 << 20, 256
)

var errDown = fmt.Errorf("the registry in schema_registry_url does not answer: see the broker's log: %w",
	storage.ErrUnavailable)

// Registry implements schemas.Registry. It is safe for concurrent use.
type Registry struct {
	client  client
	log     *slog.Logger
	lookups singleflight.Group

	mu        sync.Mutex
	entries   lru.Map[schema.Name, *entry]
	bytes     int
	downUntil time.Time
	all       pace
	byUser    [fairshare.UserSets]pace
}

// pace is when the next lookup would start if there were no burst.
type pace struct{ next time.Time }

func (p *pace) isAhead(now time.Time) bool { return p.next.Sub(now) >= lookupBurst*lookupInterval }

func (p *pace) advance(now time.Time, interval time.Duration) {
	if p.next.Before(now) {
		p.next = now
	}
	p.next = p.next.Add(interval)
}

// entry is the result of a lookup that has started at began.
type entry struct {
	known *schemas.Known
	err   error
	began time.Time
	bytes int
}

// New returns a registry. cfg must have passed Check.
func New(cfg Config, dial machine.DialFunc, log *slog.Logger) *Registry {
	return &Registry{client: newClient(cfg, dial), log: log}
}

// Close closes the idle connections.
func (r *Registry) Close() { r.client.http.CloseIdleConnections() }

// Find implements schemas.Registry.
func (r *Registry) Find(ctx context.Context, name schema.Name, since time.Time) (*schemas.Known, error) {
	lock := locks.Acquire(&r.mu)
	defer lock.Release()
	e := r.entries.Get(name)
	lock.Release()
	if e != nil && since.IsZero() && e.err == nil && time.Since(e.began) > maxAge {
		r.startLookup(ctx, name) // for the next caller
	}
	for e == nil || e.began.Before(since) {
		if ctx.Err() != nil {
			return nil, errDown
		}
		select {
		case result := <-r.startLookup(ctx, name):
			panics.Raise(result.Err)
			if result.Err != nil {
				return nil, result.Err
			}
			e = result.Val.(*entry)
		case <-ctx.Done():
			return nil, errDown
		}
	}
	return e.known, e.err
}

func (r *Registry) startLookup(ctx context.Context, name schema.Name) <-chan singleflight.Result {
	return r.lookups.DoChan(name.String(), panics.AsError(func() (any, error) {
		e := &entry{began: time.Now(), bytes: minEntryBytes}
		var found *fetched
		err := r.ask(context.WithoutCancel(ctx), func(ctx context.Context) (err error) {
			found, err = r.client.fetch(ctx, name)
			return err
		})
		e.err = err
		if errors.Is(err, storage.ErrUnavailable) {
			return nil, err
		} else if err == nil {
			e.bytes += found.bytes
			e.known = &schemas.Known{
				ID: found.id, Type: found.source.Type, Digest: schemas.DigestSource(&found.source),
				Uses:       slices.Values(found.uses),
				ReadSource: func() (*schema.Source, error) { return &found.source, nil },
			}
		}
		r.store(name, e)
		return e, nil
	}))
}

// FindVersion implements schemas.Registry.
func (r *Registry) FindVersion(ctx context.Context, subject string, number int32) (v registry.Version, _ error) {
	err := r.ask(context.WithoutCancel(ctx), func(ctx context.Context) error {
		found, err := r.client.getVersion(ctx, subject, number, false)
		v = registry.Version{Number: found.Number, ID: schema.ID(found.ID)}
		return err
	})
	if errors.Is(err, registry.ErrSchemaNotFound) {
		err = registry.ErrVersionNotFound
	}
	return v, err
}

// ask runs requests within the rate limit, unless the registry has just failed. ctx must not end
// with a caller, who could otherwise make the registry count as failed.
func (r *Registry) ask(ctx context.Context, requests func(context.Context) error) error {
	userSet := fairshare.FindUserSet(admission.From(ctx).Owner())
	if err := r.admit(time.Now(), userSet); err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, lookupTimeout)
	defer cancel()
	err := requests(ctx)
	if !errors.Is(err, storage.ErrUnavailable) {
		return err
	}
	r.mu.Lock()
	isNewOutage := !time.Now().Before(r.downUntil)
	r.downUntil = time.Now().Add(downTime)
	r.mu.Unlock()
	if isNewOutage {
		r.log.WarnContext(ctx, "the schema registry does not answer, so records with new schemas are not decoded",
			"error", err)
	}
	return errDown
}

func (r *Registry) admit(now time.Time, userSet int) error {
	r.mu.Lock()
	defer r.mu.Unlock()
	switch {
	case now.Before(r.downUntil):
		return errDown
	case r.all.isAhead(now), r.byUser[userSet].isAhead(now):
		return fmt.Errorf("too many lookups in the schema registry: %w", storage.ErrUnavailable)
	}
	r.all.advance(now, lookupInterval)
	r.byUser[userSet].advance(now, time.Second/time.Duration(userQuota.OfTotal(lookupsPerSecond)))
	return nil
}

func (r *Registry) store(name schema.Name, e *entry) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if old := r.entries.Remove(name); old != nil {
		r.bytes -= old.bytes
	}
	r.entries.Put(name, e)
	for r.bytes += e.bytes; r.bytes > maxCachedBytes; {
		r.bytes -= r.entries.RemoveOldest().bytes
	}
}
