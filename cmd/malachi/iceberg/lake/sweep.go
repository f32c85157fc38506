package lake

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"path"
	"slices"

	"github.com/apache/iceberg-go/table"

	"github.com/malachilog/malachi/cmd/malachi/iceberg/ledger"
	"github.com/malachilog/malachi/tiering/objectstore"
)

// garbageName is the file in which an attempt lists what other engines have written for the
// snapshots that it expires, or the statistics that it removes. After a crash, nothing else would
// show that those were the table's. An orphan cleanup that deletes the list also deletes these
// older files. If any with data is left, findLeftover names it.
const garbageName = "garbage.json"

// expire makes the attempt remove some snapshots. The next sweep deletes their files.
func (a *Attempt) expire(ctx context.Context, ids []int64) error {
	t := a.table
	if len(ids) == 0 {
		return nil
	}
	if err := t.indexFiles(ctx); err != nil {
		return err
	}
	a.expired = ids
	all := a.base.Snapshots()
	garbage, kept := t.listNeeded(all), t.listNeeded(slices.DeleteFunc(slices.Clone(all), func(s table.Snapshot) bool {
		return slices.Contains(ids, s.SnapshotID)
	}))
	maps.DeleteFunc(garbage, func(key string, _ bool) bool {
		_, isOwn := t.findDirectories().FindAttempt(key)
		return isOwn || kept[key]
	})
	if len(garbage) == 0 {
		return nil
	}
	_, err := a.writeJSON(ctx, garbageName, slices.Sorted(maps.Keys(garbage)))
	return err
}

// sweep deletes the files that the table does not need, if a writer has created them or an expired
// snapshot has listed them. Neither kind can become part of the table again, so it is safe with any
// version that was once current (INV-I3).
func (t *Table) sweep(ctx context.Context) error {
	if err := t.indexFiles(ctx); err != nil {
		return err
	}
	// Readers of a bucket must have found this version before the files of older ones go.
	if err := t.catalog.tidy(ctx, t.current); err != nil {
		return err
	}
	needed, directories, current := t.listNeeded(t.current.Snapshots()), t.findDirectories(), t.findSequence()
	needed[t.State.Erasures.File] = true
	var own, others []string
	for _, root := range directories.ListRoots() {
		if err := objectstore.Each(ctx, t.current.place.Bucket, root, func(object objectstore.Info) error {
			if !needed[object.Key] && directories.HasEnded(object.Key, current) {
				own = append(own, object.Key)
			}
			return nil
		}); err != nil {
			return err
		}
	}
	for _, key := range own {
		if path.Base(key) != garbageName {
			continue
		}
		var listed []string
		if err := t.readJSON(ctx, key, &listed); err != nil && !errors.Is(err, objectstore.ErrNotFound) {
			return err
		}
		others = append(others, slices.DeleteFunc(listed, func(key string) bool { return needed[key] })...)
	}
	// The lists go last, so that a crash forgets nothing.
	for _, keys := range [][]string{others, own} {
		for some := range slices.Chunk(keys, objectstore.MaxDelete) {
			if failures := t.current.place.Bucket.Delete(ctx, some); errors.Join(failures...) != nil {
				return failures[slices.IndexFunc(failures, func(err error) bool { return err != nil })]
			}
		}
	}
	t.sweptAt = current
	return nil
}

func (t *Table) readJSON(ctx context.Context, key string, into any) error {
	data, err := t.current.place.read(ctx, key)
	if err == nil && json.Unmarshal(data, into) != nil {
		return fmt.Errorf("%s is damaged: restore it: %w", t.current.place.locate(key), ledger.ErrUnfit)
	}
	return err
}
