package mirror

import (
	"cmp"
	"context"
	"fmt"

	"github.com/spf13/cobra"

	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/flags"
	"github.com/malachilog/malachi/cmd/malachi/internal/session"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/consent"
	"github.com/malachilog/malachi/internal/core/mirror"
	"github.com/malachilog/malachi/internal/core/mirror/copier"
	"github.com/malachilog/malachi/internal/each"
	"github.com/malachilog/malachi/services/host/machine"
	"github.com/malachilog/malachi/services/kafka/source"
)

func newAppendLate(std terminal.Streams, network machine.Network) *cobra.Command {
	var f sourceFlags
	var skips []string
	l := &lateAppender{std: std}
	cmd := &cobra.Command{
		Use: "append-late [TOPIC...] --from FILE", Short: "Append a source's records after a promotion",
		Long: `Append the committed records that a source has beyond the copy of a promoted
topic. They keep their partitions, keys, values, headers and timestamps, and get
new offsets. They follow the records that were written here meanwhile, so a late
record can replace a newer value of its key. A topic that is compacted, has a
key index or has erased a key therefore needs --accept older-values.

The topic remembers which records it has, so the command can be repeated. It
exits with 7 if it has clamped timestamps to the years 1970 to 2262.`,
		Example:           "  malachi mirror append-late orders --from kafka.properties",
		ValidArgsFunction: session.CompleteTopic,
		RunE: func(cmd *cobra.Command, names []string) (err error) {
			if f.from == "" || (len(names) == 0 && f.topics == "") {
				return exit.Usage("name the topics or pass --topics, and name the source with --from FILE")
			}
			l.skips, err = parseSkips(skips)
			if err == nil {
				l.clusters, err = f.open(cmd, network, names...)
			}
			if err != nil {
				return err
			}
			defer l.close()
			l.mayRetry.Store(true)
			return l.run(cmd.Context(), names)
		},
	}
	f.add(cmd)
	cmd.Flags().StringArrayVar(&skips, "skip", nil, skipUsage)
	flags.Accept(cmd, &l.accept, consent.OlderValues)
	cmd.Flags().BoolVarP(&l.yes, "yes", "y", false, "do not ask for confirmation")
	return cmd
}

// lateAppender runs append-late.
type lateAppender struct {
	*clusters
	std    terminal.Streams
	yes    bool
	accept []string
	skips  map[place][]int64
}

// lateSpan is what one partition lacks of its source.
type lateSpan struct {
	place
	mirror *v1.Mirror
	bounds source.Bounds
	// claimed is the offset up to which an interrupted append may have stored records.
	claimed int64
	// These advance with each append.
	next             int64
	records, clamped int
}

func (l *lateAppender) run(ctx context.Context, names []string) error {
	if err := l.here.CheckConsent(ctx); err != nil {
		return err
	}
	spans, err := l.findSpans(ctx, names)
	if err != nil {
		return err
	}
	const question = "Append these records after those that were written here?"
	if err := flags.Confirm(ctx, l.std, l.yes || len(spans) == 0, question); err != nil {
		return err
	}
	err = flags.WithConsent(ctx, l.std, l.yes, &l.accept, func() error {
		errs := make([]error, len(spans))
		each.Run(len(spans), source.MaxConverters, func(i int) { errs[i] = l.appendSpan(ctx, spans[i]) })
		return cmp.Or(errs...)
	})
	records, clamped := 0, 0
	for _, s := range spans {
		records += s.records
		clamped += s.clamped
	}
	terminal.Say(l.std.Out, "appended %s", terminal.Count(records, "late record"))
	if err != nil && records > 0 {
		return fmt.Errorf("%w: repeat the command: %w", err, exit.ErrPartly)
	}
	if err == nil && clamped > 0 {
		return fmt.Errorf("some timestamps are clamped, so only the source has their values: %w", exit.ErrPartly)
	}
	return err
}

