package lake_test

import (
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/malachilog/malachi/cmd/malachi/iceberg/lake"
	"github.com/malachilog/malachi/cmd/malachi/iceberg/writer"
	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/internal/testutil/testseed"
	"github.com/malachilog/malachi/tiering/objectstore"
)

// process is the way from one writer to the bucket and the catalog. Its requests are slow, fail,
// lose their responses, or arrive long after the writer has given them up.
type process struct {
	objectstore.Bucket
	sim       *simulation
	isCrashed atomic.Bool
	stop      context.CancelFunc
}

var errLost = objectstore.Fail("request", "", objectstore.ErrUnavailable, nil)

func (p *process) send(ctx context.Context, handle func() error) error {
	dice := p.sim.roll(1000)
	delay := time.Duration(1+p.sim.roll(200)) * time.Millisecond
	if dice < 3 { // the whole process is suspended
		delay = time.Duration(p.sim.roll(60)) * time.Minute
	}
	if pause.For(ctx, delay) != nil || p.isCrashed.Load() {
		return errLost
	}
	switch {
	case dice < 3:
	case dice < 6:
		return errLost
	case dice < 10:
		_ = handle()
		return errLost
	case dice < 14:
		late := time.Duration(p.sim.roll(600)) * time.Second
		p.sim.running.Go(func() {
			synctest.Sleep(late)
			_ = handle()
		})
		return errLost
	}
	return handle()
}

// request returns no result with an error, because a late request must not share one.
func request[T any](ctx context.Context, p *process, call func(context.Context) (T, error)) (none T, _ error) {
	var result T
	if err := p.send(ctx, func() (err error) {
		result, err = call(context.WithoutCancel(ctx))
		return err
	}); err != nil {
		return none, err
	}
	return result, nil
}

func (p *process) Put(
	ctx context.Context, key string, c objectstore.Content, opts objectstore.PutOptions,
) (objectstore.Info, error) {
	data, err := io.ReadAll(io.NewSectionReader(c.Bytes, 0, c.Size))
	if err != nil {
		return objectstore.Info{}, err
	}
	return request(ctx, p, func(ctx context.Context) (objectstore.Info, error) {
		// The writer's test of the store repeats the first version.
		opts.IfAbsent = opts.IfAbsent && (!p.sim.ignoresConditions || strings.HasSuffix(key, "/v1.metadata.json"))
		return p.Bucket.Put(ctx, key, objectstore.ContentOf(data), opts)
	})
}

func (p *process) Get(ctx context.Context, key string, r objectstore.Range) (io.ReadCloser, objectstore.Info, error) {
	if err := p.send(ctx, func() error { return nil }); err != nil {
		return nil, objectstore.Info{}, err
	}
	return p.Bucket.Get(ctx, key, r)
}

func (p *process) Head(ctx context.Context, key string) (objectstore.Info, error) {
	return request(ctx, p, func(ctx context.Context) (objectstore.Info, error) { return p.Bucket.Head(ctx, key) })
}

func (p *process) List(ctx context.Context, prefix, after string, limit int) (objectstore.Page, error) {
	return request(ctx, p, func(ctx context.Context) (objectstore.Page, error) {
		return p.Bucket.List(ctx, prefix, after, limit)
	})
}

func (p *process) Delete(ctx context.Context, keys []string) []error {
	keys = slices.Clone(keys)
	err := p.send(ctx, func() error { return errors.Join(p.Bucket.Delete(context.WithoutCancel(ctx), keys)...) })
	return slices.Repeat([]error{err}, len(keys))
}

// simulation runs two writers, a person who erases keys, and another engine against one table.
type simulation struct {
	*world
	// ignoresConditions breaks the store, for a negative control.
	ignoresConditions bool
	// ignoresGroup lets the topic's markers expire once the table has read them, for another one.
	ignoresGroup bool

	diceMu    sync.Mutex
	dice      *rand.Rand
	running   sync.WaitGroup
	processes [2]*process
	// byHand has the keys that a person has erased. They are never written again.
	byHand map[string]bool
	// unfinished has the keys whose erasure by hand has stayed pending. Only these can become a
	// gap.
	unfinished [][]byte
}

func (s *simulation) roll(n int) int {
	s.diceMu.Lock()
	defer s.diceMu.Unlock()
	return s.dice.IntN(n)
}

