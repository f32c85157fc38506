package group

import (
	"errors"
	"flag"
	"fmt"
	"maps"
	"math/bits"
	"os"
	"slices"
	"testing"

	"pgregory.net/rapid"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/internal/core/frontier"
	"github.com/malachilog/malachi/internal/core/group/member"
	"github.com/malachilog/malachi/internal/testutil/testseed"
	"github.com/malachilog/malachi/storage"
)

// The simulation runs the group state machine, member cursors and session expiry as brokers do.
// Members stall, crash, return and respond late. Brokers have stale state, and two act as leader.
// Ranges split and merge, and occasionally the cluster is restored from a bucket.

const (
	second   = storage.Time(1e9)
	session  = 30 * second
	moment   = 2 * second
	handlers = 3 // of a concurrent member
)

// log is a topic: its ranges and their records, in order per key.
type log struct {
	ranges []*logRange
	given  map[storage.Position]int
	line   storage.Timeline
}

type logRange struct {
	frontier.Range
	records []keyed
}

type keyed struct {
	key storage.Position
	n   int // the n-th record of its key
}

var topicUID = storage.TopicUID{7}

func (l *log) Range(id storage.RangeID) (frontier.Range, bool) {
	if int(id.Seq) >= len(l.ranges) || l.ranges[id.Seq].ID != id {
		return frontier.Range{}, false
	}
	return l.ranges[id.Seq].Range, true
}

func (l *log) add(s storage.Slice, parents ...storage.RangeID) storage.RangeID {
	id := storage.RangeID{Topic: topicUID, Timeline: l.line, Seq: uint32(len(l.ranges))}
	l.ranges = append(l.ranges, &logRange{Range: frontier.Range{ID: id, Slice: s, Parents: parents}})
	return id
}

// restore reduces the log to the ranges in a manifest. Those still open in the manifest keep only a
// prefix of their records and get successors on a new timeline. It returns the number of restored
// records per key.
func (l *log) restore(closed []bool, part func(records int) int) map[storage.Position]int {
	l.line++
	var cut []storage.RangeID
	n := len(l.ranges)
	for i, r := range l.ranges[:n] {
		switch {
		case r.Gone || (i < len(closed) && closed[i]):
		case i >= len(closed):
			r.records = nil
			r.Range = frontier.Range{
				ID: r.ID, Sealed: true, Lossy: true, Gone: true, End: storage.EndAfter(storage.MaxOffset, 1),
			}
		default:
			r.records = r.records[:part(len(r.records))]
			l.close(r, l.add(r.Slice, r.ID))
			r.Lossy = true
			cut = append(cut, r.ID)
		}
	}
	l.given = map[storage.Position]int{}
	for _, r := range l.ranges[:n] {
		if r.Gone && r.Cut == nil {
			r.Cut = cut
		}
		for _, rec := range r.records {
			l.given[rec.key] = max(l.given[rec.key], rec.n+1)
		}
	}
	return maps.Clone(l.given)
}

// ended reports which ranges have ended, as a manifest would record it.
func (l *log) ended() (out []bool) {
	for _, r := range l.ranges {
		out = append(out, r.Sealed)
	}
	return out
}

func (l *log) append(key storage.Position) {
	for _, r := range l.ranges {
		if !r.Sealed && r.Slice.Holds(key) {
			r.records = append(r.records, keyed{key, l.given[key]})
			l.given[key]++
		}
	}
}

func (l *log) close(r *logRange, children ...storage.RangeID) {
	r.Sealed, r.End, r.Children = true, storage.End(len(r.records)), children
}

func (l *log) split(r *logRange) {
	if !r.Sealed && r.Slice.Depth < 4 {
		low, high := r.Slice.Halves()
		l.close(r, l.add(low, r.ID), l.add(high, r.ID))
	}
}

func (l *log) merge(r *logRange) {
	for _, o := range l.ranges {
		if whole, halves := r.Slice.MergeWith(o.Slice); halves && !r.Sealed && !o.Sealed {
			child := l.add(whole, r.ID, o.ID)
			l.close(r, child)
			l.close(o, child)
			return
		}
	}
}

// before counts a key's records before the group's positions.
func (l *log) before(g *Group, key storage.Position) (n int) {
	i := slices.IndexFunc(g.Positions, func(p Position) bool { return p.Slice.Holds(key) })
	at := g.Positions[i]
	for _, r := range l.ranges[:at.Range.Seq+1] {
		for o, rec := range r.records {
			if rec.key == key && (r.ID != at.Range || storage.Offset(o) < at.Offset) {
				n++
			}
		}
	}
	return n
}

