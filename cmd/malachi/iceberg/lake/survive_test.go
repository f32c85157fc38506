package lake_test

// These tests run erasures in a table that other engines also change.

import (
	"context"
	"encoding/base64"
	"errors"
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/apache/iceberg-go"
	"github.com/apache/iceberg-go/table"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/cmd/malachi/iceberg/lake"
	"github.com/malachilog/malachi/cmd/malachi/iceberg/ledger"
	"github.com/malachilog/malachi/cmd/malachi/iceberg/writer"
	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/tiering/objectstore/memstore"
)

const day = 24 * time.Hour

func encodeDigest(key string) string {
	return base64.StdEncoding.EncodeToString(ledger.DigestOf([]byte(key)))
}

func requestKey(key string) writer.Request { return writer.Request{Keys: [][]byte{[]byte(key)}} }

func (w *world) wantErasures(done, lost int64) {
	w.t.Helper()
	s := w.load().State
	if p := s.Erasures; p.Done != done || p.Lost != lost || p.Count > 0 || s.UncheckedSince.IsZero() != (lost == 0) {
		w.t.Fatalf("the table has %+v and the gaps %+v, want %d complete and %d lost erasures", p, s.Gaps, done, lost)
	}
}

func TestErasureSurvivesMaintenanceAfterEachCommit(t *testing.T) {
	inv.Covers(t, "INV-I2")
	for _, partition := range []*int32{nil, new(int32(0))} {
		for commits, hasEnded := 1, false; !hasEnded && !t.Failed(); commits++ {
			simulate(t, func(t *testing.T, w *world) {
				w.write("anna", "bob")
				check(t, w.sync())
				w.write("anna")
				w.add(client.Record{Key: []byte("anna"), Partition: partition, Tombstone: true, EraseMarker: true})
				synctest.Sleep(time.Millisecond)
				w.write("anna")
				hasEnded = w.stopAfter(commits, func(ctx context.Context, c lake.Catalog) error {
					return w.newWriter(c, false).Run(ctx)
				})
				w.maintainAsEngine()
				w.write("carl")
				check(t, w.sync())
				w.wantErasures(1, 0)
				w.wantRows("<value 1>; <value 4>; <value 5>", "_value")
				w.wantGone(tagValue(0), tagValue(2), encodeDigest("anna"))
				if w.group != len(w.records) {
					t.Errorf("after %d commits: the group has stayed at %d", commits, w.group)
				}
			})
		}
	}
}

func TestRestoredMarkerDependsOnNoClockAndNoOtherRecord(t *testing.T) {
	inv.Covers(t, "INV-I2")
	for _, skew := range []time.Duration{-time.Hour, 0, time.Hour} {
		simulate(t, func(_ *testing.T, w *world) {
			w.write("anna", "bob")
			w.erase("anna")
			w.write("anna")
			w.erase("anna")
			w.erase("bob")
			w.write("anna", "anna")
			for i := range w.records {
				if r := &w.records[i]; r.EraseMarker {
					r.AppendTime = r.AppendTime.Add(skew)
				}
			}
			w.syncOneCommit()
			w.removeOrphans()
			w.records[6].Key = []byte("compacted") // only the table has this record of the key
			check(w.t, w.sync())
			w.wantErasures(3, 0)
			w.wantRows("<value 6>; <value 7>", "_value")
		})
	}
}

func TestGroupKeepsTheMarkersOfADeletedList(t *testing.T) {
	inv.Covers(t, "INV-I2")
	simulate(t, func(_ *testing.T, w *world) {
		w.write("anna", "bob", "carl")
		w.erase("anna")
		_, stop := w.follow()
		defer stop()
		w.removeOrphans()
		w.erase("bob") // is added to a list that is already incomplete
		synctest.Sleep(ledger.GatherTime)
		w.wantErasures(2, 0)
		w.wantRows("carl", "_key")
	})
}

