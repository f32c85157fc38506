package ledger

import (
	"errors"
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/storage"
)

func TestStateOfVersion1IsFrozen(t *testing.T) {
	const stored = `{"version":1,"topic":"orders","commit":7,"run":"R","cursor":"C","rows":9,"largest_row":512,` +
		`"columns":[{"name":"a","field":"a","kind":"integer"}],"gap_count":1,` +
		`"gaps":[{"kind":"lost","range":"r","offsets":-1,"before":3,"time":"2026-01-31T12:00:00Z"}],` +
		`"unchecked_since":"2026-01-31T12:00:00Z",` +
		`"erasures":{"done":2,"count":1,"file":"metadata/x","since":"2026-01-31T11:00:00Z","urgent":true}}`
	s, err := Parse(stored, "orders")
	if again, _ := s.Encode(); err != nil || again != stored || s.FindOldestErasure().Hour() != 11 {
		t.Errorf("got %s, %v", again, err)
	}
	if _, err := Parse(`{"version":3,"rows":"many"}`, "orders"); !errors.Is(err, storage.ErrNewerFormat) {
		t.Errorf("a newer state: %v", err)
	}
}

func TestHistoryShowsARollback(t *testing.T) {
	for _, c := range []struct {
		ancestry []int64
		isFit    bool
	}{
		{[]int64{5, 4}, true},
		{[]int64{7, 6, 5}, true},
		{[]int64{7}, true}, // another engine has expired the commit
		{[]int64{4, 3}, false},
		{[]int64{6, 4}, false}, // another engine has committed after the rollback
		{nil, false},
	} {
		if err := (&State{Commit: 5}).CheckHistory(c.ancestry); (err == nil) != c.isFit {
			t.Errorf("%v: %v", c.ancestry, err)
		}
	}
}

func TestMarkerSparesANewRecordInAnotherPartition(t *testing.T) {
	inv.Covers(t, "INV-I2")
	at, key := time.Unix(100, 0), []byte("anna")
	set, _ := NewErasureSet([]Erasure{{Digest: DigestOf(key), Before: 10, Partition: new(int64(2)), AppendTime: at}})
	for _, c := range []struct {
		partition int64
		after     time.Duration
		isRemoved bool
	}{
		{2, time.Second, true}, // the order of the partition counts, whatever its clocks were
		{-1, time.Second, true},
		{0, -time.Second, true},
		{0, time.Second, false},
	} {
		row := Row{Text: key, Sequence: 9, Partition: c.partition, AppendTime: at.Add(c.after)}
		if set.Removes(&row) != c.isRemoved {
			t.Errorf("%+v: got the opposite", c)
		}
	}
}

func TestMergesKeepADaySmallAndRewriteLittle(t *testing.T) {
	for _, each := range []int64{5 << 10, 100 << 10, 500 << 10} {
		var files []File
		var rewritten int64
		for minute := 1; minute <= 1440; minute++ {
			files = append(files, File{Key: fmt.Sprintf("%04d", minute), Bytes: each})
			if minute%30 != 0 {
				continue
			}
			small := slices.DeleteFunc(slices.Clone(files), func(f File) bool { return f.Bytes >= SmallFileBytes })
			for _, group := range PlanMerges(small, 0) {
				merged := File{Key: group[0].Key + "m"}
				for _, f := range group {
					merged.Bytes += f.Bytes
				}
				files = append(slices.DeleteFunc(files, func(f File) bool { return slices.Contains(group, f) }), merged)
				rewritten += merged.Bytes
			}
		}
		if times := rewritten / (1440 * each); len(files) > 10 || times > 7 {
			t.Errorf("with commits of %d bytes: %d files, and each row was rewritten %d times", each, len(files), times)
		}
	}
}
