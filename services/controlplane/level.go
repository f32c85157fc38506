package controlplane

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/malachilog/malachi/services/controlplane/raft"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/policy/override"
)

// LevelError rejects an operation that needs a higher feature level. It wraps storage.ErrConflict.
type LevelError struct {
	Needs, Cluster storage.Level
}

// Error says what to do.
func (e *LevelError) Error() string {
	return fmt.Sprintf("this needs feature level %d, but the cluster is at level %d: upgrade all brokers, "+
		"then run `malachi cluster level %d`",
		e.Needs, e.Cluster, e.Needs)
}

// Unwrap returns storage.ErrConflict.
func (e *LevelError) Unwrap() error { return storage.ErrConflict }

// checkFeatureLevel returns a LevelError if the cluster is below the feature level of a command.
// Proposing such a command would stop every broker that runs an older version.
func (c *Core) checkFeatureLevel(ctx context.Context, needs storage.Level) error {
	// The level never falls, so a cached state can prove that it is high enough. Otherwise the
	// level may just have been raised.
	if needs <= c.CachedState().Level {
		return nil
	}
	st, err := c.readRoot(ctx)
	if err == nil && needs > st.Level {
		err = &LevelError{Needs: needs, Cluster: st.Level}
	}
	return err
}

// RaiseLevel raises the feature level. Every broker, even an offline one, must have advertised
// support. It is idempotent. Errors: storage.ErrConflict (a broker has not, or a policy must
// change first), storage.ErrInvalid, storage.ErrUnavailable, storage.ErrOutcomeUnknown.
func (c Brokers) RaiseLevel(ctx context.Context, to storage.Level) error {
	st, err := c.core.readRoot(ctx)
	if err == nil {
		err = c.core.checkOverridesStay(ctx, st, to)
	}
	if err == nil {
		err = c.core.raiseLevel(ctx, st, to)
	}
	if err != nil {
		return fmt.Errorf("raise the feature level to %d: %w", to, err)
	}
	return nil
}

// checkOverridesStay refuses a raise that would end a retention which a topic's own overrides ask
// for. They can depend on the inherited retention that storage.LevelImpliedInAll turns off.
func (c *Core) checkOverridesStay(ctx context.Context, st *root.State, to storage.Level) error {
	next, _ := st.DryRun(&root.SetLevel{Expect: st.Level, To: to})
	isUnchanged := func(a, b root.NamedPolicy) bool { return a.Version == b.Version }
	if slices.EqualFunc(st.Policies, next.Policies, isUnchanged) {
		return nil
	}
	all, err := c.ReadAll(ctx)
	if err != nil {
		return err
	}
	for t := range all.Topics() {
		own := t.Overrides
		before, _ := st.PolicyOf(t)
		after, _ := next.PolicyOf(t)
		keepsMore := after.RetentionMaxAge != before.RetentionMaxAge ||
			after.RetentionMaxBytes != before.RetentionMaxBytes
		hasLimit := (own.Millis.IsSet && own.Millis.Value >= 0) || (own.Bytes.IsSet && own.Bytes.Value >= 0)
		if keepsMore && (hasLimit || own.Cleanup&override.Delete != 0) {
			return fmt.Errorf("the records of topic %s would stop expiring, because its policy %s would stop "+
				"inheriting a retention: first give that policy a retention of its own, or turn it off: %w",
				t.Name, t.Policy, storage.ErrConflict)
		}
	}
	return nil
}

// errPolicyBlocksLevel marks a raise that only a change of a policy can make possible.
var errPolicyBlocksLevel = errors.New("change the policy first")

// AdoptRawBytesTime proposes root.AdoptRawBytesTime. Errors: storage.ErrUnavailable,
// storage.ErrOutcomeUnknown.
func (c *Core) AdoptRawBytesTime(ctx context.Context, to storage.Time) error {
	return c.applyRoot(ctx, &root.AdoptRawBytesTime{Time: to})
}

// raiseLevel needs the state from a linearizable read.
func (c *Core) raiseLevel(ctx context.Context, st *root.State, to storage.Level) error {
	raise := &root.SetLevel{Expect: st.Level, To: to}
	if to >= storage.LevelConfluentBytes {
		raise.Time = c.now()
	}
	if to > st.Level {
		if older := listOlderBrokers(st, to); older != "" {
			return fmt.Errorf("these brokers last ran a version without it: %s; restart them with a newer version, "+
				"or decommission those that are permanently lost: %w", older, storage.ErrConflict)
		}
		// A version without the level stops at this command even if a policy makes it fail. Such a
		// command must stay out of the log, or a cluster that cannot rise could not be downgraded
		// either (INV-M18).
		if _, res := st.DryRun(raise); res.Outcome != root.OutcomeOK {
			return fmt.Errorf("%s: %w: %w", res.Detail, errPolicyBlocksLevel, storage.ErrConflict)
		}
	}
	return c.applyRoot(ctx, raise)
}