func TestListThatS3TablesDeniesIsRestored(t *testing.T) {
	simulate(t, func(_ *testing.T, w *world) {
		w.server, w.location = &lake.Server{}, "s3://0a1b2c--table-s3"
		w.write("anna", "bob")
		w.erase("anna")
		w.syncOneCommit()
		list := "orders/" + w.load().State.Erasures.File
		w.store.Inject(memstore.Fault{Kind: memstore.Denied403, Op: memstore.Get, Prefix: list})
		w.wantObstacle("until the catalog expires")
		w.wantRows("bob", "_key")
	})
}

func TestPassEndsWhenAnotherProcessHasFinishedItsErasures(t *testing.T) {
	inv.Covers(t, "INV-I2")
	simulate(t, func(t *testing.T, w *world) {
		w.write("anna", "bob", "carl")
		w.add(client.Record{Key: []byte("anna"), Partition: new(int32(0)), Tombstone: true, EraseMarker: true})
		w.syncOneCommit()
		slow := w.load()
		if progress, err := slow.Erase(t.Context(), time.Now(), 0); err != nil || !progress.AwaitsRead {
			t.Fatalf("got %+v and %v, want a pass that waits", progress, err)
		}
		check(t, w.sync())
		w.erase("bob")
		w.syncOneCommit()
		check(t, slow.Load(t.Context()))
		_, err := slow.Erase(t.Context(), time.Now(), 2)
		check(t, err)
		w.wantRows("carl", "_key")
	})
}

func TestErasureByHandWorksBesideADeletedList(t *testing.T) {
	inv.Covers(t, "INV-I2")
	simulate(t, func(t *testing.T, w *world) {
		w.write("anna", "bob", "carl")
		w.erase("anna")
		w.syncOneCommit()
		w.removeOrphans()
		if err := w.eraseByHand(requestKey("bob")); !errors.Is(err, exit.ErrPartly) {
			t.Fatalf("got %v, want an incomplete erasure, because only the topic has the first", err)
		}
		w.wantGone("bob")
		check(t, w.sync())
		w.wantErasures(2, 0)
		w.wantRows("carl", "_key")
	})
}

func TestErasureThatCannotBeRestoredBecomesAGap(t *testing.T) {
	inv.Covers(t, "INV-I2")
	for name, lose := range map[string]func(*world){
		"by hand": func(w *world) {
			w.stopAfter(1, func(ctx context.Context, c lake.Catalog) error {
				return writer.EraseByHand(ctx, lake.NewTable(c, topicName), requestKey("anna"), w.deps(nil))
			})
			w.removeOrphans()
		},
		"trimmed marker": func(w *world) {
			w.erase("anna")
			w.syncOneCommit()
			w.removeOrphans()
			w.start = len(w.records)
		},
		"deleted topic": func(w *world) {
			w.erase("anna")
			w.syncOneCommit()
			w.removeOrphans()
			w.isDeleted = true
			w.wantObstacle("--topic-is-gone")
			if err := w.eraseByHand(writer.Request{IsTopicGone: true}); !errors.Is(err, exit.ErrCheck) {
				w.t.Errorf("got %v, want the report of a loss", err)
			}
			w.isDeleted = false
		},
		"version 1": func(w *world) {
			w.storeVersion1("anna")
			w.removeOrphans()
		},
	} {
		t.Run(name, func(t *testing.T) {
			simulate(t, func(t *testing.T, w *world) {
				w.write("anna", "bob")
				check(t, w.sync())
				lose(w)
				w.write("carl")
				w.erase("bob")
				run := w.newWriter(w.catalog(), false)
				check(t, run.Run(t.Context()))
				w.wantErasures(1, 1)
				w.wantRows("anna; carl", "_key")
				if !run.Sum().HasUncheckedGap {
					t.Error("the writer does not report the gap")
				}
			})
		})
	}
}

