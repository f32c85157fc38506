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
	// Nonce makes a retry idempotent while the update is among the most recent changes. It is
	// generated if zero.
	Nonce metadata.Nonce
}

// UpdatePolicy durably creates or changes a policy, and returns its effective values. Errors:
// storage.ErrInvalid (listing all problems), storage.ErrPolicyNotFound, storage.ErrConflict (it
// exists, the version differs, or there are too few brokers), storage.ErrUnavailable,
// storage.ErrOutcomeUnknown.
func (c Policies) UpdatePolicy(ctx context.Context, u PolicyUpdate) (root.Policy, error) {
	if u.Name == "" {
		u.Name = root.DefaultPolicy
	}
	if !u.Create && u.Settings == (root.Settings{}) && len(u.Unset) == 0 {
		return root.Policy{}, fmt.Errorf("update policy %.250q: nothing to change: %w", u.Name, storage.ErrInvalid)
	}
	cmd := &root.UpdatePolicy{Name: u.Name, Create: u.Create, Change: u.Settings, Unset: u.Unset, Nonce: u.Nonce}
	if err := c.core.checkFeatureLevel(ctx, root.LevelOf(cmd)); err != nil {
		// First, because Try does not know newer settings.
		return root.Policy{}, fmt.Errorf("policy %.250q: %w", u.Name, err)
	}
	err := c.changePolicies(ctx, u.Name, u.ExpectVersion, func(st *root.State) (_ root.Command, err error) {
		cmd.ExpectVersion = st.PolicyVersion
		if cmd.Nonce.IsZero() {
			if cmd.Nonce, err = c.core.NewNonce(); err != nil {
				return nil, err
			}
		}
		_, res := st.DryRun(cmd) // a log entry cannot encode out-of-range values
		return cmd, rootError(res)
	})
	if err != nil {
		return root.Policy{}, fmt.Errorf("%s policy %.250q: %w",
			map[bool]string{true: "create", false: "update"}[u.Create], u.Name, err)
	}
	p, _ := c.core.CachedState().NamedPolicy(u.Name) // the local replica has applied the change
	return p.Policy, nil
}

// PreviewPolicy reads the state as it is now and as an update would make it, and changes nothing.
// Errors as UpdatePolicy.
func (c Policies) PreviewPolicy(ctx context.Context, u PolicyUpdate) (now, next *root.State, err error) {
	cmd := &root.UpdatePolicy{
		Name: u.Name, Create: u.Create, Nonce: metadata.Nonce{1}, Change: u.Settings, Unset: u.Unset,
	}
	if err = c.core.checkFeatureLevel(ctx, root.LevelOf(cmd)); err == nil {
		now, err = c.core.readRoot(ctx)
	}
	if err == nil {
		var res root.Result
		cmd.ExpectVersion = now.PolicyVersion
		next, res = now.DryRun(cmd)
		err = rootError(res)
	}
	if err != nil {
		return nil, nil, fmt.Errorf("preview policy %.250q: %w", u.Name, err)
	}
	return now, next, nil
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
		if p, there := st.NamedPolicy(name); there && expect != 0 && p.Version != expect {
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
