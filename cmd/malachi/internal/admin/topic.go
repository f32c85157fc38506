// Package admin implements the commands that manage topics, policies, segments, brokers and tiered
// storage. Each calls AdminService and prints the response. The package has no goroutines or state.
package admin

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/flags"
	"github.com/malachilog/malachi/cmd/malachi/internal/session"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
	"github.com/malachilog/malachi/internal/core/consent"
	"github.com/malachilog/malachi/services/broker"
	"github.com/malachilog/malachi/storage"
)

// api has the methods of AdminService, for session.CallAdmin.
type api = malachiv1connect.AdminServiceClient

// listPage is the page size of list calls.
const listPage = 1000

// Commands returns the administrative commands.
func Commands(std terminal.Streams, deps broker.Deps) []*cobra.Command {
	return []*cobra.Command{
		newTopic(std), newSegment(std, deps), newPolicy(std), newTiering(std), newSweep(std), newRestore(std),
		newCluster(std, deps), newBroker(std), newRange(std), newVnode(std), newTransaction(std),
	}
}

func newTopic(std terminal.Streams) *cobra.Command {
	return flags.Group("topic", "Create, list, describe, update and delete topics",
		newTopicCreate(std), newTopicList(std), newTopicDescribe(std), newTopicUpdate(std), newTopicBind(std),
		newTopicOverride(std), newTopicUpgrade(std),
		newTopicStorage(std), newTopicRoll(std), newTopicTrim(std), newTopicCompact(std),
		newTopicErase(std), newTopicDelete(std), newTopicUndelete(std), newTopicPurge(std))
}

func parseLabels(words []string) (map[string]string, error) {
	pairs, err := flags.Pairs("label", words)
	if err != nil {
		return nil, err
	}
	labels := map[string]string{}
	for _, p := range pairs {
		if _, isDuplicate := labels[p[0]]; isDuplicate {
			return nil, exit.Usage("--label %s is given twice", p[0])
		}
		labels[p[0]] = p[1]
	}
	return labels, nil
}

func newTopicCreate(std terminal.Streams) *cobra.Command {
	var (
		ranges      int32
		partitions  int32
		labels      []string
		overrides   []string
		protect     bool
		policy      string
		ifNotExists bool
	)
	cmd := &cobra.Command{
		Use: "create TOPIC", SuggestFor: []string{"create", "new", "add"},
		Short: "Create a topic",
		Example: "  malachi topic create orders --ranges 4 --retention-max-age 7d\n" +
			"  malachi topic create users --kafka-partitions 6 --partitioner murmur2 \\\n" +
			"    --override cleanup.policy=compact",
		Args: flags.OneArg("topic"),
	}
	cmd.Flags().Var(flags.Count(&ranges, 1), "ranges", "initial number of ranges: a power of two, 1 to 256")
	cmd.Flags().Var(flags.Count(&partitions, 0), "kafka-partitions",
		"number of partitions for Kafka consumers, 1 to 2048; 0 for an elastic topic")
	partitioner := addPartitionerFlag(cmd)
	cmd.Flags().StringArrayVar(&labels, "label", nil, "a label, `key=value`; may be repeated")
	cmd.Flags().BoolVar(&protect, "deletion-protection", false, "protect the topic from deletion")
	cmd.Flags().StringVar(&policy, "policy", "default", "policy for replication, retention and tiering")
	cmd.Flags().StringArrayVar(&overrides, "override", nil,
		"override the policy with `NAME=VALUE`, such as cleanup.policy=compact; may be repeated")
	maxAge := cmd.Flags().String("retention-max-age", "",
		"keep records for this `duration`, such as 7d, or off; overrides the policy")
	cmd.Flags().BoolVar(&ifNotExists, "if-not-exists", false, "succeed without a change if the topic exists")
	out := flags.MessageOutput(cmd)
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		l, err := parseLabels(labels)
		if err != nil {
			return err
		}
		if ranges < 1 || ranges&(ranges-1) != 0 { // the API treats 0 as unset, and its error names no flag
			return exit.Usage(
				"--ranges %d: want a power of two, 1 to 256; for Kafka consumers, use --kafka-partitions",
				ranges,
			)
		}
		if cmd.Flags().Changed("retention-max-age") {
			overrides = append(overrides, "retention_max_age="+*maxAge)
		}
		req := &v1.CreateTopicRequest{
			Name:               args[0],
			InitialRanges:      ranges,
			KafkaPartitions:    partitions,
			Partitioner:        *partitioner,
			Labels:             l,
			DeletionProtection: protect,
			Policy:             policy,
			Nonce:              rand.Text(),
			IfNotExists:        ifNotExists,
			Overrides:          parseOverrides(overrides),
		}
		resp, err := session.CallAdmin(cmd, "create topic", api.CreateTopic, req)
		if err != nil {
			return err
		}
		if resp.GetExisted() {
			terminal.Say(std.Err, "topic %s already exists, and was not changed", args[0])
		}
		if t := resp.GetTopic(); t.GetKafkaPartitions() > 1 && t.GetPartitionerProvisional() && !resp.GetExisted() {
			terminal.Say(std.Err, "if librdkafka or sarama will write keys after Malachi's clients, they need the "+
				"same partitioner. Before the first write, run `malachi topic update %s --partitioner NAME`, where "+
				"NAME is crc32 for librdkafka or fnv1a for sarama", t.GetName())
		}
		reportWarnings(std, resp.GetTopic().GetWarnings())
		return terminal.Show(std.Out, out.Value, resp, topicTable(resp.GetTopic()))
	}
	return cmd
}

