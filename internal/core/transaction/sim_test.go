package transaction

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"strconv"
	"testing"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/internal/core/frontier"
	"github.com/malachilog/malachi/internal/core/group"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/storage/producers"
)

// Two workers take turns at one input partition. Each writes a changelog and an elastic topic, and
// commits its position, as Kafka Streams does. A sink uses one ID for each checkpoint, and commits
// after a restart, as Flink does. It also writes to a topic that can be deleted.

const (
	inputs, keyCount, checkpoints = 10, 4, 4
	faultSteps, maxSteps          = 2500, 60_000
	roundTestBytes                = 36 // about three records
)

// mode is the protocol of the workers.
type mode int

const (
	_ mode = iota // KIP-890
	// classic keeps its epoch, so the network must not delay its requests, and staging must not
	// forget its producers. Kafka has the same limit (KAFKA-17754).
	classic
	native
)

var (
	inputTopic = storage.TopicUID{8}
	// The keys are in different quarters of the keyspace.
	simKeys = func() (keys [keyCount][]byte) {
		for i := 0; slices.ContainsFunc(keys[:], func(k []byte) bool { return k == nil }); i++ {
			keys[storage.PositionOfKey([]byte{byte(i)})>>62] = []byte{byte(i)}
		}
		return keys
	}()
	errStaleMember = errors.New("the member has lost its partition")
)

// event is a record.
type event struct {
	attempt    int
	topic      *topic
	key, input int
	count      int // of its key's inputs so far; 0 in the sink

	stored       bool
	acknowledged int64
}

type prepared struct {
	id     string
	who    Identity
	events []*event
}

type simulation struct {
	*world
	ctx                  context.Context
	mode                 mode
	out, changelog, side *topic
	// stateless workers do not wait for the changelog, which would also settle their position.
	stateless bool

	keys       [inputs]int
	owner      string
	generation int
	clients    map[string]*task

	events    []*event
	attempts  int
	asked     map[int][]*event // the attempts whose commit was requested
	processed map[[2]any]bool
	sunk      map[[2]any]int

	// The durable state of the sink.
	checkpoint int
	prepared   []prepared
}

func newSimulation(ctx context.Context, seed uint64, stats map[string]int) *simulation {
	w := &world{
		rng: rand.New(rand.NewPCG(seed, 0)), stats: stats, tables: []*Table{nil}, stagingTable: producers.NewTable(),
	}
	for i, partitions := range [][]int32{nil, {0}, nil} {
		w.topics = append(w.topics, &topic{
			Target: Target{Topic: storage.TopicUID{byte(i + 1)}, Partitions: partitions},
			ranges: map[storage.Slice]*producers.Table{{}: producers.NewTable()},
		})
		w.brokers = append(w.brokers,
			&broker{world: w, publishers: map[Commit]*publisher{}, estimates: map[string]Estimate{}})
	}
	s := &simulation{
		world: w, ctx: ctx, mode: mode(seed % 3), out: w.topics[0], changelog: w.topics[1], side: w.topics[2],
		owner: "a", clients: map[string]*task{}, asked: map[int][]*event{}, processed: map[[2]any]bool{},
		sunk: map[[2]any]int{}, stateless: seed%5 == 0,
	}
	w.onAppend = s.checkAppend
	for i := range s.keys {
		s.keys[i] = w.rng.IntN(keyCount)
	}
	for _, name := range []string{"a", "b", "sink"} {
		s.startClient(name)
	}
	return s
}

func (s *simulation) startClient(name string) {
	s.clients[name] = s.spawn(false, func() {
		if name == "sink" {
			s.runSink()
		} else {
			s.runWorker(name)
		}
	})
	if name == s.owner {
		s.generation++
	}
}

