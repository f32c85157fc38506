package lake_test

import (
	"flag"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/apache/iceberg-go"
	"github.com/apache/iceberg-go/table"

	"github.com/malachilog/malachi/cmd/malachi/iceberg/lake"
	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/tiering/objectstore/memstore"
)

func (w *world) writeEachMinute(minutes int) {
	for range minutes {
		w.write("key")
		synctest.Sleep(time.Minute)
	}
}

func (w *world) measureMetadata() int {
	return len(w.readObject("orders/metadata/v" + string(w.readObject("orders/metadata/version-hint.text")) +
		".metadata.json"))
}

func TestMaintenanceBoundsTheTableAndThenRests(t *testing.T) {
	simulate(t, func(t *testing.T, w *world) {
		synctest.Sleep(22 * time.Hour)
		_, stop := w.follow()
		defer stop()
		w.writeEachMinute(200)
		size, objects := w.measureMetadata(), len(w.listObjects())
		w.writeEachMinute(124) // four times the cycle of maintenance
		if w.measureMetadata() > size*5/4 || len(w.listObjects()) > objects*5/4 {
			t.Errorf("the metadata has grown from %d to %d bytes, and the objects from %d to %d",
				size, w.measureMetadata(), objects, len(w.listObjects()))
		}
		w.update(table.NewSetPropertiesUpdate(iceberg.Properties{table.MaxSnapshotAgeMsKey: "10800000"}))
		synctest.Sleep(9 * time.Hour)
		if n := len(w.engine().Metadata().Snapshots()); n > 2 {
			t.Errorf("%d snapshots, want the last 2", n)
		}
		files, err := w.load().ListCurrentFiles(t.Context())
		if err != nil || len(files) > 10 {
			t.Errorf("%d data files (%v), want at most 10", len(files), err)
		}
		if ids, err := w.readRows("_id"); err != nil || len(ids) != len(w.records) {
			t.Errorf("%d rows (%v), want %d", len(ids), err, len(w.records))
		}
		puts := w.store.Calls(memstore.Put)
		synctest.Sleep(12 * time.Hour)
		if n := w.store.Calls(memstore.Put) - puts; n > 0 {
			t.Errorf("an idle topic has caused %d writes", n)
		}
	})
}

// commitEach makes some commits, and returns their snapshots.
func (w *world) commitEach(keys ...string) (snapshots []int64) {
	for _, key := range keys {
		w.write(key)
		check(w.t, w.sync())
		snapshots = append(snapshots, w.engine().CurrentSnapshot().SnapshotID)
	}
	return snapshots
}

func TestExpiryObeysTheSettingsOfTheTableAndItsBranches(t *testing.T) {
	inv.Covers(t, "INV-I3")
	const day, year = 24 * time.Hour, 365 * 24 * 60 * 60 * 1000
	property := func(key, value string) func(int64) table.Update {
		return func(int64) table.Update { return table.NewSetPropertiesUpdate(iceberg.Properties{key: value}) }
	}
	branch := func(name string, maxAge int64, minCount int) func(int64) table.Update {
		return func(head int64) table.Update {
			return table.NewSetSnapshotRefUpdate(name, head, table.BranchRef, 0, maxAge, minCount)
		}
	}
	for name, c := range map[string]struct {
		set    func(head int64) table.Update
		isKept bool
	}{
		"nothing":                  {property("comment", "none"), false},
		"the table's age":          {property(table.MaxSnapshotAgeMsKey, strconv.Itoa(year)), true},
		"an age of 0":              {property(table.MaxSnapshotAgeMsKey, "0"), false},
		"an unreadable age":        {property(table.MaxSnapshotAgeMsKey, "30d"), true},
		"the table's minimum":      {property(table.MinSnapshotsToKeepKey, "1000"), true},
		"main's age":               {branch(table.MainBranch, year, 0), true},
		"main's minimum":           {branch(table.MainBranch, 0, 1000), true},
		"another branch":           {branch("audit", 0, 0), false},
		"another branch's age":     {branch("audit", year, 0), true},
		"another branch's minimum": {branch("audit", 0, 1000), true},
	} {
		simulate(t, func(t *testing.T, w *world) {
			snapshots := w.commitEach("a", "b", "c")
			w.update(c.set(snapshots[2]))
			synctest.Sleep(6 * day)
			w.commitEach("d")
			if isKept := w.engine().SnapshotByID(snapshots[0]) != nil; isKept != c.isKept {
				t.Errorf("with %s, the first snapshot is kept: %t, want %t", name, isKept, c.isKept)
			}
		})
	}
}

