package controlplane

import (
	"context"
	"fmt"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/storage"
)

// Policies manages policies.
type Policies struct{ core *Core }

// PolicyUpdate is what UpdatePolicy changes; what is nil stays.
type PolicyUpdate struct {
	Name          string // empty: "default"
	Create        bool   // there must be none of this name; else there must be one
	ExpectVersion uint64 // 0: whichever is there now
	root.Settings
	Unset []string // names of settings that are inherited from here on
	// Nonce makes the same update, sent again, succeed without another effect while it is among the newest changes. Zero: one is drawn.
	Nonce metadata.Nonce
}

// UpdatePolicy creates or changes a policy and returns it as it is in effect. It is durable then. Errors: storage.ErrInvalid (with every fault),
// storage.ErrPolicyNotFound, storage.ErrConflict (it exists already; ExpectVersion was not met; too few brokers), storage.ErrUnavailable,
// storage.ErrOutcomeUnknown.
func (c Policies) UpdatePolicy(ctx context.Context, u PolicyUpdate) (root.Policy, error) {
	if u.Name == "" {
		u.Name = root.DefaultPolicy
	}
	if !u.Create && u.Settings == (root.Settings{}) && len(u.Unset) == 0 {
		return root.Policy{}, fmt.Errorf("update policy %.250q: nothing to change: %w", u.Name, storage.ErrInvalid)
	}
	cmd := &root.UpdatePolicy{Name: u.Name, Create: u.Create, Change: u.Settings, Unset: u.Unset, Nonce: u.Nonce}
	if err := c.core.checkFeatureLevel(ctx, root.LevelOf(cmd)); err != nil { // before the state is asked, which does not know what is above it
		return root.Policy{}, fmt.Errorf("policy %.250q: %w", u.Name, err)
	}
	err := c.changePolicies(ctx, u.Name, u.ExpectVersion, func(st *root.State) (_ root.Command, err error) {
		cmd.ExpectVersion = st.PolicyVersion
		if cmd.Nonce.IsZero() {
			if cmd.Nonce, err = c.core.NewNonce(); err != nil {
				return nil, err
			}
		}
		_, res := st.Try(cmd) // a log entry has no place for numbers that make no sense at all
		return cmd, rootError(res)
	})
	if err != nil {
		return root.Policy{}, fmt.Errorf("%s policy %.250q: %w", map[bool]string{true: "create", false: "update"}[u.Create], u.Name, err)
	}
	p, _ := c.core.CachedState().PolicyOf(u.Name) // the replica that answered is this one, so its state holds the effect
	return p, nil
}

// PreviewPolicy reads the state as it is now and as an update would make it, and changes nothing. Errors as UpdatePolicy.
func (c Policies) PreviewPolicy(ctx context.Context, u PolicyUpdate) (now, next *root.State, err error) {
	cmd := &root.UpdatePolicy{Name: u.Name, Create: u.Create, Nonce: metadata.Nonce{1}, Change: u.Settings, Unset: u.Unset}
	if err = c.core.checkFeatureLevel(ctx, root.LevelOf(cmd)); err == nil {
		now, err = c.core.readRoot(ctx)
	}
	if err == nil {
		var res root.Result
		cmd.ExpectVersion = now.PolicyVersion
		next, res = now.Try(cmd)
		err = rootError(res)
	}
	if err != nil {
		return nil, nil, fmt.Errorf("preview policy %.250q: %w", u.Name, err)
	}
	return now, next, nil
}

// DeletePolicy deletes a policy. Topics that are bound to it keep the binding: nothing of them expires or moves from then on. Who they are, the
// caller looks up before. Errors: storage.ErrPolicyNotFound, storage.ErrConflict (ExpectVersion was not met; it is "default"),
// storage.ErrUnavailable, storage.ErrOutcomeUnknown.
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

// changePolicies proposes a change of one policy, which must be at version expect unless that is 0. The command is always on condition of the
// version of all policies that was read just before: a proposal that is applied late must not undo a newer change.
func (c Policies) changePolicies(ctx context.Context, name string, expect uint64, command func(*root.State) (root.Command, error)) error {
	ctx, cancel := c.core.host.Bounded(ctx)
	defer cancel()
	for {
		st, err := c.core.readRoot(ctx)
		if err != nil {
			return err
		}
		if p, there := st.PolicyOf(name); there && expect != 0 && p.Version != expect {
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
		if res.Outcome == root.OutcomeConflict && ctx.Err() == nil && c.core.CachedState().PolicyVersion != st.PolicyVersion {
			continue // some policy was changed in between
		}
		return rootError(res)
	}
}

// CachedPolicy is the policy "default" as last applied here. Its Version is 0 before the cluster is known.
func (c Policies) CachedPolicy() root.Policy { return c.core.root.state.Load().Policy }

// CachedPolicyOf is how a topic is kept, by the policy that it is bound to. Not resolved: there is none of that name. Then p has the sizes of "default" for
// open segments, and nothing in it expires or moves anything.
func (c Policies) CachedPolicyOf(t *metadata.Topic) (p root.Policy, resolved bool) {
	return c.core.root.state.Load().PolicyOf(t.Policy)
}