// call sends a request to any broker, until it gets a result that is not retryable.
func call[R any](s *simulation, serve func(*broker) (R, error)) (R, error) {
	for {
		var result R
		b, err := s.brokers[s.rng.IntN(len(s.brokers))], errTimeout
		request := s.spawn(true, func() { result, err = serve(b) })
		if s.mode == classic {
			request.prompt = true
			s.step(request)
		} else if s.chance(.05) {
			request.wake = s.now + s.rng.IntN(300)
		}
		for !request.done && !s.chance(.01) {
			s.yield()
		}
		if request.done && !errors.Is(err, storage.ErrUnavailable) && !s.chance(.03) {
			return result, err
		}
		s.yield()
	}
}

func (s *simulation) newEvent(t *topic, key, input, count int) *event {
	e := &event{attempt: s.attempts, topic: t, key: key, input: input, count: count, acknowledged: -1}
	s.events = append(s.events, e)
	return e
}

func (s *simulation) encode(o batch.Options, events ...*event) []byte {
	var b batch.Builder
	for _, e := range events {
		_ = b.Add(&batch.Record{Key: simKeys[e.key], Value: fmt.Appendf(nil, "%04d", slices.Index(s.events, e))}, 0)
	}
	out, err := b.Build(nil, o)
	require(err == nil, "build a batch: %v", err)
	return out
}

func (t *topic) destination() Destination {
	if len(t.Partitions) == 0 {
		return Destination{t.Topic, ByKey}
	}
	return Destination{t.Topic, 0}
}

// producer is the state of a Kafka client.
type producer struct {
	id        string
	who       Identity
	sequences map[*topic]uint64
}

func (s *simulation) initProducer(id string) *producer {
	who, err := call(s, func(b *broker) (Identity, error) { return b.coordinator().Init(s.ctx, id, Identity{}, 1, 0) })
	require(err == nil, "init: %v", err)
	return &producer{id, who, map[*topic]uint64{}}
}

// write returns the offset that was acknowledged for the last record of the changelog.
func (s *simulation) write(p *producer, events []*event) (offset int64, err error) {
	id, who := p.id, p.who
	for _, e := range events {
		addition := Addition{Targets: []Target{e.topic.Target}, Begins: true}
		if s.mode == classic {
			add := addition
			if _, err := call(
				s,
				func(b *broker) (Record, error) { return b.coordinator().Add(s.ctx, id, who, add) },
			); err != nil {
				return 0, err
			}
			addition.Begins = false
		}
		data := s.encode(batch.Options{
			Kafka: true, Pinned: true, Producer: KafkaProducer(who.Producer, e.topic.destination()),
			Epoch: uint32(who.Epoch), Sequence: p.sequences[e.topic],
		}, e)
		estimate, err := call(s, func(b *broker) (int64, error) {
			r, err := b.coordinator().Add(s.ctx, id, who, addition)
			s.yield()
			if err != nil {
				return 0, err
			}
			h, duplicate, err := s.stage(data)
			s.yield()
			if err != nil || e.topic != s.changelog {
				return -1, err
			}
			known := b.estimates[id]
			defer func() { b.estimates[id] = known }()
			return known.Next(&r, &h, duplicate, func() int64 { return int64(len(e.topic.log)) }), nil
		})
		if err != nil {
			return 0, err
		}
		p.sequences[e.topic]++
		if e.topic == s.changelog {
			offset, e.acknowledged = estimate, estimate
		}
	}
	return offset, nil
}

func (s *simulation) end(p *producer, events []*event, commit, bumps bool) error {
	if commit {
		s.asked[events[0].attempt] = events
	}
	id, who := p.id, p.who
	next, err := call(
		s,
		func(b *broker) (Identity, error) { return b.coordinator().End(s.ctx, id, who, commit, bumps) },
	)
	if err != nil {
		return err
	}
	if commit {
		s.checkReadable(events)
	}
	if next != who {
		p.who, p.sequences = next, map[*topic]uint64{}
	}
	return nil
}

func (s *simulation) checkReadable(events []*event) {
	for _, e := range events {
		require(e.stored || e.topic.deleted, "INV-X2: a commit was acknowledged before its records were readable")
	}
}

