package audit_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"go.uber.org/goleak"

	"github.com/malachilog/malachi/e2e/inv"
	_ "github.com/malachilog/malachi/internal/testutil/testenv" // shared test set-up
	"github.com/malachilog/malachi/services/controlplane/metadata"
	. "github.com/malachilog/malachi/services/tier/internal/tiertest"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering"
	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/objectstore/memstore"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// Scrubs run even if brokers restart more often than the scrub interval.
func TestMissingObjectsAreFoundByRestartedBrokers(t *testing.T) {
	if testing.Short() {
		t.Skip("long simulation; make test ALL=1 runs it")
	}
	inv.Covers(t, "INV-T1")
	Bubble(t, func(t *testing.T, w *World) {
		w.ScrubInterval = time.Hour
		topic := w.CreateTopic("orders", 1)
		w.Seal(topic, 0, 2, BrokerA)
		w.StartAll()
		w.Await("all in the bucket", w.Tiered)
		w.EmptyBucket()
		for range 3 {
			w.KillAll()
			w.StartAll()
			Pass(w.ScrubInterval - time.Minute)
		}
		w.CheckBucket(true)
		if len(ListUnexplained(t, w.Store)) > 0 {
			t.Error("what was uploaded again is not explained")
		}
	})
}

func TestMissingObjectIsReuploadedBeforeEviction(t *testing.T) {
	inv.Covers(t, "INV-T1", "INV-T2")
	Bubble(t, func(_ *testing.T, w *World) {
		w.ScrubInterval = 10_000 * time.Hour
		topic := w.CreateTopic("orders", 1)
		seg := w.Seal(topic, 0, 2, BrokerA, BrokerB)
		w.StartAll()
		w.Await("all in the bucket", w.Tiered)
		w.EmptyBucket()
		w.Do(func() {
			w.Policy.LocalAge, w.Root.PolicyVersion = tiering.Max(time.Duration(0)), w.Root.PolicyVersion+1
		})
		w.Await("all evicted", func() bool { return len(w.Topic(topic.UID).Segment(seg.ID).Replicas) == 0 })
		w.CheckBucket(true)
	})
}

// Once the segment is folded, the status would report any remaining finding as a missing object.
func TestFindingIsForgottenOnceItsObjectIsReplaced(t *testing.T) {
	Bubble(t, func(t *testing.T, w *World) {
		w.ScrubInterval = 10_000 * time.Hour
		topic := w.CreateTopic("orders", 1)
		seg := w.Seal(topic, 0, 2, BrokerA, BrokerB)
		w.StartAll()
		w.Await("all in the bucket", w.Tiered)
		w.EmptyBucket()
		w.Brokers[BrokerC].Service.Audit.ReportMissing(seg.ID)
		w.Await("uploaded again", func() bool {
			object := w.Topic(topic.UID).Segment(seg.ID).Object
			return object != nil && object.Attempt > 1
		})
		Pass(time.Minute)
		for id, b := range w.Brokers {
			if got := b.Service.Audit.BadObjects(); len(got) > 0 {
				t.Errorf("broker %s: got the findings %v, want none", id, got)
			}
		}
	})
}

// The object is replaced, under a new key, only if a valid replica exists.
func TestCorruptObjectIsReuploaded(t *testing.T) {
	inv.Covers(t, "INV-T10")
	Bubble(t, func(t *testing.T, w *World) {
		topic := w.CreateTopic("orders", 1)
		seg := w.Seal(topic, 0, 3, BrokerA, BrokerB)
		w.StartAll()
		w.Await("all in the bucket", w.Tiered)
		key := tiering.Name{Segment: seg.ID, Attempt: 1}.Key(ClusterID)
		w.Store.Damage(key, 400)
		w.Do(func() { w.Brokers[BrokerB].Disk[seg.ID][300] ^= 1 })
		read := func(b storage.BrokerID) error {
			now := w.Topic(topic.UID).Segment(seg.ID)
			_, err := w.Brokers[b].Service.Buckets.Read(t.Context(), now, 0, now.End, 1<<20, nil)
			return err
		}
		for _, b := range []storage.BrokerID{BrokerC, BrokerB} { // no replica, and a corrupt one
			if err := read(b); !errors.Is(err, storage.ErrCorrupt) ||
				w.Topic(topic.UID).Segment(seg.ID).Object == nil {
				t.Fatalf("broker %s: %v", b, err)
			}
		}
		if err := read(BrokerA); !errors.Is(err, storage.ErrCorrupt) {
			t.Fatal(err)
		}
		w.Await("all in the bucket", w.Tiered)
		if now := w.Topic(topic.UID).Segment(seg.ID); now.Object.Attempt < 2 || read(BrokerC) != nil {
			t.Errorf("got %+v, want a readable object of a later attempt", now.Object)
		}
	})
}

