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
	from, until                  string
	count, last                  int64
	exitAtEnd, follow, failOnGap bool
	grep, cursorFile             string
	merge                        flags.Choice
	group, member                string
	fromGiven                    bool
	session, workTimeout         time.Duration
}

var consumeHelp = `Print the records of topics, and wait for new ones until Ctrl-C. Use
--exit-at-end, --until or -n to stop earlier.

--last N prints the N most recently appended records of each topic in that
order, and exits. With --follow it continues, and keeps only per-key order.

--from PARTITION@OFFSET, such as 2@20000, reads only that Kafka partition.

-o text prints one value per line. -o json prints one malachi.v1.Record per
line, which "produce --input json" and the API accept; with several topics it
includes "topic". On a terminal, control characters are escaped, and the empty
value of a tombstone is shown as (tombstone). A --format template can contain:

  ` + strings.Join(templateHelp[:], "\n  ") + `

` + decodeHelp + `

Without a group, the broker applies the filters, and of --grep the literal text
at its start. To find the newest matches, use "malachi get" or "malachi search".

Records are ordered per key. --merge sorts across ranges and topics: it reads
everything first, and spills to $TMPDIR above ` + fmt.Sprint(mergeMemory>>20) + ` MiB.

Consumers with the same --group share the topic's ranges. Records are committed
after they are printed, so a crash can repeat the last ones. Without a group,
the last line on stderr has the cursor from which to resume.

Exit code 7 means an interrupt before the requested end. 8 means that the output
can be incomplete: there was a gap or a damaged batch, or a filter has met
records that it could not decode. The end that a restore has lost counts only
with --from, --cursor-file or --group.`

func newConsume(std terminal.Streams) *cobra.Command {
	f := consumeFlags{merge: flags.NewChoice("", "time", "arrival")}
	cmd := &cobra.Command{
		Use:               "consume TOPIC...",
		ValidArgsFunction: completeTopics,
		SuggestFor: []string{
			"tail", "cat", "read", "fetch", "subscribe", "sub", "follow", "watch",
		},
		Short: "Read records",
		Long:  consumeHelp,
		Example: "  malachi consume orders --exit-at-end\n" +
			"  malachi consume orders --last 100\n" +
			"  malachi consume orders --from -15m -o json\n" +
			"  malachi consume orders --from 2026-01-31T12:00:00Z -n 10\n" +
			"  malachi consume orders --from 2@20000 -n 10 --format '%p@%o %k %v'\n" +
			"  malachi consume orders payments --grep 'EUR$' --format '%t %T %k %v'\n" +
			"  malachi consume orders --cursor-file orders.cursor --exit-at-end >> out.txt\n" +
			"  malachi consume orders --group billing",
		Args: flags.SomeArgs("topic"),
	}
	fl := cmd.Flags()
	fl.StringVar(&f.from, "from", "earliest", "start `POSITION`: earliest, latest, a cursor, "+
		"PARTITION@OFFSET, or an append time such as 2026-01-31T12:00:00Z, yesterday or -15m")
	fl.StringVar(&f.until, "until", "",
		"stop before this append `TIME`, or before PARTITION@OFFSET; a future one means now")
	fl.VarP(flags.Count(&f.count, 0), "count", "n", "stop after `N` records of each topic")
	fl.Var(flags.Count(&f.last, 0), "last", "start `N` records before the end; filters then select among them")
	fl.BoolVar(&f.exitAtEnd, "exit-at-end", false, "stop at the current end of the topic")
	fl.BoolVar(&f.follow, "follow", false,
		"wait for new records until Ctrl-C (the default without -n, --last, --until and --exit-at-end)")
	fl.BoolVar(&f.failOnGap, "fail-on-gap", false, "fail if records have expired or were lost, instead of finishing")
	fl.StringVar(&f.grep, "grep", "", "only records whose value matches this regular `EXPRESSION`")
	fl.StringVar(&f.cursorFile,
		"cursor-file", "", "resume from, and save the position to, this `FILE`; a saved position overrides --from")
	fl.StringVar(&f.group, "group", "", "join this consumer `GROUP`; --from applies only if it is new")
	fl.StringVar(&f.member,
		"member", "", "static member `NAME`, to reclaim the same ranges immediately after a restart")
	fl.Var(flags.Duration(&f.session, 0), "session", "session timeout of the group member (default: 30s)")
	fl.Var(flags.Duration(&f.workTimeout, 0), "work-timeout",
		"leave the group when the output blocks for this long, and rejoin when it drains; 0 means no limit")
	fl.Var(&f.merge, "merge", "sort by producer timestamp or by append time; needs --exit-at-end or --until")
	parseFilter, output := flags.Filter(cmd), addOutputFlags(cmd)
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		if err := f.validate(fl.Changed); err != nil {
			return err
		}
		now := time.Now()
		start, until, err := parseSpan(f.from, f.until, now)
		if err != nil {
			return err
		}
		filter, err := parseFilter(now)
		if err != nil {
			return err
		}
		keep, grep, err := f.completeFilter(&filter)
		if err != nil {
			return err
		}
		format, err := output.recordFormat(terminal.Is(std.Out), len(args) > 1)
		if err != nil {
			return err
		}
		flags.ReportAppendTime(std.Err, "--from", f.from, now)
		flags.ReportAppendTime(std.Err, "--until", f.until, now)
		if f.last > 0 && keep != nil {
			terminal.Say(std.Err, "malachi: filters select among the last %s; for the newest matches, "+
				"use malachi get or malachi search", terminal.Count(f.last, "record"))
		}
		r := reader{
			keep:   keep,
			grep:   grep,
			report: output.newReport(std),
			format: format,
			count:  f.count,
			last:   int(f.last),
			config: client.ConsumeConfig{
				From: start, Until: until, ExitAtEnd: f.exitAtEnd, FailOnGap: f.failOnGap, Filter: filter,
				IDs: strings.Contains(output.template, "%i"),
			},
		}
		return runConsume(cmd, std, args, f, r)
	}
	return cmd
}