func (s *simulation) checkMember(generation int) error {
	s.yield()
	stale := generation != s.generation
	s.yield()
	if stale {
		return errStaleMember
	}
	return nil
}

// commitWithKafka returns the acknowledged offset in the changelog.
func (s *simulation) commitWithKafka(p *producer, events []*event, generation, next int, commit bool) (int64, error) {
	offset, err := s.write(p, events)
	if err == nil && commit {
		id, who := p.id, p.who
		addition := Addition{
			Positions: []Position{
				{Topic: inputTopic, Offsets: group.Offsets{{Next: int64(next)}}},
			},
			Begins: s.mode != classic,
		}
		_, err = call(s, func(b *broker) (any, error) {
			return nil, b.coordinator().AddPositions(s.ctx, id, who, addition, func(context.Context) (_, _ error) {
				return s.checkMember(generation), nil
			})
		})
	}
	if errors.Is(err, errStaleMember) { // a client that ignores this must fail too
		require(s.end(p, events, true, s.mode != classic) != nil, "INV-X4: a former member has committed")
	}
	if err == nil {
		err = s.end(p, events, commit, s.mode != classic)
	}
	return offset, err
}

func (s *simulation) transact(req Request, events []*event, generation, next int) error {
	s.asked[events[0].attempt] = events
	plan := Plan{
		Targets:   []Target{s.out.Target, s.changelog.Target},
		Positions: []Position{{Topic: inputTopic, At: []frontier.Position{{Offset: storage.Offset(next)}}}},
		Check:     func(context.Context) error { return s.checkMember(generation) },
		Stage: func(_ context.Context, attempt Identity) (span Span, _ error) {
			span = Span{Range: stagingRange, Start: storage.MaxOffset}
			for _, e := range events {
				s.yield()
				options := NativeOptions(attempt, 0, slices.Index(s.topics, e.topic), e.topic.destination().Partition)
				h, _, _ := s.stage(s.encode(options, e))
				span.Start, span.End = min(span.Start, h.Base), h.End().Next()
			}
			return span, nil
		},
	}
	_, err := call(s, func(b *broker) (bool, error) {
		return b.coordinator().Transact(s.ctx, req, func(context.Context) (Plan, error) { return plan, nil })
	})
	if err == nil {
		s.checkReadable(events)
	}
	return err
}

func (s *simulation) await(selects Barrier) {
	_, _ = call(s, func(b *broker) (any, error) {
		if pending, _ := b.coordinator().ListPending(s.ctx, selects); len(pending) > 0 {
			s.stats["barrier waits"]++
		}
		return nil, b.coordinator().Await(s.ctx, selects)
	})
}

// worker is what a worker keeps between its assignments.
type worker struct {
	counts     [keyCount]int
	checkpoint int64
}

func (s *simulation) runWorker(name string) {
	for w := (worker{}); ; {
		for s.owner != name || s.position == inputs {
			s.yield()
		}
		if s.process(name, &w) != nil {
			w = worker{}
		}
	}
}

// process works until its generation has ended, which it can fail to notice.
func (s *simulation) process(name string, w *worker) (err error) {
	s.attempts++
	generation, req := s.generation, Request{ID: fmt.Sprint(name, s.attempts)}
	var p *producer
	if s.mode == native {
		s.await(OnSlices(inputTopic, "", []frontier.Position{{}}))
	} else { // Streams restores its state before it asks for its position
		p = s.initProducer(name)
		if !s.stateless {
			s.await(OnChangelog(s.changelog.Topic, 0))
		}
	}
	for _, e := range s.changelog.log[min(int(w.checkpoint), len(s.changelog.log)):] {
		if e != nil {
			w.counts[e.key] = e.count
		}
	}
	w.checkpoint = int64(len(s.changelog.log))
	s.yield()
	if s.mode != native {
		s.await(OnGroup(inputTopic, ""))
	}
	for at := int(s.position); at < inputs && (generation == s.generation || s.chance(.7)); {
		s.attempts++
		next, counts, offset, commit := min(at+1+s.rng.IntN(3), inputs), w.counts, w.checkpoint-1, !s.chance(.2)
		var events []*event
		for i := at; i < next; i++ {
			key := s.keys[i]
			counts[key]++
			events = append(
				events,
				s.newEvent(s.out, key, i, counts[key]),
				s.newEvent(s.changelog, key, i, counts[key]),
			)
		}
		if s.mode == native {
			req.Sequence, req.Digest, commit = req.Sequence+1, uint64(s.attempts), true
			err = s.transact(req, events, generation, next)
		} else {
			offset, err = s.commitWithKafka(p, events, generation, next, commit)
		}
		if err != nil {
			return err
		}
		if commit {
			w.counts, w.checkpoint, at = counts, offset+1, next
		}
	}
	return nil
}

