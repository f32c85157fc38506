// Package records implements the produce, consume, copy and group commands.
//
// Each command owns its goroutines, except that a blocked read of stdin remains until the process
// exits. A cursor file is replaced atomically, after the records before the cursor are written, so
// a crash can repeat records but never skip them.
package records

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"strings"
	"sync"
	"time"
	"unicode/utf8"

	"github.com/spf13/cobra"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/flags"
	"github.com/malachilog/malachi/cmd/malachi/internal/session"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/services/ingest/textinput"
	"github.com/malachilog/malachi/storage/batch"
)

// stopGrace is how long an interrupted command waits for records in flight.
const stopGrace = 10 * time.Second

type produceFlags struct {
	file, key, keySep, keyField string
	separator, timeField        string
	headers                     []string
	raw, spread, tombstone      bool
	format, onError, quote      flags.Choice
	compression                 string
	linger, timeout             time.Duration
	partition                   int32
	conditional                 *conditionalAppend
	schemas                     *schemaEncoder
}

// Commands returns the produce, consume, copy and group commands.
func Commands(std terminal.Streams) []*cobra.Command {
	return []*cobra.Command{newProduce(std), newConsume(std), newGet(std), newSearch(std), newCopy(std), newGroup(std)}
}

func newProduce(std terminal.Streams) *cobra.Command {
	f := produceFlags{
		format: flags.NewChoice("text", "text", "json", "csv"), onError: flags.NewChoice("stop", "stop", "skip"),
		quote: flags.NewChoice("double", "double", "none"),
	}
	cmd := &cobra.Command{
		Use:               "produce TOPIC",
		ValidArgsFunction: session.CompleteTopic,
		SuggestFor:        []string{"write", "publish", "pub", "send", "push", "put", "append", "import", "load"},
		Short:             "Write lines as records",
		Long: `Write each line of stdin or a file as a record.

Byte order marks and line endings are removed, and UTF-16 is converted to UTF-8.
Other encodings are stored unchanged with a warning. An empty line becomes an
empty value, or is ignored with --key-sep, --key-field, --time-field and
--input json. Compressed files, archives, other common binary files and JSON
that spans lines are refused, unless --raw is given.

With --input csv, the first row names the columns, and each further row becomes
a JSON object of strings. Quoted cells may contain separators and newlines.

With --schema, each value is JSON, and is stored in that schema's format and
with its ID, as Confluent's serializers do. --key-schema does the same for keys,
which can also be plain strings. The output of consume --decode -o json needs
these flags. CSV cells are converted to the types of their fields.

--time-field accepts RFC 3339 and similar formats, and Unix times in seconds,
milliseconds, microseconds or nanoseconds. A time without a zone is UTC.

Input order is preserved within each range, and all records without a key go to
one range, unless --spread is given.

The command stops at the first invalid line, unless --on-error skip is given.
Temporary failures are retried without duplicates until --timeout. If no broker
responds at the start, no input is read.

In a partitioned topic, --tombstone deletes the key in every partition that
holds it, or only in the one that --partition names.

If the topic's keys have schemas, --tombstone scans the topic, and deletes the
key in every encoding. With --key-schema, it deletes only one.

With --if-last or --if-absent, all lines need the same key, and are stored
together or not at all. The command prints their IDs. If the condition is false,
it prints the ID of the key's last record, if any, and exits with code 5. If the
outcome is unknown, it exits with code 7. The topic needs the key index.

The last line on stderr has the number of stored records. Exit code 7 means that
only some were stored. A record with an unknown outcome may be in the topic.`,
		Example: "  echo hello | malachi produce orders\n" +
			"  malachi produce orders --file orders.txt --key-sep : --header source=import\n" +
			"  malachi produce orders --file orders.jsonl --key-field customer.id\n" +
			"  malachi produce orders --file orders.csv --input csv --key-field id\n" +
			"  malachi produce logs --file app.jsonl --time-field time\n" +
			"  malachi produce orders --file orders.jsonl --schema orders-value\n" +
			"  echo paid | malachi produce orders --key anna --if-last ID\n" +
			"  malachi produce orders --key anna --tombstone\n" +
			"  tail -F app.log | malachi produce logs --on-error skip",
		Args: flags.OneArg("topic"),
	}
	fl := cmd.Flags()
	fl.StringVarP(&f.file, "file", "f", "-", "read `FILE`; - is stdin")
	fl.StringVarP(&f.key, "key", "k", "", "key of every record (default: no key)")
	fl.StringVar(&f.keySep,
		"key-sep", "", "split each line into key and value at the first occurrence of this, such as : or \\t")
	fl.StringVar(
		&f.keyField,
		"key-field",
		"",
		"take the key from this JSON `FIELD`, such as id or user.id, or CSV column",
	)
	fl.StringVar(&f.timeField, "time-field", "", "take the timestamp from this JSON `FIELD` or CSV column")
	fl.Var(&f.format, "input", "text for values, json for records from consume -o json, or csv for a table")
	fl.StringVar(
		&f.separator,
		"separator",
		"",
		"`CHARACTER` between CSV cells (default: comma, ; or \\t, from the header)",
	)
	fl.Var(&f.quote, "quote", "quoting of CSV cells; with none, a quote is an ordinary character")
	fl.BoolVar(&f.raw, "raw", false, "store every byte between newlines")
	fl.Var(&f.onError, "on-error", "action for an invalid line")
	fl.BoolVar(&f.spread, "spread", false, "spread keyless records over all ranges; keeps only per-key order")
	fl.StringArrayVar(&f.headers, "header", nil,
		"a header of every record, `key=value`; order is kept; may be repeated")
	fl.StringVar(&f.compression, "compression", client.CompressionS2, "none, s2 or zstd")
	fl.Var(flags.Duration(&f.linger, 0), "linger", "time to wait for more records before sending a batch")
	fl.Var(flags.Duration(&f.timeout, 2*time.Minute), "timeout", "delivery timeout per record, including retries")
	fl.BoolVar(&f.tombstone, "tombstone", false, "mark --key as deleted, instead of reading input")
	fl.Int32Var(&f.partition, "partition", 0,
		"write to the Kafka partition with this `NUMBER` (default: the topic's partitioner chooses)")
	f.conditional, f.schemas = addConditionFlags(cmd), addSchemaFlags(cmd)
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		if err := f.validateState(fl.Changed); err != nil {
			return err
		}
		in, err := f.input(cmd)
		if err != nil {
			return err
		}
		return runProduce(cmd, std, args[0], f, in)
	}
	return cmd
}

