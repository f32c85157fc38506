package records

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"time"

	"github.com/spf13/cobra"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/cmd/malachi/internal/codec"
	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/flags"
	"github.com/malachilog/malachi/cmd/malachi/internal/session"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

type copyFlags struct {
	from, until, cursorFile string
	to                      session.Destination
	follow, spread          bool
	deadLetters, byKey      bool
	ignoreSchemas           bool
}

func newCopy(std terminal.Streams) *cobra.Command {
	var f copyFlags
	cmd := &cobra.Command{
		Use:               "copy FROM-TOPIC TO-TOPIC",
		ValidArgsFunction: completeTopics,
		SuggestFor:        []string{"cp", "mirror", "replicate", "move", "mv"},
		Short:             "Copy records to another topic or cluster",
		Long: `Copy records, with their keys, headers and timestamps, to an existing topic. The
command stops at the current end of the source, unless --follow is given.

With --cursor-file, the next run resumes where this one stopped. After a crash,
about the last second of records is copied again.

If both topics have the same number of Kafka partitions, each record keeps its
partition, unless partitions were added to the source. Otherwise, and with
--by-key, the destination chooses the partition from the key. A destination with
another partitioner needs --by-key.

A copy to another cluster stops before a record whose schema ID can name another
schema there. It warns of schemas that the destination lacks.

With --dead-letters, FROM-TOPIC is a dead-letter topic. The records that came
from TO-TOPIC are sent back without their dead-letter headers, and those of
other topics, or of no known topic, are skipped. Use --cursor-file to send each
of them once.

The last line on stderr has the count and the cursor. Exit code 7 means that
only some records were copied. 8 means that the copy has finished, but that the
source had a gap or a damaged batch.`,
		Example: `  malachi copy orders orders-test
  malachi copy orders orders --to-server https://other:4040 \
    --cursor-file orders.cursor --follow
  malachi copy orders-dead orders --dead-letters --cursor-file dead.cursor`,
		Args: func(_ *cobra.Command, args []string) error {
			if len(args) != 2 {
				return exit.Usage("name two topics: malachi copy FROM-TOPIC TO-TOPIC")
			}
			return nil
		},
	}
	fl := cmd.Flags()
	fl.StringVar(&f.to.Server, "to-server", "", "broker of the destination cluster (default: the source cluster)")
	fl.StringVar(&f.to.Profile, "to-profile", "", "`NAME` of the destination cluster's profile")
	fl.StringVar(&f.to.KeyFile, "to-key-file", "",
		"`FILE` with the API key for the destination; another cluster never gets the source's key")
	fl.StringVar(&f.from, "from", "earliest",
		"start `POSITION`: earliest, latest, a cursor, PARTITION@OFFSET or an append time")
	fl.StringVar(&f.until, "until", "", "stop before this append `TIME`, or before PARTITION@OFFSET")
	fl.BoolVar(&f.follow, "follow", false, "wait for new records until Ctrl-C")
	fl.StringVar(&f.cursorFile, "cursor-file", "", "resume from, and save the position to, this `FILE`")
	fl.BoolVar(&f.spread, "spread", false, "spread keyless records over all ranges; keeps only per-key order")
	fl.BoolVar(&f.byKey, "by-key", false, "let the destination's partitioner choose each record's Kafka partition")
	fl.BoolVar(&f.deadLetters, "dead-letters", false, "send dead letters back to the topic that they came from")
	fl.BoolVar(&f.ignoreSchemas, "ignore-schemas", false, "do not compare the records' schemas in the two clusters")
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		if f.follow && f.until != "" {
			return exit.Usage("--follow and --until are mutually exclusive")
		}
		now := time.Now()
		start, until, err := parseSpan(f.from, f.until, now)
		if err != nil {
			return err
		}
		flags.ReportAppendTime(std.Err, "--from", f.from, now)
		flags.ReportAppendTime(std.Err, "--until", f.until, now)
		return copyTopic(cmd, std, args[0], args[1], f, client.ConsumeConfig{
			From: start, Until: until, ExitAtEnd: !f.follow,
		})
	}
	return cmd
}

