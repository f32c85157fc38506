package admin

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/flags"
	"github.com/malachilog/malachi/cmd/malachi/internal/session"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/objectstore/bucketurl"
)

type restoreFlags struct {
	from, cluster, topic, as string
	uid                      string
	plan, yes                bool
	withoutUnreachable       bool
	ignoreSchemas, adopt     bool
	rewindGroups             bool
	acceptOlderState         bool

	// These have no flag.
	id          string // see PlanRestoreRequest.RestoreId
	withDeleted bool
	asks        restoreQuestions
	// rewindsKnown means that the groups are rewound by default, as far as their positions at
	// rewindTime are known.
	rewindsKnown bool
	rewindTime   *timestamppb.Timestamp
	// declinesAdoption is set by --adopt=false.
	declinesAdoption bool
}

func newRestore(std terminal.Streams) *cobra.Command {
	var f restoreFlags
	cmd := &cobra.Command{
		Use: "restore --from URL", Short: "Restore topics from a bucket", Args: flags.Subcommand,
		Long: `Restore policies, users, topics and consumer groups from another cluster's
bucket, which is only read. The command shows a plan and asks for confirmation.
Run it with an admin key of the source, which opens the backup of the users.
A deleted topic is restored only if --topic names it.

A topic that has never held a record is replaced. Other existing topics are not
affected, and restored ones keep what they kept in the source. If the command is
interrupted, run it again. Exit code 7 means that something was left out or is
incomplete, or that transactions may be torn.

The plan shows until when each topic is complete. Without --topic, consumer
groups resume as of the earliest of those times, so that pipelines produce their
lost output again. They can also repeat output that was restored.

The cluster then copies the restored topics into its own bucket. Keep the source
until "malachi tiering status" shows neither "adoption" nor "not adopted".`,
		Example: `  malachi restore --from 's3://my-logs/malachi?region=eu-central-1'
  malachi restore --from dir:/backup --topic orders --as orders-old`,
	}
	fl := cmd.Flags()
	fl.StringVar(&f.from, "from", "", "`URL` of the source bucket")
	fl.StringVar(&f.cluster, "cluster", "", "`ID` of the source cluster, if the bucket holds several")
	fl.StringVar(&f.topic, "topic", "", "restore only this `TOPIC`")
	fl.StringVar(&f.uid, "uid", "", "`UID` of --topic, if several topics had its name; the default is the newest")
	fl.StringVar(&f.as, "as", "", "restore --topic under this `NAME`, copying its objects immediately")
	fl.BoolVar(&f.plan, "dry-run", false, "show the plan and stop")
	fl.BoolVar(&f.withoutUnreachable, "without-unreachable", false,
		"permanently omit segments that are in other, unreachable buckets")
	fl.BoolVar(&f.ignoreSchemas, "ignore-schemas", false,
		"restore topics even if this cluster could decode their records into other values")
	fl.BoolVar(&f.adopt, "adopt", false,
		"wait until the restored topics are copied into this cluster's bucket; =false copies nothing")
	fl.BoolVar(&f.rewindGroups, "rewind-groups", false,
		"also rewind with --topic, and restart groups without an earlier position; =false moves no group")
	fl.BoolVar(&f.acceptOlderState, "accept-older-state", false,
		"restore a deleted --topic even if trimmed or erased records can return")
	fl.BoolVarP(&f.yes, "yes", "y", false, "skip the confirmation")
	out := flags.MessageOutput(cmd)
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		if len(args) > 0 {
			return flags.Subcommand(cmd, args)
		}
		if f.from == "" {
			return exit.Usage(
				"--from is missing: name the bucket, such as dir:/backup or s3://my-logs/malachi?region=eu-central-1")
		}
		if f.as != "" && f.topic == "" {
			return exit.Usage("--as renames one topic: name it with --topic")
		}
		if f.uid != "" && f.topic == "" {
			return exit.Usage("--uid selects one of the topics of a name: add --topic")
		}
		if f.acceptOlderState && f.topic == "" {
			return exit.Usage("--accept-older-state applies to one deleted topic: name it with --topic")
		}
		if terminal.Is(std.In) && !f.yes && !f.plan {
			f.asks = restoreQuestions{users: true, rewind: !fl.Changed("rewind-groups")}
		}
		f.rewindsKnown = !fl.Changed("rewind-groups") && f.topic == ""
		f.declinesAdoption = fl.Changed("adopt") && !f.adopt
		f.id = rand.Text()
		f.from = bucketurl.Absolute(f.from)
		return session.With(cmd, func(s *session.Session) error {
			return runRestore(cmd.Context(), s, f, out.Value, std)
		})
	}
	cmd.AddCommand(newRestoreAdopt(std))
	return cmd
}

