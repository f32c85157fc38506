package coldread

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/storage/rangelog/reader"
	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/objectstore/memstore"
	"github.com/malachilog/malachi/tiering/objectstore/retry"
)

// typed reports whether an error is one that Read promises for a store that misbehaves.
func typed(err error) bool {
	var d *Damage
	return errors.Is(err, storage.ErrUnavailable) || errors.Is(err, ErrGone) ||
		(errors.As(err, &d) && errors.Is(err, storage.ErrCorrupt))
}

// With or without retries, a read returns correct data or a typed error in bounded time, and
// recovers with the store.
func TestStoreFaultsYieldTypedErrors(t *testing.T) {
	inv.Covers(t, "INV-T10", "INV-C3", "INV-C10")
	m := build(t, spec{sizes: drawSizes(rand.New(rand.NewPCG(4, 4)), 60, 3000), base: 5})
	kinds := []memstore.FaultKind{
		memstore.Throttle503, memstore.Internal500, memstore.Denied403, memstore.Expired403, memstore.Conflict409,
		memstore.HangBefore, memstore.HangAfterHeaders, memstore.LostReply, memstore.ShortBody, memstore.WrongBody,
		memstore.Delayed,
	}
	for _, kind := range kinds {
		for _, times := range []int{1, 2, 4, 0} {
			for skip := range 3 {
				for _, repeat := range []bool{false, true} {
					synctest.Test(t, func(t *testing.T) { oneFault(t, m, kind, skip, times, repeat) })
				}
			}
		}
	}
}

func oneFault(t *testing.T, m *made, kind memstore.FaultKind, skip, times int, repeat bool) {
	what := fmt.Sprintf("fault %d, %d times after %d, repetition %v", kind, times, skip, repeat)
	s := memstore.New(memstore.Config{})
	fault := memstore.Fault{Kind: kind, Op: memstore.Get, Skip: skip, Times: times}
	if kind == memstore.Delayed {
		fault = memstore.Fault{Kind: kind, Op: memstore.Put}
	}
	s.Inject(fault)
	put(t, s, m)
	var b objectstore.Bucket = s
	if repeat {
		b = retry.Wrap(s, retry.Config{IdleTimeout: 5 * time.Second})
	}
	r, stop := start(t, Config{ChunkBytes: 16 << 10, GetBytes: 32 << 10}, b)
	defer stop()
	failed := 0
	for from := m.Base; m.End.Holds(from) && failed < 10; {
		began := time.Now()
		got, err := r.Read(t.Context(), m.Object, from, m.End, 20_000, nil)
		if took := time.Since(began); took > 5*time.Minute {
			t.Fatalf("%s: it took %v", what, took)
		}
		if err != nil {
			failed++
			if len(got) > 0 || !typed(err) {
				t.Fatalf("%s: %d batches, %v", what, len(got), err)
			}
			if (kind != memstore.WrongBody && errors.Is(err, storage.ErrCorrupt)) ||
				(kind == memstore.Delayed) != errors.Is(err, ErrGone) {
				t.Fatalf("%s: got %v, want ErrCorrupt only for a wrong body, and ErrGone only for a delayed object",
					what, err)
			}
			continue
		}
		m.check(t, got, from, m.End, 20_000)
		from = got[len(got)-1].Header.End().Next()
	}
	if s.Heal() == 0 {
		t.Fatalf("%s: it did not happen", what)
	}
	if times > 0 && failed > times && kind != memstore.Delayed {
		t.Errorf("%s: %d reads failed", what, failed)
	}
	if (kind == memstore.WrongBody || (repeat && kind != memstore.Denied403 && kind != memstore.Delayed)) &&
		times == 1 && failed > 0 {
		t.Errorf("%s: one more attempt would have helped", what)
	}
	s.Reveal()
	<-time.After(5 * time.Minute) // in the bubble: read-ahead that met the fault has ended
	if st := r.Stats(); st.Flights != 0 {
		t.Fatalf("%s: %d GETs never end", what, st.Flights)
	}
	m.all(t, r, 20_000, nil)
	stop()
	sound(t, r)
}

