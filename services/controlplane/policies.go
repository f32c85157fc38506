package controlplane

import (
	"context"
	"fmt"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/storage"
)

// Policies creates, changes, looks up and deletes policies.
type Policies struct{ core *Core }

// PolicyUpdate is the argument of UpdatePolicy. Nil settings are unchanged.
type PolicyUpdate struct {
	Name          string // empty: "default"
	Create        bool   // if set, the policy must not exist; otherwise it must
	ExpectVersion uint64 // 0 matches any version
	root.Settings
	Unset []string // names of settings that are inherited from here on
	// IsCopy means that the settings come from a stored policy, so that nothing more is implied.
	IsCopy bool
	// Nonce makes a retry idempotent while the update is among the most recent changes. It is
	// generated if zero.
	Nonce metadata.Nonce
	Confirmation
	// Check, if not nil, can refuse the change. If the update succeeds, its last call had the
	// change that was made.
	Check func(root.Change) error
}

// command returns the update's command for a state, without a nonce.
func (u PolicyUpdate) command(st *root.State, now storage.Time) *root.UpdatePolicy {
	cmd := &root.UpdatePolicy{
		Name: u.Name, Create: u.Create, Change: u.Settings, Unset: u.Unset, ExpectVersion: st.PolicyVersion,
	}
	if !u.IsCopy {
		st.ImplyRetention(cmd, u.IsDeclarative)
	}
	if u.MayDelete() {
		cmd.Confirmed = u.Confirmed
		cmd.HoldsAll = u.IsDeclarative && st.Level >= storage.LevelUnprotectedHolds
		if u.ClockFault == "" { // a wrong time could end other holds
			cmd.Time = now
		}
	}
	return cmd
}

// Assume returns the state after updates that are only planned, without validating them.
func Assume(st *root.State, updates ...PolicyUpdate) *root.State {
	commands := make([]*root.UpdatePolicy, len(updates))
	for i, u := range updates {
		commands[i] = u.command(st, 0)
	}
	return st.WithUpdates(commands)
}

// MayDelete reports whether the update can make a topic keep less.
func (u PolicyUpdate) MayDelete() bool {
	return u.Create || len(root.DeletingSettings(u.Settings, u.Unset)) > 0
}

// checkLevel precedes a dry run, which does not know the settings of a higher feature level.
func (c Policies) checkLevel(ctx context.Context, u PolicyUpdate) error {
	return c.core.checkFeatureLevel(ctx, root.LevelOf(&root.UpdatePolicy{Change: u.Settings, Unset: u.Unset}))
}

// UpdatePolicy durably creates or changes a policy, and returns its effective values. Errors:
// storage.ErrInvalid (listing all problems), storage.ErrPolicyNotFound, storage.ErrConflict (it
// exists, the version differs, there are too few brokers, or see Confirmation),
// storage.ErrUnavailable, storage.ErrOutcomeUnknown.
func (c Policies) UpdatePolicy(ctx context.Context, u PolicyUpdate) (root.Policy, error) {
	if u.Name == "" {
		u.Name = root.DefaultPolicy
	}
	if !u.Create && u.Settings == (root.Settings{}) && len(u.Unset) == 0 {
		return root.Policy{}, fmt.Errorf("update policy %.250q: nothing to change: %w", u.Name, storage.ErrInvalid)
	}
	if err := c.checkLevel(ctx, u); err != nil {
		return root.Policy{}, fmt.Errorf("policy %.250q: %w", u.Name, err)
	}
	err := c.changePolicies(ctx, u.Name, u.ExpectVersion, func(st *root.State) (root.Command, error) {
		if err := c.core.fillNonce(&u.Nonce); err != nil {
			return nil, err
		}
		cmd, change, err := c.dryRun(st, u) // a log entry cannot encode out-of-range values
		if err == nil && u.Check != nil {
			err = u.Check(change)
		}
		if err == nil && u.MayDelete() {
			err = c.checkPolicyHolds(ctx, change, u.Confirmation)
		}
		return cmd, err
	})
	if err != nil {
		return root.Policy{}, fmt.Errorf("%s policy %.250q: %w",
			map[bool]string{true: "create", false: "update"}[u.Create], u.Name, err)
	}
	p, _ := c.core.CachedState().NamedPolicy(u.Name) // the local replica has applied the change
	return p.Policy, nil
}

