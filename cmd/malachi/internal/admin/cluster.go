package admin

import (
	"context"
	"encoding/hex"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"

	"connectrpc.com/connect/v2"
	"github.com/spf13/cobra"

	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/flags"
	"github.com/malachilog/malachi/cmd/malachi/internal/offline"
	"github.com/malachilog/malachi/cmd/malachi/internal/session"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/gen/go/malachi/intra/v1/intrav1connect"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/internal/values"
	"github.com/malachilog/malachi/services/rpc"
	"github.com/malachilog/malachi/services/transport"
	"github.com/malachilog/malachi/storage"
)

// initTimeout bounds a founding: it asks everybody twice, and a bucket that may not answer.
const initTimeout = time.Minute

func newCluster(std terminal.Streams) *cobra.Command {
	return flags.Group("cluster", "Found a cluster, show it, raise its level, recover it", newClusterInit(std), newClusterStatus(std), newClusterLevel(std), offline.NewClusterRecover(std))
}

func newClusterInit(std terminal.Streams) *cobra.Command {
	var (
		files  transport.Files
		ignore bool
	)
	cmd := &cobra.Command{
		Use: "init RPC-ADDRESS", Short: "Have one broker of no cluster found one",
		Long: "Have the broker that listens for other brokers at this address (its rpc port) found a cluster. It must belong to none; it asks\n" +
			"first whom its configuration and its bucket name, and refuses if one of them has a cluster or cannot be asked.",
		Example: "  malachi cluster init 127.0.0.1:4042", Args: flags.OneArg("address"),
	}
	cmd.Flags().StringVar(&files.Cert, "tls-cert", "", "certificate to show, a PEM `FILE`")
	cmd.Flags().StringVar(&files.Key, "tls-key", "", "its private key")
	cmd.Flags().BoolVar(&ignore, "ignore-unreachable", false, "found although somebody cannot be asked: only if you know that none of them, nor any other broker of their cluster, will ever come")
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		secure := files.Cert != "" || files.Key != ""
		if !secure && cmd.Flags().Changed("tls-ca") {
			return exit.Usage("--tls-ca alone is not enough between brokers: show a broker's certificate with --tls-cert and --tls-key")
		}
		peers := rpc.NewPeers(func(storage.BrokerID) (string, bool) { return "", false }, nil)
		if secure {
			files.CA, _ = session.FlagOrEnv(cmd, "tls-ca", session.CAVariable)
			source, err := transport.Open(files, transport.Deps{})
			if err != nil {
				return exit.AsUsage(err)
			}
			if !source.Mutual() {
				return exit.Usage("--tls-ca is needed beside --tls-cert and --tls-key")
			}
			peers = rpc.NewPeers(func(storage.BrokerID) (string, bool) { return "", false }, source.Transport())
		}
		defer peers.Close()
		ctx, cancel := context.WithTimeout(cmd.Context(), initTimeout)
		defer cancel()
		res, err := intrav1connect.NewClusterServiceClient(peers.At(args[0])).Init(ctx, &intrav1.InitRequest{IgnoreUnreachable: ignore})
		var ce *connect.Error
		switch {
		case err == nil:
		case errors.As(err, &ce) && ce.IsRemote():
			return fmt.Errorf("found a cluster at %s: %w: %s", args[0], storage.ErrConflict, ce.Message())
		case !secure && ce != nil && ce.Code() == connect.CodeInternal: // something answers, and not as a broker does without TLS
			return fmt.Errorf("found a cluster at %s: %w: it seems to speak TLS: show a broker's certificate with --tls-cert and --tls-key, and name its"+
				" authorities with --tls-ca: %s", args[0], storage.ErrUnavailable, ce.Message())
		default:
			return fmt.Errorf("found a cluster at %s: no broker answers there: %w: %w", args[0], storage.ErrUnavailable, err)
		}
		terminal.Say(std.Out, "%s", hex.EncodeToString(res.GetClusterId()))
		return nil
	}
	return cmd
}