type world struct {
	*rapid.T
	log     *log
	now     storage.Time
	record  *Group                  // as the last change has left it
	past    []*Group                // each state that a broker may still believe in
	ended   map[*Group]storage.Time // when each of them was replaced
	members []*consumer
	leaders [2]SessionTracker
	durable map[storage.Position]int // how many records of each key the applications have stored
	cursors map[string]Cursor
	delayed []func() bool // requests that are still in the network
	calm    bool          // no faults are injected
	next    byte
	owners  map[uint64]string // who had what in a generation

	concurrent bool // all members are
	// revocations is what each of two brokers remembers.
	revocations [2]map[MemberID]Revocation

	// What a bucket has, each as it was when it was written.
	manifest []bool
	saved    *Group
	owed     map[storage.Position]bool // keys with consumed records that were not restored, until the gap is reported
}

func newWorld(t *rapid.T) *world {
	w := &world{T: t, log: &log{given: map[storage.Position]int{}}, owners: map[uint64]string{}}
	w.durable = map[storage.Position]int{}
	w.cursors = map[string]Cursor{}
	w.ended, w.revocations = map[*Group]storage.Time{}, [2]map[MemberID]Revocation{{}, {}}
	w.log.add(storage.Slice{})
	w.manifest = w.log.ended()
	return w
}

func (w *world) apply(c Change) error {
	c.CountCrashes, c.FindsRepeats, c.TracksSettled, c.Time = true, true, true, w.now+1
	g, err := Apply(w.record, &c, w.log)
	if err != nil {
		return err
	}
	f := SelectPositions(g, func(*Position) bool { return true })
	if err := errors.Join(f.Check(), f.Fit(w.log)); err != nil {
		w.Fatalf("after %+v the group stands at %+v: %v", c, g.Positions, err)
	}
	for key := range w.log.given {
		if n := w.log.before(g, key); n > w.durable[key] {
			w.Fatalf("key %x: %d records are committed, and only %d are stored", key, n, w.durable[key])
		}
	}
	w.assigned(g)
	w.ended[w.record], w.record = w.now, g
	w.past = append(w.past, g)
	return nil
}

// assigned checks that a generation says who has what.
func (w *world) assigned(g *Group) {
	var who string
	for i, p := range g.Positions { // splits divide slices without changing ownership
		if i == 0 || p.Owner != g.Positions[i-1].Owner || p.Next != g.Positions[i-1].Next {
			who += fmt.Sprintf("%x:%x>%x ", p.Slice.First(), p.Owner[0], p.Next[0])
		}
	}
	if before, known := w.owners[g.Generation]; known && before != who {
		w.Fatalf("generation %d was %s, and is %s", g.Generation, before, who)
	}
	w.owners[g.Generation] = who
	for _, m := range g.Members {
		n := 0
		for _, p := range g.Positions {
			if p.Next == m.ID || (p.Owner == m.ID && p.Next.IsZero()) {
				n++
			}
		}
		if each := len(g.Positions) / len(g.Members); n < each || n > each+1 {
			w.Fatalf("%d members, %d positions, and one has %d", len(g.Members), len(g.Positions), n)
		}
	}
}

func (w *world) join(name string) {
	w.next++
	cfg := member.Config{Session: session, CommitEvery: 2 * second}
	cfg.Manual = !w.concurrent && w.drawFault("manual", 4)
	cfg.CanFlush = !w.concurrent && w.drawFault("buffered", 2)
	if w.drawFault("work timeout", 2) {
		cfg.WorkTimeout = 10 * second
	}
	m := &consumer{State: member.New(cfg), cfg: cfg, id: MemberID{w.next}, name: name, next: map[storage.Position]int{}}
	m.batching = !w.concurrent && w.drawFault("batches", 3)
	m.concurrent = w.concurrent || (!m.batching && !cfg.Manual && !cfg.CanFlush && w.drawFault("concurrency", 2))
	if m.concurrent {
		m.Resume(handlers)
	}
	m.exitsAtEnd = w.drawFault("exit at the end", 4)
	start := frontier.Begin(topicUID, []frontier.Range{w.log.ranges[0].Range})
	if err := w.apply(Change{
		Kind: Join, Member: m.id, Name: name, SessionMS: uint32(session / 1e6), Start: start.Positions,
	}); err != nil {
		w.Fatal(err)
	}
	m.request = m.StartPoll()
	m.response = w.servePoll(m.id, m.request, 0)
	m.Join(m.id.String(), m.response.Cursor, w.readClock())
	for _, o := range w.members { // a restarted member reuses its name
		o.dead = o.dead || (name != "" && o.name == name)
	}
	w.members = append(w.members, m)
}