// input validates the flags and returns the line parser.
func (f *produceFlags) input(cmd *cobra.Command) (*input, error) {
	r := client.Record{Tombstone: f.tombstone}
	if cmd.Flags().Changed("partition") {
		r.ToPartition = &f.partition
	}
	var keyed []string
	for _, name := range []string{"key", "key-sep", "key-field"} {
		if cmd.Flags().Changed(name) {
			keyed = append(keyed, "--"+name)
		}
	}
	switch {
	case len(keyed) > 1:
		return nil, exit.Usage("%s and %s are mutually exclusive", keyed[0], keyed[1])
	case len(keyed) > 0 && f.format.Value == "json":
		return nil, exit.Usage("%s and --input json are mutually exclusive: JSON records include their key", keyed[0])
	case f.format.Value == "csv" && (f.raw || f.keySep != ""):
		return nil, exit.Usage("--input csv cannot be used with --raw or --key-sep: name a column with --key-field")
	case f.format.Value != "csv" && f.separator != "":
		return nil, exit.Usage("--separator needs --input csv")
	case f.format.Value != "csv" && cmd.Flags().Changed("quote"):
		return nil, exit.Usage("--quote needs --input csv")
	case cmd.Flags().Changed("key-sep") && f.keySep == "":
		return nil, exit.Usage("--key-sep is empty: give the separator between key and value")
	case cmd.Flags().Changed("key-field") && f.keyField == "":
		return nil, exit.Usage("--key-field is empty: name the field that holds the key")
	case cmd.Flags().Changed("time-field") && f.timeField == "":
		return nil, exit.Usage("--time-field is empty: name the field that holds the time")
	case f.timeField != "" && f.format.Value == "json":
		return nil, exit.Usage("--time-field and --input json are mutually exclusive: omit --input for JSON Lines")
	case cmd.Flags().Changed("key"):
		r.Key = []byte(f.key) // empty is a key too
	}
	pairs, err := flags.Pairs("header", f.headers)
	if err != nil {
		return nil, err
	}
	for _, p := range pairs {
		if !utf8.ValidString(p[0]) {
			return nil, exit.Usage("--header %q: the key must be valid UTF-8", p[0])
		}
		r.Headers = append(r.Headers, client.Header{Key: p[0], Value: []byte(p[1])})
	}
	expand := strings.NewReplacer(`\t`, "\t", `\0`, "\x00").Replace // shells do not expand these escapes
	in := &input{format: f.format.Value, raw: f.raw, keySep: expand(f.keySep), keyField: f.keyField, template: r}
	in.timeField, in.schemas = f.timeField, f.schemas
	if cmd.Flags().Changed("quote") {
		in.quote = f.quote.Value
	}
	if separator := expand(f.separator); len(separator) > 1 || strings.ContainsAny(separator, "\" \r\n\x00") {
		return nil, exit.Usage(`--separator %q: want one character, such as ; or | or \t`, f.separator)
	} else if separator != "" {
		in.separator = separator[0]
	}
	return in, f.schemas.validate(cmd.Flags().Changed, len(keyed) > 0 || in.format == "json")
}

