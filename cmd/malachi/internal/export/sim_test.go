package export

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"iter"
	"maps"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/cmd/malachi/internal/rows"
	"github.com/malachilog/malachi/tiering/objectstore"
)

const rangeRecords = 7

// position holds the next offset of both ranges of the simulated topic.
type position [2]int

// world is a topic and a destination, shared by the exporters of one simulation.
type world struct {
	t       *testing.T
	name    string
	rand    *rand.Rand
	trimmed position
	cursors map[client.Start]position
	objects map[string][]byte
	late    []func() // requests that take effect after their sender has failed
	runs    int
	follows bool // exporters repeat their requests, as with --follow
}

func newWorld(t *testing.T, seed uint64, name string) *world {
	return &world{
		t: t, name: fmt.Sprintf("seed %d, %s", seed, name), rand: rand.New(rand.NewPCG(seed, 0)),
		cursors: map[client.Start]position{}, objects: map[string][]byte{},
	}
}

func (w *world) fail(format string, args ...any) {
	w.t.Helper()
	w.t.Fatalf("%s: %s", w.name, fmt.Sprintf(format, args...))
}

// simConsumer returns different pages, and interleaves the ranges differently, on each read.
type simConsumer struct {
	*world
	cfg      client.ConsumeConfig
	at, page position
}

func (c *simConsumer) formatCursor(p position) string {
	c.cursors[client.Cursor(fmt.Sprint(p))] = p
	return fmt.Sprint(p)
}

func (c *simConsumer) Cursor() string       { return c.formatCursor(c.at) }
func (c *simConsumer) CursorAtPage() string { return c.formatCursor(c.page) }

func (c *simConsumer) Records(context.Context) iter.Seq2[client.Record, error] {
	return func(yield func(client.Record, error) bool) {
		for c.cfg.Until == (client.Start{}) && c.at != (position{rangeRecords, rangeRecords}) {
			r := c.rand.IntN(len(c.at))
			if offset := c.at[r]; offset < c.trimmed[r] {
				c.cfg.OnGap(client.Gap{Range: fmt.Sprint(r), Offsets: int64(c.trimmed[r] - offset)})
				c.at[r] = c.trimmed[r]
			} else if offset < rangeRecords {
				c.at[r]++
				appended := time.Unix(0, 0).Add(time.Duration(offset) * 9 * time.Hour)
				if !yield(client.Record{ID: fmt.Sprint(r, offset), AppendTime: appended}, nil) {
					return
				}
			}
			if c.rand.IntN(4) == 0 {
				c.page = c.at
				if err := c.cfg.OnPage(); err != nil {
					yield(client.Record{}, err)
					return
				}
			}
		}
	}
}

type fault int

const (
	noFault     fault = iota
	crashBefore       // the request has no effect
	crashAfter        // the request takes effect
	crashDuring       // the request takes effect later
	lostRequest       // the same three outcomes, but the process continues
	lostResponse
	slowRequest
	faultKinds
)

// simStore is one process's connection to the destination. It calls next before each request.
type simStore struct {
	*world
	next    func() fault
	crashed bool
}

func (s *simStore) send(request func() error) error {
	if s.crashed {
		return objectstore.ErrUnavailable
	}
	f := s.next()
	if s.rand.IntN(8) == 0 {
		s.deliverLate()
	}
	switch f {
	case noFault:
		return request()
	case crashAfter, lostResponse:
		request()
	case crashDuring, slowRequest:
		s.late = append(s.late, func() { request() })
	}
	s.crashed = f <= crashDuring
	return objectstore.ErrUnavailable
}

func (w *world) deliverLate() {
	for _, request := range w.late {
		request()
	}
	w.late = nil
}

func (s *simStore) create(_ context.Context, key string, data []byte) error {
	return s.send(func() error {
		if s.objects[key] != nil {
			return objectstore.ErrExists
		}
		s.objects[key] = data
		return nil
	})
}

func (s *simStore) read(_ context.Context, key string) ([]byte, error) {
	if err := s.send(func() error { return nil }); err != nil {
		return nil, err
	}
	if s.objects[key] == nil {
		return nil, objectstore.ErrNotFound
	}
	return s.objects[key], nil
}

func (s *simStore) exists(_ context.Context, key string) (bool, error) {
	err := s.send(func() error { return nil })
	return err == nil && s.objects[key] != nil, err
}

// list omits keys at random.
func (s *simStore) list(_ context.Context, prefix string) ([]string, error) {
	if err := s.send(func() error { return nil }); err != nil {
		return nil, err
	}
	return slices.DeleteFunc(slices.Sorted(maps.Keys(s.objects)), func(key string) bool {
		return !strings.HasPrefix(key, prefix) || s.rand.IntN(4) == 0
	}), nil
}

func (s *simStore) remove(_ context.Context, key string) error {
	if !strings.HasPrefix(key, stagedPrefix) { // so the final check sees all that was ever published
		s.fail("removed %s", key)
	}
	return s.send(func() error {
		delete(s.objects, key)
		return nil
	})
}

