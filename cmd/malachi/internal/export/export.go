// Package export implements `malachi export`, which writes a topic to Parquet or JSON Lines files.
//
// Each record is in the files exactly once, despite crashes and concurrent exporters. All state is
// in the destination; FORMAT.md describes it and the commit protocol. Only the progress report
// starts goroutines.
package export

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"iter"
	"maps"
	"slices"
	"sync/atomic"
	"time"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/cmd/malachi/internal/rows"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/storage"
)

// maxBuffer bounds the rows of one commit, in bytes. JSON escapes can make a file six times as
// large, which still fits objectstore.MaxPut.
const maxBuffer = 32 << 20

// sequencesPerCommit is the number of values of row.Sequence that each commit has. It must exceed
// maxBuffer/rows.RowOverhead.
const sequencesPerCommit = 1_000_000

// retryDelay is the pause after a read has exhausted the client's own retries.
const retryDelay = time.Second

// consumer is a client.Consumer, or a simulated one.
type consumer interface {
	Records(ctx context.Context) iter.Seq2[client.Record, error]
	Cursor() string
	CursorAtPage() string
}

// exporter buffers records and decides when to commit them. It is used for one run.
type exporter struct {
	log       commitLog
	consume   func(client.ConsumeConfig) (consumer, error)
	now       func() time.Time
	interval  time.Duration
	maxBuffer int
	decoding  *decoding       // nil without --decode
	typed     *rows.Converter // likewise; set by open
	writing   context.Context // of the writes, which outlast an interrupt; may be nil

	rows      map[string][]row // by date
	records   int              // in rows
	gaps      []gap
	buffered  int // bytes of rows and gaps
	flushedAt time.Time

	total struct{ records, files, gaps int } // committed by this run
	read  atomic.Int64                       // records
}

// open resumes the export, or starts it at from.
func (e *exporter) open(ctx context.Context, from client.Start) (resumed bool, err error) {
	e.rows = map[string][]row{}
	e.flushedAt = e.now()
	e.log.last.spec = e.log.spec
	if err := e.log.resume(ctx); err != nil {
		return false, err
	}
	if e.decoding != nil {
		e.typed = e.decoding.newConverter(&e.log.last)
	}
	if e.log.last.Number > 0 {
		return true, nil
	}
	// The first commit fixes the start, because a rerun would resolve "latest" or "-1h"
	// differently. A read that ends before the first record turns it into a cursor.
	c, err := e.consume(client.ConsumeConfig{From: from, Until: client.At(time.Unix(0, 0)), OnGap: e.addTopicGap})
	if err != nil {
		return false, err
	}
	for _, err = range c.Records(ctx) {
		break
	}
	if err != nil {
		return false, err
	}
	if err := e.flush(ctx, c.CursorAtPage()); err != nil {
		return false, err
	}
	return false, e.log.loadCommit(ctx, e.log.last.Number) // tests the store
}

// run exports from the last commit to the end that cfg sets. If ctx is canceled or a read fails,
// it commits what it has read. Without an end, it retries temporary read errors indefinitely.
func (e *exporter) run(ctx context.Context, cfg client.ConsumeConfig) (interrupted bool, err error) {
	for {
		readErr, err := e.exportRecords(ctx, cfg)
		if err != nil || readErr == nil {
			return false, err
		}
		if ctx.Err() != nil && errors.Is(readErr, context.Cause(ctx)) {
			return true, nil
		}
		if failure, ok := errors.AsType[*client.Error](readErr); cfg.ExitAtEnd || !ok || !failure.Temporary() {
			return false, readErr
		}
		e.log.warn("%v; retrying", readErr)
		if pause.For(ctx, retryDelay) != nil {
			return true, nil
		}
	}
}