func TestIdleTableLosesItsExpiredTags(t *testing.T) {
	simulate(t, func(t *testing.T, w *world) {
		snapshot := w.commitEach("a", "b")[0]
		w.update(
			table.NewSetPropertiesUpdate(iceberg.Properties{table.MaxRefAgeMsKey: "7200000"}),
			table.NewSetSnapshotRefUpdate("hour", snapshot, table.TagRef, time.Hour.Milliseconds(), 0, 0),
			table.NewSetSnapshotRefUpdate("default", snapshot, table.TagRef, 0, 0, 0),
		)
		for _, want := range []string{"default hour main", "default main", "main"} {
			check(t, w.sync())
			refs := slices.Sorted(maps.Keys(maps.Collect(w.engine().Metadata().Refs())))
			if got := strings.Join(refs, " "); got != want || w.engine().SnapshotByID(snapshot) == nil {
				t.Errorf("got the refs %s, want %s, and their snapshot kept", got, want)
			}
			synctest.Sleep(61 * time.Minute)
		}
	})
}

func TestExpiredTagDoesNotBlockAnErasure(t *testing.T) {
	inv.Covers(t, "INV-I2")
	simulate(t, func(t *testing.T, w *world) {
		w.server = &lake.Server{}
		snapshot := w.commitEach("bob", "anna")[1]
		w.update(table.NewSetSnapshotRefUpdate("audit", snapshot, table.TagRef, time.Hour.Milliseconds(), 0, 0))
		w.erase("anna")
		w.wantObstacle(`by the tag "audit":`)
		synctest.Sleep(2 * time.Hour)
		check(t, w.sync())
		w.wantGone("anna")
		w.wantRows("bob", "_key")
	})
}

func TestAnotherEngineCanMaintainTheTable(t *testing.T) {
	simulate(t, func(_ *testing.T, w *world) {
		_, stop := w.follow()
		defer stop()
		var want []string
		for round := range 3 {
			w.writeEachMinute(3)
			w.compact()
			synctest.Sleep(time.Second)
			w.change(func(tx *table.Transaction) error {
				return tx.ExpireSnapshots(table.WithRetainLast(1), table.WithOlderThan(time.Millisecond))
			})
			want = append(want, strconv.Itoa(3*round), strconv.Itoa(3*round+1), strconv.Itoa(3*round+2))
		}
		w.wantRows(strings.Join(want, "; "), "_id")
	})
}

func TestSweepSparesTheFilesOfAnAttemptThatCanStillCommit(t *testing.T) {
	inv.Covers(t, "INV-I3")
	simulate(t, func(t *testing.T, w *world) {
		w.write("a")
		check(t, w.sync())
		loaded := w.load()
		key := fmt.Sprintf("orders/data/malachi-%s/%09d-x/file.parquet", loaded.ID(), loaded.State.Commit+1)
		w.writeObject(key, "being committed")
		w.writeObject("orders/data/malachi-01234567/000000001-x/file.parquet", "of a renamed table")
		synctest.Sleep(time.Hour)
		check(t, w.sync())
		if w.readObject(key) == nil {
			t.Error("the file was deleted while its attempt could commit")
		}
		w.write("b")
		check(t, w.sync())
		if w.readObject(key) != nil || len(w.findText("of a renamed table")) != 1 {
			t.Errorf("after the next commit, the bucket has %v", w.listObjects())
		}
	})
}

func measureCPU(t *testing.T) time.Duration {
	var usage syscall.Rusage
	check(t, syscall.Getrusage(syscall.RUSAGE_SELF, &usage))
	return time.Duration(usage.Utime.Nano() + usage.Stime.Nano())
}

var measure = flag.Bool("measure", false, "run TestCostOfCommit5000")

// The test prints the figures of docs/reference/measurements.md.
func TestCostOfCommit5000(t *testing.T) {
	if !*measure {
		t.Skip("needs -measure")
	}
	simulate(t, func(t *testing.T, w *world) {
		_, stop := w.follow()
		defer stop()
		const window = 120 // includes the maintenance
		for _, commit := range []int{500, 5000} {
			w.writeEachMinute(commit - window - len(w.records))
			began, size := measureCPU(t), 0
			for range window {
				w.writeEachMinute(1)
				size += w.measureMetadata()
			}
			t.Logf(
				"commit %d: %v of CPU time, and %d bytes of metadata",
				commit,
				(measureCPU(t)-began)/window,
				size/window,
			)
		}
		files, err := w.load().ListCurrentFiles(t.Context())
		check(t, err)
		byDay := map[string]int{}
		for _, f := range files {
			byDay[fmt.Sprint(f.Partition())]++
		}
		t.Logf("data files by day: %v", byDay)
	})
}
