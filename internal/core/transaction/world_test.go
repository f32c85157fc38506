package transaction

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"iter"
	"maps"
	"math/rand/v2"
	"slices"

	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/storage/producers"
)

// The world runs the Coordinator, the Table, the Publication and the producer tables as they ship.
// Each call of the Env or the Log is a point at which a task can pause or die. A request that has
// timed out keeps running beside its retry, and a command can be applied late, or twice.

var (
	stagingRange = storage.RangeID{Topic: storage.TopicUID{9}}
	errTimeout   = fmt.Errorf("simulated timeout: %w", storage.ErrUnavailable)
)

// violation and killed are the values with which tasks panic.
type (
	violation string
	killed    struct{}
)

func require(holds bool, format string, args ...any) {
	if !holds {
		panic(violation(fmt.Sprintf(format, args...)))
	}
}

type task struct {
	resume   func() (struct{}, bool)
	stop     func()
	yield    func(struct{}) bool
	onBroker bool
	// prompt means that its first read is not delayed.
	prompt bool
	wake   int
	done   bool
}

// topic has one log for all its ranges, in the order of the appends.
type topic struct {
	Target
	ranges  map[storage.Slice]*producers.Table
	log     []*event // nil takes an offset without a record
	deleted bool
}

type world struct {
	rng     *rand.Rand
	now     int
	tasks   []*task
	current *task
	stats   map[string]int

	tables  []*Table // all versions
	brokers []*broker

	staged       []Staged
	trimmed      storage.Offset
	stagingTable *producers.Table
	topics       []*topic

	position int64
	marks    Marks
	// onAppend checks a record that is about to be appended.
	onAppend func(*topic, []byte) *event
}

func (w *world) faulty() bool { return w.now < faultSteps }

func (w *world) chance(p float64) bool { return w.faulty() && w.rng.Float64() < p }

func (w *world) table() *Table { return w.tables[len(w.tables)-1] }

func (w *world) spawn(onBroker bool, run func()) *task {
	t := &task{onBroker: onBroker}
	t.resume, t.stop = iter.Pull(func(yield func(struct{}) bool) {
		defer func() {
			if cause := recover(); cause != nil && cause != (killed{}) {
				panic(cause)
			}
		}()
		t.yield = yield
		run()
	})
	w.tasks = append(w.tasks, t)
	return t
}

func (w *world) yield() {
	if t := w.current; !t.yield(struct{}{}) {
		panic(killed{})
	}
	w.current.prompt = false
}

func (w *world) step(t *task) {
	outer := w.current
	w.current = t
	_, alive := t.resume()
	w.current, t.done = outer, !alive
	if (t.onBroker && w.chance(.02)) || w.chance(.002) {
		t.wake = w.now + w.rng.IntN(300)
	}
}

func (t *task) kill() {
	t.stop()
	t.done = true
}

// submit runs an effect in the cluster. If it times out, the effect can still follow, or have been.
func (w *world) submit(effect func() error) error {
	w.yield()
	if w.chance(.05) {
		w.spawn(true, func() { _ = effect() }).wake = w.now + w.rng.IntN(200)
		if w.rng.IntN(2) == 0 {
			return errors.Join(errTimeout, storage.ErrOutcomeUnknown)
		}
	}
	err := effect()
	w.yield()
	return err
}

func (w *world) FindStart(storage.RangeID) (storage.Offset, bool) { return w.trimmed, true }

func (w *world) IsIntact(s Span) bool { return s.Start == s.End || s.Start >= w.trimmed }

func (w *world) stagedEnd() storage.Offset {
	if len(w.staged) == 0 {
		return 0
	}
	return w.staged[len(w.staged)-1].Header.End().Next()
}

