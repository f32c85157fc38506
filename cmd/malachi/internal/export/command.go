package export

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"math"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/cmd/malachi/internal/codec"
	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/flags"
	"github.com/malachilog/malachi/cmd/malachi/internal/rows"
	"github.com/malachilog/malachi/cmd/malachi/internal/session"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/values"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/objectstore/bucketurl"
)

const help = `Write the records of a topic to Parquet or JSON Lines files, in one directory
per append date (UTC), such as date=2026-01-31.

The position is stored in the destination. Run the same command again to export
newer records, or to resume after a crash: each record is written exactly once.
A destination holds one topic, format and filter.

With --decode, each field of an Avro, Protobuf or JSON Schema value gets a typed
column, and --contains searches the value's JSON. Later files gain the columns
of newer schemas. A record that does not fit its schema is exported as bytes,
with the reason in the column _error. The export waits for a registry that is
down, and stops at a schema that is not registered or needs a grant.

Exit code 5 means a conflict with another export, or a change of the schema that
the earlier files cannot represent. 7 means an interrupt before the end, and 8
that the export skipped records that were trimmed, lost or damaged.`

type options struct {
	buckets                   bucketurl.Opener
	to, from, until, contains string
	format                    flags.Choice
	acceptUndecoded           bool
	follow, decode            bool
	interval                  time.Duration
	byTimestamp               bool
	parseFilter               func(now time.Time) (client.Filter, error)
}

// New returns the export command.
func New(std terminal.Streams, buckets bucketurl.Opener) *cobra.Command {
	o := options{buckets: buckets, format: flags.NewChoice("parquet", "parquet", "jsonl")}
	cmd := &cobra.Command{
		Use:   "export TOPIC --to DIR|URL",
		Short: "Write records to Parquet or JSON Lines files",
		Long:  help,
		Example: "  malachi export orders --to orders\n" +
			"  malachi export orders --to s3://lake/orders --follow\n" +
			"  malachi export orders --to typed --decode\n" +
			"  malachi export logs --to errors --format jsonl --contains ERROR --from -24h",
		Args:              flags.OneArg("topic"),
		ValidArgsFunction: session.CompleteTopic,
		RunE:              func(cmd *cobra.Command, args []string) error { return o.run(cmd, std, args[0]) },
	}
	fl := cmd.Flags()
	fl.Var(flags.Path(&o.to, ""), "to", "`DESTINATION`: a directory, or a bucket URL such as s3://bucket/prefix")
	fl.Var(&o.format, "format", "file format")
	fl.StringVar(&o.from, "from", "earliest",
		"start `POSITION` of a new export: earliest, latest, or an append time such as yesterday or -15m")
	fl.StringVar(&o.until, "until", "", "stop before this append `TIME`; a future time means now")
	fl.BoolVar(&o.follow, "follow", false, "export new records until Ctrl-C")
	fl.Var(flags.Duration(&o.interval, 5*time.Minute), "interval", "how often to write the buffered records")
	fl.StringVar(&o.contains, "contains", "", "only records whose value contains this `TEXT`, even if JSON-escaped")
	fl.BoolVar(&o.decode, "decode", false, "write a column for each field of the values' schemas")
	fl.BoolVar(&o.acceptUndecoded, "accept-undecoded", false,
		"with --decode, export bytes if a schema is not registered or needs a grant")
	fl.BoolVar(&o.byTimestamp, "by-timestamp", false, "use the records' own timestamps for the directories and --from")
	o.parseFilter = flags.Filter(cmd)
	return cmd
}

