package mirror

import (
	"context"
	"iter"
	"maps"
	"slices"
	"sync"
	"time"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/mirror"
	"github.com/malachilog/malachi/internal/core/mirror/copier"
	"github.com/malachilog/malachi/internal/each"
	"github.com/malachilog/malachi/services/kafka/source"
)

// interval is the time between two looks at topics, groups and reports.
const interval = 5 * time.Second

// runner is the state that the loops of a copier share.
type runner struct {
	*clusters
	flags runFlags
	skips map[place][]int64
	jobs  *each.ErrGroup

	refresh signal          // wakes followTopics
	listed  signal          // wakes readLastRecords
	layouts chan layoutWork // unbuffered, from followTopics to changeLayouts
	// oversized has a token for each running fetch that is expected to exceed its limit.
	oversized chan struct{}

	// Only followTopics uses these.
	hasLoop    map[int32]bool // by source broker
	settingsAt time.Time      // of the last read of all settings
	roundAt    time.Time      // when the current round began to read the source

	mu        sync.Mutex    // guards the rest, with all topics and partitions
	changed   chan struct{} // closed by update
	topics    map[string]*topic
	byLeader  map[int32][]*part       // as of the last refresh
	skipped   map[string]bool         // the topics that are not copied, and whether that is a failure
	isTaken   map[string]bool         // the names under which this process creates no mirror any more
	retryAt   map[string]time.Time    // when to repeat a refused creation or resize
	inSource  map[string]source.Topic // as of the last refresh
	hasAll    bool                    // every selected topic is in topics or skipped
	queue     queue
	turn      uint64    // counts the fetches
	readAfter time.Time // for --rate
	records   uint64
	bytes     uint64
	clamped   uint64 // timestamps
}

func newRunner(c *clusters, f runFlags, skips map[place][]int64) *runner {
	return &runner{
		clusters: c, flags: f, skips: skips,
		refresh: make(signal, 1), listed: make(signal, 1), layouts: make(chan layoutWork), changed: make(chan struct{}),
		hasLoop: map[int32]bool{}, topics: map[string]*topic{},
		skipped: map[string]bool{}, isTaken: map[string]bool{}, retryAt: map[string]time.Time{},
		oversized: make(chan struct{}, maxOversizedFetches),
	}
}

// topic is a mirror that is being copied.
type topic struct {
	// These never change.
	name, uid string
	origin    *v1.TopicMirror
	// Only followTopics uses settings, and without the mutex.
	settings source.Configs

	partitions []*part
	hasSource  bool // the source has the same topic
	isDropped  bool
	// followedAt is when the source had settings with which the mirror keeps no less.
	followedAt time.Time
}

// part is a partition that is being copied. Its place and its owner never change.
type part struct {
	place
	owner   *topic
	machine *copier.Machine
	at      source.Partition

	isReading   bool      // its last record, from the mirror
	isAppending bool      // a call has some of its chunks
	notBefore   time.Time // of the next read from the source
	fetchedAt   time.Time // when its last fetch began
	served      uint64    // the turn of its last progress
	failures    int       // of appends in a row
	start       int64     // the mirror's log start
	reported    mirror.Report
	reportedAt  time.Time
}

// spawn runs a job in a goroutine. If it panics, the copier ends.
func (r *runner) spawn(job func()) {
	r.jobs.Go(func() error {
		job()
		return nil
	})
}

// update changes the shared state, and wakes the loops. change must do no I/O.
func (r *runner) update(change func()) {
	r.mu.Lock()
	defer r.mu.Unlock()
	change()
	close(r.changed)
	r.changed = make(chan struct{})
}

// view is update for a function that gives the other loops no work. It returns a channel that the
// next update closes.
func (r *runner) view(read func()) <-chan struct{} {
	r.mu.Lock()
	defer r.mu.Unlock()
	read()
	return r.changed
}

// listTopics needs the mutex.
func (r *runner) listTopics() []*topic { return slices.Collect(maps.Values(r.topics)) }

// allParts needs the mutex.
func (r *runner) allParts() iter.Seq[*part] {
	return func(yield func(*part) bool) {
		for _, t := range r.topics {
			for _, p := range t.partitions {
				if !yield(p) {
					return
				}
			}
		}
	}
}

// signal wakes one loop. It has room for one request, which stands for all that are waiting.
type signal chan struct{}

func (s signal) raise() {
	select {
	case s <- struct{}{}:
	default:
	}
}

// await returns when wake is ready, after a time, or when ctx ends. wake may be nil.
func await(ctx context.Context, wake <-chan struct{}, most time.Duration) {
	timer := time.NewTimer(most)
	defer timer.Stop()
	select {
	case <-wake:
	case <-timer.C:
	case <-ctx.Done():
	}
}
