package lake

import (
	"fmt"
	"math"
	"time"

	"github.com/apache/iceberg-go/table"

	"github.com/malachilog/malachi/cmd/malachi/iceberg/ledger"
)

func (t *Table) readHistory() ledger.History {
	properties := t.current.Properties()
	age := properties.GetInt64(table.MaxSnapshotAgeMsKey, table.MaxSnapshotAgeMsDefault)
	return ledger.History{
		MaxAge:   time.Duration(min(age, math.MaxInt64/int64(time.Millisecond))) * time.Millisecond,
		MinCount: properties.GetInt(table.MinSnapshotsToKeepKey, table.MinSnapshotsToKeepDefault),
	}
}

func (t *Table) describeSnapshots() (all []ledger.Snapshot) {
	refs, ranks := map[int64][]string{}, map[int64]int{}
	for name, ref := range t.current.Refs() {
		refs[ref.SnapshotID] = append(refs[ref.SnapshotID], fmt.Sprintf("%s %q", ref.SnapshotRefType, name))
	}
	ancestry := listAncestry(t.current)
	for rank, s := range ancestry {
		ranks[s.SnapshotID] = rank
	}
	for _, s := range t.current.Snapshots() {
		replaced := s.TimestampMs
		rank, isAncestor := ranks[s.SnapshotID]
		if !isAncestor {
			rank = -1
		} else if rank > 0 {
			replaced = ancestry[rank-1].TimestampMs
		}
		all = append(all, ledger.Snapshot{
			ID: s.SnapshotID, Sequence: s.SequenceNumber, Replaced: time.UnixMilli(replaced), Rank: rank,
			Refs: refs[s.SnapshotID],
		})
	}
	return all
}
