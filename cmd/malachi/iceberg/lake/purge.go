package lake

import (
	"context"
	"fmt"
	"strings"

	"github.com/apache/iceberg-go/table"

	"github.com/malachilog/malachi/cmd/malachi/iceberg/ledger"
	"github.com/malachilog/malachi/tiering/objectstore"
)

// purge removes the snapshots that can hold erased rows, and then all files that no snapshot needs.
// It completes the recorded purges of which nothing is left. last covers all of them.
func (t *Table) purge(ctx context.Context, last ledger.Purge, progress *Progress) error {
	// This comes first, because the table forgets the statistics of a snapshot that expires.
	locations, _ := t.listStatistics()
	if _, outside := t.findKeys(locations); outside != "" {
		progress.Obstacle = describeOutsideStatistics(outside)
		return nil
	}
	if !t.isMaintainedByCatalog() {
		if !t.mayDelete() {
			progress.Obstacle = "the table's property gc.enabled forbids deleting files: set it to true"
			return nil
		}
		if err := t.removeSnapshots(ctx, last); err != nil {
			return err
		}
	}
	snapshots := t.describeLineage()
	purged := t.State.Erasures.CountPurged(snapshots)
	if purged < len(t.State.Erasures.Purges) {
		progress.Obstacle = t.describeObstacle(t.State.Erasures.Purges[purged], snapshots)
	}
	if purged == 0 {
		return nil
	}
	return t.completePurges(ctx, purged, progress)
}

// completePurges ends the first n purges, unless a file is left. Its commit fails if anyone has
// changed the main branch since the snapshots were examined.
func (t *Table) completePurges(ctx context.Context, n int, progress *Progress) error {
	outside, err := t.removeStatistics(ctx)
	if err != nil {
		return err
	}
	if outside != "" {
		progress.Obstacle = describeOutsideStatistics(outside)
		return nil
	}
	if t.isMaintainedByCatalog() {
		progress.Note = "the catalog deletes the replaced files, after the time that its settings give"
	} else {
		leftover, err := t.findLeftover(ctx)
		if err != nil {
			return err
		}
		if leftover != "" {
			progress.Obstacle = fmt.Sprintf("another engine or an earlier table has left %s, which no snapshot "+
				"lists: delete such files if nothing else needs them", t.current.place.locate(leftover))
			return nil
		}
	}
	a := t.Begin()
	a.operation = table.OpReplace
	completed := a.State.Erasures.Complete(n)
	if err := a.Commit(ctx); err != nil {
		return err
	}
	progress.Completed = completed
	return nil
}

// removeSnapshots expires the snapshots of a purge that no branch or tag keeps, and sweeps.
func (t *Table) removeSnapshots(ctx context.Context, purge ledger.Purge) error {
	if ids, _ := purge.Plan(t.describeLineage()); len(ids) > 0 {
		a := t.Begin()
		a.operation = table.OpReplace
		if err := a.expire(ctx, ids); err != nil {
			return err
		}
		if err := a.Commit(ctx); err != nil {
			return err
		}
	}
	// This also deletes the replaced lists of digests, and the files of failed attempts. An attempt
	// that can still commit began with a snapshot that has none of the rows.
	return t.sweep(ctx)
}

func (t *Table) describeObstacle(purge ledger.Purge, snapshots []ledger.Lineage) string {
	if _, blocking := purge.Plan(snapshots); len(blocking) > 0 {
		return fmt.Sprintf("the rows or copies of their keys can be kept by the %s: drop it",
			strings.Join(blocking, " and the "))
	}
	return "older snapshots hold the rows until the catalog expires them"
}

func (t *Table) describeLineage() (all []ledger.Lineage) {
	refs, isAncestor := map[int64][]string{}, map[int64]bool{}
	for _, s := range t.describeSnapshots() {
		refs[s.ID] = s.Refs
	}
	for _, s := range listAncestry(t.current) {
		isAncestor[s.SnapshotID] = true
	}
	for _, s := range t.current.Snapshots() {
		all = append(all, ledger.Lineage{
			ID: s.SnapshotID, Sequence: s.SequenceNumber, Parent: valueOf(s.ParentSnapshotID), Refs: refs[s.SnapshotID],
			// An expiry can cut a snapshot off the history, but writers commit to no other branch.
			IsOnMain: isAncestor[s.SnapshotID] || t.isOwnFile(s.ManifestList),
		})
	}
	return all
}

// findLeftover follows a sweep. It returns the key of a file that can hold erased data, and that
// the writer must not delete, or "". It also shows whether the store has really deleted the
// writer's own.
func (t *Table) findLeftover(ctx context.Context) (leftover string, _ error) {
	if err := t.indexFiles(ctx); err != nil {
		return "", err
	}
	needed, directories, current := t.listNeeded(t.current.Snapshots()), t.findDirectories(), t.findSequence()
	needed[t.State.Erasures.File] = true
	examine := func(object objectstore.Info) error {
		key := object.Key
		_, isOwn := directories.FindAttempt(key)
		switch {
		case needed[key] || leftover != "":
		case directories.HasEnded(key, current):
			return objectstore.DeleteAndVerify(ctx, t.current.place.Bucket, []string{key})[0]
		case !isOwn:
			hasData, err := t.orphanHasData(ctx, key)
			if hasData {
				leftover = key
			}
			return err
		}
		return nil
	}
	for _, directory := range []string{"data/", "metadata/"} {
		if err := objectstore.Each(ctx, t.current.place.Bucket, directory, examine); err != nil {
			return "", err
		}
	}
	return leftover, nil
}

func describeOutsideStatistics(location string) string {
	return fmt.Sprintf("the statistics file %s is outside the table's location: delete it, and drop the table's "+
		"statistics", location)
}
