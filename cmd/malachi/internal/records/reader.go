package records

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"regexp"
	"time"

	"github.com/spf13/cobra"
	"golang.org/x/sync/errgroup"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/cmd/malachi/internal/codec"
	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/session"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

// degradedReadTimeout bounds best-effort reads, such as those without a metadata quorum.
const degradedReadTimeout = 5 * time.Second

// reader reads a topic and writes its records.
type reader struct {
	session *session.Session
	std     terminal.Streams
	config  client.ConsumeConfig
	count   int64                     // maximum number of records; 0 means no limit
	last    int                       // start this many records before the end; 0 uses config.From
	keep    func(*client.Record) bool // applies to the stored record; nil: all
	grep    *regexp.Regexp            // applies to the decoded value; may be nil
	report  *codec.Report             // nil without --decode
	format  recordFormat
	write   func(r *client.Record, line []byte) error
	flush   func() error
	cursors *cursorFile // nil disables periodic saves
	isFresh bool        // no earlier run can have read records that are now lost

	topic    string
	consumer *client.Consumer
	decoder  *codec.Decoder // nil without --decode
	n        int64          // records that were written
	damaged  int
	gaps     int
	saved    string // the cursor that was saved last, at savedAt
	savedAt  time.Time
	record   client.Record // reused, as is line, to avoid an allocation per record
	line     []byte
}

// openReading opens a session and checks that the topics exist. Without a metadata quorum, it warns
// and continues with a short timeout.
func openReading(cmd *cobra.Command, std terminal.Streams, topics []string) (*session.Session, error) {
	s, err := session.Open(cmd, client.Config{})
	if err != nil {
		return nil, err
	}
	for _, topic := range topics {
		err = s.Check(cmd.Context(), topic, session.CallTimeout)
		if e, ok := errors.AsType[*client.Error](err); ok && e.Reason == v1.Reason_UNAVAILABLE {
			// The fetch will show whether the broker has the topic in its cache.
			terminal.Say(std.Err, "malachi: the metadata is unavailable, so the newest records may be missing (%s)",
				e.Message)
			s.Quit()
			return session.Open(cmd, client.Config{DeliveryTimeout: degradedReadTimeout})
		}
		if err != nil {
			s.Quit()
			return nil, err
		}
	}
	return s, nil
}

// readTopics consumes the topics concurrently, each with a copy of as, until all finish or one
// fails.
func readTopics(ctx context.Context, topics []string, template reader, from *cursorFile) ([]*reader, error) {
	var readers []*reader
	for _, topic := range topics {
		r := template.forTopic(ctx, topic)
		r.config.From = from.startPosition(topic, template.config.From)
		r.config.OnGap = r.reportGap
		if r.last > 0 && r.config.From == client.Earliest() { // a saved cursor takes precedence
			if err := r.seekLast(ctx); err != nil {
				return nil, err
			}
		}
		if !r.config.Filter.IsZero() {
			r.config.OnPage = r.saveScanProgress
		}
		var err error
		if r.consumer, err = r.session.Consume(topic, r.config); err != nil {
			return nil, exit.AsUsage(err)
		}
		readers = append(readers, &r)
	}
	all, reading := errgroup.WithContext(ctx)
	for _, r := range readers {
		all.Go(func() error { return from.explainBadCursor(r.topic, r.read(reading)) })
	}
	return readers, all.Wait()
}

// isRestart reports whether a gap is where a restore or a recovery has continued the topic. All
// later writes have built on the surviving records, so those alone are a consistent history.
func isRestart(g client.Gap) bool { return g.Lost && g.Offsets < 0 }

func (r *reader) reportGap(g client.Gap) {
	if !r.isFresh || !isRestart(g) {
		r.gaps++
	}
	terminal.Say(r.std.Err, "malachi: gap: %s", terminal.GapText(g))
}

// forTopic returns a copy that shares no decoder with other goroutines.
func (r *reader) forTopic(ctx context.Context, topic string) reader {
	own := *r
	own.topic = topic
	if r.report != nil {
		own.decoder = codec.NewDecoder(ctx, r.session, r.report)
		own.decoder.Configure(&own.config)
		own.decoder.ResolveFilter(ctx, r.session, topic, &own.config.Filter)
	}
	if filter := own.config.Filter; filter.DecodedKey != nil {
		filter.Contains = nil          // grep searches the decoded value
		own.keep, _ = filter.Matcher() // the flags were checked
	}
	return own
}

// seekLast limits the reader to the records of --last.
func (r *reader) seekLast(ctx context.Context) error {
	from, until, err := r.session.FindLast(ctx, r.topic, r.last)
	if err != nil {
		return explainReadError(ctx, r.session, "consume", err)
	}
	r.config.From = from
	if r.config.ExitAtEnd {
		r.config.Until = until
	}
	return nil
}

