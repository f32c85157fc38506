package controlplane

import (
	"context"

	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/services/controlplane/root"
)

// ChangeAccess durably applies the change that plan derives from the current access state, and
// returns the new state. plan is called again after a conflict, which may be with its own earlier
// proposal, and returns nil if there is nothing left to do. Errors: those of plan and of
// access.State.Apply, storage.ErrUnavailable, storage.ErrOutcomeUnknown.
func (c *Core) ChangeAccess(
	ctx context.Context, plan func(*access.State) (*access.Change, error),
) (*access.State, error) {
	ctx, cancel := c.host.WithCommandTimeout(ctx)
	defer cancel()
	for {
		st, err := c.ReadState(ctx)
		if err != nil {
			return nil, err
		}
		change, err := plan(&st.Access)
		if change == nil || err != nil {
			return &st.Access, err
		}
		change.ExpectVersion = st.Access.Version()
		next, err := st.Access.Apply(*change)
		if err != nil {
			return nil, err
		}
		res, err := c.proposeRoot(ctx, &root.ChangeAccess{Change: *change})
		if err != nil {
			return nil, err
		}
		if res.Outcome != root.OutcomeConflict {
			return &next, rootError(res)
		}
	}
}

// SetSealingKey stores or drops a sealing key. Errors: storage.ErrTooLarge, storage.ErrUnavailable,
// storage.ErrOutcomeUnknown.
func (c *Core) SetSealingKey(ctx context.Context, k access.SealingKey) error {
	return c.applyRoot(ctx, &root.SetSealingKey{SealingKey: k})
}

// RestoreUsers gives a cluster without users those of a backup. Errors:
// storage.ErrConflict (which can be with this same command), storage.ErrUnavailable,
// storage.ErrOutcomeUnknown.
func (c *Core) RestoreUsers(ctx context.Context, cmd root.RestoreUsers) error {
	return c.applyRoot(ctx, &cmd)
}