// export runs one exporter process.
func (w *world) export(next func() fault) error {
	w.runs++
	var clock time.Time
	e := exporter{
		log: commitLog{
			store: &simStore{world: w, next: next}, spec: spec{Topic: "t", Format: "jsonl"},
			run: fmt.Sprint(w.runs), warn: func(string, ...any) {},
		},
		consume: func(cfg client.ConsumeConfig) (consumer, error) {
			return &simConsumer{world: w, cfg: cfg, at: w.cursors[cfg.From], page: w.cursors[cfg.From]}, nil
		},
		now: func() time.Time {
			clock = clock.Add(time.Second)
			return clock
		},
		interval: 2 * time.Second, maxBuffer: 4 * rows.RowOverhead,
	}
	_, err := e.open(w.t.Context(), client.Earliest())
	if w.follows {
		e.log.store = retryingStore{e.log.store, func(error, time.Duration) error { return nil }}
	}
	if err == nil {
		_, err = e.run(w.t.Context(), client.ConsumeConfig{})
	}
	return err
}

func (w *world) trim() {
	r := w.rand.IntN(len(w.trimmed))
	w.trimmed[r] = max(w.trimmed[r], w.rand.IntN(rangeRecords+1))
}

// finish completes the export, and checks that each record is in one file or in a recorded gap.
func (w *world) finish() {
	healthy := func() fault { return noFault }
	hadLate := len(w.late) > 0
	err := w.export(healthy)
	w.deliverLate()
	if hadLate && errors.Is(err, errOtherExporter) {
		err = w.export(healthy)
	}
	if err != nil {
		w.fail("a run without faults failed: %v", err)
	}
	copies, skipped := map[string]int{}, map[string]int64{}
	for key, data := range w.objects {
		var c commit
		if strings.HasPrefix(key, commitPrefix) {
			check(w.t, json.Unmarshal(data, &c))
		}
		for _, g := range c.Gaps {
			skipped[g.Range] += g.Offsets
		}
		if !strings.HasPrefix(key, dataPrefix) {
			continue
		}
		if n := bytes.Count(data, []byte("\n")); n > 4 {
			w.fail("%s has %d records, more than the buffer holds", key, n)
		}
		for line := range bytes.Lines(data) {
			var r row
			check(w.t, json.Unmarshal(line, &r))
			copies[r.ID]++
			if !strings.HasPrefix(key, r.AppendTime.Format("date=2006-01-02/")) {
				w.fail("%s has a record of %v", key, r.AppendTime)
			}
		}
	}
	for r, trimmed := range w.trimmed {
		missing := int64(0)
		for offset := range rangeRecords {
			if n := copies[fmt.Sprint(r, offset)]; n == 0 && offset < trimmed {
				missing++
			} else if n != 1 {
				w.fail("offset %d of range %d was exported %d times", offset, r, n)
			}
		}
		if got := skipped[fmt.Sprint(r)]; got != missing {
			w.fail("range %d lacks %d records, but its gaps have %d", r, missing, got)
		}
	}
}

// exportWithFault injects f into request n of a run, and reports whether the run got that far.
func (w *world) exportWithFault(n int, f fault) bool {
	w.export(func() fault {
		if n--; n == -1 {
			return f
		}
		return noFault
	})
	return n < 0
}

// The second fault interrupts the recovery from the first.
func TestCrashAtEveryRequestExportsOnce(t *testing.T) {
	const recoveryRequests = 18
	for f := crashBefore; f < faultKinds; f++ {
		for seed := range uint64(2) {
			for first, reached := 0, true; reached; first++ {
				for second := range recoveryRequests {
					w := newWorld(t, seed, fmt.Sprintf("fault %d at requests %d and %d", f, first, second))
					reached = w.exportWithFault(first, f)
					if seed == 1 {
						w.trim()
					}
					w.exportWithFault(second, f)
					w.finish()
				}
			}
		}
	}
}

func TestFollowerOutlastsOutagesOfItsDestination(t *testing.T) {
	for seed := range uint64(500) {
		w := newWorld(t, seed, "outages")
		w.follows = true
		err := w.export(func() fault {
			if len(w.cursors) < 2 || w.rand.IntN(3) == 0 { // it has not read a record yet
				return noFault
			}
			return lostRequest + fault(w.rand.IntN(3))
		})
		if err != nil {
			w.fail("the export has ended: %v", err)
		}
		w.finish()
	}
}

func TestRacingExportersExportOnce(t *testing.T) {
	conflicts := 0
	for seed := range uint64(2000) {
		w := newWorld(t, seed, "race")
		var running []func() (struct{}, bool)
		for range 2 {
			step, _ := iter.Pull(func(yield func(struct{}) bool) { // runs to its end below
				for range 4 {
					err := w.export(func() fault {
						yield(struct{}{})
						if w.rand.IntN(20) > 0 {
							return noFault
						}
						return fault(w.rand.IntN(int(faultKinds)))
					})
					if errors.Is(err, errOtherExporter) {
						conflicts++
					}
				}
			})
			running = append(running, step)
		}
		for i := 0; len(running) > 0; {
			if i >= len(running) || w.rand.Uint64N(1+seed%8) == 0 {
				i = w.rand.IntN(len(running))
			}
			if w.rand.IntN(150) == 0 {
				w.trim()
			}
			if _, more := running[i](); !more {
				running = slices.Delete(running, i, i+1)
			}
		}
		w.finish()
	}
	if conflicts == 0 {
		t.Error("the exporters never competed for a commit")
	}
}
