package offline

import (
	"fmt"
	"io"
	"slices"
	"strings"
	"time"

	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/internal/core/transaction"
	"github.com/malachilog/malachi/services/broker"
	"github.com/malachilog/malachi/services/controlplane/raft"
	"github.com/malachilog/malachi/services/controlplane/recovery"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/tier/restore"
	"github.com/malachilog/malachi/tiering/policy/topicconfig"
)

// maxListed limits each list in the plan.
const maxListed = 20

// printList prints nothing for an empty list.
func printList[T any](out io.Writer, list []T, noun, what string, describe func(T) string) {
	if len(list) == 0 {
		return
	}
	terminal.Say(out, "%s %s:", terminal.Count(len(list), noun), what)
	for _, item := range list[:min(len(list), maxListed)] {
		terminal.Say(out, "  %s", describe(item))
	}
	if more := len(list) - maxListed; more > 0 {
		terminal.Say(out, "  and %d more", more)
	}
}

// printRecoveryPlan prints as much of a plan as is known: the position, then the comparison of the
// survivors, then the changes on this broker. Unless the operator has chosen not to compare the
// survivors, that is the next step.
func printRecoveryPlan(out io.Writer, r broker.Recovery, withoutComparing bool) {
	terminal.Say(out, "cluster %s, according to broker %s", r.Cluster, r.Broker)
	if r.Replacement != nil {
		printReplacement(out, r)
		return
	}
	brokers := func(what string, list []root.Broker) {
		for _, b := range list {
			terminal.Say(out, "  %s %s %s", what, b.ID, b.Addresses["api"])
		}
	}
	brokers("surviving:    ", r.Left)
	brokers("declared lost:", r.GivenUp)
	for _, g := range r.Position.Groups {
		terminal.Say(out, "Raft group %s ends here at term %d, entry %d%s",
			raft.GroupName(g.Shard), g.Term, g.Entry, describeAssignment(r.Report, g.Shard))
	}
	// Even a sole survivor prints it, because it may have missed the admission of another one.
	terminal.Say(out, "position: %s", r.Position)
	if len(r.Left) == 1 {
		terminal.Say(out, "if a broker survives that is not listed here, compare the survivors with --lost and "+
			"--positions")
	}
	if r.Merged != nil {
		printChanges(out, r)
	}
	if len(r.Groups) > 0 && (!r.Uncompared || withoutComparing) {
		printSteps(out, r.Report, false)
	}
	for _, b := range r.Unidentified {
		terminal.Say(out, "WARNING: a process listens at %s, the address of broker %s, but did not identify itself.\n"+
			"If it is that broker, do not declare it lost. With mutual TLS, pass --config so that it can be asked.",
			b.Addresses["rpc"], b.ID)
	}
	if r.Uncompared {
		terminal.Say(out, "WARNING: several brokers survive, and they were not compared. Another one may have newer "+
			"metadata\nand records. To compare them, stop them all, and KEEP their data directories. Run this command "+
			"with\n--dry-run on each, and then on each with --positions POSITION,POSITION")
	}
	if r.MayOrphanTopics() {
		terminal.Say(out, "WARNING: if a shard that still has a quorum was split while this broker was offline, the "+
			"topics\nthat moved stay UNAVAILABLE for good. Only --positions rules that out")
	}
}

// printReplacement prints the plan for a cluster's only broker that has lost its Raft directory.
func printReplacement(out io.Writer, r broker.Recovery) {
	terminal.Say(out, "%v", r.Replacement.Cause)
	if err := r.Replacement.NoCopy; err != nil {
		terminal.Say(out, "WARNING: there is no usable copy of the metadata: %v", err)
		terminal.Say(out, "All users are LOST, and so are the settings, schemas and consumer groups that no bucket has")
		r.Refilled = nil // all vnodes, but not because of a split
	} else {
		terminal.Say(
			out,
			"the metadata is rebuilt from its copy of %s. Later changes are lost unless a bucket has them",
			r.Replacement.Saved.Format(time.RFC3339),
		)
	}
	terminal.Say(out, "the segments are kept. Records that the metadata lacks are saved for malachi cluster salvage")
	if r.Merged == nil {
		return
	}
	printChanges(out, r)
	if r.Replacement.NoCopy != nil && r.Merged.Metadata.Root.Access.Mode() != access.Enforce {
		terminal.Say(out, "WARNING: the recovered cluster does not enforce access control. To enforce it, set "+
			"admin_keys,\nand run this command with --config")
	}
}

func describeAssignment(r recovery.Report, shard uint64) string {
	i := slices.IndexFunc(r.Groups, func(a recovery.Assignment) bool { return a.Shard == shard })
	if i < 0 {
		return ""
	}
	switch a := r.Groups[i]; {
	case a.Quorum:
		return ": it still has a quorum"
	case a.Broker != r.Broker && r.Uncompared:
		return fmt.Sprintf(": with --without-comparing, broker %s recovers it", a.Broker)
	case a.Broker != r.Broker:
		return fmt.Sprintf(": broker %s recovers it, at term %d, entry %d", a.Broker, a.Term, a.Entry)
	case slices.Contains(r.Followed, shard):
		return ": recovered here, from a non-voting replica"
	}
	return ": recovered here"
}