// parse validates the flags, and returns what to read.
func (o *options) parse(now time.Time) (cfg client.ConsumeConfig, err error) {
	switch {
	case o.to == "":
		return cfg, exit.Usage("malachi export: --to is required: pass a directory or a bucket URL")
	case o.follow && o.until != "":
		return cfg, exit.Usage("--follow and --until are mutually exclusive")
	case o.byTimestamp && o.until != "":
		return cfg, exit.Usage("--until takes an append time: with --by-timestamp, use --time-until")
	}
	cfg.ExitAtEnd = !o.follow
	if o.from == "latest" {
		cfg.From = client.Latest()
	} else if o.from != "earliest" {
		if cfg.From, err = parseAppendTime("--from", o.from, now); err != nil {
			return cfg, fmt.Errorf("%w; or earliest or latest", err)
		}
	}
	if cfg.Until, err = parseAppendTime("--until", o.until, now); err != nil {
		return cfg, err
	}
	if cfg.Filter, err = o.parseFilter(now); err != nil {
		return cfg, err
	}
	if o.contains != "" {
		cfg.Filter.Contains = []byte(o.contains)
		cfg.Filter.UnescapeJSON = true
	}
	_, err = cfg.Filter.Matcher() // an invalid filter must not reach the first commit
	return cfg, err
}

func parseAppendTime(flag, text string, now time.Time) (client.Start, error) {
	t, err := flags.OptionalTime(flag, text, now)
	if err != nil || text == "" {
		return client.Start{}, err
	}
	return client.At(t), nil
}

// formatFilter returns the canonical flags of a filter. Commits store the result, so it is frozen.
func formatFilter(f *client.Filter) string {
	var words []string
	add := func(set bool, flag, value string) {
		if set {
			words = append(words, fmt.Sprintf("--%s %+q", flag, value))
		}
	}
	add(f.Key != nil, "key", string(f.Key))
	add(f.KeyPrefix != nil, "key-prefix", string(f.KeyPrefix))
	add(len(f.Contains) > 0, "contains", string(f.Contains))
	add(!f.TimeFrom.IsZero(), "time-from", f.TimeFrom.UTC().Format(time.RFC3339Nano))
	add(!f.TimeUntil.IsZero(), "time-until", f.TimeUntil.UTC().Format(time.RFC3339Nano))
	for _, h := range f.Headers {
		add(h.Value == nil, "header", h.Key)
		add(h.Value != nil, "header", h.Key+"="+string(h.Value))
	}
	slices.Sort(words)
	return strings.Join(words, " ")
}

func (o *options) run(cmd *cobra.Command, std terminal.Streams, topic string) error {
	now := time.Now()
	cfg, err := o.parse(now)
	if err != nil {
		return err
	}
	return session.With(cmd, func(s *session.Session) error { return o.exportTopic(cmd, s, std, topic, cfg, now) })
}

// exportTopic runs an export whose options are valid. Relative times in the flags refer to now.
func (o *options) exportTopic(
	cmd *cobra.Command, s *session.Session, std terminal.Streams, topic string, cfg client.ConsumeConfig, now time.Time,
) (err error) {
	ctx := cmd.Context()
	if err := s.Check(ctx, topic, session.CallTimeout); err != nil {
		return err
	}
	if at, notTime := values.Time(o.from, now); o.byTimestamp && notTime == nil {
		if cfg.From, err = s.FindTimestamp(ctx, topic, at); err != nil {
			return o.explainError(s, err)
		}
	}
	bucket, err := o.buckets.Open(ctx, bucketurl.OrDirectory(o.to))
	if err != nil {
		return err
	}
	defer func() { _ = bucket.Close() }() // every put is already durable
	report := &reporter{out: std.Err}
	say := report.say
	bucket.Retry.Watch(report.observe)
	e := exporter{
		log: commitLog{
			store: bucketStore{bucket}, run: rand.Text(), warn: say,
			spec: spec{Topic: topic, Format: o.format.Value, Filter: formatFilter(&cfg.Filter), Decode: o.decode},
		},
		consume: func(cfg client.ConsumeConfig) (consumer, error) { return s.Consume(topic, cfg) },
		now:     time.Now, interval: o.interval, maxBuffer: maxBuffer,
	}
	if o.decode {
		undecoded := &codec.Report{Say: say}
		defer undecoded.Finish()
		decoder := codec.NewDecoder(ctx, s, undecoded)
		o.configureDecoder(decoder, say)
		decoder.MayHaveBinaryKeys = !codec.HasKeySubject(ctx, s, topic)
		decoder.Configure(&cfg)
		decoder.ResolveFilter(ctx, s, topic, &cfg.Filter)
		e.decoding = &decoding{decoder: decoder, say: say}
	}
	e.log.spec.ByTimestamp = o.byTimestamp
	resumed, err := e.open(ctx, cfg.From)
	if err != nil {
		return o.explainError(s, err)
	}
	if !resumed && !o.byTimestamp {
		flags.ReportAppendTime(std.Err, "--from", o.from, now)
	} else if resumed && cmd.Flags().Changed("from") {
		say("resuming the export in %s; --from applies only to a new export", o.to)
	}
	flags.ReportAppendTime(std.Err, "--until", o.until, now)
	if o.follow { // only now, so that a mistyped destination fails at once
		e.log.store = retryingStore{e.log.store, func(failure error, d time.Duration) error {
			return report.awaitRetry(ctx, failure, d)
		}}
	}
	stop := report.watch(ctx, &e)
	interrupted, err := e.run(ctx, cfg)
	stop()
	if ctx.Err() != nil && errors.Is(err, context.Cause(ctx)) && e.typed.Err() != nil { // during a lookup
		interrupted, err = true, nil
	}
	if err != nil {
		return o.explainError(s, err)
	}
	return o.reportEnd(&e, interrupted)
}