// restore discards the cluster and its consumers, and restores from the bucket.
func (w *world) restore() {
	if w.saved == nil {
		return
	}
	stood := map[storage.Position]int{}
	for key := range w.log.given {
		stood[key] = w.log.before(w.saved, key)
	}
	came := w.log.restore(w.manifest, func(records int) int { return rapid.IntRange(0, records).Draw(w.T, "uploaded") })
	w.delayed = nil
	w.durable, w.owed = map[storage.Position]int{}, map[storage.Position]bool{}
	for key, n := range stood {
		w.owed[key] = n > came[key]
		w.durable[key] = min(n, came[key])
	}
	w.members, w.past, w.leaders, w.owners = nil, nil, [2]SessionTracker{}, map[uint64]string{}
	start := SelectPositions(w.saved, func(*Position) bool { return true })
	if err := w.apply(Change{Kind: Restore, Start: start.Positions, Generation: w.saved.Generation}); err != nil {
		w.Fatalf("restore of %+v: %v", w.saved.Positions, err)
	}
	w.manifest, w.saved = w.log.ended(), w.record
}

// skipLost advances a consumer past records that were not restored, and returns the part of the
// keyspace for which it gets a gap.
func (w *world) skipLost(f *frontier.Frontier) (reported []storage.Slice) {
	for i := range f.Positions {
		p := &f.Positions[i]
		if r, _ := w.log.Range(p.Range); frontier.HasUnreportedLoss(*p, r) {
			reported = append(reported, p.Slice)
			p.Offset = r.End.Next()
		}
	}
	return reported
}

// evict runs session expiry on one of the leaders, whose state may be stale.
func (w *world) evict(leader, behind int) {
	if len(w.past) == 0 {
		return
	}
	seen := w.past[max(0, len(w.past)-1-behind)]
	silent, _ := w.leaders[leader].FindExpired(func(yield func(*Group) bool) { yield(seen) }, w.now, moment)
	for _, c := range silent {
		if err := w.apply(c); err != nil && !errors.Is(err, ErrNoMember) && !errors.Is(err, ErrMemberAlive) {
			w.Fatal(err)
		}
	}
}

// all advances every member except one.
func (w *world) all(but *consumer, steps int) {
	for _, m := range w.members {
		if m != but {
			w.runSteps(m, steps)
		}
	}
}

func (w *world) step(keys []storage.Position) {
	w.now += storage.Time(rapid.SampledFrom([]int{0, 0, 1, 3, 9, 33}).Draw(w.T, "seconds")) * second
	r := w.log.ranges[rapid.IntRange(0, len(w.log.ranges)-1).Draw(w.T, "range")]
	var m *consumer
	if len(w.members) > 0 {
		m = w.members[rapid.IntRange(0, len(w.members)-1).Draw(w.T, "member")]
	}
	what := rapid.IntRange(-3, 19).Draw(w.T, "what")
	switch {
	case what == -3:
		w.manifest = w.log.ended()
	case what == -2:
		w.saved = w.record
	case what == -1:
		for range rapid.IntRange(0, 3).Draw(w.T, "pages") { // so that there is something to lose
			w.all(nil, 20)
			w.saved = w.record
		}
		w.restore()
	case what < 3:
		w.log.append(rapid.SampledFrom(keys).Draw(w.T, "key"))
	case what == 3:
		for _, k := range keys {
			w.log.append(k)
		}
	case what == 4:
		w.log.split(r)
	case what == 5:
		w.log.merge(r)
	case (what == 6 && len(w.members) < 5) || m == nil:
		w.join(rapid.SampledFrom([]string{"", "a"}).Draw(w.T, "name"))
	case what == 7:
		w.evict(rapid.IntRange(0, 1).Draw(w.T, "leader"), rapid.IntRange(0, 3).Draw(w.T, "behind"))
	case what == 8:
		m.dead = true
	case what == 9:
		w.serveCommit(Leave, m.id, m.BuildRequest().Commit)
		m.dead = true
	case what == 10: // a leader that was away between two looks
		leader := rapid.IntRange(0, 1).Draw(w.T, "leader")
		w.evict(leader, 0)
		w.now += session + moment + second
		w.sendHeartbeat(m)
		w.evict(leader, 1)
	case what == 11: // all other members continue immediately
		w.all(m, 10)
	case what == 12:
		w.sendHeartbeat(m)
	default:
		w.runSteps(m, rapid.IntRange(1, 12).Draw(w.T, "steps"))
	}
	if len(w.delayed) > 0 && w.drawFault("delayed requests arrive", 3) {
		for _, serve := range w.delayed {
			serve()
		}
		w.delayed = nil
	}
	w.members = slices.DeleteFunc(w.members, func(m *consumer) bool { return m.dead })
}

