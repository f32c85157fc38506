package memory

import (
	"reflect"
	"testing"

	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/compaction"
	"github.com/malachilog/malachi/tiering/coldread"
)

func TestEveryPlanIsUsableAndFits(t *testing.T) {
	for total := uint64(Minimum); total < 1<<42; total += total / 7 {
		p := Divide(total)
		for field, value := range reflect.ValueOf(p).Fields() {
			if value.Int() <= 0 { // 0 would select the default of a large broker
				t.Errorf("%d MiB: %s is %d", total/mib, field.Name, value.Int())
			}
		}
		if err := (coldread.Config{CacheBytes: p.BucketCache, InFlightBytes: p.BucketReads}).Validate(); err != nil {
			t.Errorf("%d MiB: %v", total/mib, err)
		}
		if min(p.Journal, p.Received) < 2*storage.MaxBatchBytes {
			t.Errorf("%d MiB: the queues cannot overlap two of the largest batches: %+v", total/mib, p)
		}
		if calls := p.Requests + p.Responses + p.Feeds + p.Windows; calls > HeapLimit(total) {
			t.Errorf("%d MiB: calls and feeds can take %d MiB", total/mib, calls/mib)
		}
		const keyEntryBytes, largeRepairs = 32, 3
		sum := p.Requests + p.Responses + p.Journal + p.Received + p.Lagging + p.Followed + p.LastPolls +
			p.BucketCache + p.BucketReads + p.KeyCache + p.KeyEntries*keyEntryBytes +
			int64(compaction.MapBytes(uint64(p.CompactionKeys))) +
			p.VerifiedUploads*storage.MaxBatchBytes + largeRepairs*p.RepairPieces*mib + 2*p.PeerReads
		if sum > int64(total) {
			t.Errorf("%d MiB: the bounds add up to %d MiB", total/mib, sum/mib)
		}
	}
}

func TestNoTotalLeavesTheDefaults(t *testing.T) {
	if p := Divide(0); p != (Plan{}) {
		t.Errorf("the plan is %+v", p)
	}
}
