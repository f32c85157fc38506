package offline

import (
	"cmp"
	"fmt"
	"io"
	"log/slog"
	"strings"

	"github.com/spf13/cobra"

	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/flags"
	"github.com/malachilog/malachi/cmd/malachi/internal/server"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	"github.com/malachilog/malachi/services/broker"
	"github.com/malachilog/malachi/services/controlplane/recovery"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/tier/restore"
	"github.com/malachilog/malachi/storage"
)

// NewClusterRecover returns the cluster recover command.
func NewClusterRecover(std terminal.Streams) *cobra.Command {
	var (
		config, data string
		lost         []string
		plan, yes    bool
		partial      bool
	)
	cmd := &cobra.Command{
		Use: "recover", Short: "Recover from the permanent loss of a quorum",
		Long: `Make a stopped broker the only voter of the Raft groups that have permanently
lost their quorum. This can lose records. If the other brokers' disks are
intact, restart them instead.

Run the command on the surviving broker's machine, with its bucket credentials.
It adds the segments, ranges, topics, consumer groups and policies that only the
buckets have, shows a plan, and asks for confirmation.

Keep the data directories of all survivors. Start a lost broker only with an
empty data directory.`,
		Example: "  malachi cluster recover --config /etc/malachi/server.yaml --plan\n" +
			"  malachi cluster recover --data /var/lib/malachi",
		Args: flags.NoArgs,
	}
	cmd.Flags().VarP(flags.Path(&config, ""), "config", "c", "the broker's configuration `FILE`")
	cmd.Flags().Var(flags.Path(&data, ""), "data", "data directory `DIR`, instead of --config")
	cmd.Flags().StringSliceVar(&lost, "lost", nil, "comma-separated `IDS` of the lost brokers (default: all others)")
	cmd.Flags().BoolVar(&plan, "plan", false, "show the plan and stop")
	cmd.Flags().BoolVar(&yes, "yes", false, "skip the confirmation")
	cmd.Flags().BoolVar(&partial, "without-unreachable", false,
		"recover without buckets that cannot be read or merged; the cluster stops writing to them")
	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		if !plan {
			if err := flags.MustConfirm(std, yes); err != nil {
				return err
			}
		}
		cfg, err := recoverConfig(config, data)
		if err != nil {
			return err
		}
		var ids []storage.BrokerID
		for _, text := range lost {
			id, err := storage.ParseBrokerID(strings.TrimSpace(text))
			if err != nil {
				return exit.Usage("--lost %q: want a broker ID from malachi broker list", text)
			}
			ids = append(ids, id)
		}
		var refused error
		log := slog.New(slog.NewTextHandler(std.Err, &slog.HandlerOptions{Level: slog.LevelError}))
		done, err := broker.Recover(cmd.Context(), cfg, log, ids, func(r broker.Recovery) bool {
			printRecoveryPlan(std.Out, r)
			if len(r.Merged.Skipped) > 0 && !partial {
				refused = errSkipped
				return false
			}
			if plan {
				return false
			}
			refused = flags.Confirm(cmd.Context(), std, yes, "Declare these brokers lost and recover this one?")
			return refused == nil
		})
		if err != nil || refused != nil || plan {
			return cmp.Or(refused, err)
		}
		terminal.Say(std.Err, "recovered. The previous Raft directory is in %s: delete it once the cluster is healthy.",
			done.Backup)
		printNextSteps(std.Err, done.Report)
		terminal.Say(std.Err, "Writes resume when there are enough brokers. To write sooner, "+
			"run malachi policy update default --replication-factor 1")
		return nil
	}
	return cmd
}