// listOlderBrokers names the first few brokers that do not support a feature level.
func listOlderBrokers(st *root.State, level storage.Level) string {
	const maxNamed = 5
	var names []string
	for _, b := range st.Brokers {
		if b.AdvertisedLevel < level {
			names = append(names, fmt.Sprintf("%s at %s (level %d)", b.ID, b.Addresses["rpc"], b.AdvertisedLevel))
		}
	}
	if more := len(names) - maxNamed; more > 0 {
		names = append(names[:maxNamed], fmt.Sprintf("and %d more", more))
	}
	return strings.Join(names, ", ")
}

// DescribeFloorWait explains which brokers keep the cluster below storage.FloorLevel, and what to
// do about them. It returns "" if there are none.
func (c *Core) DescribeFloorWait() string {
	st := c.CachedState()
	older := listOlderBrokers(st, storage.FloorLevel)
	if st.Level >= storage.FloorLevel || older == "" {
		return ""
	}
	return fmt.Sprintf("the cluster is at feature level %[1]d, and this version needs level %[2]d. The level rises "+
		"when these brokers have started with version %[3]s or later: %[4]s. Stop ALL brokers, and then start them "+
		"all with this version; restarting them one at a time stops writes until the last has started. For an "+
		"upgrade without downtime, start the previous version here again, and upgrade all brokers to %[3]s first. "+
		"If a listed broker is permanently lost, start the previous version on all others and on a replacement, "+
		"decommission the lost broker, wait until it has left, and upgrade again. Until then, this broker counts "+
		"as down", st.Level, storage.FloorLevel, storage.FloorRelease, older)
}

// reachFloor returns when the cluster is at storage.FloorLevel or above. It raises the level as
// soon as every registered broker supports the floor.
//
// Until then, this broker takes part only in the root group, and proposes only commands that every
// release can replay. The previous version can therefore still start on its directory (INV-M18).
func (c *Core) reachFloor(ctx context.Context) error {
	changed, done := c.roots.Wait()
	defer done()
	retry := time.NewTicker(reconcileInterval)
	defer retry.Stop()
	for logged := ""; c.CachedState().Level < storage.FloorLevel; {
		if waits := c.DescribeFloorWait(); waits != "" {
			if waits != logged {
				c.log.WarnContext(ctx, "waiting for brokers of an older version", "reason", waits)
				logged = waits
			}
			c.leaveRootToOlderBrokers(ctx)
		} else if st, err := c.readRoot(ctx); err == nil {
			if isReached, err := c.raiseToFloor(ctx, st); isReached || err != nil {
				return err
			}
		}
		select {
		case <-changed:
		case <-retry.C:
		case <-c.stopped:
			return c.stopErr
		case <-ctx.Done():
			return fmt.Errorf("wait for feature level %d: %w", storage.FloorLevel, ctx.Err())
		}
	}
	return nil
}

// raiseToFloor makes one attempt. It returns an error only if a retry cannot succeed.
func (c *Core) raiseToFloor(ctx context.Context, st *root.State) (isReached bool, _ error) {
	if st.Level >= storage.FloorLevel {
		return true, nil
	}
	err := c.raiseLevel(ctx, st, storage.FloorLevel)
	switch {
	case err == nil:
		c.log.InfoContext(ctx, "raised the cluster's feature level to the lowest that this version supports",
			"from", st.Level, "to", storage.FloorLevel)
		return true, nil
	case errors.Is(err, errPolicyBlocksLevel):
		return false, fmt.Errorf("%w: this version needs feature level %d; the previous version can still start, "+
			"and change the policy: %w", storage.ErrDataDirRefused, storage.FloorLevel, err)
	default: // there is no quorum, or the brokers or the level have just changed
		c.log.DebugContext(ctx, "failed to raise the feature level", "err", err)
		return false, nil
	}
}

// leaveRootToOlderBrokers transfers the leadership of the root group to a broker that can serve
// below the floor. The leader changes the group's members, so a leader that only waits would block
// the decommission of the very broker that it waits for.
func (c *Core) leaveRootToOlderBrokers(ctx context.Context) {
	if leader, known := c.host.Leader(raft.RootShard); !known || !c.isLocalReplica(leader) {
		return
	}
	ctx, cancel := c.host.WithCommandTimeout(ctx)
	defer cancel()
	c.Reconciler.transferLeadership(ctx, raft.RootShard, func(b root.Broker) bool {
		return b.AdvertisedLevel < c.deps.Level
	})
}