func addPartitionerFlag(cmd *cobra.Command) *string {
	return cmd.Flags().String("partitioner", "", "`NAME` of the hash that places keys in Kafka partitions: "+
		"murmur2 as in Java, crc32 as in librdkafka, fnv1a as in sarama, or xxhash; by default, the one that "+
		"the keys of Kafka producers fit, or murmur2 if they have written none")
}

// topicTable renders one row per topic.
func topicTable(topics ...*v1.Topic) func(row func(...any)) {
	return func(row func(...any)) {
		header := []any{"NAME", "RANGES", "CREATED", "PROTECTED", "POLICY", "VERSION", "LABELS", "UID"}
		if slices.ContainsFunc(topics, func(t *v1.Topic) bool { return t.GetKafkaPartitions() > 0 }) {
			header = append(header, "PARTITIONED")
		}
		row(header...)
		for _, t := range topics {
			cells := []any{
				t.GetName(), cmp.Or(t.GetActiveRanges(), t.GetInitialRanges()), t.GetCreateTime(),
				t.GetDeletionProtection(), t.GetPolicy(), t.GetMetaVersion(), t.GetLabels(), t.GetUid(),
				t.GetKafkaPartitions() > 0,
			}
			row(cells[:len(header)]...)
		}
	}
}

// topicTableWithVnode is topicTable with one more column.
func topicTableWithVnode(resp *v1.DescribeTopicResponse) func(row func(...any)) {
	return func(row func(...any)) {
		last := "VNODE"
		topicTable(resp.GetTopic())(func(cells ...any) {
			row(append(cells, last)...)
			last = formatVnodeID(resp.Vnode)
		})
	}
}

func describeTopic(ctx context.Context, s *session.Session, name string) (*v1.DescribeTopicResponse, error) {
	return session.Call(ctx, s, "describe topic", s.Admin().DescribeTopic, &v1.DescribeTopicRequest{Name: name})
}

