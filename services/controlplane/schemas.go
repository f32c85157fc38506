package controlplane

import (
	"context"
	"errors"
	"fmt"

	"github.com/malachilog/malachi/internal/schema/registry"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
)

// Schemas stores the built-in schema registry. Its calls can fail with storage.ErrUnavailable.
type Schemas struct{ core *Core }

// CachedSchemas returns the registry as this broker has applied it. It is empty while a split moves
// it.
func (c Schemas) CachedSchemas() *registry.Table {
	if view, _ := c.core.routes.Load().Cached(metadata.SchemasName); view != nil {
		return view.Schemas()
	}
	return registry.NewTable()
}

// ReadSchemas reads the registry linearizably.
func (c Schemas) ReadSchemas(ctx context.Context) (*registry.Table, error) {
	view, _, err := c.core.readTopic(ctx, metadata.SchemasName)
	if err != nil && !errors.Is(err, storage.ErrTopicNotFound) {
		return nil, fmt.Errorf("read the schema registry: %w", errors.Unwrap(err))
	}
	return view.Schemas(), nil
}

// ChangeSchemas replaces the current registry by the table that plan derives from it, unless that
// is the same. plan is called again whenever another change came first. That can be this one, if
// its proposal was repeated. Errors: those of plan, storage.ErrOutcomeUnknown.
func (c Schemas) ChangeSchemas(ctx context.Context, plan func(*registry.Table) (*registry.Table, error)) error {
	for {
		current, err := c.ReadSchemas(ctx)
		if err != nil {
			return err
		}
		next, err := plan(current)
		if err != nil || next == current {
			return err
		}
		cmd := &metadata.EditSchemas{Edit: current.PlanEdit(next, c.core.now())}
		res, err := c.core.applyRangeCommand(ctx, metadata.SchemasName, cmd, storage.RangeID{})
		if res.Outcome != metadata.OutcomeConflict {
			return err
		}
	}
}