// printChanges prints what the recovery does on this broker.
func printChanges(out io.Writer, r broker.Recovery) {
	terminal.Say(out, "this broker knows %s, and becomes the only voter of %s",
		terminal.Count(r.Topics, "topic"), terminal.Count(len(r.Recovered), "Raft group"))
	for _, vnode := range r.Refilled {
		terminal.Say(out, "vnode %d lacks metadata that a split moved. It gets the topics that a bucket has; "+
			"any others are LOST", vnode)
	}
	for _, vnode := range r.Missing {
		terminal.Say(out, "vnode %d lacks metadata that a split moved, and cannot be refilled. Its topics stay "+
			"UNAVAILABLE: restore a new cluster from the bucket instead", vnode)
	}
	printAffected := func(list []recovery.Affected, what string) {
		printList(out, list, "segment", what, func(a recovery.Affected) string {
			return fmt.Sprintf("topic %s, segment %s", a.Topic, a.Segment)
		})
	}
	printAffected(r.Short, "with too few surviving replicas to rule out lost records; consumers get a LOST gap")
	printAffected(r.Lost, "with no surviving replica")
	printAffected(r.Unresolved, "with no surviving replica in shards that kept their quorum; "+
		"consumers stop there until you run malachi segment resolve")
	printAffected(r.Unverified, "whose surviving replicas may be incomplete; "+
		"afterwards, malachi cluster status lists those that need malachi segment resolve")
	printMerged(out, r.Merged)
	printTransactions(out, r.Merged.Transactions)
	terminal.Say(out, "the latest changes to users and the access mode may be lost, and revocations that no bucket "+
		"has\nrecorded. Afterwards, check malachi user list and repeat recent revocations")
}

// printSteps says what to do with each broker. done means that this one has been recovered.
func printSteps(out io.Writer, r recovery.Report, done bool) {
	terminal.Say(out, "Next steps for each broker:")
	for _, b := range r.Left {
		step := "start it"
		switch recovers := len(r.RecoveredBy(b.ID)) > 0; {
		case recovers && b.ID != r.Broker:
			step = "run this command there with the same flags, unless that is done; then start it"
		case recovers && !done:
			step = "recover it with this command; then start it"
		}
		terminal.Say(out, "  broker %s %s: KEEP its data directory, and %s", b.ID, b.Addresses["api"], step)
	}
	step := "LOST; start it only with a new data directory. If its old one exists, move that away and keep it"
	if r.Groups[0].Quorum { // only a recovery of the root group removes brokers
		step += ". Then decommission this ID"
	}
	for _, b := range r.GivenUp {
		terminal.Say(out, "  broker %s %s: %s", b.ID, b.Addresses["api"], step)
	}
}

func printMerged(out io.Writer, m *restore.Merged) {
	if len(m.Buckets) > 0 {
		terminal.Say(out, "bucket %s adds to %s", strings.Join(m.Buckets, ", "), terminal.Count(len(m.Added), "topic"))
	}
	for _, a := range m.Added {
		what := fmt.Sprintf("%s, %s, %s", terminal.Count(a.Segments, "segment"), terminal.Count(a.Ranges, "range"),
			terminal.Count(a.Groups, "consumer group"))
		switch {
		case a.Deleted:
			what = "was deleted, and will be deleted here too"
		case a.New:
			what = "the whole topic with " + what
		}
		terminal.Say(out, "  topic %s: %s", a.Topic, what)
	}
	if len(m.Policies) > 0 {
		terminal.Say(out, "  newer policies: %s", strings.Join(m.Policies, ", "))
	}
	for _, note := range m.Notes {
		terminal.Say(out, "note: %s", note)
	}
	for _, err := range m.Skipped {
		terminal.Say(out, "NOT MERGED: %v", err)
	}
	terminal.Say(out,
		"recovered topics continue in new ranges; consumers get one LOST gap at the end of each old range")
}

func printTransactions(out io.Writer, t restore.RecoveredTransactions) {
	if !t.HasStaging && len(t.Topics) == 0 {
		return
	}
	printList(out, t.Aborted, "open transaction", "will be aborted", describeTransaction)
	printList(out, t.Resumed, "committed transaction", "will resume publishing", describeTransaction)
	printList(out, t.Topics, "recovered topic", "that transactions have used", func(used restore.Transacted) string {
		text := "topic " + used.Topic
		if used.Roles.Has(topicconfig.Output) {
			text += ", written by transactions"
		}
		if n := len(used.Groups); n > maxListed {
			text += fmt.Sprintf(", with groups %.100q and %d more", used.Groups[:maxListed], n-maxListed)
		} else if n > 0 {
			text += fmt.Sprintf(", with groups %.100q", used.Groups)
		}
		return text
	})
	if t.HasStaging {
		terminal.Say(out, "the state of all transactional IDs is recovered, which can affect topics in other shards "+
			"too.\nKafka producers with a transactional.id are fenced, and native sequences can go back: restart "+
			"both.\nAfterwards, run malachi transaction list, and give up the commits whose staged records are lost")
	}
	terminal.Say(out, "WARNING: recent transactions may be torn or repeated. Stop their applications. To replace "+
		"missing output,\nreset their groups to where they stood before the failure, which repeats other output.\n"+
		"Kafka Streams needs an application reset instead")
}

func describeTransaction(r *transaction.Record) string {
	text := fmt.Sprintf("%q", r.ID)
	for _, t := range r.Targets {
		text += ", topic " + t.Name
	}
	for _, p := range r.Positions {
		text += fmt.Sprintf(", group %q", p.Name+"/"+p.Group)
	}
	return text
}