const opensProtectedData = `WARNING: the source cluster enforced access control, and this cluster does not.
Everyone who can reach it could read and delete the restored topics. To protect them:
  1. Run "malachi key new admin.key", and export MALACHI_KEY_FILE=admin.key.
  2. Restart all brokers with the hash that it prints in admin_keys (dev: --admin-keys).
  3. Run "malachi user import FILE" with a file from "malachi user export",
     or create the users and keys again.
  4. Run "malachi access set enforce".`

// planSelected returns the plan of the topics that the flags select.
func planSelected(
	ctx context.Context, s *session.Session, f restoreFlags, std terminal.Streams,
) (*v1.PlanRestoreResponse, error) {
	defer watchBuckets(ctx, s, &std).stop() // so that nothing interrupts the plan and the questions
	plan, err := planWithRisks(ctx, s, f, std)
	if err != nil {
		return nil, err
	}
	selectTopics(plan, f)
	switch {
	case f.topic != "" && len(plan.GetTopics()) == 0:
		return nil, explainMissingTopic(plan, f)
	case len(plan.GetTopics())+len(plan.GetPolicies()) == 0:
		return nil, fmt.Errorf("the bucket has no manifests of cluster %s: %w",
			plan.GetCluster(), storage.ErrTopicNotFound)
	case namesDeletedTopic(plan, f):
		return planDeleted(ctx, s, f, std)
	}
	return plan, nil
}

func runRestore(ctx context.Context, s *session.Session, f restoreFlags, format string, std terminal.Streams) error {
	plan, err := planSelected(ctx, s, f, std)
	if err != nil {
		return err
	}
	if plan, err = askRestoreQuestions(ctx, s, &f, plan, std); err != nil {
		return err
	}
	if f.rewindsKnown {
		f.rewindTime = plan.GetRewindTime()
	}
	err = terminal.Show(std.Out, format, plan, func(row func(...any)) { restoreTable(plan, row) })
	for _, notice := range slices.Concat(plan.GetNotices(), describeUsers(plan), describeCompleteness(plan, f)) {
		terminal.Say(std.Err, "%s", notice)
	}
	if warning := warnOfTornTransactions(plan); warning != "" {
		terminal.Say(std.Err, "%s", terminal.Lines(warning))
	}
	question := fmt.Sprintf("Restore this from cluster %s?", plan.GetCluster())
	if plan.GetOpensProtectedData() {
		terminal.Say(std.Err, opensProtectedData)
		question = fmt.Sprintf("Restore this from cluster %s WITHOUT access control?", plan.GetCluster())
	}
	if err != nil || f.plan {
		return err
	}
	if err := flags.Confirm(ctx, std, f.yes, question); err != nil {
		return err
	}
	defer watchBuckets(ctx, s, &std).stop()
	if f.topic != "" {
		return reportProblems(plan, restoreTopics(ctx, s, f, plan, std), std)
	}
	policies, err := restorePolicies(ctx, s, f, plan, std)
	if err != nil {
		return err
	}
	var faults []error
	for _, p := range policies.GetFailed() {
		faults = append(faults, fmt.Errorf("policy %s was not restored: %s", p.GetName(), p.GetWhy()))
	}
	faults = append(faults, restoreTopics(ctx, s, f, plan, std)...)
	if policies.GetUsersDeferred() {
		if err := restoreDeferredUsers(ctx, s, f, plan, policies, std); err != nil {
			faults = append(faults, fmt.Errorf("the planned users were not restored: %w", err))
		}
	}
	return reportProblems(plan, faults, std)
}

const noManifest = "it had records, but the bucket has no manifest of it"

// reportProblems prints the faults of a restore, and what its plan has left out.
func reportProblems(plan *v1.PlanRestoreResponse, faults []error, std terminal.Streams) error {
	for _, t := range plan.GetOmitted() {
		faults = append(faults, fmt.Errorf("topic %s was not restored: %s",
			cmp.Or(t.GetName(), t.GetUid()), explainOmission(t)))
	}
	for _, name := range plan.GetMissingTopics() {
		faults = append(faults, fmt.Errorf("topic %s was not restored: %s", name, noManifest))
	}
	if plan.GetOpensProtectedData() {
		terminal.Say(std.Err, "WARNING: the restored topics are open to everyone. See the steps above.")
	}
	if len(faults) == 0 {
		return nil
	}
	for _, f := range faults {
		terminal.Say(std.Err, "%s", exit.Message(f))
	}
	if !slices.ContainsFunc(faults, func(f error) bool { return !errors.As(f, new(riskError)) }) {
		return fmt.Errorf("%w: all topics are restored, with %s above", exit.ErrPartly,
			terminal.Count(len(faults), "risk"))
	}
	return fmt.Errorf("%w: %s above", exit.ErrPartly, terminal.Count(len(faults), "problem"))
}

