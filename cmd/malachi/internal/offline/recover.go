package offline

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"path/filepath"
	"strings"

	"github.com/spf13/cobra"

	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/flags"
	"github.com/malachilog/malachi/cmd/malachi/internal/server"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	"github.com/malachilog/malachi/services/broker"
	"github.com/malachilog/malachi/services/controlplane/raft"
	"github.com/malachilog/malachi/services/controlplane/recovery"
	"github.com/malachilog/malachi/services/host/machine"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/datadir"
)

// recoverFlags holds the flags of cluster recover.
type recoverFlags struct {
	config, data        string
	lost, positions     []string
	plan, yes, undo     bool
	partial, uncompared bool // the risks that the operator accepts

	deps broker.Deps
}

// NewClusterRecover returns the cluster recover command.
func NewClusterRecover(std terminal.Streams, deps broker.Deps) *cobra.Command {
	deps.Logger = newErrorLog(std)
	f := recoverFlags{deps: deps.WithDefaults()}
	cmd := &cobra.Command{
		Use: "recover", Short: "Recover from the permanent loss of a quorum",
		Long: `Make a stopped broker the only voter of the Raft groups that have permanently
lost their quorum. This can lose records. If the other brokers' disks are
intact, restart them instead. The command refuses to declare a broker lost while
that broker responds.

Run the command on the surviving broker's machine, with its bucket credentials.
It adds the segments, ranges, topics, consumer groups and policies that only the
buckets have, shows a plan, and asks for confirmation.

If several brokers survive, stop them all, and run --dry-run with --lost on each
to print its position. Then recover each of them, with all positions. Each Raft
group is recovered by the survivor that has its most current replica. With
--without-comparing, it is recovered by a surviving voter, which may lack
records that another survivor has: see malachi cluster salvage.

If a cluster's only broker reports a damaged or missing Raft directory, the
command builds a new directory from the copy of the metadata in the data
directory. It keeps the segments.

Keep the data directories of all survivors. If a lost broker still has its data
directory, move that away before you start it. Until the recovered broker is
started, --undo reverses the recovery.`,
		Example: "  malachi cluster recover --config /etc/malachi/server.yaml --dry-run\n" +
			"  malachi cluster recover --data /var/lib/malachi\n" +
			"  malachi cluster recover -c server.yaml --lost ID,ID --positions POS,POS",
		Args: flags.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error { return f.run(cmd.Context(), std) },
	}
	fl := cmd.Flags()
	fl.VarP(flags.Path(&f.config, ""), "config", "c", "the broker's configuration `FILE`")
	fl.Var(flags.Path(&f.data, ""), "data", "data directory `DIR`, instead of --config")
	fl.StringSliceVar(&f.lost, "lost", nil, "comma-separated `IDS` of the lost brokers (default: all others)")
	fl.StringSliceVar(&f.positions, "positions", nil,
		"comma-separated `POSITIONS` of all survivors, as --dry-run prints them, to use the most current")
	fl.BoolVar(&f.plan, "dry-run", false, "show the plan and stop")
	fl.BoolVar(&f.yes, "yes", false, "skip the confirmation")
	fl.BoolVar(&f.partial, "without-unreachable", false,
		"recover without topics that no bucket has, and without buckets that cannot be read or merged; "+
			"the cluster stops writing to those")
	fl.BoolVar(&f.uncompared, "without-comparing", false,
		"recover without --positions although several brokers survive, and another may have newer records")
	fl.BoolVar(&f.undo, "undo", false, "reverse the last recovery of this broker, unless it was started since")
	return cmd
}

func (f *recoverFlags) run(ctx context.Context, std terminal.Streams) error {
	if f.undo {
		return f.undoRecovery(std)
	}
	if !f.plan {
		if err := flags.MustConfirm(std, f.yes); err != nil {
			return err
		}
	}
	cfg, err := recoverConfig(f.deps.Disks, f.config, f.data)
	if err != nil {
		return err
	}
	req, err := f.parseRequest()
	if err != nil {
		return err
	}
	var refused error
	printed := false
	req.Decide = func(r broker.Recovery) bool {
		printRecoveryPlan(std.Out, r, f.uncompared)
		printed = true
		if refused = f.checkLosses(r); refused == nil && !f.plan {
			question := "Declare these brokers lost and recover this one?"
			if r.Replacement != nil {
				question = "Replace the Raft directory?"
			}
			refused = flags.Confirm(ctx, std, f.yes, question)
		}
		return refused == nil && !f.plan
	}
	done, err := broker.Recover(ctx, cfg, f.deps, req)
	if !printed && done.Broker != 0 && !errors.Is(err, broker.ErrNotLost) {
		printRecoveryPlan(std.Out, done, f.uncompared)
	}
	switch {
	case f.plan && done.Uncompared && errors.Is(err, recovery.ErrNotCompared):
		return nil // the position was asked for
	case err != nil || refused != nil || f.plan:
		return cmp.Or(refused, err)
	case len(done.Recovered) == 0:
		terminal.Say(std.Err, "nothing was changed: this broker gets its metadata from the other survivors.")
		return nil
	}
	terminal.Say(std.Err, "recovered. The previous Raft directory is in %s: delete it once the cluster is healthy.",
		done.Backup)
	if done.Replacement != nil {
		terminal.Say(std.Err, "Start the broker. If it holds records that the recovered metadata lacks, it saves "+
			"them, and\nmalachi cluster status names the command that restores them.")
		return nil
	}
	printSteps(std.Err, done.Report, true)
	terminal.Say(std.Err, "Writes resume when there are enough brokers; malachi range list --blocked shows "+
		"what they wait for.\nTo write sooner, run malachi policy update default --replication-factor 1")
	if done.Uncompared {
		terminal.Say(std.Err, "WARNING: the survivors were not compared. Each one saves what the recovered cluster "+
			"lacks, and\nmalachi cluster status then names the commands that restore it. To compare them instead, "+
			"start no\nbroker, run malachi cluster recover --undo on each recovered one, and use --positions.")
	}
	return nil
}