func newClusterStatus(std terminal.Streams) *cobra.Command {
	cmd := &cobra.Command{
		Use: "status", Short: "Show brokers, metadata groups and what they wait for", Args: flags.NoArgs,
		Long: "Show brokers, metadata groups and what they wait for.\n\n" +
			"SHORT OF COPIES are closed segments with fewer copies, on brokers that are there, than their policy wants; MISSING are the bytes of these\n" +
			"copies. OPEN WITH TOO FEW are such segments that take records now.",
	}
	out := flags.MessageOutput(cmd)
	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		resp, err := clusterStatus(cmd)
		if err != nil {
			return err
		}
		return terminal.Show(std.Out, out.Value, resp, func(row func(...any)) {
			row("CLUSTER", "LEVEL", "BROKERS", "SHARDS", "VERSION")
			row(resp.GetClusterId(), resp.GetLevel(), len(resp.GetBrokers()), resp.GetVnodes(), resp.GetVersion())
			row()
			brokerTable(resp.GetBrokers())(row)
			row()
			c := resp.GetCopies()
			row("SHORT OF COPIES", "MISSING", "BEING COPIED", "BYTES", "OPEN WITH TOO FEW")
			row(c.GetShortSegments(), c.GetMissingBytes(), c.GetComing(), c.GetComingBytes(), c.GetShortOpen())
			row()
			row("GROUP", "LEADER", "VOTERS", "NON-VOTING", "APPLIED", "WAITS FOR")
			for _, g := range resp.GetGroups() {
				name := "root"
				if g.GetVnode() >= 0 {
					name = strconv.Itoa(int(g.GetVnode()))
				}
				row(name, g.GetLeader(), strings.Join(g.GetVoters(), ","), strings.Join(g.GetNonVoting(), ","), g.GetApplied(), g.GetWaits())
			}
		})
	}
	return cmd
}

func clusterStatus(cmd *cobra.Command) (*v1.GetClusterStatusResponse, error) {
	return session.Call(cmd, "cluster status", api.GetClusterStatus, &v1.GetClusterStatusRequest{})
}

func brokerTable(brokers []*v1.Broker) func(row func(...any)) {
	return func(row func(...any)) {
		row("BROKER", "BOOT", "STATE", "THERE", "STORAGE", "API", "ATTRIBUTES", "VERSION", "WAITS FOR")
		for _, b := range brokers {
			there := "yes"
			if !b.GetAlive() {
				there = "gone for " + b.GetAbsent().AsDuration().String()
			} else if b.GetState() == "degraded" {
				there = "DEGRADED"
			}
			row(b.GetId(), b.GetBoot(), b.GetAdministrativeState(), there, storageText(b), b.GetAddresses()["api"], b.GetAttributes(), b.GetVersion(), strings.Join(b.GetWaits(), "; "))
		}
	}
}

// storageText is how a broker's storage is, for people.
func storageText(b *v1.Broker) string {
	words := map[string]string{
		"": "not known", "serving": "ok", "degraded": "ok",
		"disk_full": "DISK FULL", "disk_hung": "DISK HUNG", "storage_failed": "FAILED",
	}
	word := words[b.GetState()]
	if word == "" {
		word = b.GetState() // of a later version
	}
	if b.GetDiskTotalBytes() > 0 {
		word += ", " + terminal.Size(b.GetDiskFreeBytes()) + " free"
	}
	return word
}

func newClusterLevel(std terminal.Streams) *cobra.Command {
	cmd := &cobra.Command{
		Use: "level N", Short: "Raise the level of commands and formats: there is no way back",
		Long: "Raise the level of the cluster's commands and formats. Every broker must understand it, dead ones included; a build that does not is\n" +
			"refused from then on.",
		Args: flags.OneArg("level"),
	}
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		n, err := values.Count[int32](args[0])
		if err != nil || n == 0 {
			return exit.Usage("level %q: want a whole number from 1 on", args[0])
		}
		_, err = session.Call(cmd, "raise level", api.RaiseLevel, &v1.RaiseLevelRequest{Level: n})
		if err == nil {
			terminal.Say(std.Err, "the cluster is at level %d", n)
		}
		return err
	}
	return cmd
}

