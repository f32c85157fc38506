package compactor_test

import (
	"bytes"
	"context"
	"errors"
	"strconv"
	"testing"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/partition"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/services/admin/resize"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/tier"
	"github.com/malachilog/malachi/services/tier/compactor"
	. "github.com/malachilog/malachi/services/tier/internal/tiertest"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/storage/compaction"
	"github.com/malachilog/malachi/tiering"
	"github.com/malachilog/malachi/tiering/policy/override"
)

// recreate replaces the topic by one that has n partitions from the start.
func (f *fixture) recreate(n int) {
	f.MustApply(&metadata.DeleteTopic{Name: name, Nonce: f.NextNonce(), Time: 1})
	f.MustApply(&metadata.ForgetTopic{Name: name, UID: f.uid})
	f.uid[0]++
	f.MustApply(&metadata.CreateTopic{
		Nonce: f.NextNonce(), UID: f.uid, Name: name, InitialRanges: 1, Partitions: n, Time: 1,
	})
}

// repartition leaves no time, as versions before 0.6.0 did.
func (f *fixture) repartition(n int) { f.repartitionAt(n, time.Unix(0, 0)) }

func (f *fixture) repartitionAt(n int, at time.Time) {
	for {
		round, err := resize.ToPartitions(n)(f.topic())
		f.must(err)
		if len(round.Steps) == 0 {
			return
		}
		f.MustApply(&metadata.ReplaceRanges{
			TopicName: name, Topic: f.uid, Ranges: round.Steps[0], Partitions: round.Partitions,
			Time: storage.Time(at.UnixNano()),
		})
	}
}

// put seals a segment with one record in a partition. An empty value deletes the key.
func (f *fixture) put(partition int32, key, value string) {
	in := f.topic().Partition(partition).Head().Slice
	r := batch.Record{Key: []byte(key), Value: []byte(value), Tombstone: value == ""}
	f.SealBatches(f.topic(), in.First(), f.BuildBatch(batch.Options{Pinned: true, Slice: in}, r))
	Pass(time.Millisecond)
}

// expectLast checks the result of a read by key: a value, "deleted", "absent" or "refused", and
// any gaps.
func (f *fixture) expectLast(key, want string) {
	f.T.Helper()
	req := &v1.ReadLastRequest{Topic: name, Count: 1}
	req.Filter = &v1.Filter{Key: rpc.Payload([]byte(key), v1.Encoding_DATA)}
	page, err := f.Brokers[BrokerA].Fetcher().ReadLast(f.T.Context(), req)
	if len(page.GetRecords()) == 0 && page.GetHasOlder() { // progress is returned before an error
		req.Before = page.GetStartCursor()
		page, err = f.Brokers[BrokerA].Fetcher().ReadLast(f.T.Context(), req)
	}
	got := "absent"
	if refusal, ok := errors.AsType[*rpc.Error](err); ok && refusal.Reason == v1.Reason_DATA_TRIMMED {
		got, err = "refused", nil
	}
	f.must(err)
	for _, r := range page.GetRecords() {
		got = string(r.GetValue().GetData())
		if r.GetTombstone() {
			got = "deleted"
		}
	}
	for _, gap := range page.GetGaps() {
		got += " " + gap.GetKind().String()
	}
	if got != want {
		f.T.Fatalf("key %s is %q, want %q", key, got, want)
	}
}

// passADay lets the tombstones of moved keys become due, and their pass finish.
func (f *fixture) passADay() {
	Pass(2 * time.Minute)
	f.KillAll()
	Pass(25 * time.Hour)
	f.StartAll()
	Pass(10 * time.Minute)
}

