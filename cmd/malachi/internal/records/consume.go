package records

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"regexp"
	"strings"
	"syscall"
	"time"

	"github.com/spf13/cobra"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/flags"
	"github.com/malachilog/malachi/cmd/malachi/internal/session"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
)

type consumeFlags struct {
	from, until                       string
	count                             int64
	exitAtEnd, follow, failOnGap, raw bool
	format, grep, key, cursorFile     string
	merge                             flags.Choice
	group, member                     string
	fromGiven                         bool // --from was given
	session, workTimeout              time.Duration
}

func newConsume(std terminal.Streams) *cobra.Command {
	f := consumeFlags{merge: flags.NewChoice("", "time", "arrival")}
	cmd := &cobra.Command{
		Use:               "consume TOPIC...",
		ValidArgsFunction: completeTopics,
		SuggestFor:        []string{"tail", "cat", "read", "get", "fetch", "subscribe", "sub", "follow", "watch", "export"},
		Short:             "Read records",
		Long: "Read records: those that are there, then new ones as they come, until Ctrl-C. --exit-at-end stops after the records that were there at\n" +
			"the start, --until at a time, -n after N records of each topic.\n\n" +
			"-o text writes each value and a newline. --format writes what it says: " + strings.Join(templateHelp[:], "\n") + "\n" +
			"-o json writes one malachi.v1.Record a line; produce --input json and a produce call take it as it is.\n" +
			"With several topics, each line also has the field \"topic\".\n\n" +
			"On a terminal, control characters of records are shown as escapes; --raw writes them as they are. A pipe or a file always gets them.\n\n" +
			"Records of one key come in order, those of different ranges are mixed. --merge sorts by time. It writes nothing before everything is\n" +
			"read, and beyond " + fmt.Sprint(mergeMemory>>20) + " MiB it needs as much room in $TMPDIR as the records take.\n\n" +
			"Readers with the same --group share the topic: each of its ranges has one reader at a time, and when one ends, the others go on where it was.\n" +
			"A record counts as read once it is written out; after a crash the last ones come again.\n\n" +
			"The last line on stderr gives the cursor to go on with, which every client of the API takes; --cursor-file stores it. Exit code 7:\n" +
			"interrupted before -n records or the end; 8: data that does not verify was left out.",
		Example: "  malachi consume orders --exit-at-end\n" +
			"  malachi consume orders --from -15m -o json\n" +
			"  malachi consume orders --from 2026-01-31T12:00:00Z -n 10\n" +
			"  malachi consume orders payments --grep 'EUR$' --format '%t %T %k %v'\n" +
			"  malachi consume orders --cursor-file orders.cursor --exit-at-end >> orders.txt\n" +
			"  malachi consume orders --group billing",
		Args: flags.SomeArgs("topic"),
	}
	fl := cmd.Flags()
	fl.StringVar(&f.from, "from", "earliest", "`PLACE` to begin: earliest, latest, a cursor, or the time when records arrived, such as 2026-01-31, 2026-01-31T12:00:00Z, yesterday or -15m")
	fl.StringVar(&f.until, "until", "", "stop before the records that arrived at this `TIME` or later; a time in the future means now")
	fl.VarP(flags.Count(&f.count, 0), "count", "n", "stop after `N` records of each topic")
	fl.BoolVar(&f.exitAtEnd, "exit-at-end", false, "stop after everything that was acknowledged before the start")
	fl.BoolVar(&f.follow, "follow", false, "wait for new records until Ctrl-C (the default without -n, --until and --exit-at-end)")
	fl.BoolVar(&f.failOnGap, "fail-on-gap", false, "stop with an error where data was trimmed or lost, instead of telling it on stderr")
	fl.StringVar(&f.key, "key", "", "only records with this key")
	fl.StringVar(&f.grep, "grep", "", "only records whose value matches this regular `EXPRESSION`")
	fl.StringVar(&f.cursorFile, "cursor-file", "", "begin where the last run with this `FILE` ended, and store there where this one ends; --from is for topics that are not in it yet")
	fl.StringVar(&f.group, "group", "", "read as a member of this consumer `GROUP`, which keeps its place in the cluster; --from is for a new one")
	fl.StringVar(&f.member, "member", "", "`NAME` of this reader in its group; started again under it, it has its ranges back at once")
	fl.Var(flags.Duration(&f.session, 0), "session", "after so long without a sign of this reader others in its group get its ranges; 0 means 30s")
	fl.Var(flags.Duration(&f.workTimeout, 0), "work-timeout",
		"leave the group when the output blocks for this long, and rejoin when it drains; 0 means no limit")
	fl.Var(&f.merge, "merge", "sort records by their time, or by their arrival; with --exit-at-end or --until")
	fl.StringVar(&f.format, "format", "", "write each record like this `TEMPLATE`, such as '%t %k %v'")
	fl.BoolVar(&f.raw, "raw", false, "write control characters to a terminal as they are")
	out := flags.Output(cmd, "text is one value a line, json one record a line", "text", "json")
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		if err := f.validate(fl.Changed, out.Value); err != nil {
			return err
		}
		now := time.Now()
		start, err := parseStart(f.from, now)
		if err != nil {
			return err
		}
		until, err := parseUntil(f.until, now)
		if err != nil {
			return err
		}
		keep, err := f.buildFilter(fl.Changed("key"))
		if err != nil {
			return err
		}
		format, err := f.recordFormat(out.Value, terminal.Is(std.Out), len(args) > 1)
		if err != nil {
			return err
		}
		reportParsedTime(std.Err, "--from", f.from, now)
		reportParsedTime(std.Err, "--until", f.until, now)
		r := reader{keep: keep, format: format, count: f.count, config: client.ConsumeConfig{From: start, Until: until, ExitAtEnd: f.exitAtEnd, FailOnGap: f.failOnGap}}
		return runConsume(cmd, std, args, f, r)
	}
	return cmd
}

