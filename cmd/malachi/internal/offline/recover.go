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

// NewClusterRecover is malachi cluster recover.
func NewClusterRecover(std terminal.Streams) *cobra.Command {
	var (
		config, data string
		lost         []string
		plan, yes    bool
		partial      bool
	)
	cmd := &cobra.Command{
		Use: "recover", Short: "Go on with one broker after most disks were lost for good",
		Long: "Make a stopped broker the only voter of the metadata groups that have lost their quorum, because the disks of most brokers are lost for\n" +
			"good. Run it where the broker's data folder is. It shows first what is left and what may be missing, and asks. The brokers that it gives\n" +
			"up never come back: empty their folders before you start them again. If they are only away, start them instead: then nothing is lost.\n\n" +
			"The recovery reads the cluster's buckets and adds the segments, ranges, topics, consumer groups and\n" +
			"policies that this broker missed. Run it with the broker's bucket credentials.",
		Example: "  malachi cluster recover --config /etc/malachi/server.yaml --plan\n  malachi cluster recover --data /var/lib/malachi",
		Args:    flags.NoArgs,
	}
	cmd.Flags().VarP(flags.Path(&config, ""), "config", "c", "the broker's configuration, a YAML `FILE`")
	cmd.Flags().Var(flags.Path(&data, ""), "data", "its data `FOLDER`, where it has no file")
	cmd.Flags().StringSliceVar(&lost, "lost", nil, "`BROKERS` whose disks are lost, by id; without it all others are")
	cmd.Flags().BoolVar(&plan, "plan", false, "show what is left and change nothing")
	cmd.Flags().BoolVar(&yes, "yes", false, "do not ask")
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
				return exit.Usage("--lost %q: want the id of a broker, as malachi broker list shows it", text)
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
			refused = flags.Confirm(cmd.Context(), std, yes, "Give these brokers up and go on with this one?")
			return refused == nil
		})
		if err != nil || refused != nil || plan {
			return cmp.Or(refused, err)
		}
		terminal.Say(std.Err, "recovered. What was in the metadata folder before is in %s: delete it once all is well.", done.Backup)
		terminal.Say(std.Err, "Next: start this broker; empty the folders of the others, and start them to join it, or new ones.")
		terminal.Say(std.Err, "Topics take records again once there are as many brokers as their policy needs. To write before that: malachi policy update default --replication-factor 1")
		return nil
	}
	return cmd
}

// recoverConfig is where the broker's folders are.
func recoverConfig(config, data string) (broker.Config, error) {
	switch {
	case config == "" && data == "":
		return broker.Config{}, exit.Usage("name the broker's configuration with --config, or its data folder with --data")
	case config != "" && data != "":
		return broker.Config{}, exit.Usage("--config names the data folder: leave out --data")
	}
	cfg := broker.Config{Data: data}
	if config != "" {
		var err error
		if cfg, err = server.ReadConfig(config); err != nil {
			return cfg, err
		}
	}
	f, err := openDataDir(cfg.Data) // it says what is wrong with one that is none, and makes nothing
	if err != nil {
		return cfg, err
	}
	return cfg, f.release(nil)
}

// maxListedSegments bounds how many hurt segments are listed.
const maxListedSegments = 20

func printRecoveryPlan(out io.Writer, r broker.Recovery) {
	terminal.Say(out, "cluster %s, as broker %s holds it: %s", r.Cluster, r.Broker, terminal.Count(r.Topics, "topic"))
	brokers := func(what string, list []root.Broker) {
		for _, b := range list {
			terminal.Say(out, "  %s %s %s", what, b.ID, b.Addresses["api"])
		}
	}
	brokers("goes on: ", r.Left)
	brokers("given up:", r.GivenUp)
	terminal.Say(out, "%s of the metadata can go on here alone", terminal.Count(r.Recovered, "group"))
	if len(r.Quorum) > 0 {
		terminal.Say(out, "groups with a quorum of the brokers that are left, not touched: %s", strings.Join(r.Quorum, ", "))
	}
	if len(r.Elsewhere) > 0 {
		terminal.Say(out, "groups in which only other brokers that are left have votes: %s. Run this on each of them, too", strings.Join(r.Elsewhere, ", "))
	}
	if len(r.Followed) > 0 {
		terminal.Say(out, "groups whose voters are all lost: %s. They go on from what this broker had applied: a change that was answered last may be missing", strings.Join(r.Followed, ", "))
	}
	terminal.Say(out, "its metadata ends with term %d, entry %d. What others were answered later is not here: if more brokers are left, run --plan on each of them, and recover on the one\n"+
		"with the highest term, then entry", r.Term, r.Entry)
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
	hurt(r.Short, "took records, and too few copies are left to tell whether all are here: each ends where what is left ends, and its readers are told of a loss")
	hurt(r.Lost, "of which no copy is left")
	printMerged(out, r.Merged)
	if len(r.GivenUp) > 0 {
		terminal.Say(out, "EMPTY the data folders of the brokers that are given up before any of them starts again. With their old folders they could go on as the old cluster.")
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
	terminal.Say(out, "recovered topics continue in new ranges; consumers get one LOST gap at the end of each old range")
}
