package lake

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"math"
	"path"
	"slices"
	"strings"
	"time"

	"github.com/apache/iceberg-go"
	"github.com/apache/iceberg-go/table"

	"github.com/malachilog/malachi/cmd/malachi/iceberg/ledger"
	"github.com/malachilog/malachi/tiering/objectstore"
)

// garbageName is the file in which an attempt lists what other engines have written for the
// snapshots that it expires. After a crash, nothing else would show that those were the table's.
const garbageName = "garbage.json"

// isMaintainedByCatalog recognizes Amazon's S3 Tables, which allows neither listing nor deleting.
func (t *Table) isMaintainedByCatalog() bool {
	bucket, _, _ := strings.Cut(strings.TrimPrefix(t.current.place.Location, "s3://"), "/")
	return strings.HasSuffix(bucket, "--table-s3")
}

// mayDelete is false if the table shares its files with another.
func (t *Table) mayDelete() bool { return t.current.Properties().GetBool(table.GCEnabledKey, true) }

// Maintain merges small files, expires snapshots, and deletes the files that no snapshot needs. It
// commits nothing if there is nothing to do. After the deadline, it leaves further merges to the
// next call.
func (t *Table) Maintain(ctx context.Context, deadline time.Time) (hasMore bool, err error) {
	if t.current.CurrentSnapshot() == nil || t.isMaintainedByCatalog() {
		return false, nil
	}
	hasMore, err = t.maintain(ctx, deadline)
	return hasMore, t.fail(ctx, err)
}

func (t *Table) maintain(ctx context.Context, deadline time.Time) (hasMore bool, err error) {
	r, err := t.beginRewrite(ctx, table.OpReplace)
	if err != nil {
		return false, err
	}
	if hasMore, err = r.merge(ctx, deadline); err != nil {
		return false, err
	}
	// An idle table expires its snapshots together, because each commit adds another.
	current, history := t.current.CurrentSnapshot(), t.readHistory()
	isResting := len(r.removed) == 0 && current.Summary != nil && current.Summary.Operation == table.OpReplace &&
		time.Since(time.UnixMilli(current.TimestampMs)) <= history.MaxAge
	if t.mayDelete() && !isResting {
		if err := r.expire(ctx, ledger.PlanExpiry(t.describeSnapshots(), history, time.Now())); err != nil {
			return false, err
		}
	}
	if len(r.removed)+len(r.expired) > 0 {
		if err := r.Commit(ctx); err != nil {
			return false, err
		}
	}
	if t.sweptAt == t.findSequence() || !t.mayDelete() {
		return hasMore, nil
	}
	return hasMore, t.sweep(ctx)
}

func (t *Table) readHistory() ledger.History {
	properties := t.current.Properties()
	age := properties.GetInt64(table.MaxSnapshotAgeMsKey, table.MaxSnapshotAgeMsDefault)
	return ledger.History{
		MaxAge:   time.Duration(min(age, math.MaxInt64/int64(time.Millisecond))) * time.Millisecond,
		MinCount: properties.GetInt(table.MinSnapshotsToKeepKey, table.MinSnapshotsToKeepDefault),
	}
}

func (r *rewriter) merge(ctx context.Context, deadline time.Time) (hasMore bool, _ error) {
	var small []ledger.File
	byKey, spec := map[string]iceberg.DataFile{}, r.base.PartitionSpec()
	for f, err := range r.table.listDataFiles(ctx, *r.base.CurrentSnapshot()) {
		if err != nil {
			return false, err
		}
		key, isInside := r.base.place.findKey(f.FilePath())
		day, hasDay := f.Partition()[spec.Field(0).FieldID].(iceberg.Date)
		if isInside && hasDay && f.FileSizeBytes() < ledger.SmallFileBytes && f.FileFormat() == iceberg.ParquetFile {
			small, byKey[key] = append(small, ledger.File{Key: key, Day: int32(day), Bytes: f.FileSizeBytes()}), f
		}
	}
	for i, group := range ledger.PlanMerges(small, findDay(time.Now())) {
		if i > 0 && time.Now().After(deadline) {
			return true, nil
		}
		var files []iceberg.DataFile
		for _, f := range group {
			files = append(files, byKey[f.Key])
		}
		if err := r.replace(ctx, files, func(all batches) batches { return all }); err != nil {
			return false, err
		}
	}
	return false, nil
}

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