func TestKeyThatChangedItsPartitionStaysDeleted(t *testing.T) {
	inv.Covers(t, "INV-K3")
	bubble(t, func(_ *testing.T, f *fixture) {
		purge := func() {
			f.compact()
			f.passADay()
		}
		f.Policy.TombstoneRetention = tiering.Max(time.Minute)
		f.recreate(2)
		f.StartAll()
		f.put(1, "settled", "")
		purge()
		f.expectLast("settled", "absent")

		f.put(1, "a", "old")
		f.put(0, "b", "old")
		f.repartition(3)
		f.put(2, "a", "")
		f.put(1, "b", "") // this range was not split
		for _, n := range []int{3, 0} {
			f.repartition(n)
			purge()
			f.expectLast("a", "deleted")
			f.expectLast("b", "deleted")
		}
		f.write("-a") // it follows all partitions
		purge()
		f.expectLast("a", "absent")
	})
}

func TestKeyStaysDeletedAfterItsPartitionerChanged(t *testing.T) {
	inv.Covers(t, "INV-F5")
	bubble(t, func(_ *testing.T, f *fixture) {
		f.Policy.TombstoneRetention = tiering.Max(time.Minute)
		f.recreate(2)
		f.StartAll()
		f.put(0, "a", "old")
		f.MustApply(&metadata.UpdateTopic{
			Name: name, UID: f.uid, Nonce: f.NextNonce(), ExpectVersion: f.topic().MetaVersion,
			Partitioner: new(partition.Murmur2),
		})
		f.put(1, "a", "")
		f.put(1, "only here", "")
		f.compact()
		f.passADay()
		f.expectLast("a", "deleted")
		f.expectLast("only here", "absent")

		f.put(0, "a", "")
		f.compact()
		f.passADay()
		f.passADay()
		f.expectLast("a", "absent")
	})
}

func TestTrimmedPartitionDoesNotHideTheHistoryOfAnother(t *testing.T) {
	inv.Covers(t, "INV-K1")
	bubble(t, func(t *testing.T, f *fixture) {
		trim := func(partition int32, offset int64) {
			_, err := f.Brokers[BrokerA].Service.Trim(t.Context(),
				tier.Trim{Topic: name, KafkaOffsets: map[int32]int64{partition: offset}})
			f.must(err)
		}
		f.StartAll()
		f.write("old")
		Pass(time.Millisecond)
		f.repartition(2)
		f.put(0, "kept", "v")
		f.put(1, "gone", "v")
		trim(1, 1)
		f.expectLast("kept", "v")
		f.expectLast("old", "refused") // the trimmed record can have been its tombstone
		trim(0, 1)
		f.expectLast("old", "absent")
	})
}

// findKey returns a key with these homes, for a number of partitions and the following numbers.
func findKey(layout partition.Topic, homes ...int32) string {
	for i := 0; ; i++ {
		key, next, fits := strconv.Itoa(i), layout, true
		for _, home := range homes {
			fits = fits && next.HomeOf([]byte(key)) == home
			next.Count++
		}
		if fits {
			return key
		}
	}
}

func (f *fixture) trimPartition(number int32) {
	_, err := f.Brokers[BrokerA].Service.Trim(f.T.Context(),
		tier.Trim{Topic: name, KafkaOffsets: map[int32]int64{number: f.topic().Partition(number).SealedEnd()}})
	f.must(err)
}

// deleteMovedKey writes two keys to a partition that the topic's growth does not split. It deletes
// the one that moves.
func (f *fixture) deleteMovedKey(grown time.Time) (stays, moved string) {
	f.Policy.Compaction = false
	f.recreate(2)
	f.MustApply(&metadata.UpdateTopic{
		Name: name, UID: f.uid, Nonce: f.NextNonce(), ExpectVersion: f.topic().MetaVersion,
		Partitioner: new(partition.Murmur2),
		Overrides:   &override.Set{Bytes: override.Limit{IsSet: true, Value: 1000}},
	})
	stays, moved = findKey(f.topic().Partitions, 1, 1), findKey(f.topic().Partitions, 1, 2)
	f.put(1, stays, "stays")
	f.put(1, moved, "old")
	f.put(0, "other", "v")
	f.repartitionAt(3, grown)
	f.put(2, moved, "")
	return stays, moved
}