// With any one byte changed, each read is correct or returns a *Damage that locates it. Earlier
// batches are still served.
func TestDamagedObject(t *testing.T) {
	inv.Covers(t, "INV-T10")
	m := build(t, spec{sizes: drawSizes(rand.New(rand.NewPCG(6, 4)), 20, 300), base: 5})
	for at := int64(0); at < m.Bytes; at += 11 {
		s := memstore.New(memstore.Config{})
		put(t, s, m)
		if !s.Damage(m.Key, at) {
			t.Fatal("nothing was damaged")
		}
		r, stop := start(t, Config{ChunkBytes: 1 << 10, GetBytes: 4 << 10}, s)
		for i, h := range m.batches {
			hit := m.at[i] <= at && at < m.at[i]+int64(h.Size())
			got, err := r.Read(t.Context(), m.Object, h.Base, m.End, 1, nil)
			var d *Damage
			switch {
			case err == nil && !hit:
				m.check(t, got, h.Base, m.End, 1)
			case err == nil:
				t.Fatalf("byte %d is another, and batch %d at %d was served", at, i, m.at[i])
			case !errors.As(err, &d) || d.Key != m.Key || !errors.Is(err, storage.ErrCorrupt) || len(got) > 0:
				t.Fatalf("byte %d: %v", at, err)
			case at < m.at[0] || at >= m.Data:
				t.Fatalf("byte %d is of no batch, and batch %d is not served: %v", at, i, err)
			case !hit && (d.Pos >= m.at[i] || at < d.Pos || at >= d.Pos+batch.HeaderSize):
				// Headers are walked from the indexed batch on, here the first of all.
				t.Fatalf("byte %d: the batch at %d is not read: %v", at, m.at[i], err)
			}
		}
		stop()
		sound(t, r)
	}
}

// The whole object, its length or one chunk belongs to another segment.
func TestForeignObjectIsRejected(t *testing.T) {
	inv.Covers(t, "INV-T10")
	even := make([]int, 64)
	for i := range even {
		even[i] = 5000
	}
	m := build(t, spec{sizes: even, first: 1000, fill: 1})
	twin := build(t, spec{sizes: even, first: 2000, fill: 2}) // of the same shape: offsets and places are equal
	if m.Data != twin.Data || m.Digest == twin.Digest {
		t.Fatal("they are no twins")
	}
	const chunk = 64 << 10
	mixed := bytes.Clone(m.file)
	copy(mixed[2*chunk:3*chunk], twin.file[2*chunk:])
	swapped := bytes.Clone(m.file)
	one, two := swapped[m.at[1]:m.at[2]], swapped[m.at[2]:m.at[3]]
	copy(two, m.file[m.at[1]:])
	copy(one, m.file[m.at[2]:])
	for what, c := range map[string]struct {
		object []byte
		reads  bool // what lies before may be read
	}{
		"another segment": {twin.file, false}, "cut short": {m.file[:m.Data-1], false},
		"longer":     {append(bytes.Clone(m.file), 0), false},
		"no segment": {bytes.Repeat([]byte("x"), len(m.file)), false}, "zeros": {make([]byte, len(m.file)), false},
		"one chunk": {mixed, true}, "two batches in each other's place": {swapped, true},
	} {
		s := memstore.New(memstore.Config{})
		put(t, s, &made{Object: m.Object, file: c.object})
		r, stop := start(t, Config{ChunkBytes: chunk, GetBytes: 4 * chunk}, s)
		read := 0
		for i, h := range m.batches {
			got, err := r.Read(t.Context(), m.Object, h.Base, m.End, 1, nil)
			if err == nil {
				m.check(t, got, h.Base, m.End, 1)
				read++
				continue
			}
			var d *Damage
			if !errors.As(err, &d) || d.Key != m.Key || !strings.Contains(err.Error(), m.Key) {
				t.Fatalf("%s, batch %d: %v", what, i, err)
			}
			if _, err := r.OffsetAt(t.Context(), m.Object, h.AppendTime); !c.reads &&
				!errors.Is(err, storage.ErrCorrupt) {
				t.Fatalf("%s: time of batch %d: %v", what, i, err)
			}
		}
		if (read > 0) != c.reads || read > len(m.batches)-10 {
			t.Errorf("%s: %d batches were read", what, read)
		}
		stop()
	}
}