// Without a replica, the loss is reported and the metadata is kept.
func TestMissingObjectIsReuploaded(t *testing.T) {
	inv.Covers(t, "INV-T1", "INV-T9")
	Bubble(t, func(t *testing.T, w *World) {
		topic := w.CreateTopic("orders", 1)
		seg := w.Seal(topic, 0, 3, BrokerB, BrokerA)
		w.StartAll()
		w.Await("all in the bucket", w.Tiered)
		key := tiering.Name{Segment: seg.ID, Attempt: 1}.Key(ClusterID)
		if err := errors.Join(w.Store.Delete(t.Context(), []string{key})...); err != nil {
			t.Fatal(err)
		}
		w.Store.Inject(memstore.Fault{Kind: memstore.Internal500, Op: memstore.Get})
		w.Brokers[BrokerB].Service.Audit.Scrub(t.Context())
		if w.Topic(topic.UID).Segment(seg.ID).Object == nil {
			t.Fatal("no answer was taken for absence")
		}
		w.Store.Heal()
		w.Brokers[BrokerA].Service.Audit.Scrub(t.Context()) // not its business
		w.Brokers[BrokerB].Service.Audit.Scrub(t.Context())
		if o := w.Topic(topic.UID).Segment(seg.ID).Object; o != nil && o.Attempt == 1 {
			// A later one may be there already.
			t.Fatal("the record still names what is gone")
		}
		w.Await("all in the bucket", w.Tiered)
		w.CheckBucket(true)
	})
}

// The object stays readable and is rewritten without a replica. A corrupt batch prevents the
// rewrite but affects only that batch.
func TestCorruptFooterIsRewritten(t *testing.T) {
	inv.Covers(t, "INV-R3", "INV-T3")
	for _, reads := range []bool{true, false} {
		t.Run(fmt.Sprint("read ", reads), func(t *testing.T) {
			Bubble(t, func(t *testing.T, w *World) {
				w.Policy.LocalAge = tiering.Max(time.Duration(0))
				topic := w.CreateTopic("orders", 1)
				seg, bad := w.Seal(topic, 0, 3, BrokerA, BrokerB), w.Seal(topic, 0, 3, BrokerA, BrokerB)
				w.StartAll()
				w.Await("all evicted", func() bool { return len(w.Topic(topic.UID).Segment(bad.ID).Replicas) == 0 })
				for _, s := range []*metadata.Segment{seg, bad} {
					now := w.Topic(topic.UID).Segment(s.ID)
					w.Store.Damage(
						tiering.Name{Segment: s.ID, Base: s.Base, Attempt: now.Object.Attempt}.Key(ClusterID),
						int64(now.Object.Bytes)-20,
					)
				}
				w.Store.Damage(tiering.Name{Segment: bad.ID, Base: bad.Base, Attempt: 1}.Key(ClusterID),
					int64(bad.DataBytes)-20)
				if reads {
					now := w.Topic(topic.UID).Segment(seg.ID)
					got, err := w.Brokers[BrokerC].Service.Buckets.Read(t.Context(), now, 0, now.End, 1<<20, nil)
					if err != nil || len(got) != 3 {
						t.Fatalf("%d batches, %v", len(got), err)
					}
				} else {
					w.Brokers[BrokerA].Service.Audit.Scrub(t.Context())
				}
				w.Await("the rebuilt object", func() bool {
					return w.Topic(topic.UID).Segment(seg.ID).Object.Attempt > 1
				})
				for _, b := range w.Brokers {
					b.Service.Audit.Scrub(t.Context())
					if b.Service.Status().Missing != 0 {
						t.Error("an object that can be read is reported as missing")
					}
				}
				now := w.Topic(topic.UID).Segment(bad.ID)
				if got, err := w.Brokers[BrokerC].Service.Buckets.Read(t.Context(), now, now.Base, now.End, 1<<20,
					nil); err != nil || len(got) != 2 || now.Object.Attempt != 1 {
					t.Errorf("%d batches before the rotted one, %v, %+v", len(got), err, now.Object)
				}
				if _, err := w.Brokers[BrokerC].Service.Buckets.Read(t.Context(), now, now.End.Next()-1, now.End, 1<<20,
					nil); !errors.Is(err, storage.ErrCorrupt) {
					t.Errorf("the rotted batch: %v", err)
				}
				Pass(3 * time.Hour)
				key := tiering.Name{Segment: seg.ID, Base: seg.Base, Attempt: 1}.Key(ClusterID)
				if w.Object(key) != nil ||
					!bytes.Equal(w.Object(w.Brokers[BrokerA].Service.Buckets.Key(w.Topic(topic.UID).Segment(seg.ID))),
						w.Made[seg.ID].File) {
					t.Error("the old object is still there, or the new one is not the segment")
				}
			})
		})
	}
}