func (f *fixture) overfillLastPartition() {
	for range 45 {
		f.put(2, "busy", "v")
	}
	f.Policy.RetentionBytes = tiering.Max(uint64(3000))
	f.StartAll()
	Pass(10 * time.Minute)
	if f.topic().Partition(2).Head().Start == 0 {
		f.T.Fatal("nothing has expired")
	}
}

func TestLookupDoesNotReviveAKeyWhoseTombstoneHasExpired(t *testing.T) {
	inv.Covers(t, "INV-F5")
	bubble(t, func(_ *testing.T, f *fixture) {
		stays, moved := f.deleteMovedKey(time.Now())
		f.overfillLastPartition()
		f.expectLast(stays, "stays") // the busy partition has not displaced it
		f.expectLast(moved, "refused")
	})
}

func TestKeyThatMovedAtAnUnknownTimeStaysDeleted(t *testing.T) {
	bubble(t, func(_ *testing.T, f *fixture) {
		_, moved := f.deleteMovedKey(time.Unix(0, 0))
		f.overfillLastPartition()
		f.expectLast(moved, "absent")
	})
}

func TestTrimDoesNotReviveAKeyThatMovedAtAnUnknownTime(t *testing.T) {
	bubble(t, func(_ *testing.T, f *fixture) {
		stays, moved := f.deleteMovedKey(time.Unix(0, 0))
		f.StartAll()
		f.trimPartition(2)
		f.expectLast(stays, "stays")
		f.expectLast(moved, "refused")
	})
}

func TestUndatedDeletionDoesNotReviveAMovedKey(t *testing.T) {
	bubble(t, func(t *testing.T, f *fixture) {
		stays, moved := f.deleteMovedKey(time.Unix(0, 0))
		f.MustApply(&metadata.AdvanceStart{
			TopicName: name, Topic: f.uid, Range: f.topic().Partition(2).Head().ID, Start: 1, Time: 1,
		})
		f.forgetDeletionTimes(t)
		f.StartAll()
		f.expectLast(stays, "stays")
		f.expectLast(moved, "refused")
	})
}

// forgetDeletionTimes gives the topic the state that releases before 0.6.0 have stored.
func (f *fixture) forgetDeletionTimes(t *testing.T) {
	var ranges []*metadata.Range
	for _, r := range f.topic().Ranges() {
		undated := *r
		undated.ExpiredUntil = 0
		ranges = append(ranges, &undated)
	}
	rebuild := f.View().Rebuild(storage.FloorLevel)
	rebuild.Put(f.topic().WithRecoveredRanges(ranges, 1))
	view, err := rebuild.Finish()
	if err != nil {
		t.Fatal(err)
	}
	var snapshot bytes.Buffer
	if err := errors.Join(view.WriteSnapshot(&snapshot), f.Machine.Restore(&snapshot)); err != nil {
		t.Fatal(err)
	}
}

func TestEarlierDeletionRefusesNoLookupAfterARestore(t *testing.T) {
	for growth, isDated := range map[string]bool{"dated": true, "undated": false} {
		t.Run(growth, func(t *testing.T) {
			bubble(t, func(_ *testing.T, f *fixture) {
				f.Policy.Compaction = false
				f.recreate(2)
				f.StartAll()
				f.put(1, "gone", "v")
				f.trimPartition(1)
				f.put(0, "k", "v")
				if isDated {
					f.repartitionAt(3, time.Now())
				} else {
					f.repartition(3)
				}
				Pass(10 * time.Minute)
				f.KillAll()
				f.restoreWith(func() { f.StartAll() })
				f.expectLast("k", "v")
			})
		})
	}
}

