// Package records has the commands that write and read records: produce, consume and copy. Lines become records on the way in, and records become lines or JSON
// on the way out.
//
// Each command owns its goroutines; a read that nothing ends, as of a terminal, is left to the end of the process. A cursor file is replaced whole, and only once
// what lies before the cursor is written: after a crash some records can come again, and none is left out.
package records

import (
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
	"github.com/malachilog/malachi/storage"
)

// stopGrace is how long an interrupted produce waits for the records that are under way.
const stopGrace = 10 * time.Second

type produceFlags struct {
	file, key, keySep, keyField string
	headers                     []string
	raw, spread                 bool
	format, onError             flags.Choice
	compression                 string
	linger, timeout             time.Duration
}

// Commands are produce, consume and copy.
func Commands(std terminal.Streams) []*cobra.Command {
	return []*cobra.Command{newProduce(std), newConsume(std), newCopy(std), newGroup(std)}
}

func newProduce(std terminal.Streams) *cobra.Command {
	f := produceFlags{format: flags.NewChoice("text", "text", "json"), onError: flags.NewChoice("stop", "stop", "skip")}
	cmd := &cobra.Command{
		Use:               "produce TOPIC",
		ValidArgsFunction: session.CompleteTopic,
		SuggestFor:        []string{"write", "publish", "pub", "send", "push", "put", "append", "import", "load"},
		Short:             "Write lines as records",
		Long: "Write the lines of stdin or of a file as records, one each. Text is stored as UTF-8 without byte order marks and line ends, also if it was\n" +
			"saved as UTF-16 or with CRLF or CR line ends. Other encodings, such as Windows-1252, are stored unchanged with a warning.\n" +
			"--raw stores every byte between newlines. An empty line becomes an empty value; with --key-sep,\n" +
			"--key-field and --input json it is left out.\n\n" +
			"--input json takes what consume -o json writes, with keys, headers and times.\n\n" +
			"Records keep their order within each range of the topic. Those without a key all go to one range, so that a file stays in order.\n" +
			"--spread gives that up for speed: then only records of one key keep their order.\n\n" +
			"A line that cannot be stored (too long, without the key, not JSON) ends the reading: an option may be wrong. --on-error skip reports\n" +
			"such a line and goes on. Failures that may pass are tried again for --timeout, counted from when a line was read. Others end the\n" +
			"reading, and records that are under way are waited for. If no broker answers at the start, nothing is read.\n\n" +
			"The last line on stderr says how many records were stored. Exit code 7: some were, but not all. A record whose outcome is\n" +
			"unknown may be in the topic.",
		Example: "  echo hello | malachi produce orders\n" +
			"  malachi produce orders --file orders.txt --key-sep : --header source=import\n" +
			"  malachi produce orders --file orders.jsonl --key-field customer.id\n" +
			"  tail -F app.log | malachi produce logs --on-error skip",
		Args: flags.OneArg("topic"),
	}
	fl := cmd.Flags()
	fl.StringVarP(&f.file, "file", "f", "-", "read `FILE`; - is stdin")
	fl.StringVarP(&f.key, "key", "k", "", "key of every record; without it and --key-sep records have none")
	fl.StringVar(&f.keySep, "key-sep", "", "cut each line at the first occurrence of this, such as : or \\t: key before it, value after it")
	fl.StringVar(&f.keyField, "key-field", "", "each line is a JSON object; its key is what stands in this `FIELD`, such as id or user.id")
	fl.Var(&f.format, "input", "what a line is: text, the value of a record; or json, a whole record as consume -o json writes it")
	fl.BoolVar(&f.raw, "raw", false, "store every byte between newlines")
	fl.Var(&f.onError, "on-error", "at a line that cannot be stored: stop, or skip it and go on")
	fl.BoolVar(&f.spread, "spread", false, "write without an order: records without a key go to all ranges of the topic")
	fl.StringArrayVar(&f.headers, "header", nil, "a header of every record, `key=value`; order is kept; may be repeated")
	fl.StringVar(&f.compression, "compression", client.CompressionS2, "none, s2 or zstd")
	fl.Var(flags.Duration(&f.linger, 0), "linger", "wait so long for more records before a batch goes")
	fl.Var(flags.Duration(&f.timeout, 2*time.Minute), "timeout", "how long a record may take, waiting included, before it fails")
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		in, err := f.input(cmd)
		if err != nil {
			return err
		}
		return runProduce(cmd, std, args[0], f, in)
	}
	return cmd
}