// storeVersion1 gives the table a pending erasure, as Malachi 0.8.0 has stored it.
func (w *world) storeVersion1(key string) {
	t := w.load()
	file := fmt.Sprintf("metadata/malachi-%s/%09d-x/erasures.json", t.ID(), t.State.Commit)
	w.writeObject("orders/"+file, fmt.Sprintf(`[{"sha256":%q,"before":%d,"requested":"2000-01-01T00:00:00Z"}]`,
		encodeDigest(key), t.State.Rows))
	w.update(table.NewSetPropertiesUpdate(iceberg.Properties{ledger.Property: fmt.Sprintf(
		`{"version":1,"topic":"orders","commit":%d,"cursor":%q,"rows":%d,`+
			`"erasures":{"done":0,"count":1,"file":%q,"since":"2000-01-01T00:00:00Z"}}`,
		t.State.Commit, t.State.Cursor, t.State.Rows, file)}))
}

func TestErasureOfVersion1Completes(t *testing.T) {
	inv.Covers(t, "INV-I2")
	simulate(t, func(t *testing.T, w *world) {
		w.write("anna", "bob", "carl")
		check(t, w.sync())
		w.storeVersion1("anna")
		w.erase("bob")
		check(t, w.sync())
		w.wantErasures(2, 0)
		w.wantRows("carl", "_key")
		w.wantGone("anna", encodeDigest("anna"))
	})
}

func TestErasureThatATagBlocksNeedsNoFile(t *testing.T) {
	inv.Covers(t, "INV-I2")
	simulate(t, func(t *testing.T, w *world) {
		w.write("anna", "bob")
		check(t, w.sync())
		w.tag("audit")
		if err := w.eraseByHand(requestKey("anna")); !errors.Is(err, exit.ErrPartly) {
			t.Fatalf("got %v, want an incomplete erasure", err)
		}
		w.wantGone(encodeDigest("anna"))
		synctest.Sleep(30 * day)
		w.maintainAsEngine()
		w.wantObstacle(`tag "audit"`)
		w.update(table.NewRemoveSnapshotRefUpdate("audit"))
		check(t, w.sync())
		w.wantErasures(1, 0)
		w.wantGone("anna")
	})
}

// blockErasure erases "anna", whose rows the tag "audit" keeps.
func (w *world) blockErasure() {
	w.t.Helper()
	w.tag("audit")
	w.erase("anna")
	w.wantObstacle(`tag "audit"`)
}

func TestRollbackWhoseHistoryHasExpiredCompletesNoErasure(t *testing.T) {
	inv.Covers(t, "INV-I2")
	simulate(t, func(t *testing.T, w *world) {
		w.write("bob", "anna")
		check(t, w.sync())
		tagged := w.engine().CurrentSnapshot().SnapshotID
		w.blockErasure()
		w.update(table.NewSetSnapshotRefUpdate(table.MainBranch, tagged, table.BranchRef, 0, 0, 0),
			table.NewRemoveSnapshotRefUpdate("audit"))
		w.maintainAsEngine()
		check(t, w.sync())
		w.wantErasures(0, 1)
		if log := strings.Join(w.log, "\n"); !strings.Contains(log, "rolled the table back") {
			t.Error("the log does not explain the gap")
		}
		check(t, w.eraseByHand(requestKey("anna")))
		w.wantGone("anna")
	})
}

func TestRowWhoseKeyAnEngineHasChangedShowsNoRollback(t *testing.T) {
	simulate(t, func(t *testing.T, w *world) {
		w.write("anna", "bob")
		check(t, w.sync())
		w.tag("audit")
		w.deleteRows("anna")
		w.insertRows(`[{"_key":"someone","_sequence":0,"_append_time":"2000-01-01T00:00:00Z"}]`)
		w.erase("anna")
		w.wantObstacle(`tag "audit"`)
		w.update(table.NewRemoveSnapshotRefUpdate("audit"))
		check(t, w.sync())
		w.wantErasures(1, 0)
	})
}

