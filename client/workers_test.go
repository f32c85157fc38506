package client

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"testing"
	"testing/synctest"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	malachiv1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

// handleKeys handles a record for each letter, with the letter as its key, and returns the offsets
// in the order of their completion.
func handleKeys(
	t *testing.T, keys string, cfg GroupConfig, handle func(*Member, int) error,
) (g *fakeGroup, finished []int, err error) {
	g, m := startFakeGroup(t, 0, cfg)
	for i := range keys {
		r := Record{Key: []byte{keys[i]}, Value: fmt.Append(nil, i)}
		if err := m.client.Produce(t.Context(), "t", r); err != nil {
			t.Fatal(err)
		}
	}
	err = m.Handle(t.Context(), HandleConfig{Concurrency: 2, MaxAttempts: 1}, func(_ context.Context, r Record) error {
		offset, _ := strconv.Atoi(string(r.Value))
		<-time.After(time.Second + time.Duration(offset))
		if err := handle(m, offset); err != nil {
			return err
		}
		g.set(func() { finished = append(finished, offset) })
		return nil
	})
	return g, finished, err
}

func TestSlowRecordDelaysOnlyItsKeyAndTheCommit(t *testing.T) {
	inv.Covers(t, "INV-G12")
	for _, c := range []struct {
		result    error
		finished  []int
		committed uint64
	}{{nil, []int{0, 3, 4, 5, 1, 2}, 6}, {errors.New("failed"), []int{0, 3, 4, 5}, 1}} {
		synctest.Test(t, func(t *testing.T) {
			g, finished, err := handleKeys(t, "asscca", GroupConfig{}, func(_ *Member, offset int) error {
				if offset != 1 {
					return nil
				}
				<-time.After(20 * time.Second)
				return c.result
			})
			if !errors.Is(err, c.result) || !slices.Equal(finished, c.finished) || g.committed != c.committed {
				t.Errorf("finished %v, committed %d: %v", finished, g.committed, err)
			}
		})
	}
}

func TestStopCommitsEveryRecordThatWasHandledConcurrently(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		stop := func(m *Member, _ int) error { m.Stop(); return nil }
		g, finished, err := handleKeys(t, "aaabcd", GroupConfig{}, stop)
		if err != nil || !slices.Equal(finished, []int{0, 3, 1, 2}) || g.committed != 4 {
			t.Errorf("finished %v, committed %d: %v", finished, g.committed, err)
		}
	})
}

func TestBackoffOfABadRecordHoldsItsKeyButNoHandler(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g, m := startFakeGroup(t, 0, GroupConfig{})
		for _, name := range []string{"a1", "b1", "a2", "c2"} {
			if err := m.client.Produce(
				t.Context(),
				"t",
				Record{Key: []byte{name[0]}, Value: []byte(name)},
			); err != nil {
				t.Fatal(err)
			}
		}
		var finished []string
		recovery, cfg := time.Now().Add(time.Second), HandleConfig{Concurrency: 2, MinBackoff: time.Minute}
		err := m.Handle(t.Context(), cfg, func(_ context.Context, r Record) error {
			if r.Value[1] == '1' && time.Now().Before(recovery) {
				return errors.New("failed")
			}
			g.set(func() { finished = append(finished, string(r.Value)) })
			return nil
		})
		isOrdered := slices.Index(finished, "a1") < slices.Index(finished, "a2")
		if err != nil || g.committed != 4 || finished[0] != "c2" || !isOrdered {
			t.Errorf("finished %v, committed %d: %v", finished, g.committed, err)
		}
	})
}

func TestOutageUsesTheAttemptsOfOneRecordForEachHandler(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const records, handlers = 200, 4
		g, m := startFakeGroup(t, 0, GroupConfig{})
		for i := range records {
			if err := m.client.Produce(t.Context(), "t", Record{Key: []byte{byte(i)}}); err != nil {
				t.Fatal(err)
			}
		}
		recovery, failed := time.Now().Add(10*time.Second), 0
		cfg := HandleConfig{Concurrency: handlers, MinBackoff: time.Minute}
		err := m.Handle(t.Context(), cfg, func(context.Context, Record) error {
			if time.Now().Before(recovery) {
				g.set(func() { failed++ })
				return errors.New("connection refused")
			}
			return nil
		})
		// The first seven failures could be bad records. At the eighth, any number of the other
		// handlers may have begun a record.
		if err != nil || failed < 8 || failed > handlers+7 || g.committed != records {
			t.Errorf("%d records failed and %d are committed, want 8 to %d, and %d: %v",
				failed, g.committed, handlers+7, records, err)
		}
	})
}

func TestEachHandlerRetriesOneRecordAtATimeInAnOutage(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const records, handlers = 200, 2
		g, m := startFakeGroup(t, 0, GroupConfig{})
		for i := range records {
			if err := m.client.Produce(t.Context(), "t", Record{Key: []byte{byte(i)}}); err != nil {
				t.Fatal(err)
			}
		}
		// A record succeeds at its first retry, so that no dead-letter topic is needed.
		var attempts [records]int
		var retries []time.Time
		cfg := HandleConfig{Concurrency: handlers, MinBackoff: time.Minute, MaxBackoff: time.Minute}
		err := m.Handle(t.Context(), cfg, func(_ context.Context, r Record) (err error) {
			g.set(func() {
				if attempts[r.Key[0]]++; attempts[r.Key[0]] == 1 {
					err = errors.New("connection refused")
				} else {
					retries = append(retries, time.Now())
				}
			})
			return err
		})
		if err != nil || len(retries) != records {
			t.Fatalf("got %d retries, want %d: %v", len(retries), records, err)
		}
		// Jitter can halve a backoff.
		for i := range records - handlers {
			if gap := retries[i+handlers].Sub(retries[i]); gap < cfg.MinBackoff/2 {
				t.Fatalf("retry %d came %v after retry %d, want a backoff between them", i+handlers, gap, i)
			}
		}
	})
}

func TestWorkTimeoutAppliesToEachConcurrentRecord(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var lost error
		cfg := GroupConfig{WorkTimeout: 5 * time.Second, OnLost: func(cause error) { lost = cause }}
		_, finished, err := handleKeys(t, "aab", cfg, func(_ *Member, offset int) error {
			if offset == 0 && lost == nil {
				<-time.After(20 * time.Second)
			}
			return nil
		})
		if err != nil || !errors.Is(lost, ErrWorkTimeout) || !slices.Equal(finished[:2], []int{2, 0}) {
			t.Errorf("finished %v, lost %v: %v", finished, lost, err)
		}
		if slices.Index(finished, 1) != len(finished)-1 {
			t.Errorf("a waiting record was handled after the loss of its range: %v", finished)
		}
	})
}

func TestRangesOfAPageAreInterleaved(t *testing.T) {
	page := &malachiv1.FetchResponse{
		Records: []*malachiv1.FetchedRecord{{Id: "a"}, {Id: "b"}, {Id: "c"}},
		Spans: []*malachiv1.RecordSpan{
			{Slice: &malachiv1.KeySlice{Depth: 1}, Records: 2},
			{Slice: &malachiv1.KeySlice{Prefix: 1, Depth: 1}, Offset: 2, Records: 1},
		},
	}
	var p pageReader
	var got []string
	p.orderRecords(page)
	for p.readItem() {
		got = append(got, p.record.ID)
	}
	if want := []string{"a", "c", "b"}; !slices.Equal(got, want) {
		t.Errorf("got %v, want %v", got, want)
	}
}
