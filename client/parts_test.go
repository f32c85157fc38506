package client

import (
	"context"
	"errors"
	"slices"
	"sync"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/malachilog/malachi/e2e/inv"
	malachiv1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
)

// cutting is a broker with more ranges than the SDK has lanes. Some ranges reject writes.
type cutting struct {
	*fake
	refuses func(attempt int, key string) *malachiv1.ProduceError // of the range of that key

	mu       sync.Mutex
	attempts map[storage.ProducerID]int
	took     map[string]int // how often each key is in the log
	lie      bool           // speak of a record that was not sent
}

func refused(reason malachiv1.Reason, unknown bool) *malachiv1.ProduceError {
	return &malachiv1.ProduceError{
		Code: "unavailable", Detail: &malachiv1.ErrorDetail{Reason: reason, OutcomeUnknown: unknown},
	}
}

func (c *cutting) Produce(_ context.Context, r *malachiv1.ProduceRequest) (*malachiv1.ProduceResponse, error) {
	h, err := batch.Check(r.Batches[0])
	if err != nil {
		return nil, err
	}
	var into []storage.Slice
	for _, fr := range c.ranges {
		into = append(into, fr.slice)
	}
	parts, err := batch.Split(r.Batches[0], into)
	if err != nil {
		return nil, err
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	out := &malachiv1.ProduceResult{RecordCount: int32(h.Records), AppendTime: timestamppb.Now()}
	for _, p := range parts {
		reported := &malachiv1.ProducePart{AppendTime: timestamppb.Now()}
		for _, i := range p.Indexes {
			reported.RecordIndexes = append(reported.RecordIndexes, int32(i))
		}
		keys := keysOf(p.Data)
		if reported.Error = c.refuses(c.attempts[h.Producer], keys[0]); reported.Error != nil {
			out.Error = reported.Error
		} else {
			for _, k := range keys {
				c.took[k]++
			}
		}
		out.Parts = append(out.Parts, reported)
	}
	if c.lie {
		out.Parts[0].RecordIndexes[0]++
	}
	c.attempts[h.Producer]++
	return &malachiv1.ProduceResponse{Results: []*malachiv1.ProduceResult{out}}, nil
}

func keysOf(b []byte) (out []string) {
	var d batch.Decoder
	if _, err := d.Open(b); err != nil {
		panic(err)
	}
	var r batch.Record
	for d.Next(&r) {
		out = append(out, string(r.Key))
	}
	return out
}

// Each record of a multi-range batch gets the outcome of its own range.
func TestOnlyFailedPartsAreRetried(t *testing.T) {
	inv.Covers(t, "INV-M12")
	f := newFake(7)
	var records []Record
	var keys []string
	for _, fr := range f.ranges { // two for each range, in the order of ranges
		for i, n := 0, 0; n < 2; i++ {
			k := []byte{byte(fr.slice.Prefix), byte(i), byte(i >> 8)}
			if fr.slice.Holds(storage.PositionOfKey(k)) {
				records, keys, n = append(records, Record{Key: k, Value: []byte("v")}), append(keys, string(k)), n+1
			}
		}
	}
	bad, doubtful := keys[10:12], keys[12:14] // of two neighbouring ranges, and so of one lane or of two
	for _, c := range []struct {
		name    string
		refuses func(attempt int, key string) *malachiv1.ProduceError
		lie     bool
		failed  []string
		unknown []string
	}{
		{name: "one range is full for a while", refuses: func(attempt int, key string) *malachiv1.ProduceError {
			if attempt < 17 && slices.Contains(bad, key) {
				return refused(malachiv1.Reason_DISK_FULL, false)
			}
			return nil
		}},
		{name: "one range rejects permanently", refuses: func(_ int, key string) *malachiv1.ProduceError {
			if slices.Contains(bad, key) {
				return refused(malachiv1.Reason_INVALID_BATCH, false)
			}
			return nil
		}, failed: bad},
		{name: "one may have it", refuses: func(attempt int, key string) *malachiv1.ProduceError {
			switch {
			case slices.Contains(doubtful, key) && attempt == 0:
				return refused(malachiv1.Reason_NO_QUORUM, true)
			case slices.Contains(bad, key) && attempt == 0:
				return refused(malachiv1.Reason_DISK_FULL, false)
			case slices.Contains(bad, key) || slices.Contains(doubtful, key):
				return refused(malachiv1.Reason_INVALID_BATCH, false)
			}
			return nil
		}, failed: keys[10:14], unknown: doubtful},
	} {
		t.Run(c.name, func(t *testing.T) {
			broker := &cutting{
				fake: newFake(7), refuses: c.refuses, attempts: map[storage.ProducerID]int{}, took: map[string]int{},
			}
			cl := open(t, broker.serveAs(t, broker), func(cfg *Config) { cfg.Lanes = 1 })
			var failed, unknown []string
			if err := cl.Produce(t.Context(), "t", records...); err != nil {
				var fs *Failures
				if !errors.As(err, &fs) {
					t.Fatal(err)
				}
				for _, x := range fs.Failed {
					failed = append(failed, keys[x.Index])
					if errors.Is(x.Err, ErrOutcomeUnknown) {
						unknown = append(unknown, keys[x.Index])
					}
				}
			}
			if !slices.Equal(failed, c.failed) || !slices.Equal(unknown, c.unknown) {
				t.Errorf("failed: %q, of unknown outcome: %q; want %q and %q", failed, unknown, c.failed, c.unknown)
			}
			for _, k := range keys {
				if broker.took[k] != 1 && !slices.Contains(c.failed, k) {
					t.Errorf("%q is in the log %d times", k, broker.took[k])
				}
			}
		})
	}
}

// beforeTheSplit tells of no ranges.
type beforeTheSplit struct{ *cutting }

func (beforeTheSplit) GetRoutes(context.Context, *malachiv1.GetRoutesRequest) (*malachiv1.GetRoutesResponse, error) {
	return &malachiv1.GetRoutesResponse{Level: floorLevel}, nil
}

// One range stays blocked after a split. Its lane must still split, so that other keys progress.
func TestLaneSplitsAroundBlockedRange(t *testing.T) {
	inv.Covers(t, "INV-O7")
	f := newFake(1)
	broker := beforeTheSplit{&cutting{fake: f, attempts: map[storage.ProducerID]int{}, took: map[string]int{}}}
	var full, well string
	for i := byte(0); full == "" || well == ""; i++ {
		if k := []byte{i}; f.ranges[0].slice.Holds(storage.PositionOfKey(k)) {
			full = string(k)
		} else {
			well = string(k)
		}
	}
	broker.refuses = func(_ int, key string) *malachiv1.ProduceError {
		if key != full {
			return nil
		}
		e := refused(malachiv1.Reason_DISK_FULL, false)
		e.Detail.RetryDelay = durationpb.New(time.Hour) // so the lane gives up at once, with no attempt under way
		return e
	}
	c := open(t, broker.serveAs(t, broker), func(cfg *Config) { cfg.Lanes = 1 })
	for range 3 { // the second call may still meet the whole lane, which ends a batch after its results are out
		var fs *Failures
		if err := c.Produce(t.Context(), "t", Record{Key: []byte(full)}, Record{Key: []byte(well)}); !errors.As(err,
			&fs) || len(fs.Failed) != 1 {
			t.Fatal(err)
		}
	}
	if lanes := len(broker.attempts); lanes != 3 {
		t.Errorf("%d lanes have sent, want the first one and its halves", lanes)
	}
}

// A response that omits one record is invalid for all of them.
func TestIncompletePartResultsFailTheBatch(t *testing.T) {
	broker := &cutting{fake: newFake(7), attempts: map[storage.ProducerID]int{}, took: map[string]int{}, lie: true,
		refuses: func(int, string) *malachiv1.ProduceError { return refused(malachiv1.Reason_DISK_FULL, false) }}
	c := open(t, broker.serveAs(t, broker), nil)
	if err := c.Produce(t.Context(), "t", Record{Key: []byte("k")}, Record{Key: []byte("l")}); !errors.Is(err,
		ErrOutcomeUnknown) {
		t.Error(err)
	}
}