func runProduce(cmd *cobra.Command, std terminal.Streams, topic string, f produceFlags, in *input) error {
	ctx := cmd.Context()
	if f.timeout <= 0 {
		return exit.Usage("--timeout %v: want more than 0", f.timeout)
	}
	if _, err := batch.ParseCodec(f.compression); err != nil && f.compression != "" {
		return exit.Usage("--compression %q: want none, s2 or zstd", f.compression)
	}
	cfg := client.Config{Compression: f.compression, Linger: f.linger, DeliveryTimeout: f.timeout}
	if !f.spread {
		preserveInputOrder(&cfg)
	}
	if err := session.CheckInput(cmd, f.file); err != nil && !f.tombstone {
		return err
	}
	s, err := session.Open(cmd, cfg)
	if err != nil {
		return err
	}
	defer s.Quit()
	from := std.In
	if f.tombstone {
		from = strings.NewReader("\n") // one record without a value
	} else if f.file != "-" {
		file, err := os.Open(f.file)
		if err != nil {
			return fmt.Errorf("cannot read --file: %w", err)
		}
		defer func() { _ = file.Close() }() // it was only read
		from = file
	}
	if err := s.Check(ctx, topic, f.timeout); isRetriableRefusal(err) {
		terminal.Say(std.Err, "malachi: trying for up to %v: %s", f.timeout, exit.Message(err))
	} else if err != nil {
		return err
	}
	if err := f.schemas.load(ctx, s); err != nil {
		return err
	}
	j := &job{
		session:     s,
		topic:       topic,
		input:       in,
		lines:       in.open(from),
		skip:        f.onError.Value == "skip",
		stderr:      std.Err,
		interactive: terminal.Is(from),
		resolvesKey: f.tombstone && !f.conditional.isRequested() && f.schemas.keySubject == "",
	}
	in.hasTextKey = f.tombstone && !j.resolvesKey
	if f.tombstone && f.schemas.keySubject != "" && !f.conditional.isRequested() {
		terminal.Say(std.Err, "malachi: --key-schema deletes only this encoding of the key: omit it to delete all")
	}
	work, stop := context.WithCancelCause(ctx) // ends at the first failure or an interruption
	defer stop(nil)
	j.stop = stop
	if f.conditional.isRequested() {
		return f.conditional.run(work, std, j)
	}
	j.run(work, std)
	return j.reportOutcome(ctx, std)
}

// isRetriableRefusal reports whether a broker returned a temporary error. Producing is still worth
// trying then: the client retries, and writes can succeed without a metadata quorum.
func isRetriableRefusal(err error) bool {
	e, ok := errors.AsType[*client.Error](err)
	return ok && e.Reason != v1.Reason_REASON_UNSPECIFIED && e.Temporary()
}

// preserveInputOrder makes the client keep the input order within each range, and send all keyless
// records to one range.
func preserveInputOrder(cfg *client.Config) { cfg.KeylessInOrder, cfg.Lanes = true, 1 }

// job is the state of one produce command. Its input goroutine may stay blocked in a read until the
// process exits, but sends nothing after the context is cancelled.
type job struct {
	session      *session.Session
	topic        string
	input        *input
	lines        lineReader
	skip         bool // skip invalid lines
	warned       bool // of a line that is not UTF-8
	warnedOfZone bool
	resolvesKey  bool // --tombstone deletes every encoding
	hasPlainKeys bool // no key of the topic has a schema
	misread      bool // the reader's warning was printed
	stderr       io.Writer
	interactive  bool                    // stdin is a terminal, so progress would overwrite the input
	stop         context.CancelCauseFunc // ends the reading

	mu           sync.Mutex
	taken        int // records that the client took
	stored       int
	unknown      int
	skipped      int
	firstSkipped error
	failures     int
	first        error // with its line
	isFirstValid bool  // first is about another line of its batch
	atEnd        bool  // all input was taken
}