// exportRecords reads from the last commit until the end or readErr, and commits what it has read.
// After err, the buffer no longer matches the cursor, and the exporter must not be used.
func (e *exporter) exportRecords(ctx context.Context, cfg client.ConsumeConfig) (readErr, err error) {
	writing := cmp.Or(e.writing, context.WithoutCancel(ctx))
	var c consumer
	var flushErr error
	cfg.From = client.Cursor(e.log.last.Cursor)
	cfg.IDs = true
	cfg.OnGap = e.addTopicGap
	cfg.OnPage = func() error {
		if e.buffered >= e.maxBuffer || e.now().Sub(e.flushedAt) >= e.interval || e.typed.Err() != nil {
			flushErr = e.flush(writing, c.Cursor())
		}
		return flushErr
	}
	if c, err = e.consume(cfg); err != nil {
		return nil, err
	}
	for record, err := range c.Records(ctx) {
		switch bad, damaged := errors.AsType[*client.BatchError](err); {
		case err == nil:
			e.addRecord(&record)
		case flushErr != nil: // the failed flush has emptied the buffer
			return nil, flushErr
		case errors.Is(err, storage.ErrNewerFormat): // the cursor is past a batch that a newer version can export
			return nil, err
		case damaged:
			e.log.warn("%v", bad)
			e.addGap(gap{Kind: "damaged", Offsets: -1})
		default:
			return err, e.flush(writing, c.Cursor())
		}
		// A compressed page can expand far beyond the limit, so this cannot wait for its end.
		if e.buffered >= e.maxBuffer || e.typed.Err() != nil {
			if err := e.flush(writing, c.Cursor()); err != nil {
				return nil, err
			}
		}
	}
	return nil, e.flush(writing, c.Cursor())
}

func (e *exporter) addRecord(record *client.Record) {
	e.read.Add(1)
	sequence := (e.log.last.Number+1)*sequencesPerCommit + int64(e.records)
	e.records++
	date := record.AppendTime.UTC().Format(time.DateOnly)
	if e.log.spec.ByTimestamp {
		date = record.Time.UTC().Format(time.DateOnly)
	}
	var r row
	var size int
	if e.typed != nil {
		r.cells, size = e.typed.Convert(record, sequence)
	} else {
		r, size = newRow(record)
		r.Sequence = sequence
	}
	e.rows[date] = append(e.rows[date], r)
	e.buffered += size
}

func (e *exporter) addTopicGap(g client.Gap) {
	if g.Compacted {
		e.log.warn("gap: compaction removed tombstones before they were exported, so deleted keys can appear to exist")
		e.addGap(gap{Kind: "compacted", Range: g.Range, Offsets: g.Offsets})
		return
	}
	kind := "trimmed"
	if g.Lost {
		kind = "lost"
	}
	size := "an unknown number of offsets"
	if g.Offsets >= 0 {
		size = terminal.Count(g.Offsets, "offset")
	}
	e.log.warn("gap: %s of range %s: %s", size, g.Range, kind)
	e.addGap(gap{Kind: kind, Range: g.Range, Offsets: g.Offsets})
}

func (e *exporter) addGap(g gap) {
	e.gaps = append(e.gaps, g)
	e.buffered += rows.RowOverhead
}

// flush commits the buffer, which must hold exactly the records between the last commit and cursor.
func (e *exporter) flush(ctx context.Context, cursor string) error {
	e.flushedAt = e.now()
	if err := e.typed.Err(); err != nil || (e.buffered == 0 && cursor == e.log.last.Cursor) {
		return err
	}
	write := writeRows
	if e.typed != nil {
		write, e.log.columns, e.log.families = e.writeTypedRows, e.typed.Columns(), e.typed.Families
	}
	var files []file
	for _, date := range slices.Sorted(maps.Keys(e.rows)) {
		var b bytes.Buffer
		if err := write(&b, &e.log.last, e.rows[date]); err != nil {
			return fmt.Errorf("encode the records of %s: %w", date, err)
		}
		files = append(files, file{date: date, data: b.Bytes()})
		delete(e.rows, date)
	}
	if err := e.log.append(ctx, cursor, files, e.gaps); err != nil {
		return err
	}
	e.total.records += e.records
	e.total.files += len(files)
	e.total.gaps += len(e.gaps)
	e.gaps = nil
	e.records = 0
	e.buffered = 0
	return nil
}
