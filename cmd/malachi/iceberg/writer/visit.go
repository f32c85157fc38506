package writer

import (
	"context"
	"errors"
	"slices"
	"time"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/cmd/malachi/iceberg/lake"
	"github.com/malachilog/malachi/cmd/malachi/iceberg/ledger"
	"github.com/malachilog/malachi/cmd/malachi/internal/codec"
	"github.com/malachilog/malachi/cmd/malachi/internal/rows"
	"github.com/malachilog/malachi/storage"
)

const (
	// maxSlice is the longest time for which one task of a visit keeps other tables waiting.
	maxSlice = 20 * time.Second
	// A table is maintained after this many commits, or after this time.
	commitsPerMaintenance = 30
	maintenanceInterval   = time.Hour
)

// visits is what one visit leaves to the next. Losing it costs only work.
type visits struct {
	tableID string
	// These are the table's counts when it was last seen.
	rows, gaps, misfits int64

	maintainedAt     time.Time
	maintainedCommit int64
	hasMore          bool // an earlier task of the visit has left work

	undecoded                      *codec.Report
	reminder, rivals, uncheckedGap reminder
	warnOfMisfit                   func(field string)
	hasReportedFaults              bool

	erasureVisits
}

// visit does all that is due, and reports whether some of it is left. A failure of the cluster does
// not keep the table from being erased and maintained, but can keep an erasure pending.
func (w *Writer) visit(ctx context.Context, e *entry) (hasMore bool, _ error) {
	defer e.table.Release()
	if err := w.load(ctx, e); err != nil || !e.table.IsLoaded() {
		return false, err
	}
	defer w.observe(e)
	var first error
	for _, task := range []func(context.Context, *entry) (bool, error){
		w.check, w.append, w.moveGroup, w.rewrite, w.erase, w.maintain,
	} {
		if !e.table.IsLoaded() || ctx.Err() != nil {
			break
		}
		e.hasMore = hasMore
		isLeft, err := task(ctx, e)
		hasMore = hasMore || isLeft
		// A missing topic must not hide why its erasures are incomplete.
		if err != nil && (first == nil || errors.Is(first, storage.ErrTopicNotFound)) {
			first = err
		}
	}
	if hasMore && errors.Is(first, storage.ErrTopicNotFound) {
		return true, nil // the error can end the run, so it waits for the table's erasures
	}
	return hasMore, first
}

func (w *Writer) load(ctx context.Context, e *entry) error {
	t := e.table
	err := t.Load(ctx)
	if errors.Is(err, lake.ErrNoTable) {
		// A mistyped or forbidden topic must not leave a table behind.
		if err = w.checkTopic(ctx, e); err == nil {
			err = t.LoadOrCreate(ctx)
		}
		if e.isDeleted = w.isTopicDeleted(e, err); e.isDeleted {
			t.State = ledger.State{}
			return nil
		}
	}
	if err != nil {
		return err
	}
	if e.tableID != t.ID() {
		w.deps.Say("topic %s: its table is %s, at %s", e.topic, lake.NameTable(e.topic), t.Location())
		e.visits = visits{
			tableID: t.ID(), rows: t.State.Rows, gaps: t.State.GapCount, misfits: t.State.Misfits,
			undecoded: &codec.Report{Say: w.sayOf(e)}, warnOfMisfit: rows.NewMisfitWarner(w.sayOf(e)),
		}
	}
	if t.State.Run != w.run && t.State.Rows > e.rows && e.rivals.isDue(true) {
		w.deps.Say(
			"topic %s: another process also writes its table; no record is duplicated, but one is enough",
			e.topic,
		)
	}
	w.observe(e)
	return nil
}

// checkTopic makes a read that ends before the first record.
func (w *Writer) checkTopic(ctx context.Context, e *entry) error {
	c, err := w.deps.Source.Consume(e.topic, client.ConsumeConfig{
		Until: client.At(time.Unix(0, 0)), OnGap: func(client.Gap) {},
	})
	if err != nil {
		return err
	}
	for _, err = range c.Records(ctx) {
		break
	}
	return err
}

// observe updates the metrics from the table's state, so they include a commit whose response was
// lost.
func (w *Writer) observe(e *entry) {
	s := &e.table.State
	if s.Run == w.run {
		w.committed.Add(s.Rows - e.rows)
		w.misfits.Add(s.Misfits - e.misfits)
	}
	// Erasures become gaps in commits that do not move the cursor, so Run says nothing of those.
	newGaps := max(0, s.GapCount-e.gaps)
	w.gaps.Add(newGaps)
	for _, g := range s.Gaps[max(0, len(s.Gaps)-int(newGaps)):] {
		w.deps.Say("topic %s: gap: %s", e.topic, describeGap(g))
	}
	e.rows, e.gaps, e.misfits = s.Rows, s.GapCount, s.Misfits
	if !s.UncheckedSince.IsZero() && e.uncheckedGap.isDue(true) {
		w.deps.Say("topic %s: a gap may have hidden an erasure: repeat the topic's erasures with `malachi-iceberg "+
			"erase`, and then pass it --accept-gaps", e.topic)
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	e.status.erasingSince, e.status.hasUncheckedGap = s.FindOldestErasure(), !s.UncheckedSince.IsZero()
}

func (w *Writer) maintain(ctx context.Context, e *entry) (hasMore bool, err error) {
	t := e.table
	isDue := t.State.Commit-e.maintainedCommit >= commitsPerMaintenance ||
		time.Since(e.maintainedAt) >= maintenanceInterval
	isLast := !w.cfg.Follow && !e.hasMore
	if !isDue && !isLast {
		return false, nil
	}
	if hasMore, err = t.Maintain(ctx, time.Now().Add(maxSlice)); err == nil && !hasMore {
		e.maintainedAt, e.maintainedCommit = time.Now(), t.State.Commit
	} else {
		e.maintainedAt = time.Time{}
	}
	return hasMore, err
}

// isTopicDeleted reports whether an error of a read means that a topic which was listed is gone.
func (w *Writer) isTopicDeleted(e *entry, err error) bool {
	return errors.Is(err, storage.ErrTopicNotFound) && !slices.Contains(w.cfg.Topics.ListLiterals(), e.topic)
}
