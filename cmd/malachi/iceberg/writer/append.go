package writer

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/cmd/malachi/iceberg/lake"
	"github.com/malachilog/malachi/cmd/malachi/iceberg/ledger"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	"github.com/malachilog/malachi/storage"
)

const (
	// pageBytes keeps the consumer from reading a backlog in the largest pages.
	pageBytes = 4 << 20
	// maxMarkersPerCommit bounds the memory of a commit.
	maxMarkersPerCommit = 100_000
	// stopTime is how long the last commit may take after an interrupt.
	stopTime = 20 * time.Second
)

// errSliceEnded ends a read that has had its turn.
var errSliceEnded = errors.New("the time for this commit is over")

// reading is the part of a topic that goes into one commit.
type reading struct {
	writer   *Writer
	state    *ledger.State
	maker    *rowMaker
	consumer Consumer
	erasures []ledger.Erasure
	// err ended the read. The cursor is still exact, unless isBeyond.
	err error
	// isBeyond means that the cursor has passed a record that the attempt lacks.
	isBeyond bool
}

// append commits the records after the table's cursor, for as long as the table's turn lasts.
func (w *Writer) append(ctx context.Context, e *entry) (hasMore bool, _ error) {
	began, t := time.Now(), e.table
	a, erasures := t.Begin(), t.State.Erasures.Total()
	r, err := w.startReading(ctx, e, &a.State, began.Add(min(w.cfg.Interval, maxSlice)))
	if err != nil {
		return false, err
	}
	// What was read before an interrupt is still committed.
	writing, cancel := context.WithCancel(context.WithoutCancel(ctx))
	defer cancel()
	defer context.AfterFunc(ctx, func() { time.AfterFunc(stopTime, cancel) })()
	if err := a.Append(writing, func(yield func(lake.Row) bool) { r.read(ctx, yield) }); err != nil {
		return false, err
	}
	if r.isBeyond {
		return false, r.err
	}
	hasNews := a.State.Rows > t.State.Rows || a.State.GapCount > t.State.GapCount || len(r.erasures) > 0
	hasPages := r.err == nil || errors.Is(r.err, errSliceEnded) // otherwise the cursor may be only a start
	if cursor := r.consumer.Cursor(); hasNews || (hasPages && cursor != t.State.Cursor) {
		a.State.Cursor, a.State.Run = cursor, w.run
		if err := r.commit(writing, a); err != nil {
			return false, err
		}
	}
	e.isDeleted, e.isMissing = w.isTopicDeleted(e, r.err), errors.Is(r.err, storage.ErrTopicNotFound)
	if r.err == nil { // a missing topic can return with unread records, by an undelete or a restore
		e.settled = erasures
	}
	if r.err != nil && !e.isDeleted {
		if errors.Is(r.err, errSliceEnded) {
			return true, nil
		}
		return false, r.err
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	e.status.caughtUp = began
	return false, nil
}

func (w *Writer) startReading(ctx context.Context, e *entry, state *ledger.State, until time.Time) (*reading, error) {
	maker, err := w.newRowMaker(ctx, e, state)
	if err != nil {
		return nil, err
	}
	r := &reading{writer: w, state: state, maker: maker}
	cfg := client.ConsumeConfig{ExitAtEnd: true, IDs: true, MaxBytes: pageBytes, OnGap: r.addGap, OnPage: func() error {
		if time.Now().After(until) || len(r.erasures) >= maxMarkersPerCommit {
			return errSliceEnded
		}
		return nil
	}}
	if state.Cursor != "" {
		cfg.From = client.Cursor(state.Cursor)
	}
	r.consumer, err = w.deps.Source.Consume(e.topic, cfg)
	return r, err
}

// read yields a row for each record, except for erase markers.
func (r *reading) read(ctx context.Context, yield func(lake.Row) bool) {
	for record, err := range r.consumer.Records(ctx) {
		_, isDamaged := errors.AsType[*client.BatchError](err)
		switch {
		case errors.Is(err, storage.ErrNewerFormat): // a newer version can read the batch
			r.err, r.isBeyond = err, true
			return
		case isDamaged:
			r.state.AddGap(ledger.Gap{Kind: "damaged", Offsets: -1, Time: time.Now().UTC()})
			continue
		case err != nil:
			r.err = err
			return
		case record.EraseMarker:
			r.addMarker(&record)
			continue
		}
		row, err := r.maker.convert(&record)
		if err != nil {
			r.err, r.isBeyond = err, true
			return
		}
		r.state.Rows++
		r.writer.read.Add(1)
		if !yield(row) {
			return
		}
	}
}

// addMarker stores no row, because that would keep the key.
func (r *reading) addMarker(marker *client.Record) {
	e := describeMarker(marker)
	e.Before, e.Requested = r.state.Rows, time.Now().UTC()
	r.erasures = append(r.erasures, e)
}

// describeMarker returns the part of an erasure that the marker itself has.
func describeMarker(marker *client.Record) ledger.Erasure {
	return ledger.Erasure{
		Digest: ledger.DigestOf(marker.Key), Marker: marker.ID, Partition: findPartition(marker),
		AppendTime: marker.AppendTime.UTC(),
	}
}

func findPartition(record *client.Record) *int64 {
	if record.Partition == nil {
		return nil
	}
	return new(int64(*record.Partition))
}

func (r *reading) addGap(g client.Gap) {
	kind := "trimmed"
	if g.Compacted {
		kind = "compacted"
	} else if g.Lost {
		kind = "lost"
	}
	r.state.AddGap(ledger.Gap{Kind: kind, Range: g.Range, Offsets: g.Offsets, Time: time.Now().UTC()})
}

func describeGap(g ledger.Gap) string {
	switch g.Kind {
	case "compacted":
		return "compaction removed tombstones before the table had them, so deleted keys can appear to exist"
	case "damaged":
		return "a damaged batch was skipped"
	case ledger.LostErasures:
		return fmt.Sprintf("the table has lost %s, requested since %s, because %s",
			terminal.Count(g.Offsets, "pending erasure"), g.Time.Format(time.RFC3339), lossCauses)
	}
	return terminal.GapText(client.Gap{Lost: g.Kind == "lost", Range: g.Range, Offsets: g.Offsets})
}

func (r *reading) commit(ctx context.Context, a *lake.Attempt) error {
	if err := r.maker.storeColumns(); err != nil {
		return err
	}
	if err := a.RequestErasures(ctx, r.erasures); err != nil {
		return err
	}
	return a.Commit(ctx)
}
