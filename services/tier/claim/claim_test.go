package claim

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"testing"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering"
)

const (
	wait  = 10 * time.Second
	every = 3 * time.Second
)

// world is a bucket, and copies of a cluster that use it. Processes take turns: before each call of
// a register or the store, the world decides whose is next.
type world struct {
	rng    *rand.Rand
	now    time.Time
	bucket map[uint64]tiering.Claim
	lines  []*line
	trace  []string

	writer *line // who was last allowed to write
}

// line is a cluster's metadata, or a copy of it that has gone its own way.
type line struct {
	name  string
	w     *world
	last  tiering.Claim
	of    *line // whose copy it is
	procs []*process
}

// process is one broker of a line.
type process struct {
	*Holder
	l       *line
	seen    tiering.Claim // of the register, behind at times
	cut     bool          // cannot reach the bucket
	dead    bool
	turn    chan struct{} // the world lets it make its next call
	resting chan bool     // it waits for its turn, or (true) its look has ended
	looking bool
}

var errNoAnswer = errors.New("no answer")

func (p *process) step() error {
	p.resting <- false
	<-p.turn
	if p.dead {
		return errNoAnswer
	}
	return nil
}

func (p *process) Last() tiering.Claim { return p.seen }

func (p *process) Read(context.Context) (tiering.Claim, error) {
	if err := p.step(); err != nil {
		return tiering.Claim{}, err
	}
	p.seen = p.l.last
	return p.seen, nil
}

func (p *process) Record(_ context.Context, last, next tiering.Claim) error {
	if err := p.step(); err != nil {
		return err
	}
	defer func() { p.seen = p.l.last }()
	if p.l.last != last {
		return fmt.Errorf("another claim is recorded: %w", storage.ErrConflict)
	}
	p.l.last = next
	if p.l.w.rng.IntN(10) == 0 {
		return errNoAnswer // recorded all the same
	}
	return nil
}

func (p *process) Recognise(context.Context, Store) (bool, error) { return false, nil }

// bucketOf is the store as one process reaches it.
type bucketOf struct{ *process }

func (b bucketOf) reach() error {
	if err := b.step(); err != nil || b.cut {
		return errNoAnswer
	}
	return nil
}

func (b bucketOf) Write(_ context.Context, c tiering.Claim) (tiering.Claim, error) {
	if err := b.reach(); err != nil {
		return tiering.Claim{}, err
	}
	w := b.l.w
	if _, there := w.bucket[c.Epoch]; !there {
		w.bucket[c.Epoch] = c
		w.logf("%s writes epoch %d", b.l.name, c.Epoch)
	}
	if w.rng.IntN(10) == 0 {
		return tiering.Claim{}, errNoAnswer
	}
	return w.bucket[c.Epoch], nil
}

func (b bucketOf) Read(_ context.Context, epoch uint64) (tiering.Claim, error) {
	if err := b.reach(); err != nil {
		return tiering.Claim{}, err
	}
	return b.l.w.bucket[epoch], nil
}

func newWorld(seed uint64) *world {
	w := &world{rng: rand.New(rand.NewPCG(seed, 1)), now: time.Unix(1e9, 0), bucket: map[uint64]tiering.Claim{}}
	w.fork(nil)
	return w
}

func (w *world) logf(format string, args ...any) {
	w.trace = append(w.trace, w.now.Format("04:05.000 ")+fmt.Sprintf(format, args...))
}

// fork starts a copy of a line; nil: the first.
func (w *world) fork(of *line) *line {
	l := &line{name: string(rune('A' + len(w.lines))), w: w}
	if of != nil {
		l.last, l.of = of.last, of
		w.logf("%s is a copy of %s at epoch %d", l.name, of.name, l.last.Epoch)
	}
	w.lines = append(w.lines, l)
	return l
}

func (l *line) start() *process {
	p := &process{l: l, seen: l.last, turn: make(chan struct{}), resting: make(chan bool)}
	p.Holder = New(p, bucketOf{p}, wait, func() time.Time { return l.w.now })
	l.procs = append(l.procs, p)
	l.w.logf("%s starts a process", l.name)
	return p
}

// advance lets a process make its next call, or begin to look. It reports whether a look has ended.
func (p *process) advance() bool {
	if !p.looking {
		p.looking = true
		go func() {
			_ = p.Renew(context.Background())
			p.resting <- true
		}()
	} else {
		p.turn <- struct{}{}
	}
	p.looking = !<-p.resting
	return !p.looking
}

// look is a whole look.
func (p *process) look() {
	for !p.advance() {
	}
}

// kill ends a process in the middle of what it does.
func (p *process) kill() {
	for p.dead = true; p.looking; {
		p.advance()
	}
}

// knows reports whether a line knows another one's claims: it is the same one, or its copy. What
// else was written since the copy was made shows in the bucket's manifests.
func (l *line) knows(other *line) bool {
	for ; l != nil; l = l.of {
		if l == other {
			return true
		}
	}
	return false
}

