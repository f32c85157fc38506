package keys

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"testing"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	_ "github.com/malachilog/malachi/internal/testutil/testenv" // shared test set-up
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/tier/internal/tiertest"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/keyindex"
	"github.com/malachilog/malachi/storage/segment/segmenttest"
	"github.com/malachilog/malachi/storage/vfs/memfs"
	"github.com/malachilog/malachi/tiering"
	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/objectstore/memstore"
	"github.com/malachilog/malachi/tiering/page"
)

// During the faults no lookup may skip a record. Afterwards the index must become exact, and the
// bucket must hold only the listed runs.
func TestIndexSimulation(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-K1")
	for seed := range uint64(6) {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			inWorld(t, func(t *testing.T, w *world) {
				random := rand.New(rand.NewPCG(seed, 0))
				w.Policy.LocalAge = tiering.Max(time.Duration(seed%3) * 5 * time.Minute)
				w.start(brokers...)
				for range 60 {
					first := random.IntN(3)
					w.Seal(w.topic, 0, 1+random.IntN(3), brokers[first], brokers[(first+1)%3])
					w.injectFault(random)
					for i := range 20 {
						span := w.retained()
						span.From += storage.Offset(random.Uint64N(span.Len()/2 + 1))
						span.To -= storage.Offset(random.Uint64N(span.Len()/2 + 1))
						w.lookUp(brokers[i%3], fmt.Append(nil, random.IntN(211)), span, i%2 == 0)
					}
					tiertest.Pass(time.Duration(random.IntN(60)) * time.Second)
					w.Do(func() { w.Brokers[brokers[first]].Stale = nil })
				}
				w.Store.Heal()
				w.setIndex(true)
				w.Do(func() {
					w.LoseResponse = nil
					for _, b := range w.Brokers {
						b.Stale = nil
					}
				})
				tiertest.Pass(15 * time.Minute) // for the last evictions
				for minutes := 0; !w.isExact(); minutes++ {
					tiertest.Pass(time.Minute)
					if minutes == 30 {
						t.Fatalf("the index of %v stays incomplete: %+v", w.retained(), w.rng().Keys)
					}
				}
				w.awaitIndexed()
				report, runs := w.MustSweep(), w.rng().Keys.Runs
				stored := tiertest.KeysWith(t, w.Store, "/k1/")
				if len(runs) == 0 || len(stored) > len(runs) || report.Unparsable.Count+report.Unknown.Count > 0 {
					t.Fatalf("%d runs, but the objects %v: %+v", len(runs), stored, report)
				}
			})
		})
	}
}

func (w *world) injectFault(random *rand.Rand) {
	id, r := brokers[random.IntN(3)], w.rng()
	object := ""
	if len(r.Keys.Runs) > 0 {
		object = w.service(id).keyOf(w.id, r.Keys.Runs[random.IntN(len(r.Keys.Runs))])
	}
	switch fault := random.IntN(14); {
	case fault == 0: // a power failure
		w.stop(id)
		w.disks[id] = w.disks[id].CrashClone(func(memfs.Unit) bool { return random.IntN(8) > 0 })
		tiertest.Pass(time.Minute)
		w.start(id)
	case fault == 1:
		w.start(id)
		tiertest.Pass(0)
		if names := w.listFiles(id); len(names) > 0 {
			_ = w.disks[id].Remove(names[random.IntN(len(names))]) // the broker may have removed it
		}
	case fault == 2 && object != "":
		w.Store.Heal() // so that this request cannot hang
		w.Store.Delete(w.T.Context(), []string{object})
		w.start(id)
	case fault == 3 && object != "":
		w.Store.Damage(object, random.Int64N(120))
		w.start(id)
	case fault == 4:
		kinds := []memstore.FaultKind{memstore.Internal500, memstore.LostReply, memstore.WrongBody, memstore.HangBefore}
		w.Store.Inject(memstore.Fault{Kind: kinds[random.IntN(4)], Prefix: tiering.RunPrefix(w.Cluster), Times: 5})
	case fault == 5:
		view := w.View()
		w.Do(func() { w.Brokers[id].Stale = view })
	case fault == 6:
		lose := random.IntN(3) == 0
		w.Do(func() {
			w.LoseResponse = func(c metadata.Command) bool {
				_, setsRuns := c.(*metadata.SetKeyRuns)
				return lose && setsRuns
			}
		})
	case fault == 7:
		w.setIndex(random.IntN(4) > 0)
	case fault == 8 && len(r.Sealed) > 3:
		_, _ = w.Apply(&metadata.AdvanceStart{ // a fold may have replaced the entry
			TopicName: w.topic.Name, Topic: w.topic.UID, Range: w.id, Start: r.SegmentAt(r.Start).End.Next(),
			Time: storage.Time(time.Now().UnixNano()),
		})
	}
}