// runSink commits the prepared transactions after a restart, without Init, and by the old rules.
func (s *simulation) runSink() {
	for restarted := len(s.prepared); len(s.prepared) > 0 || s.checkpoint < checkpoints; {
		for len(s.prepared) > 1 || (len(s.prepared) > 0 && (s.checkpoint == checkpoints || s.rng.IntN(2) == 0)) {
			first := s.prepared[0]
			_ = s.end(&producer{id: first.id, who: first.who}, first.events, true, s.mode != classic && restarted <= 0)
			s.prepared, restarted = s.prepared[1:], restarted-1
			s.stats["sink commits"]++
		}
		if s.checkpoint == checkpoints {
			continue
		}
		s.attempts++
		var events []*event
		for i := range s.rng.IntN(4) {
			events = append(events, s.newEvent(s.side, 0, 3*s.checkpoint+i, 0))
		}
		for i := range 3 {
			events = append(events, s.newEvent(s.out, s.rng.IntN(keyCount), 3*s.checkpoint+i, 0))
		}
		p := s.initProducer(fmt.Sprint("sink", s.checkpoint))
		if _, err := s.write(p, events); err == nil {
			s.checkpoint, s.prepared = s.checkpoint+1, append(s.prepared, prepared{p.id, p.who, events})
		}
	}
}

func (s *simulation) checkAppend(t *topic, value []byte) *event {
	index, _ := strconv.Atoi(string(value))
	e := s.events[index]
	require(e.topic == t && s.asked[e.attempt] != nil, "INV-X1: a record was published without a commit")
	require(!e.stored, "INV-X2: a record was published twice")
	e.stored = true
	if e.count == 0 {
		key := [2]any{t, e.key}
		require(e.input >= s.sunk[key], "INV-X3: a key of the sink is out of order")
		s.sunk[key] = e.input + 1
		return e
	}
	require(!s.processed[[2]any{t, e.input}], "INV-X4: an input was processed twice")
	s.processed[[2]any{t, e.input}] = true
	count := 1
	for i := range e.input {
		if s.keys[i] == e.key {
			require(s.processed[[2]any{t, i}], "INV-X3: an output is missing or out of order")
			count++
		}
	}
	require(e.count == count || s.stateless, "INV-X6: a worker has restored the wrong state")
	require(e.acknowledged <= int64(len(t.log)), "INV-X7: an acknowledged offset is too high")
	if e.acknowledged == int64(len(t.log)) {
		s.stats["exact offsets"]++
	}
	return e
}

func (s *simulation) checkEnd() {
	for _, events := range s.asked {
		live := slices.DeleteFunc(slices.Clone(events), func(e *event) bool { return e.topic.deleted })
		for _, e := range live {
			require(e.stored == live[0].stored, "INV-X2: a transaction is torn")
		}
	}
	require(len(s.processed) == 2*inputs, "INV-X4: an input was skipped")
}

var faults = []string{
	"reshape", "reshape", "reshape", "reshape", "kill", "kill", "roll", "forget", "rebalance", "stall", "restart",
	"timeout", "delete",
}

