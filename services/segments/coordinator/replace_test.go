package coordinator

import (
	"context"
	"errors"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/replication"
)

// Open segments are sealed, and each new range has an open segment when the call returns.
func TestSplitAndMergeWithRecords(t *testing.T) {
	inv.Covers(t, "INV-C6", "INV-S4")
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t, brokerA, brokerB, brokerC)
		topic := w.AddTopic("orders")
		w.AddOpen(topic, 2, brokerA, brokerB, brokerC)
		whole := topic.Owners()[0].ID
		c := w.coordinator()
		halves, err := c.Replace(t.Context(), whole)
		if err != nil || len(halves) != 2 {
			t.Fatal(halves, err)
		}
		now := w.Topic(topic.UID)
		if old := now.Range(whole); old.SealedEnd != 10 || old.Sealed[0].SealReason != metadata.SealSplit {
			t.Errorf("the old range ends at %d, by %s", old.SealedEnd, old.Sealed[0].SealReason)
		}
		for _, id := range halves {
			if r := now.Range(id); r.Open == nil || r.Open.CreateTime < now.Range(whole).Sealed[0].SealTime {
				t.Errorf("half %s begins with %+v", id, r.Open)
			}
		}
		if again, err := c.Replace(t.Context(), whole); err != nil || !slices.Equal(again, halves) {
			t.Errorf("asked again: %v, %v", again, err)
		}
		merged, err := c.Replace(t.Context(), halves...)
		if err != nil || len(merged) != 1 {
			t.Fatal(merged, err)
		}
		if r := w.Topic(topic.UID).Range(merged[0]); r.Open == nil || len(r.Parents) != 2 {
			t.Errorf("after the merge: %+v", r)
		}
		if _, err := c.Replace(t.Context(), halves[0]); !errors.Is(err, storage.ErrConflict) {
			t.Errorf("a split of what was merged: %v", err)
		}
	})
}

// Opening another segment of the old range would undo the split.
func TestWritersWaitForASplit(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t, brokerA, brokerB, brokerC)
		topic := w.AddTopic("orders")
		w.AddOpen(topic, 2, brokerA, brokerB, brokerC)
		whole := topic.Owners()[0].ID
		c := w.coordinator()
		writer := make(chan error, 1)
		w.OnReplace = func() {
			w.OnReplace = nil
			go func() { _, err := c.ensureOpenLocally(t.Context(), whole); writer <- err }()
			c.startSeal(storage.SegmentID{Range: whole}, replication.ReasonFenced) // as a fenced replica asks
			synctest.Wait()
		}
		if _, err := c.Replace(t.Context(), whole); err != nil {
			t.Fatal(err)
		}
		if err := <-writer; !errors.Is(err, storage.ErrStaleRoute) {
			t.Errorf("the writer got %v", err)
		}
		if old := w.Topic(topic.UID).Range(whole); len(old.Sealed) != 1 || w.Brokers[brokerA].Fenced != 1 {
			t.Errorf("%d segments were closed, by %d fences", len(old.Sealed), w.Brokers[brokerA].Fenced)
		}
	})
}

func TestRejectedSplitSealsNothing(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t, brokerA, brokerB, brokerC)
		topic := w.AddTopic("orders")
		whole := topic.Owners()[0].ID
		open := w.AddOpen(topic, 2, brokerA, brokerB, brokerC)
		w.ReplaceErr = storage.ErrTooLarge
		if _, err := w.coordinator().Replace(t.Context(), whole); !errors.Is(err, storage.ErrTooLarge) {
			t.Errorf("got %v, want ErrTooLarge", err)
		}
		if w.Topic(topic.UID).Range(whole).Open.ID != open.ID || w.Brokers[brokerA].Fenced > 0 {
			t.Error("the range's segment was touched")
		}
	})
}

func TestCallEndsWhenCoordinatorChanges(t *testing.T) {
	inv.Covers(t, "INV-C14")
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t, brokerA, brokerB)
		topic := w.AddTopic("orders")
		began := time.Now()
		err := w.coordinator().callCoordinator(t.Context(), topic.UID, brokerB, func(ctx context.Context) error {
			<-ctx.Done()
			return ctx.Err()
		})
		if !errors.Is(err, storage.ErrStaleRoute) || time.Since(began) > time.Second {
			t.Errorf("after %v: %v", time.Since(began), err)
		}
	})
}