func (w *world) sealIndexed(segments int) {
	for i := range segments {
		w.Seal(w.topic, 0, 3, brokers[i%3], brokers[(i+1)%3])
	}
	w.start(brokers...)
	tiertest.Pass(5 * time.Minute)
	w.awaitIndexed()
}

func TestOpenSegmentIsIndexedAfterWritesAndSavedAfterItsSeal(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		const batches = 3
		w.LeaveOpen(w.topic, w.rng())
		w.start(brokers...)
		tiertest.Pass(time.Minute)
		w.polls.Store(0)
		tiertest.Pass(time.Minute)
		if w.polls.Load() > 0 {
			t.Errorf("an idle segment was polled %d times", w.polls.Load())
		}
		open, primary := w.rng().Open, w.service(brokers[0])
		made := segmenttest.BuildKeyed(t, open.ID, open.Base, batches, w.RecordKey)
		w.Do(func() { w.Made[open.ID] = made })
		primary.NotifyWritten(open.ID)
		tiertest.Pass(time.Second)
		if primary.CountLocalBacklog(w.topic.UID) > 0 {
			t.Error("new records were not indexed")
		}
		w.Seal(w.topic, 0, batches, brokers...)
		tiertest.Pass(2 * time.Second)
		if len(w.listFiles(brokers[0])) != 1 {
			t.Errorf("after the seal, the index has the files %v", w.listFiles(brokers[0]))
		}
	})
}

func TestIndexSurvivesSweepsAndRestartsUntilItIsTurnedOff(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		w.sealIndexed(8)
		w.MustSweep()
		w.reads.Store(0)
		w.start(brokers...)
		tiertest.Pass(time.Minute)
		if !w.isExact() || w.reads.Load() > 0 {
			t.Fatalf("the index is inexact, or has made %d reads", w.reads.Load())
		}
		countParts := func() (files, objects int) {
			for _, id := range brokers {
				files += len(w.listFiles(id))
			}
			return files, len(tiertest.KeysWith(t, w.Store, "/k1/"))
		}
		if files, objects := countParts(); files != 1 || objects == 0 {
			t.Fatalf("%d files and %d objects, with one local segment", files, objects)
		}
		w.setIndex(false)
		tiertest.Pass(time.Minute)
		w.MustSweep()
		if files, objects := countParts(); files+objects > 0 {
			t.Fatalf("%d files and %d objects remain", files, objects)
		}
	})
}

func TestStalePolicyDropsNoRun(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		w.sealIndexed(4)
		before, current := w.rng().Keys.Version, w.CachedState().Policies
		w.Do(func() { w.CatchUp = func() { w.Root.Policies = current } })
		w.setIndex(false)
		for _, b := range brokers { // before another job refreshes the cache
			w.service(b).changeRuns(t.Context(), w.rng().ID)
		}
		tiertest.Pass(time.Minute)
		if w.rng().Keys.Version != before {
			t.Fatal("the runs have changed")
		}
	})
}

func TestLookupStopsAtALossThatIsNewerThanTheIndex(t *testing.T) {
	inv.Covers(t, "INV-K1")
	inWorld(t, func(t *testing.T, w *world) {
		w.Fold.After = 1000 * time.Hour
		w.sealIndexed(6)
		seg := w.rng().Sealed[2]
		w.MustApply(&metadata.ResolveSegment{
			TopicName: w.topic.Name, Topic: w.topic.UID, Segment: seg.ID, ExpectVersion: uint64(seg.ReplicaVersion),
			Nonce: w.NextNonce(), LostFrom: seg.Base, Time: storage.Time(time.Now().UnixNano()),
		})
		if !w.isExact() {
			t.Fatal("the index stops before the loss")
		}
		w.setIndex(false)
		tiertest.Pass(time.Minute)
		w.setIndex(true)
		w.awaitIndexed()
		if !w.isExact() {
			t.Fatal("the rebuilt index stops before the loss")
		}
		s, q := w.service(brokers[0]), keyindex.Query{Span: w.retained(), Position: 1}
		s.narrowInBucket(t.Context(), w.rng(), &q)
		if q.From != seg.Base {
			t.Fatalf("without the metadata, the rebuilt index skips to %d instead of %d", q.From, seg.Base)
		}
	})
}