func newTopicDescribe(std terminal.Streams) *cobra.Command {
	cmd := &cobra.Command{
		Use:        "describe TOPIC",
		Aliases:    []string{"show"},
		SuggestFor: []string{"describe", "show", "info"},
		Short:      "Show a topic with its ranges or Kafka partitions",
		Long: `Show a topic, its vnode, its ranges, and its last automatic split or merge. For
a partitioned topic, show its partitions with their leaders, and its settings as
Kafka's tools see them; -o wide adds its ranges.`,
		Args:              flags.OneArg("topic"),
		ValidArgsFunction: session.CompleteTopic,
	}
	out := addWideOutput(cmd)
	cmd.RunE = session.RunE(func(ctx context.Context, s *session.Session, args []string) error {
		resp, err := session.Call(ctx, s, "describe topic", s.Admin().DescribeTopic,
			&v1.DescribeTopicRequest{Name: args[0], WithKafka: true})
		if err != nil {
			return err
		}
		reportWarnings(std, resp.GetTopic().GetWarnings())
		format, isWide := splitWide(out.Value)
		return terminal.Show(std.Out, format, resp, func(row func(...any)) {
			topicTableWithVnode(resp)(row)
			if isWide || resp.GetKafka() == nil {
				row()
				rangeTable(resp.GetRanges()...)(row)
			}
			addPartitionRows(resp, row)
			addSettingRows(resp, row)
			addLegacyRows(resp.GetTopic(), row)
			addResizeRows(resp.GetTopic(), row)
			addKeepingRows(resp.GetTopic(), row)
			addValidationRows(ctx, s, resp.GetTopic(), row)
			_ = addStats(ctx, s, []*v1.Topic{resp.GetTopic()}) // the description is useful without them
			if stats := resp.GetTopic().GetStats(); stats != nil && stats.UnindexedOffsets != nil {
				row()
				row("Key index: " + describeIndexProgress(stats.GetUnindexedOffsets(), stats.GetRecords()))
			}
			addCompactionRows(ctx, s, args[0], row)
		})
	})
	return cmd
}

// addResizeRows says what the cluster last did to a topic's ranges, and why.
func addResizeRows(t *v1.Topic, row func(...any)) {
	last, hasMinimum := t.GetLastAutomaticResize(), t.GetMinRanges() > 1
	if last != nil || hasMinimum {
		row()
	}
	if last != nil {
		row(fmt.Sprintf("Last automatic resize: %d to %d ranges at %s, because %s.",
			last.GetRangesBefore(), last.GetRangesAfter(), terminal.Cell(last.GetTime()), last.GetReason()))
	}
	if hasMinimum {
		row(fmt.Sprintf("Automatic merges stop at %d ranges.", t.GetMinRanges()))
	}
}

func describeIndexProgress(left, total uint64) string {
	if left == 0 {
		return "complete"
	}
	total = max(total, left)
	return fmt.Sprintf("%d%% of the records; reads by key scan the rest", 100*(total-left)/total)
}

