package lake

import (
	"fmt"
	"math"
	"strconv"
	"strings"
	"time"

	"github.com/apache/iceberg-go"
	"github.com/apache/iceberg-go/table"

	"github.com/malachilog/malachi/cmd/malachi/iceberg/ledger"
)

// readHistory leaves out the branches and tags that have expired from each snapshot's Refs, so they
// cannot block an erasure.
func (t *Table) readHistory() ledger.History {
	v, now := t.current, time.Now()
	h := ledger.History{Retention: readRetention(v.Properties())}
	names := map[int64][]string{}
	for name, ref := range v.Refs() {
		r := describeRef(v, name, ref)
		if len(r.Snapshots) == 0 { // it keeps nothing
			continue
		}
		h.Refs = append(h.Refs, r)
		if !h.HasExpired(r, now) {
			names[ref.SnapshotID] = append(names[ref.SnapshotID], fmt.Sprintf("%s %q", ref.SnapshotRefType, name))
		}
	}
	for _, s := range v.Snapshots() {
		described := describeSnapshot(s)
		described.Refs = names[s.SnapshotID]
		h.Snapshots = append(h.Snapshots, described)
	}
	return h
}

func (t *Table) describeSnapshots() []ledger.Snapshot { return t.readHistory().Snapshots }

func describeSnapshot(s table.Snapshot) ledger.Snapshot {
	return ledger.Snapshot{ID: s.SnapshotID, Sequence: s.SequenceNumber, Created: time.UnixMilli(s.TimestampMs)}
}

func describeRef(v *version, name string, ref table.SnapshotRef) ledger.Ref {
	r := ledger.Ref{Name: name, IsMain: name == table.MainBranch, Retention: ledger.Retention{
		MaxAge:    toDuration(valueOf(ref.MaxSnapshotAgeMs)),
		MaxRefAge: toDuration(valueOf(ref.MaxRefAgeMs)),
		MinCount:  valueOf(ref.MinSnapshotsToKeep),
	}}
	if ref.SnapshotRefType == table.BranchRef {
		for _, s := range table.AncestorsOf(ref.SnapshotID, v.SnapshotByID) {
			r.Snapshots = append(r.Snapshots, describeSnapshot(s))
		}
	} else if s := v.SnapshotByID(ref.SnapshotID); s != nil {
		r.Snapshots = []ledger.Snapshot{describeSnapshot(*s)}
	}
	return r
}

func readRetention(properties iceberg.Properties) ledger.Retention {
	return ledger.Retention{
		MaxAge:    toDuration(readLimit(properties, table.MaxSnapshotAgeMsKey)),
		MaxRefAge: toDuration(readLimit(properties, table.MaxRefAgeMsKey)),
		MinCount:  int(min(readLimit(properties, table.MinSnapshotsToKeepKey), math.MaxInt32)),
	}
}

// readLimit returns 0 only if the property is not set. A value such as "30d" or "-1" keeps
// everything, because the default could delete what it was meant to keep.
func readLimit(properties iceberg.Properties, key string) int64 {
	text, isSet := properties[key]
	if !isSet {
		return 0
	}
	limit, err := strconv.ParseInt(strings.TrimSpace(text), 10, 64)
	if err != nil || limit < 0 {
		return math.MaxInt64
	}
	return max(limit, 1)
}

func toDuration(milliseconds int64) time.Duration {
	return time.Duration(min(milliseconds, math.MaxInt64/int64(time.Millisecond))) * time.Millisecond
}