// errQuiet interrupts an idle iteration, so that the cursor can be saved.
var errQuiet = errors.New("nothing new for a while")

// read writes records until the iteration ends or -n is reached. It updates the cursor file within
// two seconds of a record, even if no other follows.
func (r *reader) read(ctx context.Context) error {
	for {
		readCtx, cancel := context.WithCancelCause(ctx)
		quiet := time.AfterFunc(time.Hour, func() { cancel(errQuiet) })
		quiet.Stop()
		err := r.readUntilIdle(readCtx, quiet)
		quiet.Stop()
		cancel(nil)
		if !errors.Is(err, errQuiet) || ctx.Err() != nil {
			return err
		}
		if err := r.saveCursor(); err != nil {
			return err
		}
	}
}

// readUntilIdle runs one iteration. It arms quiet, which cancels ctx, while there is unsaved
// progress.
func (r *reader) readUntilIdle(ctx context.Context, quiet *time.Timer) error {
	noted, since := true, time.Time{}
	for next, err := range r.consumer.Records(ctx) {
		if enough, err := r.writeItem(next, err); enough || err != nil {
			return err
		}
		switch {
		case r.cursors == nil:
		case noted:
			noted, since = false, time.Now()
			quiet.Reset(2 * saveInterval)
		case time.Since(since) > saveInterval:
			if err := r.saveCursor(); err != nil {
				return err
			}
			noted = true
			quiet.Stop()
		}
	}
	return r.decoder.Err()
}

// writeItem filters, formats and writes what an iteration has yielded, with or
// without a group. It reports whether -n is reached.
func (r *reader) writeItem(record client.Record, failure error) (enough bool, err error) {
	if bad, ok := errors.AsType[*client.BatchError](failure); ok {
		r.damaged++
		terminal.Say(r.std.Err, "malachi: damaged: %v", bad)
		return false, nil
	}
	r.record = record
	if failure != nil || (r.keep != nil && !r.keep(&r.record)) {
		return false, cmp.Or(failure, r.decoder.Err())
	}
	if err := r.decoder.Decode(&r.record); err != nil {
		return false, err
	}
	if r.grep != nil && !r.grep.Match(r.record.Value) {
		r.report.NoteRejected(&r.record)
		return false, nil
	}
	if r.line, err = r.format(r.line[:0], r.topic, &r.record); err != nil {
		return false, err
	}
	if err := r.write(&r.record, r.line); err != nil {
		return false, err
	}
	r.n++
	return r.n == r.count, nil
}

// saveScanProgress saves a cursor that the broker's filter has advanced.
func (r *reader) saveScanProgress() error {
	if r.cursors == nil || time.Since(r.savedAt) < saveInterval || r.consumer.Cursor() == r.saved {
		return r.decoder.Err()
	}
	return r.saveCursor()
}

func (r *reader) saveCursor() error {
	if err := cmp.Or(r.decoder.Err(), r.flush()); err != nil {
		return err
	}
	r.saved, r.savedAt = r.consumer.Cursor(), time.Now()
	return r.cursors.save(r.topic, r.saved)
}

// failIfSkipped returns the error of a command that has finished without some of the records.
func failIfSkipped(damaged, gaps int) error {
	switch {
	case damaged > 0:
		return fmt.Errorf("damaged batches were skipped: %d: %w", damaged, exit.ErrCheck)
	case gaps > 0:
		return fmt.Errorf("the output lacks the records of %s: %w", terminal.Count(gaps, "gap"), exit.ErrCheck)
	}
	return nil
}

// explainReadError adds advice to API errors and interrupts, and returns local errors unchanged.
func explainReadError(ctx context.Context, s *session.Session, op string, err error) error {
	if _, call := errors.AsType[*client.Error](err); !call && ctx.Err() == nil {
		return err
	}
	return exit.Failed(ctx, s.Server, op, err)
}

// reportCursor prints and saves the cursor after the last written record.
func (r *reader) reportCursor(ctx context.Context, cursors *cursorFile, several bool, failure error) error {
	// After a failed lookup of a schema, the cursor is past a record that was not written.
	if r.consumer.Cursor() == "" || (r.n == 0 && failure != nil && ctx.Err() == nil) || r.decoder.Err() != nil {
		return nil
	}
	at := serverCursor(ctx, r.session.Client, r.topic, r.consumer)
	topicSuffix := ""
	if several {
		topicSuffix = " of " + r.topic
	}
	terminal.Say(r.std.Err, "malachi: read %s%s; resume with --from %s",
		terminal.Count(r.n, "record"), topicSuffix, terminal.Quote(at))
	return cursors.save(r.topic, at)
}