func newTopicUpdate(std terminal.Streams) *cobra.Command {
	var (
		labels, unset []string
		protect       bool
		expect        uint64
		ranges        int32
		partitions    int32
		accept        []string
	)
	cmd := &cobra.Command{
		Use:               "update TOPIC",
		ValidArgsFunction: session.CompleteTopic,
		Short:             "Change ranges, partitions, partitioner, labels or protection",
		Long: `Change a topic's ranges, partitions, partitioner, labels or deletion protection.

--ranges splits and merges the topic into equal ranges. Producers and consumers
keep running, and per-key order is preserved. Repeat an interrupted command to
resume it.

--kafka-partitions converts the topic so that Kafka consumers can read it, or
adds partitions. A value of 0 makes the topic elastic again. That invalidates
all Kafka offsets, so a topic with records needs --accept changed-offsets.

--partitioner makes Malachi's writers choose the same partition for a key as the
topic's Kafka producers do.

Existing records stay in their partitions. A topic with records therefore needs
--accept moved-keys to get another partitioner, or more partitions than one.`,
		Example: `  malachi topic update orders --ranges 8
  malachi topic update orders --label team=shop --unset-label owner
  malachi topic update orders --deletion-protection=false`,
		Args: flags.OneArg("topic"),
	}
	fl := cmd.Flags()
	fl.Var(flags.Count(&ranges, 0), "ranges", "new number of ranges: a power of two, 1 to 2048")
	fl.Var(flags.Count(&partitions, 0), "kafka-partitions", "new number of Kafka partitions, 1 to 2048; 0 for none")
	partitioner := addPartitionerFlag(cmd)
	flags.Accept(cmd, &accept, consent.MovedKeys, consent.ChangedOffsets)
	fl.StringArrayVar(&labels, "label", nil, "set a label, `key=value`; other labels stay; may be repeated")
	fl.StringArrayVar(&unset, "unset-label", nil, "remove the label with this `key`; may be repeated")
	fl.BoolVar(&protect, "deletion-protection", false, "protect the topic from deletion; =false removes the protection")
	fl.Var(flags.Count(&expect, 0), "expect-version", "fail unless the topic has this version; 0 for any")
	review := addReview(cmd, std)
	out := flags.MessageOutput(cmd)
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		set, err := parseLabels(labels)
		if err != nil {
			return err
		}
		req := &v1.UpdateTopicRequest{Name: args[0], ExpectMetaVersion: expect, Accept: accept}
		if fl.Changed("deletion-protection") {
			req.DeletionProtection = &protect
		}
		if *partitioner != "" {
			req.Partitioner = partitioner
		}
		if fl.Changed("ranges") {
			req.Ranges = &ranges
		}
		if fl.Changed("kafka-partitions") {
			req.KafkaPartitions = &partitions
		}
		resizes := req.Ranges != nil || req.KafkaPartitions != nil
		if !resizes && req.Partitioner == nil && req.DeletionProtection == nil && len(set) == 0 && len(unset) == 0 {
			return exit.Usage("nothing to change: pass --ranges, --kafka-partitions, --partitioner, " +
				"--label, --unset-label or --deletion-protection")
		}
		if review.dryRun {
			if len(set)+len(unset) > 0 {
				req.Labels = &v1.LabelSet{Labels: set}
			}
			previewed, err := review.previewTopic(req)
			if err != nil {
				return err
			}
			return review.show(out.Value, previewed)
		}
		return session.With(cmd, func(s *session.Session) error {
			if err := confirmTopicUpdate(review, s, req); err != nil {
				return err
			}
			timeout := session.CallTimeout
			if resizes {
				timeout = session.LongCall
			}
			resp, err := updateWithLabels(req, set, unset, func() (*v1.DescribeTopicResponse, error) {
				return describeTopic(cmd.Context(), s, req.GetName())
			}, func() (resp *v1.UpdateTopicResponse, err error) {
				err = flags.WithConsent(cmd.Context(), std, review.yes, &req.Accept, func() (err error) {
					resp, err = session.CallWithTimeout(cmd.Context(), s, timeout, "update topic",
						s.Admin().UpdateTopic, req)
					return err
				})
				return resp, err
			})
			if err != nil {
				return err
			}
			if req.Ranges != nil {
				terminal.Say(std.Err, "%s", describeResize(resp))
			}
			return terminal.Show(std.Out, out.Value, resp, topicTable(resp.GetTopic()))
		})
	}
	return cmd
}

// confirmTopicUpdate reviews a change of the partitions or the partitioner, or the removal of the
// protection.
func confirmTopicUpdate(r *review, s *session.Session, req *v1.UpdateTopicRequest) error {
	unprotects := req.DeletionProtection != nil && !req.GetDeletionProtection()
	if req.KafkaPartitions == nil && req.Partitioner == nil && !unprotects {
		return nil
	}
	previewed, err := r.previewTopic(req)
	if err != nil {
		return err
	}
	if _, err := r.confirm(previewed); err != nil {
		return err
	}
	// The broker's refusal shows the other risks that have a word.
	reportRisks(r.std, slices.DeleteFunc(slices.Clone(previewed.GetRisks()), func(risk *v1.Risk) bool {
		return risk.GetAccept() == "" || !consent.Allows(req.GetAccept(), risk.GetAccept())
	}))
	// An older broker names these risks, but would not refuse the change. It also ends a hold with
	// the protection.
	if (unprotects && previewed.GetReductions().GetCount() > 0) ||
		slices.ContainsFunc(previewed.GetRisks(), func(r *v1.Risk) bool {
			return r.GetKind() == v1.Risk_MOVES_KEYS || r.GetKind() == v1.Risk_INVALIDATES_OFFSETS
		}) {
		if err := s.CheckConsent(r.cmd.Context()); err != nil {
			return exit.Failed(r.cmd.Context(), s.Server, "update topic", err)
		}
	}
	return nil
}