func TestStatisticsThatAreExtendedDuringAnErasureAreRemoved(t *testing.T) {
	inv.Covers(t, "INV-I2")
	simulate(t, func(t *testing.T, w *world) {
		w.write("anna", "bob")
		check(t, w.sync())
		w.blockErasure()
		w.setStatistics("anna")
		w.update(table.NewRemoveSnapshotRefUpdate("audit"))
		check(t, w.sync())
		w.wantErasures(1, 0)
		w.wantGone("anna")
	})
}

func TestStatisticsOutsideTheTableAreNamed(t *testing.T) {
	inv.Covers(t, "INV-I2")
	simulate(t, func(t *testing.T, w *world) {
		w.write("anna", "bob")
		check(t, w.sync())
		w.blockErasure()
		w.update(table.NewRemoveSnapshotRefUpdate("audit"),
			table.NewSetPartitionStatisticsUpdate(table.PartitionStatisticsFile{
				SnapshotID: w.engine().CurrentSnapshot().SnapshotID, StatisticsPath: "s3://elsewhere/table.stats",
			}))
		w.wantObstacle("s3://elsewhere/table.stats")
	})
}

func TestStatisticsOutsideTheTableDoNotExpireWithTheirSnapshot(t *testing.T) {
	inv.Covers(t, "INV-I2")
	simulate(t, func(t *testing.T, w *world) {
		w.write("anna", "bob")
		check(t, w.sync())
		snapshot := w.engine().CurrentSnapshot().SnapshotID
		w.update(table.NewSetPartitionStatisticsUpdate(table.PartitionStatisticsFile{
			SnapshotID: snapshot, StatisticsPath: "s3://elsewhere/table.stats",
		}))
		w.erase("anna")
		w.wantObstacle("s3://elsewhere/table.stats")
		w.update(table.NewRemovePartitionStatisticsUpdate(snapshot))
		check(t, w.sync())
		w.wantErasures(1, 0)
		w.wantGone("anna")
	})
}

func TestErasureRemovesWhatOtherEnginesHaveCopied(t *testing.T) {
	inv.Covers(t, "INV-I2")
	// The rows are gone before the erasure, so that only the copy can make it act.
	dropRows := func(w *world) {
		w.deleteRows("anna")
		synctest.Sleep(time.Second)
		w.expireSnapshots(time.Millisecond)
		w.removeOrphans()
	}
	for name, copyKey := range map[string]func(*world){
		"bounds of a deleted entry": func(w *world) {
			w.withBounds(w.compact)
			dropRows(w)
		},
		"statistics": func(w *world) {
			dropRows(w)
			w.setStatistics("anna")
		},
		"partition statistics": func(w *world) {
			dropRows(w)
			w.writeObject("orders/metadata/table.stats", "anna")
			w.update(table.NewSetPartitionStatisticsUpdate(table.PartitionStatisticsFile{
				SnapshotID: w.engine().CurrentSnapshot().SnapshotID, StatisticsPath: statisticsFile,
			}))
		},
		"equality deletes": func(w *world) {
			dropRows(w)
			w.withBounds(func() { w.commitDeletes(w.writeEqualityDelete("anna")) })
		},
		"position deletes with rows": func(w *world) { w.commitDeletes(w.writePositionDelete("anna")) },
	} {
		t.Run(name, func(t *testing.T) {
			simulate(t, func(t *testing.T, w *world) {
				w.write("anna", "bob")
				check(t, w.sync())
				copyKey(w)
				if len(w.findText("anna")) == 0 {
					t.Fatal("the other engine has not copied the key")
				}
				check(t, w.eraseByHand(requestKey("anna")))
				w.wantRows("bob", "_key")
				w.wantGone("anna", tagValue(0))
			})
		})
	}
}