func TestSplitWithMissingPolicyUsesParentSettings(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t, brokerA, brokerB, brokerC)
		topic := w.AddTopic("orders")
		w.AddOpen(topic, 2, brokerA, brokerB, brokerC)
		gone, now := "gone", w.Topic(topic.UID)
		w.MustApply(&metadata.UpdateTopic{
			Name: now.Name, UID: now.UID, Nonce: metadata.Nonce{99}, ExpectVersion: now.MetaVersion, Policy: &gone,
		})
		halves, err := w.coordinator().Replace(t.Context(), topic.Owners()[0].ID)
		if err != nil {
			t.Fatal(err)
		}
		for _, id := range halves {
			if r := w.Topic(topic.UID).Range(id); r.Open == nil || r.Open.N() != 3 {
				t.Errorf("half %s has %+v", id, r.Open)
			}
		}
	})
}

func TestFailedMergeReopensHealthyRange(t *testing.T) {
	inv.Covers(t, "INV-S18")
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t, brokerA, brokerB)
		w.SetReplicationFactor(1)
		c := w.coordinator()
		var topic *metadata.Topic
		var halves []storage.RangeID
		var away, stays *metadata.Range
		for name := 'a'; away == nil || away.Open.Primary() == stays.Open.Primary(); name++ {
			// Until they lie on two brokers.
			topic = w.AddTopic(string(name))
			var err error
			if halves, err = c.Replace(t.Context(), topic.Owners()[0].ID); err != nil {
				t.Fatal(err)
			}
			away, stays = w.Topic(topic.UID).Range(halves[0]), w.Topic(topic.UID).Range(halves[1])
		}
		w.Do(func() { w.Brokers[away.Open.Primary()].Hangs = true })
		if _, err := c.Replace(t.Context(), halves...); !errors.Is(err, storage.ErrUnavailable) {
			t.Fatalf("merged with a half that does not answer: %v", err)
		}
		ctx, cancel := context.WithTimeout(t.Context(), 15*time.Second)
		defer cancel()
		if _, err := w.Await(ctx, topic.UID, func(t *metadata.Topic) bool {
			r := t.Range(stays.ID)
			return r.State == metadata.RangeActive && r.Open != nil && r.Open.ID != stays.Open.ID
		}); err != nil {
			t.Errorf("the other half made no progress: %v", err)
		}
	})
}

// Losing the race against a failover does not make a split impossible.
func TestSplitThatKeepsLosingARaceIsRetryable(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t, brokerA, brokerB, brokerC)
		whole := w.AddTopic("orders").Owners()[0].ID
		w.ReplaceErr = storage.ErrConflict
		_, err := w.coordinator().Replace(t.Context(), whole)
		if !errors.Is(err, storage.ErrUnavailable) || errors.Is(err, storage.ErrConflict) {
			t.Errorf("got %v, want a retryable error", err)
		}
	})
}

// staleOpens fails every open as a broker does that has applied a split.
type staleOpens struct{ ControlPlane }

func (staleOpens) OpenSegment(context.Context, metadata.OpenSegment) (*metadata.Segment, error) {
	return nil, storage.ErrStaleRoute
}

// Brokers apply a split at different times. Whichever is behind continues as soon as it has.
func TestEnsureHeadResumesWhenTheCacheHasTheSplit(t *testing.T) {
	for _, child := range []bool{false, true} {
		synctest.Test(t, func(t *testing.T) {
			w := newWorld(t, brokerA, brokerB, brokerC)
			topic := w.AddTopic("orders")
			whole := topic.Owners()[0].ID
			c, id, want := w.coordinator(), whole, storage.ErrStaleRoute
			if child {
				id.Seq, want = id.Seq+1, nil
			} else {
				c.deps.ControlPlane = staleOpens{w}
			}
			done := make(chan error, 1)
			go func() { _, err := c.EnsureOpenSegment(t.Context(), topic.UID, id); done <- err }()
			synctest.Wait()
			w.MustApply(
				&metadata.ReplaceRanges{TopicName: topic.Name, Topic: topic.UID, Ranges: []storage.RangeID{whole}},
			)
			synctest.Wait() // the clock stands still
			if len(done) == 0 {
				t.Errorf("range %s: the call waits for a timer", id)
			}
			if err := <-done; !errors.Is(err, want) {
				t.Errorf("range %s: %v, want %v", id, err, want)
			}
		})
	}
}