// describeResize summarizes the splits and merges of an update.
func describeResize(r *v1.UpdateTopicResponse) string {
	times := func(n int32) string {
		if n == 1 {
			return "once"
		}
		return fmt.Sprintf("%d times", n)
	}
	var changes []string
	if n := r.GetSplits(); n > 0 {
		changes = append(changes, "split "+times(n))
	}
	if n := r.GetMerges(); n > 0 {
		changes = append(changes, "merged "+times(n))
	}
	has := fmt.Sprintf("topic %s has %d ranges", r.GetTopic().GetName(), r.GetTopic().GetActiveRanges())
	if r.GetTopic().GetActiveRanges() == 1 {
		has = fmt.Sprintf("topic %s has one range", r.GetTopic().GetName())
	}
	if len(changes) == 0 {
		return has + " already"
	}
	return strings.Join(changes, ", ") + ": " + has
}

func newTopicBind(std terminal.Streams) *cobra.Command {
	cmd := &cobra.Command{
		Use: "bind TOPIC POLICY", Short: "Bind a topic to another policy",
		Long: `Bind a topic, including its existing segments, to another policy. To see what
that would delete, pass --dry-run.

` + confirmsHelp + `

Turning compaction on, or a retention of 0, always needs confirmation or --yes.`,
		Args: func(_ *cobra.Command, args []string) error {
			if len(args) != 2 {
				return exit.Usage("want a topic and a policy")
			}
			return nil
		},
		ValidArgsFunction: func(
			cmd *cobra.Command, args []string, word string,
		) ([]cobra.Completion, cobra.ShellCompDirective) {
			if len(args) == 1 {
				return completePolicy(cmd, nil, word)
			}
			return session.CompleteTopic(cmd, args, word)
		},
	}
	review := addReview(cmd, std)
	out := flags.MessageOutput(cmd)
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		req := &v1.UpdateTopicRequest{Name: args[0], Policy: &args[1], ConfirmDeletion: review.canConfirm()}
		previewed, err := review.previewTopic(req)
		if err != nil {
			return err
		}
		if review.dryRun {
			return review.show(out.Value, previewed)
		}
		req.ConfirmDeletion, err = review.confirm(previewed)
		if err != nil {
			return err
		}
		req.Previewed = review.previewed
		resp, err := session.CallAdmin(cmd, "bind topic", api.UpdateTopic, req)
		if err != nil {
			return err
		}
		reportTopicChange(std, resp)
		return terminal.Show(std.Out, out.Value, resp, topicTable(resp.GetTopic()))
	}
	return cmd
}

// maxLabelAttempts limits the updates that a busy topic can make fail.
const maxLabelAttempts = 10

