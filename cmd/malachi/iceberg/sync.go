package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"strings"
	"sync"
	"time"

	"github.com/spf13/cobra"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/cmd/malachi/iceberg/ledger"
	"github.com/malachilog/malachi/cmd/malachi/iceberg/writer"
	"github.com/malachilog/malachi/cmd/malachi/internal/codec"
	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/flags"
	"github.com/malachilog/malachi/cmd/malachi/internal/metrics"
	"github.com/malachilog/malachi/cmd/malachi/internal/session"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/services/host/machine"
	"github.com/malachilog/malachi/services/telemetry"
)

const syncHelp = `Keep each topic that matches as an Iceberg table, with each record exactly once.
In a pattern, * matches any text, and a leading ! excludes topics. A table has
the topic's name in lower case, with _ for each dot and hyphen.

The position is stored in the table. Run the same command again to add newer
records, or to resume after a crash. Each field of an Avro, Protobuf or JSON
Schema value gets one column. If a newer schema widens its type or adds it with
a default, the earlier rows are rewritten. A record that does not fit keeps its
value, with the reason in the column _error.

When a key is erased from the topic, its earlier rows are removed from the
table, its files and its snapshots. Small files are merged, and old snapshots
expire. An unreachable bucket or catalog is waited for.

With OTEL_EXPORTER_OTLP_ENDPOINT, it sends its metrics to a collector.

Exit code 5 means a table that cannot be continued, 7 an interrupt before the
end or an incomplete erasure, and 8 that records were trimmed, lost or damaged.`

// brokerTimeout is how long one visit waits for the brokers. Other tables may be waiting too.
const brokerTimeout = 15 * time.Second

type syncOptions struct {
	destination
	follow   bool
	interval time.Duration
	metrics  string
}

func newSync(std terminal.Streams) *cobra.Command {
	var o syncOptions
	cmd := &cobra.Command{
		Use:   "sync TOPIC... --to DIR|URL",
		Short: "Write the records of topics to their tables",
		Long:  syncHelp,
		Example: "  malachi-iceberg sync orders --to lake\n" +
			"  malachi-iceberg sync 'shop.*' --to s3://lake/tables --follow\n" +
			"  malachi-iceberg sync orders --catalog https://catalog.example.com --follow",
		Args:              flags.SomeArgs("topic"),
		ValidArgsFunction: session.CompleteTopic,
		RunE:              func(cmd *cobra.Command, args []string) error { return o.run(cmd, std, args) },
	}
	o.addFlags(cmd)
	fl := cmd.Flags()
	fl.BoolVar(&o.follow, "follow", false, "write new records and new topics until Ctrl-C")
	fl.Var(flags.Duration(&o.interval, time.Minute), "interval", "how often to commit new records")
	fl.StringVar(&o.metrics, "metrics", "", "`ADDRESS` at which to serve /metrics and /livez")
	return cmd
}

func (o *syncOptions) run(cmd *cobra.Command, std terminal.Streams, args []string) error {
	ctx, topics := cmd.Context(), flags.ParsePatterns(strings.Join(args, ","))
	if len(topics) == 0 {
		return exit.Usage("name a topic, or a pattern such as 'shop.*'")
	}
	if err := o.validate(cmd); err != nil {
		return err
	}
	s, err := session.Open(cmd, client.Config{DeliveryTimeout: brokerTimeout})
	if err != nil {
		return err
	}
	defer s.Quit()
	if !o.follow { // a service may start before its brokers
		for _, topic := range topics.ListLiterals() {
			// The table of a deleted topic can have erasures to finish.
			if err := s.Check(ctx, topic, session.CallTimeout); err != nil && exit.Code(err) != exit.NotFound {
				return err
			}
		}
	}
	catalog, err := o.open(ctx)
	if err != nil {
		return err
	}
	defer o.close()
	say := newSayer(std.Err)
	w := writer.New(writer.Config{Topics: topics, Follow: o.follow, Interval: o.interval}, writer.Deps{
		Source: cluster{s}, Catalog: catalog, Say: say,
		Explain: func(err error) error { return explain(s.Server, err) },
	})
	stopMetrics, err := metrics.Export{
		Instruments: telemetry.ForIceberg(func() telemetry.IcebergTotals { return w.Sum().IcebergTotals }),
		Address:     o.metrics, Network: machine.OSNetwork{}, Session: s, Log: std.Err,
		Warn: func(ctx context.Context, what string, err error) {
			if ctx.Err() == nil {
				say("%s: %s", what, exit.Message(err))
			}
		},
	}.Start(ctx)
	if err != nil {
		return err
	}
	defer stopMetrics()
	hide := terminal.ShowProgress(std.Err, func() string { return describeProgress(w.Sum()) })
	err = w.Run(ctx)
	hide()
	return o.reportEnd(ctx, w.Sum(), err, say)
}