// validate refuses flags that do not go together.
func (f *consumeFlags) validate(given func(flag string) bool, output string) error {
	switch {
	case given("count") && f.count < 1:
		return exit.Usage("-n %d: want at least 1", f.count)
	case f.follow && f.exitAtEnd:
		return exit.Usage("--follow and --exit-at-end exclude each other")
	case f.follow && f.until != "":
		return exit.Usage("--follow and --until exclude each other")
	case f.merge.Value != "" && (!f.hasFixedEnd() || f.count > 0):
		return exit.Usage("--merge sorts what there is: it wants --exit-at-end or --until, and no -n")
	case f.format != "" && output == "json":
		return exit.Usage("--format and -o json exclude each other")
	}
	return f.checkGroup(given)
}

// completeTopics is session.CompleteTopic for each of several words.
func completeTopics(cmd *cobra.Command, _ []string, word string) ([]cobra.Completion, cobra.ShellCompDirective) {
	return session.CompleteTopic(cmd, nil, word)
}

// hasFixedEnd reports whether the reading has an end that does not depend on what it finds.
func (f *consumeFlags) hasFixedEnd() bool { return f.exitAtEnd || f.until != "" }

// buildFilter says which records are wanted; nil: all.
func (f *consumeFlags) buildFilter(keyed bool) (func(*client.Record) bool, error) {
	if !keyed && f.grep == "" {
		return nil, nil
	}
	expression, err := regexp.Compile(f.grep)
	if err != nil {
		return nil, exit.Usage("--grep %q: %w", f.grep, err)
	}
	return func(r *client.Record) bool {
		return (!keyed || r.Key != nil && string(r.Key) == f.key) && expression.Match(r.Value)
	}, nil
}

// recordFormat is how records are written to a terminal or elsewhere.
func (f *consumeFlags) recordFormat(output string, person, severalTopics bool) (recordFormat, error) {
	show := func(b []byte) []byte { return b }
	if person && !f.raw {
		show = terminal.Visible
	}
	if output == "json" {
		return jsonFormat(show, severalTopics), nil
	}
	return textFormat(cmp.Or(f.format, "%v"), show)
}