func TestUnreadableHistoryDoesNotHoldUpLaterRecords(t *testing.T) {
	t.Parallel()
	for name, fault := range map[string]func(*world){
		"missing object": func(w *world) {
			w.setIndex(false)
			tiertest.Pass(time.Minute)
			tiertest.DeleteKeysWith(w.T, w.Store, "-1-1.seg")
		},
		"former bucket": func(w *world) {
			w.LeaveBucket("mem:/new")
			w.Store.Inject(memstore.Fault{Kind: memstore.Internal500})
		},
	} {
		t.Run(name, func(t *testing.T) {
			inWorld(t, func(_ *testing.T, w *world) {
				w.sealIndexed(6)
				fault(w)
				w.start(brokers...)
				w.setIndex(true)
				for range 2 {
					end := w.Seal(w.topic, 0, 30, brokers[0]).End.Next()
					w.Seal(w.topic, 0, 1, brokers[0])
					w.Await("indexed", func() bool {
						runs := w.rng().Keys.Runs
						return len(runs) > 0 && runs[len(runs)-1].To >= end
					})
				}
			})
		})
	}
}

func TestReplacedRunCannotBeListedAgain(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		w.sealIndexed(4)
		w.stop(brokers...)
		old := w.rng().Keys
		var image bytes.Buffer
		restored := metadata.New(storage.CurrentLevel)
		if err := errors.Join(w.View().WriteSnapshot(&image), restored.Restore(&image)); err != nil {
			t.Fatal(err)
		}
		w.Machine = restored
		set := func(version uint64, runs ...metadata.KeyRun) error {
			_, err := w.Apply(&metadata.SetKeyRuns{
				TopicName: w.topic.Name, Range: w.id, Keys: metadata.KeyRuns{Version: version, Runs: runs},
			})
			return err
		}
		if err := errors.Join(set(old.Version, old.Runs...), set(old.Version+1), set(old.Version+1)); err != nil {
			t.Fatal(err)
		}
		newest := old.Runs[len(old.Runs)-1]
		for version := range old.Version + 3 {
			if set(version, newest) == nil {
				t.Fatalf("version %d lists a run that the sweep may have deleted", version)
			}
		}
		newest.Version = old.Version + 2
		beyond := newest
		beyond.To += 1000
		if set(newest.Version, beyond) == nil || set(newest.Version, newest, newest) == nil {
			t.Fatal("a malformed list was accepted")
		}
	})
}

func TestLargeRunIsUploadedInParts(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		w.sealIndexed(2)
		want, key := bytes.Repeat([]byte("0123456"), 5<<19), tiering.RunName{Range: w.id}.Key(w.Cluster)
		err := w.service(brokers[0]).writeObject(t.Context(), "mem:/", key, func(out io.Writer) error {
			_, err := io.Copy(out, io.LimitReader(bytes.NewReader(want), int64(len(want))))
			return err
		})
		if parts := w.Store.Calls(memstore.PutPart); err != nil || parts != 3 || !bytes.Equal(w.Object(key), want) {
			t.Fatalf("%d parts: %v", parts, err)
		}
	})
}