func copyTopic(
	cmd *cobra.Command, std terminal.Streams, from, to string, f copyFlags, config client.ConsumeConfig,
) error {
	ctx := cmd.Context()
	cursors, err := openCursorFile(f.cursorFile)
	if err != nil {
		return err
	}
	source, err := openReading(cmd, std, []string{from})
	if err != nil {
		return err
	}
	defer source.Quit()
	target, err := openTarget(cmd, f)
	if err != nil {
		return err
	}
	w := &copier{session: target, topic: to, deadLetters: f.deadLetters, schemas: f.newComparer(std, source, target)}
	defer target.Quit()
	original, destination, err := checkCopyTarget(ctx, source, from, target, to)
	if err == nil && !f.byKey && !f.deadLetters && original.GetKafkaPartitions() > 0 {
		w.keepsPartitions, err = mayKeepPartitions(ctx, std, original, target, to)
	}
	if err == nil && w.keepsPartitions {
		err = checkPartitioner(original, destination)
	}
	if err != nil {
		return err
	}
	closing, end := withStopGrace(ctx) // the cursor is past every record read, so finish writing them
	defer end()
	r := reader{
		session: source, std: std, config: config, cursors: cursors,
		format: func([]byte, string, *client.Record) ([]byte, error) { return nil, nil },
		write:  func(r *client.Record, _ []byte) error { return w.write(closing, r) },
		flush:  func() error { return w.flush(closing) },
	}
	stop := terminal.ShowProgress(std.Err, func() string { return fmt.Sprintf("%d copied", w.storedCount()) })
	readers, err := readTopics(ctx, []string{from}, r, cursors)
	flushed := w.flush(closing)
	stop()
	if readers == nil {
		return err
	}
	stored := w.storedCount()
	text := "copied " + terminal.Count(stored, "record")
	if w.skipped > 0 {
		text += "; skipped " + terminal.Count(w.skipped, "dead letter") + " of other topics"
	}
	if flushed != nil {
		return incompleteError(stored, text, flushed)
	}
	at := serverCursor(ctx, source.Client, from, readers[0].consumer)
	if err := cursors.save(from, at); err != nil {
		return err
	}
	if at != "" && (stored > 0 || err == nil || ctx.Err() != nil) { // otherwise the broker refused this cursor
		text += "; resume with --from " + terminal.Quote(at)
	}
	switch {
	case err == nil, ctx.Err() != nil && f.follow:
		terminal.Say(std.Err, "%s", text)
	case ctx.Err() != nil:
		return incompleteError(stored, text, exit.ErrInterrupted)
	default:
		return incompleteError(stored, text, explainReadError(ctx, source, "copy", err))
	}
	if w.unlabeled > 0 {
		return fmt.Errorf("skipped %s without a source topic: `malachi consume %s -o json` shows which: %w",
			terminal.Count(w.unlabeled, "record"), from, exit.ErrPartly)
	}
	return failIfSkipped(readers[0].damaged, readers[0].gaps)
}

// newComparer returns nil if schemas are not compared.
func (f *copyFlags) newComparer(std terminal.Streams, source, target *session.Session) *codec.Comparer {
	if f.ignoreSchemas || (f.to.Server == "" && f.to.Profile == "") {
		return nil
	}
	return codec.NewComparer(source, target, func(format string, args ...any) {
		terminal.Say(std.Err, "malachi: warning: "+format, args...)
	})
}

// openTarget opens the session for the destination cluster.
func openTarget(cmd *cobra.Command, f copyFlags) (*session.Session, error) {
	var cfg client.Config
	if !f.spread {
		preserveInputOrder(&cfg)
	}
	return session.OpenDestination(cmd, f.to, cfg)
}

// checkCopyTarget fails if the destination does not exist or is the source itself. It returns both
// topics, each nil if it cannot be described.
func checkCopyTarget(
	ctx context.Context, source *session.Session, from string, target *session.Session, to string,
) (original, destination *v1.Topic, _ error) {
	var topics [2]*v1.Topic
	for i, t := range []struct {
		s    *session.Session
		name string
	}{{target, to}, {source, from}} {
		r, err := session.Call(ctx, t.s, "find topic",
			t.s.Admin().DescribeTopic, &v1.DescribeTopicRequest{Name: t.name})
		topics[i] = r.GetTopic()
		if i == 0 && errors.Is(err, client.ErrUnauthenticated) {
			return nil, nil, fmt.Errorf(
				"the destination needs a valid key in --to-key-file: %w",
				client.AsError("copy", err),
			)
		}
		if err != nil && i == 0 && exit.Code(err) != exit.Denied {
			return nil, nil, err
		}
	}
	if uid := topics[0].GetUid(); uid != "" && uid == topics[1].GetUid() {
		return nil, nil, exit.Usage("%s and %s are the same topic", from, to)
	}
	return topics[1], topics[0], nil
}