// A broker that sees a different bucket under the same URL keeps its replicas.
func TestEvictionRequiresVisibleObject(t *testing.T) {
	if testing.Short() {
		t.Skip("long simulation; make test ALL=1 runs it")
	}
	inv.Covers(t, "INV-T2")
	Bubble(t, func(t *testing.T, w *World) {
		w.ScrubInterval = time.Hour
		w.Policy.LocalAge = tiering.Max(time.Duration(0))
		w.Brokers[BrokerB].Own = memstore.New(memstore.Config{})
		topic := w.CreateTopic("orders", 1)
		seg := w.Seal(topic, 0, 2, BrokerA, BrokerB, BrokerC)
		w.StartAll()
		Pass(3 * w.ScrubInterval)
		if now := w.Topic(topic.UID).Segment(seg.ID); !slices.Equal(now.Replicas, []storage.BrokerID{BrokerB}) ||
			now.Object.Attempt != 1 {
			t.Errorf("copies are on %v, evicted to %d, the object is %+v", now.Replicas, now.LocalWanted, now.Object)
		}
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		if err := w.Brokers[BrokerB].Service.Flush(ctx, "orders", nil); !errors.Is(err, storage.ErrUnavailable) {
			t.Errorf("flush where the object is not seen: %v", err)
		}
	})
}

// Without store checksums, the whole object is verified before eviction and re-uploaded if corrupt.
// With them, only the footer is read.
func TestCorruptObjectPreventsEviction(t *testing.T) {
	inv.Covers(t, "INV-T2")
	for _, sums := range []bool{false, true} {
		t.Run(fmt.Sprint("checksums ", sums), func(t *testing.T) {
			Bubble(t, func(t *testing.T, w *World) {
				w.Store = memstore.New(memstore.Config{NoChecksums: !sums})
				w.ScrubInterval = 10_000 * time.Hour // it reads footers
				topic := w.CreateTopic("orders", 1)
				for range 4 {
					w.Seal(topic, 0, 3, BrokerA, BrokerB)
				}
				w.StartAll()
				w.Await("all in the bucket", w.Tiered)
				segs := w.Topic(topic.UID).Ranges()[0].Sealed
				if !sums {
					for i, at := range []int64{20, int64(segs[1].DataBytes) - 20, int64(segs[2].Object.Bytes) - 20} {
						// Header, batch, footer.
						w.Store.Damage(w.KeyOf(segs[i]), at)
					}
				}
				w.Do(func() {
					w.Policy.LocalAge, w.Root.PolicyVersion = tiering.Max(time.Duration(0)), w.Root.PolicyVersion+1
				})
				w.Await("all evicted", func() bool { return w.Evicted(topic) })
				if n := w.Brokers[BrokerA].Service.Status().Buckets[0].Cold.Gets; sums && n < 4 {
					// A copy whose record has changed meanwhile is looked at again.
					t.Errorf("the copies of 4 objects went after %d looks into those", n)
				}
				for _, seg := range w.Topic(topic.UID).Ranges()[0].Sealed {
					if !bytes.Equal(w.Object(w.KeyOf(seg)), w.Made[seg.ID].File) {
						t.Errorf("the copies of segment %s are gone, and its object is not whole", seg.ID)
					}
				}
			})
		})
	}
}