func restoreTable(plan *v1.PlanRestoreResponse, row func(...any)) {
	row("TOPIC", "RECORDS", "BYTES", "SEGMENTS", "HOLES", "KEPT", "NOTE")
	for _, t := range omitDeletedPredecessors(plan) {
		row(cmp.Or(t.GetName(), t.GetUid()), t.GetRecords(), t.GetBytes(), t.GetSegments(), len(t.GetHoles()),
			t.GetKept(), cmp.Or(t.GetNotRestorable(), t.GetNote()))
		if t.GetAlreadyRestored() {
			row("", "", "", "", "", "", "already restored")
		}
		if t.GetNotice() != "" {
			row("", "", "", "", "", "", t.GetNotice())
		}
		if t.GetNotRestorable() == "" {
			times := "complete until: " + formatBackupTime(t.GetCompleteTime())
			if t.GetDeleted() {
				times = "deleted in the source"
			}
			if at := t.GetLastUploadTime(); at != nil {
				times += "; last upload: " + formatBackupTime(at)
			}
			row("", "", "", "", "", "", times)
		}
		if n := t.GetGroups(); n > 0 {
			row("", "", "", "", "", "", "with "+terminal.Count(n, "consumer group"))
		}
		for _, name := range t.GetRisks().GetRestartedGroups() {
			row("", "", "", "", "", "", "group "+name+" restarts at the earliest record where it has no safe position")
		}
		for _, note := range slices.Concat(describeTransactionRoles(t), describeRisks(t), describeRewind(t)) {
			row("", "", "", "", "", "", note)
		}
		for _, h := range t.GetHoles() {
			row("", "", "", "", "", "", fmt.Sprintf("lost: %d to %d of range %s: %s",
				h.GetFrom(), h.GetTo(), h.GetRange(), h.GetWhy()))
		}
	}
	for _, t := range plan.GetOmitted() {
		row(cmp.Or(t.GetName(), t.GetUid()), "", "", "", "", "", explainOmission(t))
	}
	for _, name := range plan.GetMissingTopics() {
		row(name, "", "", "", "", "", noManifest)
	}
	if plan.GetOpensProtectedData() {
		row("", "", "", "", "", "", "WARNING: these topics were protected, and will be open to everyone")
	}
}

// omitDeletedPredecessors returns a plan's topics, except the deleted ones whose name is in use
// again, as after an undelete. Their rows would seem to say that the current topic is lost.
func omitDeletedPredecessors(plan *v1.PlanRestoreResponse) []*v1.RestorableTopic {
	isInUse := map[string]bool{}
	for _, t := range plan.GetTopics() {
		if !t.GetDeleted() {
			isInUse[t.GetName()] = true
		}
	}
	for _, t := range plan.GetOmitted() {
		isInUse[t.GetName()] = true
	}
	return slices.DeleteFunc(slices.Clone(plan.GetTopics()), func(t *v1.RestorableTopic) bool {
		return t.GetDeleted() && t.GetNotRestorable() != "" && isInUse[t.GetName()]
	})
}

func describeTransactionRoles(t *v1.RestorableTopic) (notes []string) {
	used := t.GetTransactions()
	if used == nil || t.GetRisks() != nil { // the risks are more exact
		return nil
	}
	if used.GetOutput() {
		notes = append(notes, "transactions write to it")
	}
	for _, name := range used.GetGroups() {
		notes = append(notes, "transactions may commit its group "+name)
	}
	if more := int(t.GetGroups()) - len(used.GetGroups()); used.GetInput() && more > 0 {
		notes = append(notes, fmt.Sprintf("and %d more", more))
	}
	return append(notes, "oldest last upload: "+used.GetOldestUploadTime().AsTime().Format(time.RFC3339))
}

// warnOfTornTransactions returns "" unless the plan restores a topic that transactions have used.
func warnOfTornTransactions(plan *v1.PlanRestoreResponse) string {
	var uploads []time.Time
	for _, t := range plan.GetTopics() {
		if t.GetTransactions() != nil && t.GetNotRestorable() == "" {
			uploads = append(uploads, t.GetTransactions().GetOldestUploadTime().AsTime())
		}
	}
	if len(uploads) == 0 || plan.GetTransactionAdvice() == "" {
		return ""
	}
	return fmt.Sprintf("WARNING: transactions have used %s of this plan, whose oldest last upload is %s.\n%s",
		terminal.Count(len(uploads), "topic"), slices.MinFunc(uploads, time.Time.Compare).Format(time.RFC3339),
		plan.GetTransactionAdvice())
}

func explainOmission(t *v1.OmittedTopic) string {
	return "it is in another bucket; restore it with `" + t.GetCommand() + "`"
}