func (s *simulation) start(run func(context.Context, lake.Catalog)) *process {
	ctx, stop := context.WithCancel(s.t.Context())
	p := &process{Bucket: s.store, sim: s, stop: stop}
	s.running.Go(func() {
		defer stop()
		run(ctx, s.connect(p, p.send))
	})
	return p
}

func (s *simulation) restart(i int) {
	if p := s.processes[i]; p != nil {
		p.isCrashed.Store(true)
		p.stop()
	}
	s.processes[i] = s.start(func(ctx context.Context, c lake.Catalog) { _ = s.newWriter(c, true).Run(ctx) })
}

func (s *simulation) step() {
	key := "key-" + strconv.Itoa(s.roll(30))
	switch dice := s.roll(100); {
	case dice < 65 && !s.byHand[key]:
		s.write(key, "other")
	case dice < 65:
	case dice < 73:
		s.erase(key)
	case dice < 83:
		s.restart(s.roll(len(s.processes)))
	case dice < 96:
		s.maintain()
	case s.hasAllRecords():
		s.byHand[key] = true
		if err := s.eraseByHand(requestKey(key)); errors.Is(err, exit.ErrPartly) {
			s.unfinished = append(s.unfinished, []byte(key))
		} else if !errors.Is(err, exit.ErrCheck) { // which findViolation judges
			check(s.t, err)
		}
	}
	synctest.Sleep(time.Duration(1+s.roll(90_000)) * time.Millisecond)
}

// maintain does one job of another engine.
func (s *simulation) maintain() {
	if s.ignoresConditions || s.load().State.Rows == 0 {
		return
	}
	switch s.roll(4) {
	case 0:
		s.withBounds(s.compact)
	case 1:
		s.expireSnapshots(time.Millisecond)
	default:
		s.removeOrphans()
	}
	if s.ignoresGroup {
		cursor, _ := strconv.Atoi(s.load().State.Cursor)
		s.mu.Lock()
		defer s.mu.Unlock()
		s.passed = max(s.passed, cursor)
	}
}

func (s *simulation) hasAllRecords() bool {
	t := lake.NewTable(s.catalog(), topicName)
	return !s.ignoresConditions && t.Load(s.t.Context()) == nil && t.State.Cursor == strconv.Itoa(len(s.records))
}

// run returns the first violation.
func (s *simulation) run(steps int) error {
	s.byHand = map[string]bool{}
	check(s.t, s.sync())
	s.writeObject("orders/data/notes.txt", "not the writer's")
	s.restart(0)
	s.restart(1)
	var violation error
	for i := 0; i < steps && violation == nil; i++ {
		s.step()
		if i%10 == 0 {
			violation = s.findViolation()
		}
	}
	for _, p := range s.processes {
		p.stop()
	}
	s.running.Wait()
	if violation != nil {
		return violation
	}
	s.write("last") // so that no attempt can commit any more
	if err := errors.Join(s.sync(), s.findViolation()); err != nil {
		return err
	}
	if !s.load().State.UncheckedSince.IsZero() {
		check(s.t, s.eraseByHand(writer.Request{Keys: s.unfinished, AcceptsGaps: true}))
	}
	if state := s.load().State; state.Cursor != strconv.Itoa(len(s.records)) || state.Erasures.Count > 0 {
		return fmt.Errorf("the last run has ended at %+v", state)
	}
	return s.findLeftovers()
}