// check fails if two lines may write, or one that does not know what was written before.
func (w *world) check(t *testing.T) string {
	t.Helper()
	names := w.writers()
	if len(names) > 1 {
		t.Fatalf("%s write at the same time: %v", names, w.trace)
	}
	if names == "" {
		return names
	}
	l := w.lines[names[0]-'A']
	if w.writer != nil && !l.knows(w.writer) {
		t.Fatalf("%s writes over what %s wrote: %v", l.name, w.writer.name, w.trace)
	}
	w.writer = l
	return names
}

// writers are the lines that may write now.
func (w *world) writers() (names string) {
	for _, l := range w.lines {
		for _, p := range l.procs {
			if !p.dead && p.CheckWritable() == nil {
				names += l.name
				break
			}
		}
	}
	return names
}

// pass lets time pass while all living processes look.
func (w *world) pass(t *testing.T, d time.Duration) {
	t.Helper()
	for end := w.now.Add(d); w.now.Before(end); w.now = w.now.Add(every) {
		for _, l := range w.lines {
			for _, p := range l.procs {
				if !p.dead {
					p.look()
				}
			}
		}
		w.check(t)
	}
}

func (w *world) want(t *testing.T, writers string) {
	t.Helper()
	if got := w.writers(); got != writers {
		t.Fatalf("%q may write, want %q: %v", got, writers, w.trace)
	}
}

// Clones are started, rolled back, killed and partitioned at random. None may overwrite data it
// does not know about.
func TestAtMostOneCloneWrites(t *testing.T) {
	inv.Covers(t, "INV-T3", "INV-T7", "INV-D9")
	wrote := map[string]int{}
	for seed := range uint64(3000) {
		w := newWorld(seed)
		w.lines[0].start()
		var living []*process
		for range 400 {
			living = living[:0]
			for _, l := range w.lines {
				for _, p := range l.procs {
					if !p.dead {
						living = append(living, p)
					}
				}
			}
			switch n := w.rng.IntN(200); {
			case n == 0 && len(w.lines) < 4:
				w.fork(w.lines[w.rng.IntN(len(w.lines))]).start()
			case n <= 2 && len(living) < 6:
				w.lines[w.rng.IntN(len(w.lines))].start()
			case n == 3 && len(living) > 0:
				living[w.rng.IntN(len(living))].kill()
			case n < 8 && len(living) > 0:
				p := living[w.rng.IntN(len(living))]
				p.cut = !p.cut
			case len(living) > 0:
				p := living[w.rng.IntN(len(living))]
				p.advance()
				if w.rng.IntN(8) == 0 {
					p.seen = p.l.last
				}
			}
			w.now = w.now.Add(time.Duration(w.rng.IntN(600)) * time.Millisecond)
			wrote[w.check(t)]++
		}
		for _, p := range living {
			p.kill()
		}
	}
	if wrote["A"] < 1000 || wrote["B"] < 100 || wrote["C"] < 10 {
		t.Errorf("the simulation hardly gets anywhere: %v", wrote)
	}
}

func TestRunningClusterKeepsBucket(t *testing.T) {
	inv.Covers(t, "INV-D9")
	w := newWorld(7)
	a := w.lines[0]
	for range 3 {
		a.start()
	}
	w.pass(t, 2*wait)
	w.want(t, "A")
	b := w.fork(a)
	for range 3 {
		b.start()
	}
	w.pass(t, 6*wait)
	w.want(t, "A")
	for _, p := range b.procs {
		if !errors.Is(p.CheckWritable(), ErrTaken) {
			t.Errorf("a process of the copy: %v, want ErrTaken", p.CheckWritable())
		}
		p.kill()
	}
	for _, p := range a.procs { // one after the other, and the copy comes again in the middle
		p.kill()
		a.start()
		w.pass(t, wait/2)
		b.start()
	}
	w.pass(t, 6*wait)
	w.want(t, "A")
}

// A plain restart keeps the bucket.
func TestRolledBackClusterCannotWrite(t *testing.T) {
	inv.Covers(t, "INV-D9")
	w := newWorld(8)
	a := w.lines[0]
	p := a.start()
	w.pass(t, every)
	w.want(t, "A") // immediately, because the bucket is new
	p.kill()
	old := w.fork(a)
	p = a.start()
	w.pass(t, every)
	w.want(t, "")
	w.pass(t, 3*wait)
	w.want(t, "A")
	p.kill()
	p = old.start()
	w.pass(t, 3*wait)
	w.want(t, "")
	if !errors.Is(p.CheckWritable(), ErrTaken) {
		t.Errorf("set back: %v, want ErrTaken", p.CheckWritable())
	}
	p.kill()
	a.start()
	w.pass(t, 3*wait)
	w.want(t, "A")
}