func TestErasureRevivesNoRowOfARemovedDeleteFile(t *testing.T) {
	inv.Covers(t, "INV-I2")
	simulate(t, func(t *testing.T, w *world) {
		w.write("dora", "emil")
		check(t, w.sync())
		positions := w.writePositionDelete("")
		synctest.Sleep(day)
		w.write("bob", "carl")
		check(t, w.sync())
		// The first file stays, although the other file in its manifest goes.
		w.commitDeletes(positions, w.writeEqualityDelete("bob"))
		w.write("anna", "bob")
		w.erase("anna")
		check(t, w.sync())
		w.wantRows("emil 1; carl 3; bob 5", "_key", "_id")
		summary := w.engine().CurrentSnapshot().Summary.Properties
		if summary["total-records"] != "4" || summary["total-delete-files"] != "1" {
			t.Errorf("the summary is %v, want 4 records and 1 delete file", summary)
		}
	})
}

func TestUnlistedManifestIsNamedOnlyIfItHasBounds(t *testing.T) {
	inv.Covers(t, "INV-I2")
	simulate(t, func(t *testing.T, w *world) {
		w.write("anna", "bob")
		check(t, w.sync())
		for _, key := range w.listObjects() {
			if strings.Contains(key, "/manifest-") {
				w.writeObject("orders/metadata/harmless.avro", string(w.readObject(key)))
			}
		}
		w.withBounds(w.compact)
		for _, key := range w.findText("anna") {
			if strings.HasSuffix(key, ".avro") {
				w.writeObject("orders/metadata/left.avro", string(w.readObject(key)))
			}
		}
		w.erase("anna")
		w.wantObstacle("left.avro")
		check(t, w.store.Delete(t.Context(), []string{"orders/metadata/left.avro"})[0])
		check(t, w.sync())
		w.wantGone("anna")
	})
}

func TestErasureWaitsUntilTheStoreHasDeletedItsDigests(t *testing.T) {
	inv.Covers(t, "INV-I2")
	simulate(t, func(t *testing.T, w *world) {
		w.server = &lake.Server{}
		w.write("bob")
		w.erase("anna")
		w.store.Inject(memstore.Fault{Kind: memstore.DeleteNothing, Op: memstore.Delete})
		follower, stop := w.follow()
		defer stop()
		synctest.Sleep(10 * time.Minute)
		if follower.Sum().ErasedKeys != 0 {
			t.Error("the erasure is complete, although its digest was not deleted")
		}
	})
}

func TestSteadyErasuresCompleteInS3Tables(t *testing.T) {
	inv.Covers(t, "INV-I2")
	simulate(t, func(t *testing.T, w *world) {
		w.server, w.location = &lake.Server{}, "s3://0a1b2c--table-s3"
		const perDay, days = 4, 7
		var last *writer.Writer
		for i := range perDay * days {
			key := fmt.Sprint("key-", i)
			w.write(key, "other")
			w.erase(key)
			last = w.newWriter(w.catalog(), false)
			if err := last.Run(t.Context()); !errors.Is(err, exit.ErrPartly) || last.Sum().ErasureAge > 0 {
				t.Fatalf("erasure %d: got %v with the age %v, want no alert", i, err, last.Sum().ErasureAge)
			}
			if done := int(w.load().State.Erasures.Done); done > 0 {
				w.wantGone(tagValue(3 * (done - 1)))
			}
			synctest.Sleep(day / perDay)
			w.expireSnapshots(5 * day)
			w.removeOrphans()
		}
		if p := w.load().State.Erasures; p.Done < perDay || p.Lost > 0 {
			t.Errorf("after %d days, the table has %+v, want the first day's erasures to be complete", days, p)
		}
		synctest.Sleep(ledger.CatalogExpiryTime)
		if last.Sum().ErasureAge == 0 {
			t.Error("a catalog that expires nothing raises no alert")
		}
	})
}
