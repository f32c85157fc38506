package compactor_test

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/frontier"
	"github.com/malachilog/malachi/services/admin/resize"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/fetch"
	"github.com/malachilog/malachi/services/tier/compactor"
	. "github.com/malachilog/malachi/services/tier/internal/tiertest"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/storage/compaction"
	"github.com/malachilog/malachi/storage/rangelog/reader"
)

// partitioned runs the shipped services on a topic that is converted, compacted and restored.
type partitioned struct {
	*simulation
	goal int
	// values and ends hold all that Kafka clients could ever have seen, also of a lost history.
	values map[place]string
	ends   map[int32]int64
	// erased is the length of the twin when a key was last erased, and compacted at the last pass.
	erased    map[string]int
	compacted int
}

type place struct {
	partition int32
	offset    int64
}

func TestPartitionSimulation(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-W1", "INV-K1", "INV-K3", "INV-K4")
	seeds := uint64(100)
	if testing.Short() {
		seeds = 16
	}
	for seed := range seeds {
		t.Run(fmt.Sprint(seed), func(run *testing.T) {
			bubble(run, func(_ *testing.T, f *fixture) {
				if t.Failed() {
					return // one failed seed is enough
				}
				s := &partitioned{
					simulation: &simulation{fixture: f, rng: rand.New(rand.NewPCG(seed, 41))},
					values:     map[place]string{}, ends: map[int32]int64{}, erased: map[string]int{}, goal: 3,
				}
				s.shrinks, s.Policy.Compaction = seed%4 > 0, seed%4 > 0
				s.Compact = compactor.Config{MaxKeys: 4 << s.rng.IntN(6)}
				s.StartAll()
				s.write("k0")
				if seed%3 == 0 {
					s.loseHistory()
				}
				for range 8 {
					s.change()
					[]func(){s.compactAll, s.compactAll, s.eraseAny, s.loseHistory}[s.rng.IntN(4)]()
					s.checkReads()
				}
			})
		})
	}
}

// change writes and resizes. It needs no running broker.
func (s *partitioned) change() {
	for range 1 + s.rng.IntN(5) {
		s.resizeOnce()
		s.observe()
		s.write(s.pickKey(), s.pickKey())
		for _, r := range s.topic().Owners() {
			if r.Partition.Pinned && s.rng.IntN(3) > 0 {
				s.writePinned(r)
			}
		}
		s.observe()
	}
}

func (s *partitioned) pickKey() string { return fmt.Sprint("k", s.rng.IntN(5)) }

func (s *partitioned) writePinned(r *metadata.Range) {
	var records []batch.Record
	for range 1 + s.rng.IntN(3) {
		s.serial++
		records = append(
			records,
			batch.Record{Key: []byte(s.pickKey()), Value: fmt.Appendf(nil, "<value %d>", s.serial)},
		)
	}
	b := s.BuildBatch(batch.Options{Pinned: true, Slice: r.Slice}, records...)
	s.addToTwin(s.SealBatches(s.topic(), r.Slice.First(), b).ID)
	Pass(time.Millisecond)
}

// resizeOnce takes one step towards a goal that can change at any time.
func (s *partitioned) resizeOnce() {
	t := s.topic()
	split := &metadata.ReplaceRanges{TopicName: name, Topic: s.uid, Ranges: []storage.RangeID{t.Owners()[0].ID}}
	if s.rng.IntN(4) == 0 {
		if _, err := s.Apply(split); (err != nil) != t.IsPinned() {
			s.T.Fatalf("a split, with pinned ranges %v: %v", t.IsPinned(), err)
		}
		return
	}
	round, _ := resize.ToPartitions(s.goal)(t)
	for len(round.Steps) == 0 || s.rng.IntN(8) == 0 {
		s.goal = s.rng.IntN(6)
		round, _ = resize.ToPartitions(s.goal)(t)
	}
	split.Ranges, split.Partitions = round.Steps[s.rng.IntN(len(round.Steps))], round.Partitions
	s.MustApply(split)
	s.MustApply(split) // a retry
}

// observe notes the offsets that clients can see now.
func (s *partitioned) observe() {
	t := s.topic()
	if t.Partitions.Count == 0 {
		return
	}
	for _, w := range s.twin {
		in := t.Range(w.segment.Range).Partition
		at := place{in.Number, in.OffsetOf(w.offset)}
		if old, known := s.values[at]; (known && old != w.value) || (!known && at.offset < s.ends[at.partition]) {
			s.T.Fatalf("%+v has %s, but had %q, and the end was %d", at, w.value, old, s.ends[at.partition])
		}
		s.values[at] = w.value
	}
	for i := range int32(t.Partitions.Count) {
		end := t.Partition(i).SealedEnd()
		if end < s.ends[i] {
			s.T.Fatalf("the end of partition %d fell from %d to %d", i, s.ends[i], end)
		}
		s.ends[i] = end
	}
}

func (s *partitioned) compactAll() {
	if s.shrinks {
		s.compact()
		s.compacted = len(s.twin)
	}
}