// run sends lines until EOF, a failure or an interrupt, and then waits for the records in flight.
func (j *job) run(ctx context.Context, std terminal.Streams) {
	if !j.interactive {
		defer terminal.ShowProgress(std.Err, j.progress)()
	}
	send := j.send
	if j.resolvesKey {
		send = j.sendTombstones
	}
	j.readInput(ctx, func(r client.Record) error { return send(ctx, r) })
	closing, end := withStopGrace(ctx)
	defer end()
	_ = j.session.Close(closing) // errors are reported per record
}

// readInput runs sendLines, but does not wait for a blocked read after ctx ends.
func (j *job) readInput(ctx context.Context, send func(client.Record) error) {
	done := make(chan struct{})
	go func() {
		defer close(done)
		j.sendLines(ctx, send)
	}()
	select {
	case <-done:
	case <-ctx.Done():
	}
}

func (j *job) progress() string {
	j.mu.Lock()
	defer j.mu.Unlock()
	return fmt.Sprintf("%d stored, %d in flight", j.stored, j.taken-j.stored)
}

// withStopGrace returns a context that is cancelled stopGrace after ctx is interrupted.
func withStopGrace(ctx context.Context) (context.Context, func()) {
	closing, cancel := context.WithCancel(context.WithoutCancel(ctx))
	stop := context.AfterFunc(ctx, func() {
		if errors.Is(context.Cause(ctx), context.Canceled) {
			time.AfterFunc(stopGrace, cancel)
		}
	})
	return closing, func() {
		stop()
		cancel()
	}
}

// sendLines passes the record of each line to send, which may block.
func (j *job) sendLines(ctx context.Context, send func(client.Record) error) {
	for {
		line, err := j.lines.Next()
		if ctx.Err() != nil {
			return
		}
		if errors.Is(err, io.EOF) {
			j.mu.Lock()
			j.atEnd = true
			j.mu.Unlock()
			return
		}
		var r client.Record
		if err == nil {
			r, err = j.input.parseLine(line)
		}
		if err == nil || (j.input.schemas.encodesValues() && isLineError(err)) { // it can be a document's fragment
			err = cmp.Or(j.checkWarning(), err)
		}
		if err == nil {
			j.warnOfEncoding(line)
			j.warnOfZone(r.Time)
			j.warnOfZone(j.input.schemas.findAssumedUTC())
			err = j.checkTombstone(ctx, &r)
		}
		if err == nil {
			err = send(r)
		}
		switch {
		case err == nil || errors.Is(err, errBlank):
		case ctx.Err() != nil:
			return
		case j.skip && isLineError(err):
			j.skipLine(err)
		case errors.As(err, new(textinput.EncodingError)) && j.input.format != "csv" && !j.input.schemas.encodesValues():
			j.fail(j.lines.Line(), fmt.Errorf("%w; --raw stores it as it is", err))
			return
		default:
			j.fail(j.lines.Line(), err)
			return
		}
	}
}

// checkWarning prints the reader's warning once. It returns the warning instead if the input is a
// JSON document, unless invalid lines are skipped: a log may start with such a document.
func (j *job) checkWarning() error {
	lines, isText := j.lines.(*textinput.Lines)
	if !isText || j.misread || lines.Warning() == nil {
		return nil
	}
	warning := lines.Warning()
	if !j.skip && errors.As(warning, new(textinput.EncodingError)) {
		return warning
	}
	j.misread = true
	terminal.Say(j.stderr, "malachi: warning: line %d: %v", j.lines.Line(), warning)
	return nil
}

// warnOfEncoding reports the first line of text that consumers will receive as binary data.
func (j *job) warnOfEncoding(line []byte) {
	if j.warned || j.input.raw || !textinput.IsLegacyText(line) {
		return
	}
	j.warned = true
	terminal.Say(j.stderr, "malachi: warning: line %d is stored as bytes, not as text, because %s",
		j.lines.Line(), textinput.NotUTF8)
}

// warnOfZone reports the first timestamp that would mean another time in a flag.
func (j *job) warnOfZone(t time.Time) {
	if j.warnedOfZone || !textinput.LacksZone(t) {
		return
	}
	if _, offset := t.Local().Zone(); offset != 0 {
		j.warnedOfZone = true
		terminal.Say(j.stderr, "malachi: warning: times without a zone are taken as UTC: if they are local, append "+
			"their offset, such as %s", t.Local().Format("-07:00"))
	}
}

// isLineError reports whether err concerns only one line, which can be skipped.
func isLineError(err error) bool {
	if _, call := errors.AsType[*client.Error](err); call {
		return false
	}
	_, unread := errors.AsType[exit.UsageError](err)
	return unread || textinput.IsLineError(err)
}