// mayKeepPartitions reports whether records can keep their partitions, and says so if they change.
func mayKeepPartitions(
	ctx context.Context, std terminal.Streams, from *v1.Topic, target *session.Session, to string,
) (bool, error) {
	t, err := target.Routes(ctx, to)
	var why string
	switch {
	case err != nil:
		return false, exit.Explain(target.Server, err)
	case t.GetKafkaPartitions() < 2:
		return false, nil
	case t.GetKafkaPartitions() != from.GetKafkaPartitions():
		why = fmt.Sprintf("%s has %d partitions, and %s has %d", from.GetName(), from.GetKafkaPartitions(), to,
			t.GetKafkaPartitions())
	case from.GetRepartitioned(): // only its ranges know the order of a key that has moved
		why = "partitions were added to " + from.GetName()
	default:
		return true, nil
	}
	terminal.Say(std.Err, "malachi: warning: records are placed by key and can change their partition, because %s", why)
	return false, nil
}

// checkPartitioner refuses a copy that keeps partitions, if it would put keys where the
// destination's own writers do not. A provisional partitioner says nothing about the keys.
func checkPartitioner(from, to *v1.Topic) error {
	isUnknown := to.GetPartitioner() == "" || from.GetPartitionerProvisional() || to.GetPartitionerProvisional()
	if isUnknown || to.GetPartitioner() == from.GetPartitioner() {
		return nil
	}
	return fmt.Errorf("the partitioner of %s is %s, and that of %s is %s, so later records of a key could go to "+
		"another partition than its copies: pass --by-key, or give both topics the same partitioner: %w",
		from.GetName(), from.GetPartitioner(), to.GetName(), to.GetPartitioner(), client.ErrConflict)
}

// copier writes records and remembers the first failure.
type copier struct {
	session *session.Session
	topic   string
	schemas *codec.Comparer // may be nil

	keepsPartitions bool
	deadLetters     bool
	skipped         int // dead letters of other topics
	unlabeled       int // dead letters that name no source, and so can be of any topic

	mu     sync.Mutex
	stored int
	failed error
}

func (w *copier) write(ctx context.Context, r *client.Record) error {
	if err := w.failure(); err != nil {
		return err
	}
	record := *r
	if w.keepsPartitions {
		record.ToPartition = r.Partition
	}
	if w.deadLetters {
		var source string
		record.Headers, source = stripDeadLetter(r.Headers)
		if source == "" {
			w.unlabeled++
			return nil
		}
		if source != w.topic {
			w.skipped++
			return nil
		}
	}
	err := w.schemas.Check(ctx, &record)
	if err == nil {
		err = w.session.ProduceAsync(ctx, w.topic, record, w.recordResult)
	}
	if err != nil { // the failure keeps the cursor, which is past this record, from being saved
		w.recordResult(client.Result{Err: err})
	}
	return err
}

// stripDeadLetter returns the original headers of a dead letter, and its source topic. That is
// empty if the record had no room for more headers.
func stripDeadLetter(headers []client.Header) (original []client.Header, source string) {
	for _, h := range headers {
		if field, added := strings.CutPrefix(h.Key, client.DeadLetterPrefix); !added {
			original = append(original, h)
		} else if field == "topic" {
			source = string(h.Value)
		}
	}
	return original, source
}

func (w *copier) recordResult(r client.Result) {
	w.mu.Lock()
	defer w.mu.Unlock()
	switch {
	case r.Err == nil:
		w.stored++
	case w.failed == nil:
		w.failed = exit.Explain(w.session.Server, r.Err)
	}
}

func (w *copier) failure() error {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.failed
}

func (w *copier) storedCount() int {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.stored
}

// flush waits until everything that was written is stored.
func (w *copier) flush(ctx context.Context) error {
	if err := w.session.Flush(ctx); err != nil {
		return errors.Join(w.failure(), err)
	}
	return w.failure()
}
