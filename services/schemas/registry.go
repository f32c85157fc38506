package schemas

import (
	"context"
	"fmt"
	"sync/atomic"
	"time"

	"github.com/malachilog/malachi/internal/schema"
	"github.com/malachilog/malachi/internal/schema/registry"
	"github.com/malachilog/malachi/services/api/refresh"
	"github.com/malachilog/malachi/storage"
)

// builtIn implements Registry. Every broker has a replica of the table, so only a miss costs an
// RPC. Any bytes can look like an ID, so concurrent misses share one.
type builtIn struct {
	store   Store
	refresh *refresh.Shared
	last    atomic.Pointer[reading]
}

// reading is the table as it was at some time after began.
type reading struct {
	table *registry.Table
	began time.Time
}

func newBuiltIn(store Store) *builtIn {
	b := &builtIn{store: store}
	b.last.Store(&reading{})
	b.refresh = refresh.New(refresh.Config{Interval: 10 * time.Millisecond, Timeout: time.Second},
		func(ctx context.Context) error {
			began := time.Now()
			table, err := store.ReadSchemas(ctx)
			if err == nil {
				b.last.Store(&reading{table, began})
			}
			return err
		})
	return b
}

func (b *builtIn) readTable(ctx context.Context, since time.Time) (*registry.Table, error) {
	if since.IsZero() {
		return b.store.CachedSchemas(), nil
	}
	if !b.last.Load().began.After(since) && b.refresh.Wait(ctx) != nil {
		return nil, fmt.Errorf("the metadata shard of the schema registry does not answer: %w", storage.ErrUnavailable)
	}
	return b.last.Load().table, nil
}

func (b *builtIn) Find(ctx context.Context, name schema.Name, since time.Time) (*Known, error) {
	table, err := b.readTable(ctx, since)
	if err != nil {
		return nil, err
	}
	e, err := table.FindEntry(name)
	if err != nil {
		return nil, err
	}
	return &Known{
		ID: e.ID, Type: e.Type, Digest: e.Digest, Uses: table.Uses(e.ID),
		ReadSource: func() (*schema.Source, error) { return table.ReadSource(e) },
	}, nil
}

func (b *builtIn) FindVersion(ctx context.Context, subject string, number int32) (registry.Version, error) {
	table, err := b.readTable(ctx, time.Now())
	if err != nil {
		return registry.Version{}, err
	}
	return table.FindSubject(subject).Find(number, false)
}