// maxReportedLines limits the messages about skipped lines.
const maxReportedLines = 10

func (j *job) skipLine(err error) {
	j.mu.Lock()
	if j.skipped == 0 {
		j.firstSkipped = fmt.Errorf("line %d: %w", j.lines.Line(), err)
	}
	j.skipped++
	n := j.skipped
	j.mu.Unlock()
	if n <= maxReportedLines && !j.interactive && terminal.Is(j.stderr) {
		fmt.Fprint(j.stderr, terminal.ClearLine) // of the progress
	}
	if n <= maxReportedLines {
		terminal.Say(j.stderr, "malachi: skipped line %d: %s", j.lines.Line(), exit.Message(err))
	}
	if n == maxReportedLines {
		terminal.Say(j.stderr, "malachi: further skipped lines are only counted")
	}
}

func (j *job) send(ctx context.Context, r client.Record) error {
	j.mu.Lock()
	j.taken++
	j.mu.Unlock()
	n := j.lines.Line()
	err := j.session.ProduceAsync(ctx, j.topic, r, func(res client.Result) { j.recordResult(n, res) })
	if err != nil {
		j.mu.Lock()
		j.taken--
		j.mu.Unlock()
	}
	return err
}

// recordResult counts a record's outcome. The client calls it concurrently.
func (j *job) recordResult(line int, r client.Result) {
	if r.Err != nil {
		j.fail(line, r.Err)
		return
	}
	j.mu.Lock()
	j.stored++
	j.mu.Unlock()
}

func (j *job) fail(line int, err error) {
	j.mu.Lock()
	j.failures++
	if errors.Is(err, client.ErrOutcomeUnknown) {
		j.unknown++
	}
	refusal, _ := errors.AsType[*client.Error](err)
	if other := refusal != nil && refusal.OtherRecord; j.first == nil || (j.isFirstValid && !other) {
		j.first = fmt.Errorf("line %d: %w", line, j.explainRefusal(refusal, err))
		j.isFirstValid = other
	}
	j.mu.Unlock()
	j.stop(errStopped)
}

// explainRefusal drops the position of a record in its batch, which the line replaces. refusal is
// the *client.Error in err, or nil.
func (j *job) explainRefusal(refusal *client.Error, err error) error {
	if refusal == nil || refusal.Metadata["subject"] == "" {
		return exit.Explain(j.session.Server, err)
	}
	short := *refusal
	short.Message = cmp.Or(short.Metadata["problem"], short.Message)
	err = exit.Explain(j.session.Server, &short)
	if subject := short.Metadata["subject"]; short.Metadata["schema_id"] == "" && strings.HasSuffix(subject, "-key") {
		return fmt.Errorf("%w: add --key-schema %s", err, subject)
	} else if short.Metadata["schema_id"] == "" {
		return fmt.Errorf("%w: add --schema %s", err, subject)
	}
	return err
}

// errStopped ends the reading after a failure.
var errStopped = errors.New("stopped by a failure")

// reportOutcome prints the number of stored records, or returns it in an error.
func (j *job) reportOutcome(ctx context.Context, std terminal.Streams) error {
	j.mu.Lock()
	defer j.mu.Unlock()
	text := "stored " + terminal.Count(j.stored, "record")
	if j.skipped > 0 {
		text += ", skipped " + terminal.Count(j.skipped, "line")
	}
	if j.failures == 0 && j.atEnd {
		switch {
		case j.skipped > 0 && j.stored > 0:
			return fmt.Errorf("%s: %w", text, exit.ErrPartly)
		case j.skipped > 0:
			return fmt.Errorf("%s: %w", text, j.firstSkipped)
		}
		terminal.Say(std.Err, "%s", text)
		return nil
	}
	if lost := j.taken - j.stored; lost > 0 {
		text += fmt.Sprintf(" of %d read", j.taken)
	}
	if j.unknown > 0 {
		text += fmt.Sprintf("; the outcome of %d is unknown, so they may be in the topic", j.unknown)
	}
	cause := j.first
	if cause == nil || ctx.Err() != nil {
		cause = exit.ErrInterrupted
	}
	return incompleteError(j.stored, text, cause)
}

// incompleteError describes a command that stopped early. It wraps exit.ErrPartly if n, the number
// of stored records, is positive.
func incompleteError(n int, text string, cause error) error {
	if n > 0 {
		return fmt.Errorf("%s: %w: %w", text, exit.ErrPartly, cause)
	}
	return fmt.Errorf("%s: %w", text, cause)
}