// The simulation also checks per-key order, that no record is skipped, that committed records are
// not redelivered, and that the remaining members read everything.
func TestSimulatedGroupHasOneOwnerPerRange(t *testing.T) {
	inv.Covers(t, "INV-G1", "INV-G3", "INV-G4", "INV-G5", "INV-G8", "INV-G9", "INV-G11", "INV-G12")
	checkHistories(t, 20, history)
}

// Here all members are concurrent and have a backlog, so most rebalances find them with tasks.
func TestSimulatedMembersReleaseRangesWhileOthersContinue(t *testing.T) {
	inv.Covers(t, "INV-G1", "INV-G3", "INV-G12")
	keys := []storage.Position{0, 1, 1 << 61, 1 << 62, 1 << 63, 1<<63 + 1, 3 << 62, 3<<62 + 1}
	checkHistories(t, 5, func(t *rapid.T) {
		w := newWorld(t)
		w.concurrent = true
		for i := range rapid.IntRange(1, 3).Draw(t, "splits") {
			w.log.split(w.log.ranges[i])
		}
		for range 60 {
			for range 3 {
				w.log.append(rapid.SampledFrom(keys).Draw(t, "key"))
			}
			switch {
			case w.drawFault("any fault", 4):
				w.step(keys)
			case len(w.members) < 2:
				w.join("")
			case w.drawFault("the newest member leaves", 2):
				m := w.members[len(w.members)-1]
				w.serveCommit(Leave, m.id, m.BuildRequest().Commit)
				w.members = w.members[:len(w.members)-1]
			}
			w.all(nil, rapid.IntRange(1, 20).Draw(t, "steps"))
		}
		w.settle()
	})
}

// Here members come and go without a pause, so that a lagging broker often has a settled state.
func TestSimulatedPollsAtLaggingBrokersReturnNoReleasedRange(t *testing.T) {
	inv.Covers(t, "INV-G1")
	keys := []storage.Position{0, 1 << 62, 1 << 63, 3 << 62}
	checkHistories(t, 5, func(t *rapid.T) {
		w := newWorld(t)
		w.log.split(w.log.ranges[0])
		w.join("")
		for range 40 {
			w.log.append(rapid.SampledFrom(keys).Draw(t, "key"))
			switch {
			case w.drawFault("any fault", 10):
				w.step(keys)
			case !w.drawFault("a rebalance", 2):
			case len(w.members) < 2:
				w.join("")
			default:
				m := w.members[len(w.members)-1]
				w.serveCommit(Leave, m.id, m.BuildRequest().Commit)
				w.members = w.members[:len(w.members)-1]
			}
			w.all(nil, rapid.IntRange(1, 8).Draw(t, "steps"))
		}
		w.settle()
	})
}

// checkHistories runs rounds of 100 histories each: some faults need many.
func checkHistories(t *testing.T, rounds int, history func(*rapid.T)) {
	if testing.Short() {
		rounds = 1
	}
	if os.Getenv("MALACHI_MUTATE") != "" { // a failure is expected, so it is neither minimized nor saved
		if err := errors.Join(flag.Set("rapid.shrinktime", "0"), flag.Set("rapid.nofailfile", "true")); err != nil {
			t.Fatal(err)
		}
		rounds *= 20
	}
	for round := range rounds {
		testseed.StartRound(t, round)
		rapid.Check(t, history)
	}
}

func history(t *rapid.T) {
	w := newWorld(t)
	keys := make([]storage.Position, 6)
	for i := range keys {
		keys[i] = storage.Position(bits.Reverse64(rapid.Uint64().Draw(t, "position"))) // rapid prefers small numbers
	}
	for _, r := range slices.Clone(w.log.ranges[:rapid.IntRange(0, 1).Draw(t, "ranges")]) {
		w.log.split(r)
	}
	for _, k := range slices.Repeat(keys, rapid.IntRange(0, 3).Draw(t, "backlog")) {
		w.log.append(k)
	}
	for range rapid.IntRange(1, 120).Draw(t, "steps") {
		w.step(keys)
	}
	w.settle()
}

// settle lets the members that are left, or a new one, read everything.
func (w *world) settle() {
	w.calm = true
	for range 200 {
		if w.members = slices.DeleteFunc(w.members, func(m *consumer) bool { return m.dead }); len(w.members) == 0 {
			w.join("")
		}
		w.now += 5 * second
		w.evict(0, 0)
		w.all(nil, 20)
		for _, m := range w.members {
			if m.cfg.Manual && !m.dead {
				w.commitExplicitly(m)
			}
		}
		done := true
		for key, n := range w.log.given {
			done = done && w.log.before(w.record, key) == n
		}
		if done && !slices.ContainsFunc(w.record.Positions, func(p Position) bool { return !p.Next.IsZero() }) {
			return
		}
	}
	w.Fatalf("%v of %v records are stored; the group is stuck at %+v", w.durable, w.log.given, w.record.Positions)
}
