package records

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"iter"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/cmd/malachi/internal/codec"
	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/flags"
	"github.com/malachilog/malachi/cmd/malachi/internal/session"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
)

func newGet(std terminal.Streams) *cobra.Command {
	cmd := &cobra.Command{
		Use: "get TOPIC KEY", Short: "Print the last record of a key",
		Long: `Print the last record of a key, or with --history all of its retained records,
oldest first. The broker scans only the ranges that can hold the key.

The output formats are those of consume. Exit code 3 means that the topic or the
record does not exist. An incomplete lookup has another exit code, which is 8 if
it has passed lost records, other than the end that a restore has lost.

If the last record is a tombstone, the exit code is 3 too, except with
--history. The tombstone is printed only with -o json or --format, where %i is
the ID for produce --if-last.

With --decode, KEY is JSON or a plain string. If the topic's keys have schemas,
all ranges are scanned for its encodings. --key-schema looks up only one
encoding, without such a scan.`,
		Example:           "  malachi get orders anna\n  malachi get orders anna --history --format '%a %v'",
		Args:              flags.TopicAnd("key", 1),
		ValidArgsFunction: session.CompleteTopic,
	}
	history := cmd.Flags().Bool("history", false, "print all records of the key")
	keySubject := cmd.Flags().String("key-schema", "", "look up only the key's encoding with this `SUBJECT[@VERSION]`")
	keyMessage := cmd.Flags().String("key-message", "", "`NAME` of the key's Protobuf message in --key-schema")
	allowMissing := cmd.Flags().Bool("allow-missing", false,
		"exit with code 0 if the key is absent or deleted, but not if the topic is")
	output := addOutputFlags(cmd)
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		if *keyMessage != "" && *keySubject == "" {
			return exit.Usage("--key-message needs --key-schema")
		}
		f := finder{std: std, output: output, topic: args[0]}
		f.hideTombstones = !*history && output.template == "" && output.kind.Value == "text"
		key := []byte(args[1])
		l := lookup{
			finder: &f, key: key, history: *history,
			keySubject: *keySubject, keyMessage: *keyMessage,
		}
		n, err := f.run(cmd, l.find)
		if *allowMissing {
			return err
		}
		if err == nil && n == 0 {
			return fmt.Errorf("topic %s has no record with the key %q: %w", f.topic, key, exit.ErrNothingHere)
		}
		if err == nil && !*history && f.last.Tombstone {
			return fmt.Errorf("the key %q was deleted by the tombstone %s: %w", key, f.last.ID, exit.ErrNothingHere)
		}
		return err
	}
	return cmd
}

func newSearch(std terminal.Streams) *cobra.Command {
	cmd := &cobra.Command{
		Use: "search TOPIC TEXT", Short: "Find records that contain a text, newest first",
		SuggestFor: []string{"find", "grep"},
		Long: `Print the records whose value contains TEXT, newest first. The broker scans the
topic, and sends only the matches. The comparison is case-sensitive, and also
finds text that JSON has escaped. An empty TEXT matches every value.

--from and --until refer to append times, and limit what is scanned.
--time-from and --time-until refer to the records' own timestamps.

` + decodeHelp + `

The output formats are those of consume. Exit code 3 means that the topic does
not exist or that no record matches, and 7 that the search was interrupted. 8
means that it has passed lost records, as for get, or undecodable ones.`,
		Example: "  malachi search logs req-4711 -n 1\n" +
			"  malachi search logs timeout --from -1h --key-prefix api- --format '%t %k %v'",
		Args:              flags.TopicAnd("text", 1),
		ValidArgsFunction: session.CompleteTopic,
	}
	var cfg client.SearchConfig
	fl := cmd.Flags()
	from := fl.String("from", "", "search back to this append `TIME`, such as yesterday or -15m")
	until := fl.String("until", "", "start before this append `TIME`")
	fl.VarP(flags.Count(&cfg.Limit, 0), "count", "n", "stop after `N` matches")
	parseFilter, output := flags.Filter(cmd), addOutputFlags(cmd)
	cmd.RunE = func(cmd *cobra.Command, args []string) (err error) {
		if fl.Changed("count") && cfg.Limit < 1 {
			return exit.Usage("-n %d: want at least 1", cfg.Limit)
		}
		now := time.Now()
		if cfg.Filter, err = parseFilter(now); err != nil {
			return err
		}
		if cfg.From, err = flags.OptionalTime("--from", *from, now); err != nil {
			return err
		}
		if cfg.Until, err = flags.OptionalTime("--until", *until, now); err != nil {
			return err
		}
		flags.ReportAppendTime(std.Err, "--from", *from, now)
		flags.ReportAppendTime(std.Err, "--until", *until, now)
		f := finder{std: std, output: output, topic: args[0]}
		cfg.Filter.Contains, cfg.Filter.UnescapeJSON = []byte(args[1]), true
		n, err := f.run(cmd, func(ctx context.Context, s *session.Session) iter.Seq2[client.Record, error] {
			if output.decode {
				return f.searchDecoded(ctx, s, cfg)
			}
			return f.search(ctx, s, cfg)
		})
		if err == nil && n == 0 {
			if output.decode && (strings.Contains(args[1], `": `) || strings.Contains(args[1], `, "`)) {
				terminal.Say(std.Err, "malachi: decoded JSON is compact: remove the spaces after colons and commas")
			}
			return fmt.Errorf("no record of topic %s matches: %w", f.topic, exit.ErrNothingHere)
		}
		if err == nil && n == cfg.Limit {
			terminal.Say(std.Err, "malachi: stopped after %s; older ones may match too", terminal.Count(n, "record"))
		}
		return err
	}
	return cmd
}