func TestTrimRefusesNoLookupOfAKeyThatHasNotMoved(t *testing.T) {
	bubble(t, func(_ *testing.T, f *fixture) {
		f.Policy.Compaction = false
		f.recreate(2)
		f.StartAll()
		stays, moved := findKey(f.topic().Partitions, 0, 0, 0), findKey(f.topic().Partitions, 1, 1, 3)
		for _, key := range []string{stays, moved} {
			r := batch.Record{Key: []byte(key), Value: []byte("native")}
			in := f.topic().RangeAt(storage.PositionOfKey(r.Key)).Slice
			f.SealBatches(f.topic(), in.First(), f.BuildBatch(batch.Options{Slice: in}, r))
		}
		f.put(0, "kafka", "v")
		f.repartitionAt(4, time.Now())
		f.put(3, "gone", "v")
		f.trimPartition(3)
		f.expectLast(stays, "native")
		f.expectLast(moved, "refused")
		f.expectLast("kafka", "refused")
	})
}

func TestTrimRefusesNoLookupInATopicThatWasConvertedEmpty(t *testing.T) {
	bubble(t, func(_ *testing.T, f *fixture) {
		f.repartitionAt(2, time.Now())
		f.StartAll()
		f.put(0, "k", "v")
		f.put(1, "gone", "v")
		f.trimPartition(1)
		f.expectLast("k", "v")
	})
}

// slowAppender takes a second for each checkpoint, and fails in one partition.
type slowAppender struct {
	compactor.Appender
	blocked int32
}

func (a *slowAppender) Checkpoint(
	ctx context.Context, t *metadata.Topic, r *metadata.Range,
) (compaction.Appended, error) {
	// The background loop calls it too, and must end with its broker.
	if err := pause.For(ctx, time.Second); err != nil {
		return compaction.Appended{}, err
	}
	if r.Partition.Number == a.blocked {
		return compaction.Appended{}, storage.ErrUnavailable
	}
	return a.Appender.Checkpoint(ctx, t, r)
}

func TestErasureStartsInAllPartitionsTogether(t *testing.T) {
	bubble(t, func(t *testing.T, f *fixture) {
		f.recreate(64)
		f.StartAll()
		Pass(time.Second)
		slow := &slowAppender{f.World, 63}
		f.Brokers[BrokerA].Compaction.Appender = slow
		ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
		defer cancel()
		_, err := f.service().Erase(ctx, f.topic(), 0, compactor.Key{Bytes: []byte("k")})
		if n := len(f.topic().Compaction.Erasures); !errors.Is(err, storage.ErrUnavailable) || n > 0 {
			t.Fatalf("a blocked partition leaves %d erasures: %v", n, err)
		}
		slow.blocked = -1
		if id, err := f.service().Erase(ctx, f.topic(), 0, compactor.Key{Bytes: []byte("k")}); err != nil || id != 64 {
			t.Fatalf("the last erasure is %d: %v", id, err)
		}
	})
}

func TestRecoveryKeepsTheNewestOverrides(t *testing.T) {
	inv.Covers(t, "INV-T5")
	bubble(t, func(t *testing.T, f *fixture) {
		retain := func(millis int64) *metadata.View {
			f.MustApply(&metadata.UpdateTopic{
				Name: name, UID: f.uid, Nonce: f.NextNonce(), ExpectVersion: f.topic().MetaVersion,
				Overrides: &override.Set{Millis: override.Limit{IsSet: true, Value: millis}},
			})
			return f.View()
		}
		f.recreate(1)
		older := retain(1)
		retain(-1)
		f.StartAll()
		f.put(0, "k", "v")
		Pass(3 * time.Minute) // for the upload and the manifest
		f.KillAll()
		newer := retain(7)
		for survivor, want := range map[*metadata.View]int64{older: -1, newer: 7} {
			f.recoverFrom(survivor, nil)
			if f.topic().Overrides.Millis.Value != want {
				t.Errorf("recovered %+v, want %d", f.topic().Overrides, want)
			}
		}
	})
}