// findSpans also prints them.
func (l *lateAppender) findSpans(ctx context.Context, names []string) (spans []*lateSpan, _ error) {
	mirrors, err := l.findMirrors(ctx, names)
	if err != nil {
		return nil, err
	}
	cluster, err := l.describeSource(ctx, listNames(mirrors), promotePatience)
	if err != nil {
		return nil, err
	}
	l.tellUnmatched(cluster, l.selected)
	for _, m := range mirrors {
		_, exists := cluster.Topics[m.GetTopic()]
		if len(names) == 0 && (!exists || !isPromoted(m)) {
			continue
		}
		if !isPromoted(m) {
			return nil, refuse("topic %s is not promoted: run the copier to copy its records", m.GetTopic())
		}
		bounds, err := l.readSameHistory(ctx, m)
		if err != nil {
			return nil, err
		}
		for number, b := range bounds {
			s := &lateSpan{place: place{m.GetTopic(), int32(number)}, mirror: m, bounds: b}
			s.next = findLateEnd(m, nil, number)
			if claims := m.GetLateClaimOffsets(); number < len(claims) {
				s.claimed = claims[number]
			}
			if b.High <= s.next {
				continue
			}
			if number >= len(m.GetPartitions()) {
				return nil, refuse("topic %s has no partition %d: %s", m.GetTopic(), number,
					mirror.AdvisePartitions(m.GetTopic(), len(bounds)))
			}
			spans = append(spans, s)
			l.log.tellOnce(s.describe())
		}
	}
	return spans, nil
}

func (s *lateSpan) describe() string {
	text := fmt.Sprintf("partition %s lacks the source's offsets %d to %d", s.place, s.next, s.bounds.High-1)
	if s.bounds.Start > s.next {
		text += fmt.Sprintf(", but the source has deleted those before %d", s.bounds.Start)
	}
	return text
}

func (l *lateAppender) appendSpan(ctx context.Context, s *lateSpan) error {
	for s.next < s.bounds.Stable {
		batches, err := l.readNext(ctx, s)
		if err != nil {
			return err
		}
		for _, b := range batches {
			if b.From != s.next { // the brokers have finished the batch of a concurrent command
				break
			}
			res, err := session.Call(ctx, l.here, "append late records", l.here.Mirrors().AppendLateBatch,
				&v1.AppendLateBatchRequest{
					Topic: s.topic, Uid: s.mirror.GetUid(), Partition: s.number, Batch: b.Data, Accept: l.accept,
				})
			if err != nil {
				return err
			}
			s.next = res.GetNextOffset()
			s.records += int(res.GetRecordCount())
		}
	}
	if s.next < s.bounds.High {
		return refuse("%s", explainVerdict(copier.InTransaction, s.place, s.bounds))
	}
	return nil
}

// readNext returns at least one batch, from s.next on. After an interruption, that is one batch
// with the span of the interrupted one, however the source divides its records now.
func (l *lateAppender) readNext(ctx context.Context, s *lateSpan) ([]source.Batch, error) {
	batches, end, err := l.readBatches(ctx, s, s.next)
	if err != nil || s.claimed <= s.next {
		return batches, err
	}
	if s.claimed > s.bounds.Stable {
		return nil, refuse("the source of partition %s has lost records that may be appended here", s.place)
	}
	for end < s.claimed {
		var more []source.Batch
		more, end, err = l.readBatches(ctx, s, end)
		if err != nil {
			return nil, err
		}
		batches = append(batches, more...)
	}
	joined, err := source.Join(batches, s.number, copier.Span{From: s.next, To: s.claimed})
	return []source.Batch{joined}, err
}

// readBatches returns at least one batch from an offset on, and the end of the last.
func (l *lateAppender) readBatches(
	ctx context.Context, s *lateSpan, from int64,
) (_ []source.Batch, end int64, _ error) {
	if from < s.bounds.Start { // the user has confirmed this gap
		return source.BuildUnused(copier.Span{From: from, To: s.bounds.Start}), s.bounds.Start, nil
	}
	step := copier.Step{From: from, Check: copier.NoMark, Skips: l.skips[s.place]}
	c, err := l.convertSource(ctx, s.mirror, s.number, step, comparePageBytes)
	if err == nil && len(c.Batches) == 0 {
		return nil, 0, refuse("partition %s: offset %d cannot be stored: %v: to leave it out, add --skip %[1]s@%[2]d",
			s.place, from, c.Refusal)
	}
	if c.Clamped > 0 {
		s.clamped += c.Clamped
		l.log.tellOnce(describeClamped(s.place, copier.Span{From: from, To: c.Fetched.End}, c.Clamped))
	}
	return c.Batches, c.Fetched.End, err
}