// validate rejects conflicting flags, and sets those that --last implies.
func (f *consumeFlags) validate(given func(flag string) bool) error {
	if f.last > 0 && !f.follow {
		f.exitAtEnd = true
		if f.merge.Value == "" && f.count == 0 {
			f.merge.Value = "arrival"
		}
	}
	switch {
	case given("last") && f.last < 1:
		return exit.Usage("--last %d: want at least 1", f.last)
	case given("last") && (given("from") || given("until") || given("group")):
		return exit.Usage("--last cannot be used with --from, --until or --group")
	case given("count") && f.count < 1:
		return exit.Usage("-n %d: want at least 1", f.count)
	case f.follow && f.exitAtEnd:
		return exit.Usage("--follow and --exit-at-end are mutually exclusive")
	case f.follow && f.until != "":
		return exit.Usage("--follow and --until are mutually exclusive")
	case f.merge.Value != "" && (!f.hasFixedEnd() || f.count > 0):
		return exit.Usage("--merge needs --exit-at-end or --until, and cannot be used with -n")
	}
	return f.checkGroup(given)
}

// completeTopics completes a topic name in any argument position.
func completeTopics(cmd *cobra.Command, _ []string, word string) ([]cobra.Completion, cobra.ShellCompDirective) {
	return session.CompleteTopic(cmd, nil, word)
}

// hasFixedEnd reports whether --exit-at-end or --until was given.
func (f *consumeFlags) hasFixedEnd() bool { return f.exitAtEnd || f.until != "" }

// completeFilter adds the literal prefix of --grep to the broker's filter. It returns the predicate
// for the other filter flags and the expression, or nil if there are no such flags. Only these two
// apply to a group.
func (f *consumeFlags) completeFilter(filter *client.Filter) (func(*client.Record) bool, *regexp.Regexp, error) {
	if filter.IsZero() && f.grep == "" {
		return nil, nil, nil
	}
	expression, err := regexp.Compile(f.grep)
	if err != nil {
		return nil, nil, exit.Usage("--grep %q: %w", f.grep, err)
	}
	match, err := filter.Matcher()
	literal, _ := expression.LiteralPrefix()
	filter.Contains = []byte(literal)
	return match, expression, err
}

func runConsume(cmd *cobra.Command, std terminal.Streams, topics []string, f consumeFlags, template reader) error {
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
	out := terminal.NewRecordWriter(std.Out, terminal.ChooseBufferSize(std.Out, f.group != ""))
	template.session = s
	template.std = std
	template.cursors = cursors
	template.isFresh = f.cursorFile == "" && f.group == "" && template.config.From == client.Earliest()
	template.write = func(_ *client.Record, line []byte) error { return out.Write(line) }
	template.flush = out.FlushNow
	sorted := merger{memory: mergeMemory}
	defer sorted.close()
	if f.merge.Value != "" {
		sortOutput(&template, f, &sorted, out)
	}
	var readers []*reader
	if f.group != "" {
		readers, err = readGroup(ctx, topics, f, template)
	} else {
		readers, err = readTopics(ctx, topics, template, cursors)
	}
	if errors.Is(err, syscall.EPIPE) || errors.Is(context.Cause(ctx), syscall.EPIPE) {
		_, _ = os.Stdout.WriteString("\n") // die of SIGPIPE, as other programs do
	}
	if readers == nil {
		return err
	}
	var n int64
	if f.merge.Value != "" {
		if err == nil {
			err = sorted.writeTo(out.Write)
		}
		if err != nil {
			readers = nil      // their cursors are past unwritten records
			n = sorted.written // a group writes before each commit
		}
	}
	if werr := out.Flush(); werr != nil {
		return werr // do not report a cursor past unwritten records
	}
	template.report.Finish()
	damaged, gaps := 0, 0
	for _, r := range readers {
		n += r.n
		damaged += r.damaged
		gaps += r.gaps
		if f.group != "" {
			if r.n > 0 || err == nil {
				r.reportGroupProgress(f.group, err != nil && ctx.Err() == nil)
			}
			continue
		}
		if terr := r.reportCursor(ctx, cursors, len(topics) > 1, err); terr != nil {
			return terr
		}
	}
	switch {
	case errors.As(err, new(*terminal.WriteError)):
		return err
	case ctx.Err() != nil && f.count == 0 && !f.hasFixedEnd(): // Ctrl-C is the normal way to stop following
	case ctx.Err() != nil && err != nil:
		return fmt.Errorf("read %s: %w: %w", terminal.Count(n, "record"), exit.ErrPartly, exit.ErrInterrupted)
	case err != nil:
		return explainReadError(ctx, s, "consume", err)
	}
	return cmp.Or(failIfSkipped(damaged, gaps), template.report.CheckSearched())
}

// sortOutput redirects the records of a reader into sorted, for --merge.
func sortOutput(template *reader, f consumeFlags, sorted *merger, out *terminal.RecordWriter) {
	template.write = func(r *client.Record, line []byte) error {
		if f.merge.Value == "arrival" {
			return sorted.add(r.AppendTime, line)
		}
		return sorted.add(r.Time, line)
	}
	template.cursors = nil // save cursors only after the sorted output is written
	if f.group != "" {     // only written records may be committed
		template.flush = func() error {
			if err := sorted.writeTo(out.Write); err != nil {
				return err
			}
			return out.FlushNow()
		}
	}
}