// configureDecoder keeps the export from passing a record that it could decode later.
func (o *options) configureDecoder(d *codec.Decoder, say func(format string, args ...any)) {
	d.NeedsSchemas = !o.acceptUndecoded
	d.OnOutage = func(err error) { say("waiting for a schema: %s", exit.Message(err)) }
	if o.follow {
		d.Timeout = math.MaxInt64
	}
}

func (o *options) reportEnd(e *exporter, interrupted bool) error {
	e.log.warn("exported %s in %s to %s",
		terminal.Count(e.total.records, "record"), terminal.Count(e.total.files, "file"), o.to)
	if e.decoding != nil && e.decoding.misfits > 0 {
		e.log.warn("a field did not fit its column in %s: see the column _error",
			terminal.Count(e.decoding.misfits, "record"))
	}
	switch {
	case e.total.gaps > 0:
		return fmt.Errorf("records are missing: skipped %s, listed in %s: %w",
			terminal.Count(e.total.gaps, "gap"), commitPrefix, exit.ErrCheck)
	case interrupted && !o.follow:
		return fmt.Errorf("%w: %w; run the command again to resume", exit.ErrPartly, exit.ErrInterrupted)
	}
	return nil
}

func (o *options) explainError(s *session.Session, err error) error {
	e, ok := errors.AsType[*client.Error](err)
	if ok && (e.Reason == v1.Reason_INVALID_CURSOR || e.Reason == v1.Reason_BEYOND_END) {
		return fmt.Errorf("the export in %s belongs to another cluster, or the topic was recreated or restored: "+
			"check --server, or pass another --to (%s): %w", o.to, e.Reason, storage.ErrConflict)
	}
	if errors.Is(err, rows.ErrNoHistory) {
		return fmt.Errorf("export to %s: %w: the files so far are right; register all versions, oldest first, in the "+
			"topic's own subject TOPIC-value, and then export the topic again with another --to; or keep it as a "+
			"table with malachi-iceberg, which rewrites its files", o.to, err)
	}
	if errors.Is(err, rows.ErrFilesOutdated) {
		return fmt.Errorf("export to %s: %w: the files so far are right; export the topic again with another --to, "+
			"or keep it as a table with malachi-iceberg, which rewrites its files", o.to, err)
	}
	if errors.Is(err, codec.ErrNoSchema) {
		return fmt.Errorf("export to %s: %w: import the schema or get a grant for its subject, and run the command "+
			"again; or pass --accept-undecoded to export such records as bytes", o.to, err)
	}
	if errors.Is(err, objectstore.ErrDenied) {
		return fmt.Errorf("export to %s: %w: check the credentials and their permissions", o.to, err)
	}
	return fmt.Errorf("export to %s: %w", o.to, exit.Explain(s.Server, err))
}