func newErrorLog(std terminal.Streams) *slog.Logger {
	return slog.New(slog.NewTextHandler(std.Err, &slog.HandlerOptions{Level: slog.LevelError}))
}

func (f *recoverFlags) undoRecovery(std terminal.Streams) error {
	if f.plan {
		return exit.Usage("--undo and --dry-run are mutually exclusive")
	}
	cfg, err := recoverConfig(f.deps.Disks, f.config, f.data)
	if err == nil {
		err = broker.UndoRecover(cfg, f.deps)
	}
	if err == nil {
		terminal.Say(std.Err, "undone: this broker has its metadata from before the recovery.")
	}
	return err
}

func (f *recoverFlags) parseRequest() (req broker.RecoverRequest, err error) {
	for _, text := range f.lost {
		id, err := storage.ParseBrokerID(strings.TrimSpace(text))
		if err != nil {
			return req, exit.Usage("--lost %q: want a broker ID from malachi broker list", text)
		}
		req.Lost = append(req.Lost, id)
	}
	for _, text := range f.positions {
		p, err := recovery.ParsePosition(strings.TrimSpace(text))
		if err != nil {
			return req, exit.Usage(
				"--positions %.40q: want a whole position, as --dry-run of this version prints it",
				text,
			)
		}
		req.Positions = append(req.Positions, p)
	}
	if len(req.Positions) > 0 && len(req.Lost) == 0 {
		return req, exit.Usage("--positions needs the --lost with which the positions were printed")
	}
	return req, nil
}

// checkLosses refuses a plan with losses that the operator must accept explicitly.
func (f *recoverFlags) checkLosses(r broker.Recovery) error {
	switch {
	case r.Uncompared && !f.uncompared && !f.plan:
		return fmt.Errorf("nothing was changed, because %w; pass their --positions, or accept the risk with "+
			"--without-comparing: %w", recovery.ErrNotCompared, storage.ErrConflict)
	case r.Replacement != nil && r.Replacement.NoCopy != nil && f.config == "":
		return fmt.Errorf("nothing was changed, because without a copy of the metadata only the configuration "+
			"names the bucket: pass --config instead of --data. For malachi dev, write a file with the lines "+
			"`data: DIR` and `bucket: dir:DIR/bucket`, where DIR is an absolute path: %w", storage.ErrDataDirRefused)
	case f.partial:
	case len(r.Merged.Skipped) > 0:
		return fmt.Errorf("nothing was changed, because a bucket that may hold newer records could not be merged; "+
			"fix the cause and retry, or accept the loss with --without-unreachable: %w", storage.ErrUnavailable)
	case r.Replacement != nil && r.Replacement.NoCopy != nil:
		return fmt.Errorf("nothing was changed, because there is no copy of the metadata; "+
			"accept the losses above with --without-unreachable: %w", storage.ErrUnavailable)
	case r.LosesTopics():
		return fmt.Errorf("nothing was changed, because a vnode lacks metadata that the buckets cannot fully replace; "+
			"accept the loss of its topics with --without-unreachable: %w", storage.ErrUnavailable)
	}
	return nil
}

// recoverConfig builds the broker configuration from --config or --data, and checks the data
// directory.
func recoverConfig(disks machine.Disks, config, data string) (broker.Config, error) {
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
	f, err := openDataDirOn(disks, cfg.Data) // unlike the broker, this does not create a missing directory
	if err != nil {
		return cfg, err
	}
	if config == "" {
		err = checkDefaultRaftDir(disks, cfg, f.marker)
	}
	return cfg, f.release(err)
}

// checkDefaultRaftDir refuses --data for a broker that has its Raft directory elsewhere. The
// recovery would take that directory for lost, and build a new one that the broker never opens.
func checkDefaultRaftDir(disks machine.Disks, cfg broker.Config, m datadir.Marker) error {
	used, _ := broker.FindRaftDir(cfg.Data, m)
	if used == cfg.RaftPath() {
		return nil
	}
	if _, err := disks.Stat(filepath.Join(cfg.RaftPath(), raft.IdentityFile)); err == nil {
		return nil // the operator has moved it here
	}
	return fmt.Errorf("this broker has the raft_dir %s: pass its --config instead of --data: %w",
		used, storage.ErrDataDirRefused)
}