func (c Policies) dryRun(st *root.State, u PolicyUpdate) (*root.UpdatePolicy, root.Change, error) {
	now := c.core.now()
	cmd := u.command(st, now)
	cmd.Nonce = u.Nonce
	next, res := st.DryRun(cmd)
	return cmd, root.Change{Before: st, After: next, Time: now, HoldsAll: u.IsDeclarative}, rootError(res)
}

// PreviewPolicy returns the change that an update would make after the assumed ones, and changes
// nothing. Errors as UpdatePolicy.
func (c Policies) PreviewPolicy(
	ctx context.Context, u PolicyUpdate, assumed ...PolicyUpdate,
) (change root.Change, err error) {
	var st *root.State
	if err = c.checkLevel(ctx, u); err == nil {
		st, err = c.core.readRoot(ctx)
	}
	if err == nil {
		u.Nonce = metadata.Nonce{1}
		_, change, err = c.dryRun(Assume(st, assumed...), u)
	}
	if err != nil {
		return change, fmt.Errorf("preview policy %.250q: %w", u.Name, err)
	}
	return change, nil
}

// DeletePolicy deletes a policy. Topics keep their binding to it, which suspends their retention
// and tiering, so the caller should check for them first. Errors: storage.ErrPolicyNotFound,
// storage.ErrConflict (the version differs, or it is "default"), storage.ErrUnavailable,
// storage.ErrOutcomeUnknown.
func (c Policies) DeletePolicy(ctx context.Context, name string, expect uint64) error {
	cmd := &root.DeletePolicy{Name: name}
	err := c.changePolicies(ctx, name, expect, func(st *root.State) (_ root.Command, err error) {
		cmd.ExpectVersion = st.PolicyVersion
		if cmd.Nonce.IsZero() {
			cmd.Nonce, err = c.core.NewNonce()
		}
		return cmd, err
	})
	if err != nil {
		return fmt.Errorf("delete policy %.250q: %w", name, err)
	}
	return nil
}

// changePolicies proposes a change of one policy, which must be at version expect unless that is 0.
// The command is always conditional on the global policy version, so that a delayed proposal cannot
// undo a newer change.
func (c Policies) changePolicies(
	ctx context.Context, name string, expect uint64, command func(*root.State) (root.Command, error),
) error {
	ctx, cancel := c.core.host.WithCommandTimeout(ctx)
	defer cancel()
	for {
		st, err := c.core.readRoot(ctx)
		if err != nil {
			return err
		}
		if p, exists := st.NamedPolicy(name); exists && expect != 0 && p.Version != expect {
			return fmt.Errorf("the policy is at version %d: %w", p.Version, storage.ErrConflict)
		}
		cmd, err := command(st)
		if err != nil {
			return err
		}
		res, err := c.core.proposeRoot(ctx, cmd)
		if err != nil {
			return err
		}
		if res.Outcome == root.OutcomeConflict && ctx.Err() == nil &&
			c.core.CachedState().PolicyVersion != st.PolicyVersion {
			continue // some policy was changed in between
		}
		return rootError(res)
	}
}

// CachedPolicy is the policy "default" as last applied here. Its Version is 0 before the cluster is
// known.
func (c Policies) CachedPolicy() root.Policy { return c.core.root.state.Load().Policy }

// CachedPolicyOf returns the effective policy of a topic. If that does not exist, resolved is
// false, and p has the segment limits of "default" with retention and tiering off.
func (c Policies) CachedPolicyOf(t *metadata.Topic) (p root.Policy, resolved bool) {
	return c.core.root.state.Load().PolicyOf(t)
}