func newBroker(std terminal.Streams) *cobra.Command {
	state := func(use, short, long, to string) *cobra.Command {
		cmd := &cobra.Command{Use: use + " BROKER", Short: short, Long: long, Args: flags.OneArg("broker")}
		out := flags.MessageOutput(cmd)
		cmd.RunE = func(cmd *cobra.Command, args []string) error {
			resp, err := session.Call(cmd, use+" broker", api.SetBrokerState, &v1.SetBrokerStateRequest{Broker: args[0], State: to})
			if err != nil {
				return err
			}
			return terminal.Show(std.Out, out.Value, resp, brokerTable([]*v1.Broker{resp.GetBroker()}))
		}
		return cmd
	}
	return flags.Group("broker", "List brokers, drain and decommission them", newBrokerList(std),
		state("drain", "Move open segments off a broker, and place none there",
			"Move open segments off a broker, and place none there, until it is activated again. `malachi broker list` shows what is left.", "draining"),
		newDecommission(std, state("decommission", "Take a broker out of the cluster for ever",
			"Move everything off a broker, then take it out of the cluster for ever. `malachi broker list` shows what it waits for. A broker that is\n"+
				"draining is activated first: the two exclude each other.", "decommissioning")),
		state("activate", "Take back a drain or decommission", "Take back a drain or decommission that has not ended.", "active"),
		newClearFailed(std))
}

// decommissionPollInterval is between two looks at a broker that leaves.
const decommissionPollInterval = 500 * time.Millisecond

// newDecommission gives the command a flag to wait until the broker has left.
func newDecommission(std terminal.Streams, cmd *cobra.Command) *cobra.Command {
	decommission := cmd.RunE
	waits := cmd.Flags().Bool("wait", false, "return once the broker has left, and tell meanwhile what it waits for; --server must name another one")
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		if err := decommission(cmd, args); err != nil || !*waits {
			return err
		}
		for reported := ""; ; _ = pause.For(cmd.Context(), decommissionPollInterval) {
			resp, err := clusterStatus(cmd)
			if err != nil {
				return err
			}
			i := slices.IndexFunc(resp.GetBrokers(), func(b *v1.Broker) bool { return strings.EqualFold(b.GetId(), args[0]) })
			if i < 0 {
				terminal.Say(std.Err, "broker %s has left the cluster", args[0])
				return nil
			}
			b := resp.GetBrokers()[i]
			if b.GetAdministrativeState() != "decommissioning" {
				return fmt.Errorf("broker %s is %s again: somebody has taken the order back: %w", args[0], b.GetAdministrativeState(), storage.ErrConflict)
			}
			if text := strings.Join(b.GetWaits(), "; "); text != reported && text != "" {
				reported = text
				terminal.Say(std.Err, "broker %s waits for: %s", args[0], text)
			}
		}
	}
	return cmd
}

func newClearFailed(std terminal.Streams) *cobra.Command {
	cmd := &cobra.Command{
		Use: "clear-failed BROKER", Short: "Have a broker whose storage has failed recover its folder",
		Long: "Have a broker whose storage has failed recover its folder and serve again, without a restart of its process. Do this once the cause\n" +
			"is removed: what is on the disk is verified, written again and synced first, and a disk that still fails fails again.",
		Args: flags.OneArg("broker"),
	}
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		_, err := session.Call(cmd, "clear failed storage", api.ClearFailed, &v1.ClearFailedRequest{Broker: args[0]})
		if err == nil {
			terminal.Say(std.Err, "broker %s recovers its folder: /readyz says when it serves", args[0])
		}
		return err
	}
	return cmd
}

func newBrokerList(std terminal.Streams) *cobra.Command {
	cmd := &cobra.Command{Use: "list", Aliases: []string{"ls"}, Short: "List brokers", Args: flags.NoArgs}
	out := flags.MessageOutput(cmd)
	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		resp, err := clusterStatus(cmd)
		if err != nil {
			return err
		}
		return terminal.Show(std.Out, out.Value, &v1.GetClusterStatusResponse{Brokers: resp.GetBrokers()}, brokerTable(resp.GetBrokers()))
	}
	return cmd
}

func joinNumbers(of []int32) string {
	words := make([]string, len(of))
	for i, n := range of {
		words[i] = strconv.Itoa(int(n))
	}
	return strings.Join(words, ", ")
}
