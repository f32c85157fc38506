package lake

import (
	"context"
	"strings"
	"time"

	"github.com/apache/iceberg-go"
	"github.com/apache/iceberg-go/table"

	"github.com/malachilog/malachi/cmd/malachi/iceberg/ledger"
)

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
	expiry := t.planExpiry(len(r.removed) > 0)
	r.expiredRefs = expiry.Refs
	if err := r.expire(ctx, expiry.Snapshots); err != nil {
		return false, err
	}
	if len(r.removed)+len(r.expired)+len(r.expiredRefs) > 0 {
		if err := r.Commit(ctx); err != nil {
			return false, err
		}
	}
	if t.sweptAt == t.findSequence() || !t.mayDelete() {
		return hasMore, nil
	}
	return hasMore, t.sweep(ctx)
}

func (t *Table) planExpiry(hasMerged bool) ledger.Expiry {
	if !t.mayDelete() {
		return ledger.Expiry{}
	}
	current, history := t.current.CurrentSnapshot(), t.readHistory()
	expiry := history.PlanExpiry(time.Now())
	// An idle table expires its snapshots together, because each commit adds another.
	isIdle := !hasMerged && current.Summary != nil && current.Summary.Operation == table.OpReplace
	if isIdle && len(expiry.Refs) == 0 && time.Since(time.UnixMilli(current.TimestampMs)) <= history.FindMaxAge() {
		return ledger.Expiry{}
	}
	return expiry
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