// eraseAny also writes records that the pass must keep.
func (s *partitioned) eraseAny() {
	key := s.pickKey()
	_, err := s.service().Erase(s.T.Context(), s.topic(), 0, compactor.Key{Bytes: []byte(key)})
	s.must(err)
	s.erased[key] = len(s.twin)
	Pass(time.Millisecond)
	s.change()
	s.awaitRequests()
}

// loseHistory makes changes that never reach the bucket, and then restores or recovers.
func (s *partitioned) loseHistory() {
	if s.restored {
		return
	}
	Pass(3 * time.Minute) // for the uploads and the manifest
	view, safe := s.View(), len(s.twin)
	s.KillAll()
	s.change()
	s.change()
	if s.restored = s.rng.IntN(3) == 0; s.restored {
		s.restoreWith(func() { s.StartAll() })
	} else {
		s.recoverFrom(view, nil)
		s.StartAll()
	}
	s.twin = s.twin[:safe]
	s.observe()
}

// isSuperseded reports whether one of the first n records has the key of record i, and follows it.
func (s *partitioned) isSuperseded(i, n int) bool {
	t, w := s.topic(), s.twin[i]
	later := []storage.RangeID{w.segment.Range}
	for k := 0; k < len(later); k++ {
		for _, child := range t.Range(later[k]).Children {
			if !slices.Contains(later, child) {
				later = append(later, child)
			}
		}
	}
	return i < n && slices.ContainsFunc(s.twin[i+1:n], func(other written) bool {
		return other.key == w.key && slices.Contains(later, other.segment.Range)
	})
}

func (s *partitioned) checkReads() {
	all := slices.DeleteFunc(s.drain(&consumer{}).records, func(r record) bool { return r.tombstone })
	byKey := map[string][]string{}
	for i, w := range s.twin {
		switch present, erased := slices.Contains(all, w.record), i < s.erased[w.key]; {
		case present && (erased || s.isSuperseded(i, s.compacted)):
			s.T.Fatalf("record %+v was not removed", w)
		case present:
			byKey[w.key] = append(byKey[w.key], w.value)
		case !erased && (!s.shrinks || !s.isSuperseded(i, len(s.twin))):
			s.T.Fatalf("record %+v is missing", w)
		}
	}
	for key, want := range byKey {
		s.checkKey(key, want)
	}
	t, sink := s.topic(), &offsetChecker{partitioned: s}
	for i := range int32(t.Partitions.Count) {
		for p, next := t.Partition(i), t.Partition(i).Start(); next < p.SealedEnd(); {
			r, at := p.Locate(next)
			sink.in = r
			at, _, err := s.Brokers[BrokerA].Fetcher().ReadRange(s.T.Context(), admission.Internal(), t,
				frontier.Position{Range: r.ID, Slice: r.Slice, Offset: at}, fetch.Options{MaxBytes: 1}, sink)
			s.must(err)
			next = r.Partition.OffsetOf(at)
		}
	}
	if t.Partitions.Count > 0 && sink.records != len(all) {
		s.T.Fatalf("the partitions have %d of %d records", sink.records, len(all))
	}
}

// checkKey reads a key backwards and forwards.
func (s *partitioned) checkKey(key string, want []string) {
	from, filter := s.Brokers[BrokerA].Fetcher(), &v1.Filter{Key: rpc.Payload([]byte(key), v1.Encoding_DATA)}
	last, err := from.ReadLast(s.T.Context(), &v1.ReadLastRequest{Topic: name, Filter: filter, Count: 1})
	s.must(err)
	if got := last.GetRecords(); len(got) != 1 || string(got[0].GetValue().GetData()) != want[len(want)-1] {
		s.T.Fatalf("the last record of %s is %v, want that of %v", key, got, want)
	}
	var got []string
	for req, moved := (&v1.FetchRequest{Topic: name, Filter: filter}), true; moved; {
		page, err := from.Fetch(s.T.Context(), req)
		s.must(err)
		for _, r := range page.GetRecords() {
			if !r.GetTombstone() {
				got = append(got, string(r.GetValue().GetData()))
			}
		}
		req.Cursor, moved = page.GetCursor(), page.GetCursor() != req.GetCursor()
	}
	slices.Sort(got)
	if !slices.Equal(got, slices.Sorted(slices.Values(want))) {
		s.T.Fatalf("key %s has %v, want %v", key, got, want)
	}
}

// offsetChecker is a fetch.Sink that checks the Kafka offset of each record.
type offsetChecker struct {
	fetch.Sink
	*partitioned
	in      *metadata.Range
	records int
}

func (*offsetChecker) Reset(time.Time) {}
func (*offsetChecker) Full() bool      { return false }

func (c *offsetChecker) Add(b *reader.Batch, skip uint32) (fetch.Taken, error) {
	var d batch.Decoder
	err := compaction.EachRecord(&d, &b.Header, b.Data, func(r *batch.Record) error {
		if at := (place{c.in.Partition.Number, c.in.Partition.OffsetOf(d.Offset())}); c.values[at] != string(r.Value) {
			return fmt.Errorf("%+v has %s, want %s", at, r.Value, c.values[at])
		}
		if !r.Tombstone {
			c.records++
		}
		return nil
	})
	return fetch.Taken{Offsets: b.Header.Records - skip, Bytes: 1}, err
}