// Without a replica, the corruption is only reported.
func TestDeepScrubRepairsCorruptObject(t *testing.T) {
	inv.Covers(t, "INV-T9")
	Bubble(t, func(t *testing.T, w *World) {
		w.Store = memstore.New(memstore.Config{NoChecksums: true})
		topic := w.CreateTopic("orders", 1)
		kept, gone := w.Seal(topic, 0, 3, BrokerA, BrokerB), w.Seal(topic, 0, 3, BrokerA)
		w.StartAll()
		w.Await("all in the bucket", w.Tiered)
		now := func(seg *metadata.Segment) *metadata.Segment { return w.Topic(topic.UID).Segment(seg.ID) }
		w.MustApply(&metadata.DropLocal{
			TopicName: "orders", Topic: topic.UID, Segment: gone.ID, ExpectVersion: uint64(now(gone).ReplicaVersion),
		})
		w.Await("one evicted", func() bool { return len(now(gone).Replicas) == 0 })
		for _, seg := range []*metadata.Segment{kept, gone} {
			w.Store.Damage(w.KeyOf(now(seg)), int64(seg.DataBytes)-20)
		}
		Pass(2 * time.Hour)
		if seg := now(kept); seg.Object == nil || !bytes.Equal(w.Object(w.KeyOf(seg)), w.Made[seg.ID].File) {
			t.Errorf("the object whose segment has copies is not whole: %+v", seg.Object)
		}
		reported := map[storage.BrokerID]int{}
		for id, b := range w.Brokers {
			reported[id] = b.Service.Status().Missing
		}
		if reported[BrokerA] != 1 || reported[BrokerB]+reported[BrokerC] != 0 {
			t.Errorf("one damaged object without a copy is reported as %v", reported)
		}
	})
}

// HEAD succeeds for an archived object but GET fails. The status explains this, and eviction
// resumes once it is readable.
func TestArchivedObjectPreventsEviction(t *testing.T) {
	if testing.Short() {
		t.Skip("long simulation; make test ALL=1 runs it")
	}
	inv.Covers(t, "INV-T16")
	Bubble(t, func(t *testing.T, w *World) {
		w.ScrubInterval = 10_000 * time.Hour
		w.Policy.LocalAge = tiering.Max(time.Duration(0))
		w.Policy.ProducerExpiry = 0
		w.Store.Inject(memstore.Fault{
			Kind: memstore.Archived, Op: memstore.Get, Prefix: tiering.SegmentPrefix(ClusterID),
		})
		topic := w.CreateTopic("orders", 1)
		w.Seal(topic, 0, 2, BrokerA, BrokerB, BrokerC)
		w.StartAll()
		w.Await("all in the bucket", w.Tiered)
		for _, room := range []uint64{0, 1 << 30} { // by the policy, and because a disk is short
			w.KillAll()
			w.Brokers[BrokerB].BytesToFree = room
			w.StartAll()
			Pass(2 * time.Hour)
			if seg := w.Topic(topic.UID).Ranges()[0].Sealed[0]; len(seg.Replicas) != 3 {
				t.Errorf("behind an archived object %d of 3 copies are left", len(seg.Replicas))
			}
		}
		if why := w.Brokers[BrokerA].Service.Status().Buckets[0].ReadFault; !strings.Contains(why,
			objectstore.CodeArchived) {
			t.Errorf("the status says %q", why)
		}
		if w.Store.Heal() == 0 {
			t.Error("the bytes were never requested")
		}
		w.Await("all evicted", func() bool { return w.Evicted(topic) })
	})
}

func TestIntactReplicaRepairsTheObjectBeforeItsEviction(t *testing.T) {
	inv.Covers(t, "INV-T2")
	Bubble(t, func(t *testing.T, w *World) {
		w.Store = memstore.New(memstore.Config{NoChecksums: true})
		topic := w.CreateTopic("orders", 1)
		for range 12 {
			w.Seal(topic, 0, 3, BrokerA, BrokerB, BrokerC)
		}
		w.StartAll()
		w.Await("all in the bucket", w.Tiered)
		for i, seg := range w.Topic(topic.UID).Ranges()[0].Sealed {
			w.Store.Damage(w.KeyOf(seg), int64(seg.DataBytes)-20)
			corrupt := seg.Replicas[i%len(seg.Replicas)] // any broker can be the last one to evict
			w.Do(func() { w.Brokers[corrupt].Disk[seg.ID][seg.DataBytes-20] ^= 1 })
		}
		w.Do(func() {
			w.Policy.LocalAge, w.Root.PolicyVersion = tiering.Max(time.Duration(0)), w.Root.PolicyVersion+1
		})
		Pass(20 * time.Minute)
		for _, seg := range w.Topic(topic.UID).Ranges()[0].Sealed[:11] { // the newest segment stays
			if !bytes.Equal(w.Object(w.KeyOf(seg)), w.Made[seg.ID].File) {
				t.Errorf("segment %s has a corrupt object and the replicas %v", seg.ID, seg.Replicas)
			}
		}
	})
}