func (s *simulation) injectFault() {
	switch fault := faults[s.rng.IntN(len(faults))]; fault {
	case "reshape":
		s.reshape(s.out)
	case "kill":
		for _, t := range s.tasks {
			if t.onBroker && s.rng.IntN(2) == 0 {
				t.kill()
			}
		}
		clear(s.brokers[s.rng.IntN(len(s.brokers))].estimates)
	case "roll":
		s.topics[s.rng.IntN(len(s.topics))].roll()
	case "forget":
		if s.mode != classic {
			s.stagingTable = producers.NewTable()
		}
	case "rebalance", "stall": // a stalled broker makes its clients lose their sessions
		s.owner, s.generation = map[string]string{"a": "b", "b": "a"}[s.owner], s.generation+1
		for _, t := range s.tasks {
			if fault == "stall" && t.onBroker {
				t.wake = s.now + s.rng.IntN(200)
			}
		}
	case "restart":
		name := slices.Sorted(maps.Keys(s.clients))[s.rng.IntN(len(s.clients))]
		s.clients[name].kill()
		s.startClient(name)
	case "timeout":
		s.expire()
	case "delete":
		s.side.deleted = true
	}
}

func (s *simulation) expire() {
	for r := range s.table().Unfinished("") {
		if r.State == Open && s.rng.IntN(2) == 0 {
			s.spawn(true, func() { _, _ = s.brokers[0].coordinator().Abort(s.ctx, r.ID, r.Serial, TimedOut) })
		}
	}
}

// maintain is the background work of a broker, whose cache can be stale.
func (s *simulation) maintain() {
	b := s.brokers[s.rng.IntN(len(s.brokers))]
	for r := range b.CachedTable().Unfinished("") {
		if r.State == Committing {
			b.startPublisher(s.ctx, *r)
		}
	}
	s.trimmed = max(s.trimmed, min(s.stagedEnd(), s.table().FindFirstHeld(stagingRange)))
}

func (s *simulation) isFinished() bool {
	for r := range s.table().Unfinished("") {
		if r.State == Committing {
			return false
		}
	}
	return s.position == inputs && s.clients["sink"].done &&
		!slices.ContainsFunc(s.tasks, func(t *task) bool { return t.onBroker && !t.done })
}

func (s *simulation) run() (failure violation) {
	defer func() {
		cause := recover()
		for _, t := range s.tasks {
			t.kill()
		}
		if failure, _ = cause.(violation); cause != nil && failure == "" {
			panic(cause)
		}
	}()
	for ; !s.isFinished(); s.now++ {
		require(s.now < maxSteps, "INV-X8: no progress after the faults have ended")
		if s.chance(.025) {
			s.injectFault()
		}
		if s.rng.IntN(50) == 0 {
			s.maintain()
		}
		if !s.faulty() && s.now%1000 == 0 {
			s.expire()
		}
		if b := s.brokers[s.rng.IntN(len(s.brokers))]; b.applied < len(s.tables)-1 && s.rng.IntN(3) == 0 {
			b.applied++
		}
		s.tasks = slices.DeleteFunc(s.tasks, func(t *task) bool { return t.done })
		for _, i := range s.rng.Perm(len(s.tasks)) {
			if t := s.tasks[i]; !t.done && t.wake <= s.now {
				s.step(t)
			}
		}
	}
	s.checkEnd()
	return ""
}

func TestSimulation(t *testing.T) {
	inv.Covers(t, "INV-X1", "INV-X2", "INV-X3", "INV-X4", "INV-X5", "INV-X6", "INV-X7", "INV-X8")
	seeds, stats := uint64(3000), map[string]int{}
	if testing.Short() {
		seeds = 300
	}
	for seed := range seeds {
		if failure := newSimulation(t.Context(), seed, stats).run(); failure != "" {
			t.Fatalf("seed %d: %s", seed, failure)
		}
	}
	t.Log(stats)
	for _, name := range []string{"repeated appends", "partial repeats", "barrier waits", "exact offsets"} {
		if stats[name] == 0 {
			t.Errorf("no run had %s", name)
		}
	}
}