// finder prints the results of get and search.
type finder struct {
	std            terminal.Streams
	output         *outputFlags
	topic          string
	hideTombstones bool

	last     client.Record // the last one found
	out      *terminal.RecordWriter
	report   *codec.Report // nil without --decode
	progress string        // how far the search has come
	shown    bool          // the progress line is on the terminal
	gaps     int           // that can hide a match
}

// run prints the records of find, and returns their number.
func (f *finder) run(
	cmd *cobra.Command, find func(context.Context, *session.Session) iter.Seq2[client.Record, error],
) (n int, err error) {
	format, err := f.output.recordFormat(terminal.Is(f.std.Out), false)
	if err != nil {
		return 0, err
	}
	err = session.With(cmd, func(s *session.Session) (err error) {
		n, err = f.printMatches(cmd, s, format, find)
		return err
	})
	return n, err
}

// printMatches is the part of run that needs a session.
func (f *finder) printMatches(
	cmd *cobra.Command, s *session.Session, format recordFormat,
	find func(context.Context, *session.Session) iter.Seq2[client.Record, error],
) (n int, err error) {
	ctx := cmd.Context()
	if err := s.Check(ctx, f.topic, session.CallTimeout); err != nil {
		return 0, err
	}
	f.out = terminal.NewRecordWriter(f.std.Out, terminal.ChooseBufferSize(f.std.Out, false))
	f.report = f.output.newReport(f.std)
	defer f.report.Finish()
	defer f.clearProgress()
	var line []byte
	for r, err := range find(ctx, s) {
		f.clearProgress()
		if err != nil {
			_ = f.out.Flush() // the failed search is the more useful error
			return n, f.explainFailure(ctx, s, cmd.Name(), err)
		}
		n++
		f.report.Note(&r)
		f.last = r
		if r.Tombstone && f.hideTombstones {
			continue
		}
		if line, err = format(line[:0], f.topic, &r); err == nil {
			err = f.out.Write(line)
		}
		if err != nil {
			return n, err
		}
	}
	return n, cmp.Or(f.out.Flush(), failIfSkipped(0, f.gaps), f.report.CheckSearched())
}

func (f *finder) search(
	ctx context.Context,
	s *session.Session,
	cfg client.SearchConfig,
) iter.Seq2[client.Record, error] {
	cfg.OnGap, cfg.OnProgress = f.reportGap, f.showProgress
	return s.Search(ctx, f.topic, cfg)
}

func (f *finder) reportGap(g client.Gap) {
	if !isRestart(g) {
		f.gaps++
	}
	f.clearProgress()
	terminal.Say(f.std.Err, "malachi: gap: %s", terminal.GapText(g))
}

func (f *finder) explainFailure(ctx context.Context, s *session.Session, op string, err error) error {
	if f.progress != "" {
		terminal.Say(f.std.Err, "malachi: %s; older records were not searched", f.progress)
	}
	if ctx.Err() != nil {
		return fmt.Errorf("%s: %w: %w", op, exit.ErrPartly, exit.ErrInterrupted)
	}
	return explainReadError(ctx, s, op, err)
}

func (f *finder) showProgress(reached time.Time, scanned int64) {
	f.progress = fmt.Sprintf("searched %s, back to %s",
		terminal.Size(uint64(scanned)), reached.Local().Format(time.RFC3339))
	if f.shown = terminal.Is(f.std.Err); f.shown {
		f.out.KeepError(f.out.FlushNow()) // records must not follow on the same line
		_, _ = io.WriteString(f.std.Err, terminal.ClearLine+f.progress)
	}
}

func (f *finder) clearProgress() {
	if f.shown {
		f.shown = false
		_, _ = io.WriteString(f.std.Err, terminal.ClearLine)
	}
}