// explainMissingTopic returns the error for a --topic that is not in the plan.
func explainMissingTopic(plan *v1.PlanRestoreResponse, f restoreFlags) error {
	why := []string{"topic " + f.topic + " is not in the bucket"}
	if f.uid != "" {
		why[0] += " with UID " + f.uid
	}
	for _, t := range plan.GetOmitted() {
		why = append(why, explainOmission(t))
	}
	return fmt.Errorf("%s: %w", strings.Join(append(why, plan.GetNotices()...), "; "), storage.ErrTopicNotFound)
}

// restoreTopics restores the topics of the plan and reports them in its order. It returns an error
// for each that is missing or incomplete.
func restoreTopics(
	ctx context.Context, s *session.Session, f restoreFlags, plan *v1.PlanRestoreResponse, std terminal.Streams,
) (faults []error) {
	done, began := 0, time.Now()
	results, wait := startRestores(ctx, s, f, plan)
	defer wait()
	for i, t := range plan.GetTopics() {
		if t.GetNotRestorable() != "" {
			if !t.GetDeleted() || namesDeletedTopic(plan, f) {
				faults = append(faults, fmt.Errorf("topic %s cannot be restored: %s",
					cmp.Or(t.GetName(), t.GetUid()), t.GetNotRestorable()))
			}
			continue
		}
		stop := terminal.ShowProgress(std.Err, func() string {
			return fmt.Sprintf("restoring topic %d of %d, %v", i+1, len(results), time.Since(began).Round(time.Second))
		})
		<-results[i].done
		stop()
		if err := results[i].err; err != nil {
			faults = append(faults,
				fmt.Errorf("topic %s was not restored: %s", t.GetName(), explainRestoreError(err, f.as)))
			continue
		}
		done++
		restored := results[i].resp.GetTopic()
		if n := len(restored.GetHoles()); n > 0 {
			faults = append(faults, fmt.Errorf("topic %s has %s: see the plan", t.GetName(), terminal.Count(n, "hole")))
		}
		if note := cmp.Or(restored.GetNote(), t.GetNote()); note != "" {
			faults = append(faults, fmt.Errorf("topic %s: %s", t.GetName(), note))
		}
		for _, risk := range describeRisks(restored) {
			faults = append(faults, riskError{t.GetName(), risk})
		}
		if restored.GetNotice() != t.GetNotice() && restored.GetNotice() != "" {
			terminal.Say(std.Err, "topic %s: %s", t.GetName(), restored.GetNotice())
		}
		for _, remark := range describeRewind(restored) { // no fault, because nobody has asked for the rewind
			terminal.Say(std.Err, "topic %s: %s", t.GetName(), remark)
		}
		groups, verb := "", "restored"
		if t.GetAlreadyRestored() {
			verb = "already restored"
		}
		if n := restored.GetGroups(); n > 0 {
			groups = terminal.Count(n, "consumer group") + ", "
		}
		name := t.GetName()
		if f.as != "" && f.as != name {
			name += " as " + f.as
		}
		terminal.Say(std.Err, "%s %s: up to %s, %s, %skept %s", verb, name, terminal.Count(restored.GetRecords(),
			"record"), terminal.Count(restored.GetBytes(), "byte"), groups, restored.GetKept())
	}
	terminal.Say(std.Err, "%s restored", terminal.Count(done, "topic"))
	switch {
	case done == 0 || f.as != "":
	case f.adopt:
		faults = append(faults, adoptRestored(ctx, s, std, results)...)
	// An earlier restore may have declined the adoption.
	case !f.declinesAdoption && !slices.ContainsFunc(plan.GetTopics(), (*v1.RestorableTopic).GetAlreadyRestored):
		terminal.Say(std.Err, "The cluster is copying them into its own bucket, if it has one. Keep %s until "+
			"`malachi tiering status` shows neither \"adoption\" nor \"not adopted\".", f.from)
	default:
		terminal.Say(std.Err, "They are read from %s until `malachi restore adopt` has copied them.", f.from)
		terminal.Say(std.Err, "If the source cluster still runs, adopt them now: its retention, compaction and "+
			"erasures delete the objects that they read.")
	}
	return faults
}

// explainRestoreError describes why a topic was not restored. The argument as is the value of --as.
func explainRestoreError(err error, as string) string {
	if e, ok := errors.AsType[*client.Error](err); ok && e.Reason == v1.Reason_TOPIC_EXISTS {
		if as != "" {
			return "topic " + as + " already exists; choose another name with --as"
		}
		return "it already exists; restore it under another name with --topic and --as. If a client has just " +
			"created it, stop that client, copy the records that you need, delete the topic, and repeat this command"
	}
	return exit.Message(err)
}