func describeProgress(t writer.Totals) string {
	text := fmt.Sprintf("%s: read %s, committed %d, behind by %s",
		terminal.Count(t.Tables, "table"), terminal.Count(t.Read, "record"), t.Records, t.Lag.Round(time.Second))
	if t.FailedTables > 0 {
		text += fmt.Sprintf(", %d failing", t.FailedTables)
	}
	if t.ErasureAge > 0 {
		text += ", an erasure is pending"
	}
	return text
}

func (o *syncOptions) reportEnd(ctx context.Context, t writer.Totals, err error, say func(string, ...any)) error {
	if err == nil || t.Records > 0 {
		say("added %s to %s", terminal.Count(t.Records, "row"), terminal.Count(t.Tables, "table"))
	}
	if t.Misfits > 0 {
		say("a record was not decoded, or a field did not fit its column, in %s: see the column _error",
			terminal.Count(t.Misfits, "row"))
	}
	switch {
	case ctx.Err() != nil && o.follow: // its problems were reported as they arose
		return nil
	case ctx.Err() != nil:
		return fmt.Errorf("%w: %w; run the command again to resume", exit.ErrPartly, exit.ErrInterrupted)
	case err == nil && t.Gaps > 0:
		return fmt.Errorf("records or erasures are missing: skipped %s, listed in the table property %s: %w",
			terminal.Count(t.Gaps, "gap"), ledger.Property, exit.ErrCheck)
	case err == nil && t.HasUncheckedGap:
		return fmt.Errorf("an earlier gap may have hidden an erasure, and is not accepted yet: %w", exit.ErrCheck)
	}
	return err
}

// newSayer returns a function that prints a line in place of the progress. It is safe for
// concurrent use.
func newSayer(out io.Writer) func(format string, args ...any) {
	var mu sync.Mutex
	return func(format string, args ...any) {
		mu.Lock()
		defer mu.Unlock()
		if terminal.Is(out) {
			fmt.Fprint(out, terminal.ClearLine)
		}
		terminal.Say(out, "malachi: "+format, args...)
	}
}

// cluster implements writer.Source.
type cluster struct{ session *session.Session }

func (c cluster) ListTopics(ctx context.Context) (names []string, _ error) {
	req := &v1.ListTopicsRequest{Page: &v1.PageRequest{}}
	for page, err := range session.Pages(ctx, c.session, "list topics", c.session.Admin().ListTopics, req) {
		if err != nil {
			return nil, err
		}
		for _, t := range page.GetTopics() {
			names = append(names, t.GetName())
		}
	}
	return names, nil
}

func (c cluster) Consume(topic string, cfg client.ConsumeConfig) (writer.Consumer, error) {
	return c.session.Consume(topic, cfg)
}

func (c cluster) NewDecoder(ctx context.Context, report *codec.Report) *codec.Decoder {
	d := codec.NewDecoder(ctx, c.session, report)
	d.Timeout, d.OnOutage = brokerTimeout, func(error) {} // the visit reports its failure
	return d
}

func (c cluster) MoveGroup(ctx context.Context, topic, group, cursor string) error {
	ctx, cancel := context.WithTimeout(ctx, brokerTimeout)
	defer cancel()
	to := client.Earliest()
	if cursor != "" {
		to = client.Cursor(cursor)
	}
	_, err := c.session.ResetGroup(ctx, topic, group, client.GroupReset{To: to})
	if errors.Is(err, context.DeadlineExceeded) {
		return client.AsError("reset group", err)
	}
	return err
}