// recoverConfig builds the broker configuration from --config or --data, and checks the data
// directory.
func recoverConfig(config, data string) (broker.Config, error) {
	switch {
	case config == "" && data == "":
		return broker.Config{}, exit.Usage("pass the broker's --config or --data")
	case config != "" && data != "":
		return broker.Config{}, exit.Usage("--config already sets the data directory: omit --data")
	}
	cfg := broker.Config{Data: data}
	if config != "" {
		var err error
		if cfg, err = server.ReadConfig(config); err != nil {
			return cfg, err
		}
	}
	f, err := openDataDir(cfg.Data) // unlike the broker, this does not create a missing directory
	if err != nil {
		return cfg, err
	}
	return cfg, f.release(nil)
}

// maxListedSegments limits each list of segments in the plan.
const maxListedSegments = 20

func printRecoveryPlan(out io.Writer, r broker.Recovery) {
	terminal.Say(out, "cluster %s, according to broker %s: %s", r.Cluster, r.Broker, terminal.Count(r.Topics, "topic"))
	brokers := func(what string, list []root.Broker) {
		for _, b := range list {
			terminal.Say(out, "  %s %s %s", what, b.ID, b.Addresses["api"])
		}
	}
	brokers("surviving:    ", r.Left)
	brokers("declared lost:", r.GivenUp)
	terminal.Say(out, "this broker becomes the only voter of %s", terminal.Count(r.Recovered, "Raft group"))
	if len(r.Quorum) > 0 {
		terminal.Say(out, "Raft groups that still have a quorum and are not changed: %s", strings.Join(r.Quorum, ", "))
	}
	if len(r.Elsewhere) > 0 {
		terminal.Say(out, "Raft groups whose only voters are other survivors: %s. "+
			"Run this command on those brokers too", strings.Join(r.Elsewhere, ", "))
	}
	if len(r.Followed) > 0 {
		terminal.Say(out, "Raft groups whose voters are all lost: %s. "+
			"They resume from this broker's state and may lack the latest changes", strings.Join(r.Followed, ", "))
	}
	for _, vnode := range r.Missing {
		terminal.Say(out, "vnode %d lacks metadata that a split moved. Its topics stay UNAVAILABLE: recover another "+
			"survivor instead, or restore a new cluster from the bucket", vnode)
	}
	terminal.Say(out, "its metadata ends at term %d, entry %d. If several brokers survive, run --plan on each\n"+
		"and recover the one with the highest term, then entry", r.Term, r.Entry)
	hurt := func(list []recovery.Affected, what string) {
		if len(list) == 0 {
			return
		}
		terminal.Say(out, "%s %s:", terminal.Count(len(list), "segment"), what)
		for _, a := range list[:min(len(list), maxListedSegments)] {
			terminal.Say(out, "  topic %s, segment %s", a.Topic, a.Segment)
		}
		if more := len(list) - maxListedSegments; more > 0 {
			terminal.Say(out, "  and %d more", more)
		}
	}
	hurt(r.Short, "with too few surviving replicas to rule out lost records; consumers get a LOST gap")
	hurt(r.Lost, "with no surviving replica")
	printMerged(out, r.Merged)
	terminal.Say(out, "the latest changes to users and the access mode may be lost, so revoked keys, grants and\n"+
		"tokens may work again. Afterwards, check malachi user list and repeat recent revocations")
}

// printNextSteps says what to do with each broker after the recovery.
func printNextSteps(out io.Writer, r recovery.Report) {
	terminal.Say(out, "Next steps:")
	for _, b := range r.Left {
		step := "KEEP its data directory, and start it"
		if b.ID != r.Broker && len(r.Elsewhere) > 0 {
			step = "KEEP its data directory, run this command there with the same --lost, and start it"
		}
		terminal.Say(out, "  broker %s %s: %s", b.ID, b.Addresses["api"], step)
	}
	for _, b := range r.GivenUp {
		terminal.Say(out, "  broker %s %s: lost; start it only with an empty data directory, "+
			"or it could revive the old cluster", b.ID, b.Addresses["api"])
	}
}

var errSkipped = fmt.Errorf("nothing was changed, because a bucket that may hold newer records could not be merged; "+
	"fix the cause and retry, or accept the loss with --without-unreachable: %w", storage.ErrUnavailable)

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
