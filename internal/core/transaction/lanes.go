package transaction

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/malachilog/malachi/internal/core/fairshare"
	"github.com/malachilog/malachi/internal/sizes"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/producers"
)

// A commit keeps its lane while one of its topics is blocked. The rules in this file leave lanes
// for the other topics (INV-L2). Brokers apply them before they propose a commit, so they need no
// feature level, and a stale table only delays a transaction.

const (
	// MaxDelayed is the number of delayed commits at which a topic refuses new transactions.
	MaxDelayed = 4
	// topicLaneQuota limits the lanes of the commits of one topic.
	topicLaneQuota = fairshare.Quarter
)

// usableLanes is the number of commits that can be published at the same time.
var usableLanes = sizes.Get("transaction.lanes", producers.Lanes)

// ErrBlocked refuses a transaction before its commit.
var ErrBlocked = fmt.Errorf("earlier commits are waiting for it: retry, or see `malachi transaction list`: %w",
	storage.ErrUnavailable)

// Record.Cause begins with one of these and the name of a topic, if that delays the publication.
const recordsCause, positionsCause = "topic ", "store positions in topic "

// BlameTarget returns the error of a publication that cannot append to a topic.
func BlameTarget(name string, err error) error {
	return fmt.Errorf("%s%s: %w", recordsCause, name, err)
}

// BlameInput returns the error of a publication that cannot store its positions in a topic.
func BlameInput(name string, err error) error {
	return fmt.Errorf("%s%s: %w", positionsCause, name, err)
}

// use is a topic as the target or as the input of transactions. One that takes no records can still
// store positions.
type use struct {
	name    string
	isInput bool
}

func (r *Record) listUses() (uses []use) {
	for _, t := range r.Targets {
		uses = append(uses, use{t.Name, false})
	}
	for _, p := range r.Positions {
		if input := (use{p.Name, true}); !slices.Contains(uses, input) {
			uses = append(uses, input)
		}
	}
	return uses
}

// findBlamed returns the topic that delays a publication, if its cause names one.
func (r *Record) findBlamed() (_ use, found bool) {
	subject, _, _ := strings.Cut(r.Cause, ": ")
	if name, isInput := strings.CutPrefix(subject, positionsCause); isInput {
		return use{name, true}, true
	}
	name, found := strings.CutPrefix(subject, recordsCause)
	return use{name, false}, found
}

// CheckBlocked returns ErrBlocked if a topic of a transaction delays MaxDelayed commits.
func (t *Table) CheckBlocked(r *Record) error {
	if t == nil || t.delayed < MaxDelayed {
		return nil
	}
	delayed := map[use]int{}
	for other := range t.Unfinished("") {
		if blamed, found := other.findBlamed(); found {
			delayed[blamed]++
		}
	}
	for _, u := range r.listUses() {
		if delayed[u] >= MaxDelayed {
			return fmt.Errorf("topic %s accepts no transactions now: %w", u.name, ErrBlocked)
		}
	}
	return nil
}

// CheckLaneShare returns ErrNoLane if a topic of a transaction has its share of the lanes. That
// limits a burst of commits before any is known to be delayed.
func (t *Table) CheckLaneShare(r *Record) error {
	if t == nil {
		return nil
	}
	free := usableLanes - t.total.lanes
	if topicLaneQuota.AllowsOneMore(t.total.lanes, free) {
		return nil // even a topic that held all taken lanes would be below its quota
	}
	held := map[use]int{}
	for other := range t.Unfinished("") {
		if blamed, found := other.findBlamed(); found { // its other topics are not at fault
			held[blamed]++
		} else if other.State == Committing {
			for _, u := range other.listUses() {
				held[u]++
			}
		}
	}
	for _, u := range r.listUses() {
		if !topicLaneQuota.AllowsOneMore(held[u], free) {
			return fmt.Errorf("topic %s: %w", u.name, ErrNoLane)
		}
	}
	return nil
}

// laneWait records when a change began, and when it was last refused.
type laneWait struct {
	began, refused storage.Time
	refusal        error
}

// explain rewords the error of a step that the end of ctx has interrupted, if the change spent most
// of its time waiting for a lane. The step would blame the metadata quorum, however little time was
// left for it.
func (w laneWait) explain(ctx context.Context, err error, now storage.Time) error {
	interrupted := err != nil && errors.Is(err, ctx.Err())
	if !interrupted || !errors.Is(w.refusal, ErrNoLane) || now-w.refused > w.refused-w.began {
		return err
	}
	text := "the commit timed out while waiting for earlier ones: " + w.refusal.Error()
	if errors.Is(err, storage.ErrOutcomeUnknown) {
		text += ": " + storage.ErrOutcomeUnknown.Error()
	}
	return &rewordedError{text, err}
}

// rewordedError replaces the message of its cause, which still decides the code.
type rewordedError struct {
	text  string
	cause error
}

func (e *rewordedError) Error() string { return e.text }

func (e *rewordedError) Unwrap() error { return e.cause }