// findViolation compares the table with the records before its cursor. The writers are waiting,
// because the clock does not move.
func (s *simulation) findViolation() error {
	t := lake.NewTable(s.catalog(), topicName)
	if err := t.Load(s.t.Context()); err != nil {
		return err
	}
	needed, err := t.ListNeeded(s.t.Context())
	for key := range needed {
		if _, missing := s.store.Head(s.t.Context(), topicName+"/"+key); missing != nil {
			err = missing
		}
	}
	if err != nil {
		return fmt.Errorf("INV-I3: %w", err)
	}
	ids, err := s.readRows("_id")
	if err != nil {
		return err
	}
	counts := map[string]int{}
	for _, id := range ids {
		counts[id]++
	}
	cursor, _ := strconv.Atoi(t.State.Cursor)
	if s.group > cursor {
		return fmt.Errorf("INV-I2: the group is at %d, and the table at %d", s.group, cursor)
	}
	if lost := t.State.Erasures.Lost; lost > int64(len(s.unfinished)) {
		return fmt.Errorf("INV-I2: %d erasures were lost, although the topic should have kept their markers", lost)
	}
	isComplete := t.State.Erasures.Count == 0 && t.State.UncheckedSince.IsZero()
	holders := s.findValues(func(key string) bool {
		return isComplete && needed[strings.TrimPrefix(key, topicName+"/")]
	})
	for i, r := range s.records {
		isErased := s.isErased(i, cursor)
		switch n := counts[r.ID]; {
		case n > 1, n > 0 && (i >= cursor || r.EraseMarker):
			return fmt.Errorf("INV-I1: record %d has %d rows, with the cursor %d", i, n, cursor)
		case n == 0 && i < cursor && !r.EraseMarker && !isErased:
			return fmt.Errorf("INV-I1: record %d is missing, with the cursor %d", i, cursor)
		case isErased && holders[tagValue(i)] != "":
			return fmt.Errorf("INV-I2: all erasures are complete, but %s has record %d", holders[tagValue(i)], i)
		}
	}
	return nil
}

var valuePattern = regexp.MustCompile(`<value \d+>`)

// findValues returns an object for each value that some objects hold.
func (s *simulation) findValues(isWanted func(key string) bool) map[string]string {
	holders := map[string]string{}
	for _, key := range s.listObjects() {
		if !isWanted(key) {
			continue
		}
		for _, value := range valuePattern.FindAll(s.readWithBounds(key), -1) {
			holders[string(value)] = key
		}
	}
	return holders
}

func (s *simulation) isErased(index, cursor int) bool {
	key := string(s.records[index].Key)
	for i := index + 1; i < cursor; i++ {
		if s.records[i].EraseMarker && string(s.records[i].Key) == key {
			return true
		}
	}
	return s.byHand[key]
}

func (s *simulation) findLeftovers() error {
	holders := s.findValues(func(string) bool { return true })
	for i := range s.records {
		if key := holders[tagValue(i)]; key != "" && s.isErased(i, len(s.records)) {
			return fmt.Errorf("INV-I2: record %d was erased, but is still in %s", i, key)
		}
	}
	if keys := s.findText(`"sha256"`); len(keys) > 0 {
		return fmt.Errorf("INV-I2: all erasures are complete, but %v have digests", keys)
	}
	if s.readObject("orders/data/notes.txt") == nil {
		return errors.New("INV-I3: a file of someone else was deleted")
	}
	return nil
}

func runSimulation(t *testing.T, seed uint64, prepare func(*simulation)) (violation error) {
	simulate(t, func(_ *testing.T, w *world) {
		s := &simulation{world: w, dice: rand.New(rand.NewPCG(seed, 0))}
		prepare(s)
		violation = s.run(150)
	})
	return violation
}

func TestSimulation(t *testing.T) {
	inv.Covers(t, "INV-I1", "INV-I2", "INV-I3")
	first := testseed.For(t)
	for seed := first; seed < first+4; seed++ {
		if err := runSimulation(t, seed, func(s *simulation) {
			if seed%2 == 0 {
				s.server = &lake.Server{}
			}
		}); err != nil {
			t.Errorf("seed %d: %v", seed, err)
		}
	}
}

func TestSimulationNoticesAStoreThatIgnoresConditions(t *testing.T) {
	for seed := range uint64(30) {
		err := runSimulation(t, seed, func(s *simulation) { s.ignoresConditions = true })
		if err != nil && strings.HasPrefix(err.Error(), "INV-") {
			t.Logf("seed %d: %v", seed, err)
			return
		}
	}
	t.Error("no seed has found a violation")
}

func TestSimulationNoticesMarkersThatExpireBeforeAnOrphanCleanup(t *testing.T) {
	for seed := range uint64(30) {
		err := runSimulation(t, seed, func(s *simulation) { s.ignoresGroup = true })
		if err != nil && strings.Contains(err.Error(), "erasures were lost") {
			t.Logf("seed %d: %v", seed, err)
			return
		}
	}
	t.Error("no seed has found a violation")
}