// input says how lines become records.
func (f *produceFlags) input(cmd *cobra.Command) (*input, error) {
	var r client.Record
	var keyed []string
	for _, name := range []string{"key", "key-sep", "key-field"} {
		if cmd.Flags().Changed(name) {
			keyed = append(keyed, "--"+name)
		}
	}
	switch {
	case len(keyed) > 1:
		return nil, exit.Usage("%s and %s exclude each other", keyed[0], keyed[1])
	case len(keyed) > 0 && f.format.Value == "json":
		return nil, exit.Usage("%s and --input json exclude each other: such a record says its own key", keyed[0])
	case cmd.Flags().Changed("key-sep") && f.keySep == "":
		return nil, exit.Usage("--key-sep is empty: name what stands between key and value")
	case cmd.Flags().Changed("key-field") && f.keyField == "":
		return nil, exit.Usage("--key-field is empty: name the field that holds the key")
	case cmd.Flags().Changed("key"):
		r.Key = []byte(f.key) // empty is a key too
	}
	pairs, err := flags.Pairs("header", f.headers)
	if err != nil {
		return nil, err
	}
	for _, p := range pairs {
		if !utf8.ValidString(p[0]) {
			return nil, exit.Usage("--header %q: a header's key is UTF-8 text", p[0])
		}
		r.Headers = append(r.Headers, client.Header{Key: p[0], Value: []byte(p[1])})
	}
	sep := strings.NewReplacer(`\t`, "\t", `\0`, "\x00").Replace(f.keySep) // as people type them: a shell leaves them so
	return &input{format: f.format.Value, keySep: sep, keyField: f.keyField, template: r}, nil
}

func runProduce(cmd *cobra.Command, std terminal.Streams, topic string, f produceFlags, in *input) error {
	ctx := cmd.Context()
	if f.timeout <= 0 {
		return exit.Usage("--timeout %v: want more than 0", f.timeout)
	}
	cfg := client.Config{Compression: f.compression, Linger: f.linger, DeliveryTimeout: f.timeout}
	if !f.spread {
		preserveInputOrder(&cfg)
	}
	s, err := session.Open(cmd, cfg)
	if err != nil {
		return err
	}
	defer s.Quit()
	from := std.In
	if f.file != "-" {
		file, err := os.Open(f.file)
		if err != nil {
			return fmt.Errorf("read lines: %w", err)
		}
		defer func() { _ = file.Close() }() // it was only read
		from = file
	}
	if err := s.Check(ctx, topic, f.timeout); isRetriableRefusal(err) {
		terminal.Say(std.Err, "malachi: trying for up to %v: %s", f.timeout, exit.Message(err))
	} else if err != nil {
		return err
	}
	j := &job{session: s, topic: topic, input: in, lines: newLines(from, in.maxLineBytes(), f.raw), skip: f.onError.Value == "skip", stderr: std.Err, interactive: terminal.Is(from)}
	work, stop := context.WithCancelCause(ctx) // ends at the first failure or an interruption
	defer stop(nil)
	j.stop = stop
	j.run(work, std)
	return j.reportOutcome(ctx, std)
}

// isRetriableRefusal reports whether a broker has refused a call for a reason that may pass. The client itself tries again then, and records need less of a cluster than its
// metadata does.
func isRetriableRefusal(err error) bool {
	e, ok := errors.AsType[*client.Error](err)
	return ok && e.Reason != v1.Reason_REASON_UNSPECIFIED && e.Temporary()
}

// preserveInputOrder makes a client write the records of each range in the order that it is given them, and those without a key to one.
func preserveInputOrder(cfg *client.Config) { cfg.KeylessInOrder, cfg.Lanes = true, 1 }

// job is one produce. Its reader goroutine may sit in a read that nothing ends (a terminal, a pipe); it is left there when the process
// exits, and adds nothing once the work's context has ended.
type job struct {
	session     *session.Session
	topic       string
	input       *input
	lines       *lines
	skip        bool // lines that can't be stored
	warned      bool // of a line that is not UTF-8
	stderr      io.Writer
	interactive bool                    // the input, by a person: progress would be written over it
	stop        context.CancelCauseFunc // ends the reading

	mu           sync.Mutex
	taken        int // records that the client took
	stored       int
	unknown      int
	skipped      int
	firstSkipped error // of the first line that was skipped
	failures     int
	first        error // with its line
	atEnd        bool  // all input was taken
}