// A cold lookup makes two requests for a large run, and four more for the record.
func TestRunsStayFewAsTheHistoryGrows(t *testing.T) {
	r, most, written := &metadata.Range{}, 0, uint64(0)
	add := func(span keyindex.Span) {
		r.Keys.Runs = append(
			r.Keys.Runs,
			metadata.KeyRun{Run: keyindex.Run{Span: span, Root: keyindex.Block{At: span.Len()}}},
		)
		written += span.Len()
	}
	const segments = 100_000
	for at := storage.Offset(0); at < segments; at += storage.Offset(dueSegments) {
		add(keyindex.Span{From: at, To: at + storage.Offset(dueSegments)})
		if c := planChange(r, assumeReadable); c.action == actionMerge {
			from := r.Keys.Runs[c.first].From
			r.Keys.Runs = r.Keys.Runs[:c.first]
			add(keyindex.Span{From: from, To: at + storage.Offset(dueSegments)})
		}
		most = max(most, len(r.Keys.Runs))
	}
	t.Logf("at most %d runs; each entry is written %d times", most, written/segments)
	if most > 8 || written > 15*segments {
		t.Fail()
	}
}

// appendFolded adds segments that are only in the bucket, as one folded entry.
func (w *world) appendFolded(r *metadata.Range, segments int) {
	put := func(key string, data []byte) {
		if _, err := w.Store.Put(
			w.T.Context(),
			key,
			objectstore.ContentOf(data),
			objectstore.PutOptions{},
		); err != nil {
			w.T.Fatal(err)
		}
	}
	p := page.Page{Range: r.ID}
	for range segments {
		id, base := storage.SegmentID{Range: r.ID, Seq: r.NextSegment}, r.SealedEnd.Next()
		made := segmenttest.BuildKeyed(w.T, id, base, 1, w.RecordKey)
		put(tiering.Name{Segment: id, Base: base, Attempt: 1}.Key(w.Cluster), made.File)
		p.Entries = append(p.Entries, page.Entry{
			Seq:               id.Seq,
			Base:              base,
			End:               made.End,
			DataBytes:         uint64(made.Bytes),
			Digest:            made.Digest,
			CreateTime:        1,
			SealTime:          9,
			SealReason:        1,
			Quorum:            1,
			ReplicationFactor: 1,
			Attempt:           1,
			ObjectBytes:       uint64(len(made.File)),
		})
		r.NextSegment, r.SealedEnd = r.NextSegment+1, made.End
	}
	file, ref, err := p.Encode()
	if err != nil {
		w.T.Fatal(err)
	}
	put(ref.Key(w.Cluster, r.ID), file)
	r.Sealed = append(r.Sealed, metadata.NewFolded(r.ID, ref, 0, &metadata.Location{Bucket: "mem:/"}, p.Entries))
}

// Each record has its own key. Every lookup finds a segment and a page that no earlier one has
// read.
func TestLookupInALongHistoryMakesFewRequests(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		segments := 100_000
		if testing.Short() {
			segments = 2000
		}
		w.RecordKey = func(o storage.Offset) []byte { return fmt.Append(nil, o) }
		w.Fold.After, w.ScrubInterval, w.SweepInterval = 1e6*time.Hour, 1e4*time.Hour, 1e4*time.Hour
		for range 100 { // before any manifest is written, because this does not raise the topic's version
			w.appendFolded(w.rng(), segments/100)
		}
		w.start(brokers...)
		w.awaitIndexed()
		w.start(brokers...)
		tiertest.Pass(time.Minute)
		get := func(o int) (requests int) {
			before, key := w.Store.Calls(memstore.Get), w.RecordKey(storage.Offset(o))
			got, err := w.Brokers[brokers[1]].Fetcher().ReadLast(t.Context(), &v1.ReadLastRequest{
				Topic: w.topic.Name, Count: 1, Filter: &v1.Filter{Key: &v1.Payload{Form: &v1.Payload_Data{Data: key}}},
			})
			if found := len(got.GetRecords()) == 1; err != nil || found != (o < 7*segments) ||
				(!found && got.GetHasOlder()) {
				t.Fatalf("key %s: %v, %v", key, got, err)
			}
			tiertest.Pass(0) // for read-ahead
			return w.Store.Calls(memstore.Get) - before
		}
		cold, warm := get(3), 0
		for i := range 50 {
			get(7*segments + i) // absent
		}
		for i := 1; i < 100; i++ {
			warm = max(warm, get(i*7*segments/100))
		}
		t.Logf("%d runs: %d GETs cold, at most %d warm", len(w.rng().Keys.Runs), cold, warm)
		if cold > 21 || warm > 4 {
			t.Fail()
		}
	})
}