// updateWithLabels adds the changes of labels to req, and calls send. The API replaces the whole
// set, so req becomes conditional on the version that was read. Brokers raise that version too, so
// a conflict is retried while the labels stay the same.
func updateWithLabels(
	req *v1.UpdateTopicRequest, set map[string]string, unset []string,
	describe func() (*v1.DescribeTopicResponse, error), send func() (*v1.UpdateTopicResponse, error),
) (*v1.UpdateTopicResponse, error) {
	if len(set) == 0 && len(unset) == 0 {
		return send()
	}
	cur, err := describe()
	if err != nil {
		return nil, err
	}
	read, all := cur.GetTopic(), map[string]string{}
	maps.Copy(all, read.GetLabels())
	for _, k := range unset {
		if _, ok := all[k]; !ok {
			return nil, exit.Usage("--unset-label %s: topic %s has no such label", k, req.GetName())
		}
		delete(all, k)
	}
	maps.Copy(all, set)
	req.Labels = &v1.LabelSet{Labels: all}
	if req.GetExpectMetaVersion() != 0 {
		return send()
	}
	for attempt := 1; ; attempt++ {
		req.ExpectMetaVersion = read.GetMetaVersion()
		resp, err := send()
		if !errors.Is(err, storage.ErrConflict) || attempt == maxLabelAttempts {
			return resp, err
		}
		cur, _ = describe() // if it fails, the UID differs
		now := cur.GetTopic()
		if now.GetUid() != read.GetUid() || now.GetMetaVersion() == read.GetMetaVersion() ||
			!maps.Equal(now.GetLabels(), read.GetLabels()) {
			return nil, err
		}
		read = now
	}
}

func newTopicDelete(std terminal.Streams) *cobra.Command {
	var (
		yes    bool
		expect uint64
		accept []string
	)
	cmd := &cobra.Command{
		Use: "delete TOPIC", SuggestFor: []string{"delete", "rm", "remove", "drop"},
		ValidArgsFunction: session.CompleteTopic,
		Short:             "Delete a topic and all its records",
		Long: `Delete a topic and all its records. This needs confirmation or --yes.

A tiered topic is first flushed for up to five seconds. Its final upload then
saves what the bucket still lacks, for up to an hour. "malachi topic undelete"
can restore it until shortly before delete_grace ends. The deletion of any other
topic cannot be undone.

The deletion waits for committed transactions that still write to the topic. It
is refused while an Iceberg table has not applied all of the topic's erasures.`,
		Args: flags.OneArg("topic"),
	}
	cmd.Flags().BoolVarP(&yes, "yes", "y", false, "skip the confirmation")
	cmd.Flags().Var(flags.Count(&expect, 0), "expect-version", "fail unless the topic has this version; 0 for any")
	now := cmd.Flags().Bool("now", false,
		"discard what is not uploaded or published, without a flush or a final upload")
	flags.Accept(cmd, &accept, consent.UnreadErasures)
	out := flags.Output(cmd, "output format", "none", "json", "yaml")
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		if err := flags.MustConfirm(std, yes); err != nil {
			return err
		}
		return session.With(cmd, func(s *session.Session) error {
			found, err := describeTopic(cmd.Context(), s, args[0])
			if err != nil {
				return err
			}
			name := found.GetTopic().GetName()
			if found.GetTopic().GetDeletionProtection() {
				return fmt.Errorf("topic %s is protected: to delete it, "+
					"run malachi topic update %s --deletion-protection=false first: %w",
					name, name, storage.ErrConflict)
			}
			if err := flags.Confirm(cmd.Context(), std, yes,
				"Delete topic "+name+" and all its records? Only records in a bucket can be undeleted."); err != nil {
				return err
			}
			// The UID protects a topic that was created with this name after the confirmation
			// prompt.
			req := &v1.DeleteTopicRequest{
				Name: name, ExpectMetaVersion: expect, Uid: found.GetTopic().GetUid(), Accept: accept,
			}
			if *now {
				req.FlushTimeout = durationpb.New(0)
			}
			var resp *v1.DeleteTopicResponse
			err = flags.WithConsent(cmd.Context(), std, yes, &req.Accept, func() (err error) {
				resp, err = session.Call(cmd.Context(), s, "delete topic", s.Admin().DeleteTopic, req)
				return err
			})
			if err != nil {
				return err
			}
			reportDeletion(std, name, resp)
			if out.Value == "none" {
				return nil
			}
			return terminal.Show(std.Out, out.Value, resp, nil)
		})
	}
	return cmd
}
