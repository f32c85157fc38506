package lake

import (
	"context"
	"slices"

	"github.com/apache/iceberg-go"
	"github.com/apache/iceberg-go/table"

	"github.com/malachilog/malachi/cmd/malachi/iceberg/ledger"
)

// Commit adds a snapshot, and stores the state. After an error, that may have happened, or may
// happen later.
func (a *Attempt) Commit(ctx context.Context) error {
	t := a.table
	a.State.Version, a.State.Commit = ledger.Version, a.sequence
	if len(a.State.Erasures.Purges) > 0 {
		a.State.Erasures = a.State.Erasures.SpareCleanRefs(t.describeLineage())
	}
	c, err := a.prepare(ctx)
	if err != nil {
		return t.fail(ctx, err)
	}
	next, err := t.catalog.commit(ctx, t.name, a.base, c)
	if err != nil {
		return t.fail(ctx, err)
	}
	// A server can respond with a later version, which has a state of its own (INV-I1).
	if s := next.CurrentSnapshot(); s == nil || s.SequenceNumber != a.sequence {
		return t.fail(ctx, ErrChanged)
	}
	t.State, t.current, t.hint = a.State, next, next.hint
	return nil
}

func (a *Attempt) prepare(ctx context.Context) (c change, _ error) {
	state, err := a.State.Encode()
	if err != nil {
		return c, err
	}
	// Even a commit without files adds a snapshot. A catalog server compares no properties, so only
	// that makes every older attempt fail (INV-I1).
	snapshot, err := a.writeSnapshot(ctx)
	if err != nil {
		return c, err
	}
	c.requirements = []table.Requirement{
		table.AssertTableUUID(a.base.TableUUID()),
		table.AssertRefSnapshotID(table.MainBranch, snapshot.ParentSnapshotID),
		table.AssertCurrentSchemaID(a.base.CurrentSchema().ID),
		table.AssertLastAssignedFieldID(a.base.LastColumnID()),
	}
	c.updates = append(a.listSchemaUpdates(a.schema),
		table.NewAddSnapshotUpdate(snapshot),
		a.moveMainBranch(snapshot.SnapshotID),
		table.NewSetPropertiesUpdate(iceberg.Properties{ledger.Property: state}))
	c.updates = append(c.updates, a.updates...)
	a.addExpiry(&c)
	return c, nil
}

// addExpiry makes a commit remove the expired branches, tags and snapshots.
func (a *Attempt) addExpiry(c *change) {
	if len(a.expired)+len(a.expiredRefs) == 0 {
		return
	}
	for name, ref := range a.base.Refs() {
		if name == table.MainBranch {
			continue
		}
		// It could move to an expired snapshot, or from an expired one to a young one.
		c.requirements = append(c.requirements, table.AssertRefSnapshotID(name, &ref.SnapshotID))
		if slices.Contains(a.expiredRefs, name) || slices.Contains(a.expired, ref.SnapshotID) {
			c.updates = append(c.updates, table.NewRemoveSnapshotRefUpdate(name))
		}
	}
	for _, id := range a.expired { // older servers take only one in each update
		c.updates = append(c.updates, table.NewRemoveSnapshotsUpdate([]int64{id}, false))
	}
}

// moveMainBranch keeps the branch's own settings.
func (a *Attempt) moveMainBranch(to int64) table.Update {
	var main table.SnapshotRef
	for name, ref := range a.base.Refs() {
		if name == table.MainBranch {
			main = ref
		}
	}
	return table.NewSetSnapshotRefUpdate(table.MainBranch, to, table.BranchRef,
		valueOf(main.MaxRefAgeMs), valueOf(main.MaxSnapshotAgeMs), valueOf(main.MinSnapshotsToKeep))
}

func valueOf[T any](p *T) (value T) {
	if p != nil {
		value = *p
	}
	return value
}