// run reads and sends until the input ends, something fails, or the caller is interrupted, and waits for what is under way.
func (j *job) run(ctx context.Context, std terminal.Streams) {
	if !j.interactive {
		defer terminal.ShowProgress(std.Err, j.progress)()
	}
	done := make(chan struct{})
	go func() {
		defer close(done)
		j.sendLines(ctx)
	}()
	select {
	case <-done:
	case <-ctx.Done():
	}
	closing, end := withStopGrace(ctx)
	defer end()
	_ = j.session.Close(closing) // every record's own result says more
}

func (j *job) progress() string {
	j.mu.Lock()
	defer j.mu.Unlock()
	return fmt.Sprintf("%d stored, %d under way", j.stored, j.taken-j.stored)
}

// withStopGrace gives what is under way the time to end: after an interruption, which may also come later, stopGrace.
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

// sendLines gives line after line to the client, which blocks while its buffer is full.
func (j *job) sendLines(ctx context.Context) {
	for {
		line, err := j.lines.next()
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
		if err == nil {
			j.warnOfEncoding(line)
			err = j.send(ctx, r)
		}
		switch {
		case err == nil || errors.Is(err, errBlank):
		case ctx.Err() != nil:
			return
		case j.skip && isLineError(err):
			j.skipLine(err)
		default:
			j.fail(j.lines.n, err)
			return
		}
	}
}

// warnOfEncoding reports the first line of text that consumers will receive as binary data.
func (j *job) warnOfEncoding(line []byte) {
	if j.warned || j.lines.raw || utf8.Valid(line) || isBinary(line) {
		return
	}
	j.warned = true
	terminal.Say(j.stderr, "malachi: warning: line %d is stored as bytes, not as text, because %s", j.lines.n, notUTF8)
}

// isLineError reports whether an error is a fault of one line, so that the next may be stored.
func isLineError(err error) bool {
	if _, call := errors.AsType[*client.Error](err); call {
		return false
	}
	if _, all := errors.AsType[encodingError](err); all {
		return false
	}
	_, unread := errors.AsType[exit.UsageError](err)
	return unread || errors.Is(err, storage.ErrTooLarge) || errors.Is(err, storage.ErrInvalid)
}

// maxReportedLines is how many lines are told that were left out; the others are only counted.
const maxReportedLines = 10

func (j *job) skipLine(err error) {
	j.mu.Lock()
	if j.skipped == 0 {
		j.firstSkipped = fmt.Errorf("line %d: %w", j.lines.n, err)
	}
	j.skipped++
	n := j.skipped
	j.mu.Unlock()
	if n <= maxReportedLines && !j.interactive && terminal.Is(j.stderr) {
		fmt.Fprint(j.stderr, terminal.ClearLine) // of the progress
	}
	if n <= maxReportedLines {
		terminal.Say(j.stderr, "malachi: left out line %d: %s", j.lines.n, exit.Message(err))
	}
	if n == maxReportedLines {
		terminal.Say(j.stderr, "malachi: lines left out from here on are only counted")
	}
}

func (j *job) send(ctx context.Context, r client.Record) error {
	j.mu.Lock()
	j.taken++
	j.mu.Unlock()
	n := j.lines.n
	err := j.session.ProduceAsync(ctx, j.topic, r, func(res client.Result) { j.recordResult(n, res) })
	if err != nil {
		j.mu.Lock()
		j.taken--
		j.mu.Unlock()
	}
	return err
}

// recordResult is called by the client's lanes.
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
	if j.first == nil {
		j.first = fmt.Errorf("line %d: %w", line, exit.Explain(j.session.Server, err))
	}
	j.mu.Unlock()
	j.stop(errStopped)
}

// errStopped ends the reading after a failure.
var errStopped = errors.New("stopped by a failure")

// reportOutcome tells what was stored.
func (j *job) reportOutcome(ctx context.Context, std terminal.Streams) error {
	j.mu.Lock()
	defer j.mu.Unlock()
	text := "stored " + terminal.Count(j.stored, "record")
	if j.skipped > 0 {
		text += ", left out " + terminal.Count(j.skipped, "line")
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

// incompleteError is the error of a command that has stored n records before its work ended early: without any, nothing is partly done.
func incompleteError(n int, text string, cause error) error {
	if n > 0 {
		return fmt.Errorf("%s: %w: %w", text, exit.ErrPartly, cause)
	}
	return fmt.Errorf("%s: %w", text, cause)
}