// The read resumes mid-chunk, after the last indexed batch.
func TestRefetchedForeignChunkIsRejected(t *testing.T) {
	inv.Covers(t, "INV-T10")
	even := make([]int, 64)
	for i := range even {
		even[i] = 5000
	}
	m := build(t, spec{sizes: even, first: 1000, fill: 1})
	twin := build(t, spec{sizes: even, first: 2000, fill: 2})
	s := memstore.New(memstore.Config{})
	put(t, s, m)
	r, _ := start(t, Config{ChunkBytes: 64 << 10, CacheBytes: -1}, s)
	got, err := r.Read(t.Context(), m.Object, m.batches[15].Base, m.End, 1, nil)
	if err != nil {
		t.Fatal(err)
	}
	m.check(t, got, m.batches[15].Base, m.End, 1)
	mixed := bytes.Clone(m.file)
	copy(mixed[64<<10:128<<10], twin.file[64<<10:])
	put(t, s, &made{Object: m.Object, file: mixed})
	if got, err := r.Read(t.Context(), m.Object, m.batches[16].Base, m.End, 1, nil); !errors.Is(err,
		storage.ErrCorrupt) || len(got) > 0 {
		t.Errorf("%d batches, %v", len(got), err)
	}
}

func TestTransientCorruptionIsRefetched(t *testing.T) {
	m := build(t, spec{sizes: []int{20_000, 20_000, 20_000, 20_000}})
	for skip := range 3 {
		s := memstore.New(memstore.Config{})
		put(t, s, m)
		s.Inject(memstore.Fault{Kind: memstore.WrongBody, Op: memstore.Get, Skip: skip, Times: 1})
		r, _ := start(t, Config{ChunkBytes: 32 << 10, ReaderAheadBytes: -1}, s)
		m.all(t, r, 1, nil)
		if st := r.Stats(); st.Again != 1 || st.Damaged != 0 || s.Heal() != 1 {
			t.Errorf("fault at GET %d: %+v", skip, st)
		}
	}
}

// This includes an object deleted in the middle of a read.
func TestMissingObjectReturnsErrGone(t *testing.T) {
	inv.Covers(t, "INV-C3")
	m := build(t, spec{sizes: drawSizes(rand.New(rand.NewPCG(9, 9)), 60, 3000)})
	s := memstore.New(memstore.Config{})
	r, _ := start(t, Config{ChunkBytes: 16 << 10, ReaderAheadBytes: -1}, s)
	gone := func(when string, from storage.Offset) {
		t.Helper()
		got, err := r.Read(t.Context(), m.Object, from, m.End, 1<<20, nil)
		if !errors.Is(err, ErrGone) || !errors.Is(err, storage.ErrStaleRoute) ||
			!errors.Is(err, objectstore.ErrNotFound) || errors.Is(err, storage.ErrCorrupt) || got != nil {
			t.Fatalf("%s: %d batches, %v", when, len(got), err)
		}
	}
	gone("never there", 0)
	if _, err := r.OffsetAt(t.Context(), m.Object, 1); !errors.Is(err, ErrGone) {
		t.Errorf("got %v, want ErrGone", err)
	}
	put(t, s, m) // it was not visible yet: nothing of that is remembered
	got, err := r.Read(t.Context(), m.Object, 0, m.End, 1<<20, nil)
	if err != nil {
		t.Fatal(err)
	}
	m.check(t, got, 0, m.End, 1<<20)
	if err := s.Delete(t.Context(), []string{m.Key})[0]; err != nil {
		t.Fatal(err)
	}
	gone("deleted under a reader", got[len(got)-1].Header.End().Next())
	s.Vanish()
	if got, err := r.Read(t.Context(), m.Object, m.batches[50].Base, m.End, 1, nil); !errors.Is(err,
		storage.ErrUnavailable) || errors.Is(err, ErrGone) || got != nil {
		t.Errorf("without a bucket: %d batches, %v", len(got), err)
	}
}

// TestCallersDeadline: a caller's own deadline ends its call, whatever the store does.
func TestCallersDeadline(t *testing.T) {
	m := build(t, spec{sizes: []int{1000}})
	synctest.Test(t, func(t *testing.T) {
		s := memstore.New(memstore.Config{})
		put(t, s, m)
		s.Inject(memstore.Fault{Kind: memstore.HangBefore, Op: memstore.Get})
		r, stop := start(t, Config{}, s)
		ctx, cancel := context.WithTimeout(t.Context(), 2*time.Second)
		defer cancel()
		began := time.Now()
		var got []reader.Batch
		got, err := r.Read(ctx, m.Object, 0, m.End, 1, nil)
		if !errors.Is(err, context.DeadlineExceeded) || got != nil || time.Since(began) != 2*time.Second {
			t.Errorf("%d batches, %v after %v", len(got), err, time.Since(began))
		}
		stop()
	})
}