// stage returns the header with which a batch is stored.
func (w *world) stage(b []byte) (_ batch.Header, duplicate bool, _ error) {
	h := mustParse(b)
	switch verdict, _ := w.stagingTable.Classify(&h); verdict {
	case producers.Duplicate:
		return h, true, nil
	case producers.New:
	default:
		return h, false, storage.ErrStaleSequence
	}
	b = bytes.Clone(b)
	batch.Stamp(b, w.stagedEnd(), 1, h.Slice)
	h = mustParse(b)
	w.stagingTable.Record(stagingRange, &h)
	w.staged = append(w.staged, Staged{h, b})
	return h, false, nil
}

func mustParse(b []byte) batch.Header {
	h, err := batch.ParseHeader(b)
	require(err == nil, "parse a batch: %v", err)
	return h
}

func (t *topic) listSlices() []storage.Slice {
	return slices.SortedFunc(maps.Keys(t.ranges), func(a, b storage.Slice) int {
		return int(a.First()>>32) - int(b.First()>>32)
	})
}

// appendTo routes a batch as package produce does.
func (w *world) appendTo(t *topic, b []byte) {
	w.yield()
	h, owners := mustParse(b), t.listSlices()
	owner := owners[slices.IndexFunc(owners, func(s storage.Slice) bool { return s.Holds(h.Lowest) })]
	verdict, _ := t.ranges[owner].Classify(&h)
	switch {
	case !owner.Holds(h.Highest):
	case verdict == producers.PartialDuplicate:
		w.stats["partial repeats"]++
		low, high := producers.Halves(&h)
		owners = []storage.Slice{low, high}
	case verdict == producers.Duplicate:
		w.stats["repeated appends"]++
		return
	default:
		require(verdict == producers.New, "a lane's batch has verdict %d", verdict)
		w.store(t, owner, bytes.Clone(b))
		return
	}
	parts, err := batch.Split(b, owners)
	require(err == nil, "split a batch: %v", err)
	for _, i := range w.rng.Perm(len(parts)) {
		w.appendTo(t, parts[i].Data)
	}
}

func (w *world) store(t *topic, owner storage.Slice, b []byte) {
	covered := owner
	if h := mustParse(b); owner.Covers(h.Slice) {
		covered = h.Slice
	}
	batch.Stamp(b, storage.Offset(len(t.log)), storage.Time(w.now), covered)
	h := mustParse(b)
	t.ranges[owner].Record(storage.RangeID{Topic: t.Topic}, &h)
	var d batch.Decoder
	_, _ = d.Open(b)
	for r := new(batch.Record); d.Next(r); {
		t.log = append(t.log, w.onAppend(t, r.Value))
	}
}

// reshape splits or merges a range.
func (w *world) reshape(t *topic) {
	all := t.listSlices()
	s := all[w.rng.IntN(len(all))]
	sibling := storage.Slice{Prefix: s.Prefix ^ 1, Depth: s.Depth}
	table := t.ranges[s]
	if whole, ok := s.MergeWith(sibling); ok && t.ranges[sibling] != nil && w.rng.IntN(2) == 0 {
		t.ranges[whole] = producers.Join(whole, table, t.ranges[sibling])
		delete(t.ranges, sibling)
	} else if s.Depth < 2 {
		low, high := s.Halves()
		t.ranges[low], t.ranges[high] = producers.Join(low, table), producers.Join(high, table)
	} else {
		return
	}
	delete(t.ranges, s)
}

// roll passes the producer tables through their stored form, which takes an offset.
func (t *topic) roll() {
	for s, table := range t.ranges {
		b, _ := table.Encode(s)
		h, loaded := mustParse(b), producers.NewTable()
		_, err := loaded.Read(storage.RangeID{Topic: t.Topic}, &h, b)
		require(err == nil, "read a table: %v", err)
		t.ranges[s] = producers.Join(s, loaded)
	}
	t.log = append(t.log, nil)
}

// broker implements Env and Log.
type broker struct {
	*world
	applied    int
	publishers map[Commit]*publisher
	estimates  map[string]Estimate
}

type publisher struct {
	*task
	completed bool
}

func (b *broker) coordinator() Coordinator { return Coordinator{Env: b, Self: 1} }

func (b *broker) CachedTable() *Table { return b.tables[b.applied] }