// parseUntil reads --until.
func parseUntil(s string, now time.Time) (client.Start, error) {
	if s == "" {
		return client.Start{}, nil
	}
	t, err := parseTime(s, now)
	if err != nil {
		return client.Start{}, exit.Usage("--until %q: %w", s, err)
	}
	return client.At(t), nil
}

func runConsume(cmd *cobra.Command, std terminal.Streams, topics []string, f consumeFlags, as reader) error {
	ctx, stop := context.WithCancelCause(cmd.Context())
	defer stop(nil)
	terminal.OnUnread(std.Out, func() { stop(syscall.EPIPE) })
	cursors, err := openCursorFile(f.cursorFile)
	if err != nil {
		return err
	}
	s, err := openReading(cmd, std, topics)
	if err != nil {
		return err
	}
	defer s.Quit()
	out := newRecordWriter(std.Out, chooseBufferSize(std.Out, f.group != ""))
	as.session, as.std, as.cursors = s, std, cursors
	as.write = func(_ *client.Record, line []byte) error { return out.write(line) }
	as.flush = out.flushNow
	sorted := merger{memory: mergeMemory}
	defer sorted.close()
	if f.merge.Value != "" {
		as.write = func(r *client.Record, line []byte) error {
			if f.merge.Value == "arrival" {
				return sorted.add(r.AppendTime, line)
			}
			return sorted.add(r.Time, line)
		}
		as.cursors = nil   // until all is written
		if f.group != "" { // only written records may be committed
			as.flush = func() error {
				if err := sorted.writeTo(out.write); err != nil {
					return err
				}
				return out.flushNow()
			}
		}
	}
	var readers []*reader
	if f.group != "" {
		readers, err = readGroup(ctx, topics, f, as)
	} else {
		readers, err = readTopics(ctx, topics, as, cursors)
	}
	if errors.Is(err, syscall.EPIPE) || errors.Is(context.Cause(ctx), syscall.EPIPE) {
		_, _ = os.Stdout.WriteString("\n") // ends it as any program whose pipe was closed
	}
	if readers == nil {
		return err
	}
	if f.merge.Value != "" {
		if err == nil {
			err = sorted.writeTo(out.write)
		}
		if err != nil {
			readers = nil // nothing is behind their cursors
		}
	}
	if werr := out.flush(); werr != nil {
		return werr // what was not written must not be behind the cursor that is told
	}
	var n int64
	damaged := 0
	for _, r := range readers {
		n, damaged = n+r.n, damaged+r.damaged
		if f.group != "" {
			if r.n > 0 || err == nil {
				r.reportGroupProgress(f.group)
			}
			continue
		}
		if terr := r.reportCursor(ctx, cursors, len(topics) > 1, err); terr != nil {
			return terr
		}
	}
	switch {
	case errors.As(err, new(*writeError)):
		return err
	case ctx.Err() != nil && f.count == 0 && !f.hasFixedEnd(): // the way to end it
	case ctx.Err() != nil && err != nil:
		return fmt.Errorf("read %s: %w: %w", terminal.Count(n, "record"), exit.ErrPartly, exit.ErrInterrupted)
	case err != nil:
		return explainReadError(ctx, s, "consume", err)
	}
	if damaged > 0 {
		return fmt.Errorf("damaged batches were left out: %d: %w", damaged, exit.ErrCheck)
	}
	return nil
}

func gapText(g client.Gap) string {
	kind := "trimmed"
	if g.Lost {
		kind = "lost"
	}
	if g.Offsets < 0 {
		return fmt.Sprintf("an unknown number of records of range %s was %s", g.Range, kind)
	}
	return fmt.Sprintf("%s of range %s: %s", terminal.Count(g.Offsets, "offset"), g.Range, kind)
}