func (b *broker) ReadTable(context.Context) (*Table, error) {
	if !b.current.prompt {
		b.yield()
	}
	b.applied = len(b.tables) - 1
	table := b.table()
	b.yield()
	return table, nil
}

func (b *broker) Put(_ context.Context, expect uint64, next Record) error {
	next, ok := RecordFromProto(next.ToProto(), stagingRange.Topic)
	require(ok, "the record is malformed: %+v", next)
	return b.submit(func() error {
		table, err := b.table().Put(expect, next, b.world)
		if err == nil {
			b.tables = append(b.tables, table)
		}
		b.applied = len(b.tables) - 1
		return err
	})
}

func (b *broker) ReadEnd(context.Context, int32) (Span, error) {
	b.yield()
	end := b.stagedEnd()
	b.yield()
	return Span{stagingRange, end, end}, nil
}

func (b *broker) Detach(step func(context.Context)) {
	b.spawn(true, func() { step(context.Background()) })
}

func (*broker) FenceLayout(context.Context, Target) error { return nil }

func (b *broker) Pause(context.Context, int) error {
	b.yield()
	return nil
}

func (b *broker) Random() uint64 { return b.rng.Uint64() }

func (b *broker) Now() storage.Time { return storage.Time(b.now) }

func (b *broker) Publish(ctx context.Context, r Record) (bool, error) {
	p := b.startPublisher(ctx, r)
	for !p.done {
		b.yield()
	}
	return p.completed, nil
}

func (b *broker) startPublisher(ctx context.Context, r Record) *publisher {
	if p := b.publishers[r.Commit]; p != nil && !p.done {
		return p
	}
	b.stats["publishers"]++
	p, publication := &publisher{}, NewPublication(r)
	publication.maxBytes = roundTestBytes
	p.task = b.spawn(true, func() {
		for !p.completed {
			err := b.coordinator().Publish(ctx, publication, b)
			p.completed = err == nil
			if errors.Is(err, ErrStagingLost) {
				require(b.table().Find(r.ID).Commit != r.Commit, "INV-X2: staged records were trimmed")
				return
			}
		}
	})
	b.publishers[r.Commit] = p
	return p
}

func (b *broker) ReadStaged(_ context.Context, _ storage.RangeID, from storage.Offset) ([]Staged, error) {
	b.yield()
	if from < b.trimmed {
		return nil, ErrStagingLost
	}
	i := slices.IndexFunc(b.staged, func(s Staged) bool { return s.Header.Base == from })
	return b.staged[i:min(len(b.staged), i+1+b.rng.IntN(8))], nil
}

func (*broker) Reserve(int) error { return nil }

func (w *world) findTopic(uid storage.TopicUID) *topic {
	return w.topics[slices.IndexFunc(w.topics, func(t *topic) bool { return t.Topic == uid })]
}

// IsDeleted is for a mutation.
func (w *world) IsDeleted(uid storage.TopicUID) bool { return w.findTopic(uid).deleted }

func (b *broker) Append(_ context.Context, outputs []Output) error {
	var sends []*task
	finished := 0
	for _, o := range outputs {
		if t := b.findTopic(o.Topic); !t.deleted {
			sends = append(sends, b.spawn(true, func() {
				b.appendTo(t, o.Data)
				finished++
			}))
		}
	}
	for slices.ContainsFunc(sends, func(t *task) bool { return !t.done }) && !b.chance(.02) {
		b.yield()
	}
	if finished < len(sends) {
		return errTimeout
	}
	return nil
}

func (b *broker) StorePositions(_ context.Context, of *Record, positions []Position) error {
	next := positions[0].Offsets.Find(0).Next
	if of.Native {
		next = int64(positions[0].At[0].Offset)
	}
	return b.submit(func() error {
		marks, isNew := b.marks.With(of.Commit)
		b.marks = marks
		if isNew {
			require(next >= b.position, "INV-X5: the position went back from %d to %d", b.position, next)
			b.position = next
		}
		return nil
	})
}
