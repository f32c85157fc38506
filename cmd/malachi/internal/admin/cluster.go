package admin

import (
	"context"
	"encoding/hex"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"time"

	"connectrpc.com/connect/v2"
	"github.com/spf13/cobra"

	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/flags"
	"github.com/malachilog/malachi/cmd/malachi/internal/offline"
	"github.com/malachilog/malachi/cmd/malachi/internal/salvage"
	"github.com/malachilog/malachi/cmd/malachi/internal/session"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/gen/go/malachi/intra/v1/intrav1connect"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/broker"
	"github.com/malachilog/malachi/services/host/machine"
	"github.com/malachilog/malachi/services/host/transport"
	"github.com/malachilog/malachi/storage"
)

// initTimeout allows a bootstrap to contact every seed twice and to wait for an unreachable bucket.
const initTimeout = time.Minute

func newCluster(std terminal.Streams, deps broker.Deps) *cobra.Command {
	return flags.Group("cluster", "Bootstrap, inspect, upgrade and recover a cluster",
		newClusterInit(std, deps.Network.Dial), newClusterStatus(std), newClusterLevel(std),
		offline.NewClusterRecover(std, deps), salvage.New(std))
}

func newClusterInit(std terminal.Streams, dial machine.DialFunc) *cobra.Command {
	var (
		files  transport.Files
		ignore bool
	)
	cmd := &cobra.Command{
		Use: "init RPC-ADDRESS", Short: "Bootstrap a new cluster on an uninitialized broker",
		Long: `Bootstrap a new cluster on the uninitialized broker at this rpc address.

The broker first contacts the brokers in its configuration and its bucket. It
refuses if one of them already belongs to a cluster or is unreachable.`,
		Example: "  malachi cluster init 127.0.0.1:4042", Args: flags.OneArg("address"),
	}
	cmd.Flags().StringVar(&files.Cert, "tls-cert", "", "PEM `FILE` with a broker certificate, for mTLS")
	cmd.Flags().StringVar(&files.Key, "tls-key", "", "PEM `FILE` with the private key of --tls-cert")
	cmd.Flags().BoolVar(&ignore, "ignore-unreachable", false,
		"bootstrap despite unreachable brokers; use only if their cluster will never return")
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		secure := files.Cert != "" || files.Key != ""
		if !secure && cmd.Flags().Changed("tls-ca") {
			return exit.Usage("the rpc port requires mTLS: pass a broker's certificate with --tls-cert and --tls-key")
		}
		noAddress := func(storage.BrokerID) (string, bool) { return "", false }
		peers := rpc.NewPeers(noAddress, &http.Transport{DialContext: dial})
		if secure {
			files.CA, _ = session.FlagOrEnv(cmd, "tls-ca", session.CAVariable)
			source, err := transport.Open(files, transport.Deps{Dial: dial})
			if err != nil {
				return exit.AsUsage(err)
			}
			if !source.Mutual() {
				return exit.Usage("--tls-cert and --tls-key require --tls-ca")
			}
			peers = rpc.NewPeers(noAddress, source.Transport())
		}
		defer peers.Close()
		ctx, cancel := context.WithTimeout(cmd.Context(), initTimeout)
		defer cancel()
		res, err := intrav1connect.NewClusterServiceClient(peers.At(args[0])).Init(ctx,
			&intrav1.InitRequest{IgnoreUnreachable: ignore})
		var ce *connect.Error
		switch {
		case err == nil:
		case errors.As(err, &ce) && ce.IsRemote():
			return fmt.Errorf("bootstrap a cluster at %s: %w: %s", args[0], storage.ErrConflict, ce.Message())
		case !secure && ce != nil && ce.Code() == connect.CodeInternal:
			// The response is not that of a plaintext broker.
			return fmt.Errorf("bootstrap a cluster at %s: %w: the broker seems to require TLS: "+
				"pass --tls-cert, --tls-key and --tls-ca: %s", args[0], storage.ErrUnavailable, ce.Message())
		default:
			return fmt.Errorf("bootstrap a cluster at %s: no broker responds: %w: %w",
				args[0], storage.ErrUnavailable, err)
		}
		terminal.Say(std.Out, "%s", hex.EncodeToString(res.GetClusterId()))
		return nil
	}
	return cmd
}

func newClusterStatus(std terminal.Streams) *cobra.Command {
	cmd := &cobra.Command{
		Use: "status", Short: "Show health, brokers, replication and metadata shards", Args: flags.NoArgs,
		Long: `Show the cluster's health, brokers, replication and Raft groups.

The first line says whether writes work. Each PROBLEM is a cause, with the name
of its runbook in docs/alerts.md. The exit code does not depend on the health.

"Can fail now" names the brokers and zones of which any one can fail without
stopping a topic. The REDUNDANCY table counts what the others would stop, and
what the cluster has yet to restore or to spread over more zones. While a
follower is behind, the line adds that writes would pause after a failure.

UNDER-REPLICATED counts sealed segments with fewer live replicas than their
policy requires, and MISSING is the size of the missing replicas in bytes.
UNDER-REPLICATED OPEN counts open segments with too few current replicas.`,
	}
	out := flags.MessageOutput(cmd)
	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		req := &v1.GetClusterStatusRequest{IncludeHealth: true}
		resp, err := session.CallAdmin(cmd, "cluster status", api.GetClusterStatus, req)
		if err != nil {
			return err
		}
		return terminal.Show(std.Out, out.Value, resp, func(row func(...any)) {
			healthTable(resp, row)
			row("CLUSTER", "LEVEL", "BROKERS", "SHARDS", "VERSION", "ACCESS")
			mode := resp.GetAccessMode()
			row(resp.GetClusterId(), resp.GetLevel(), len(resp.GetBrokers()), resp.GetVnodes(), resp.GetVersion(),
				strings.ToLower(mode.String()))
			if mode < v1.AccessMode_ENFORCE {
				row("The cluster is open: anyone who reaches it can read, write and delete every topic.")
			}
			row()
			brokerTable(resp.GetBrokers())(row)
			row()
			redundancyTable(resp.GetRedundancy(), row)
			c := resp.GetCopies()
			row("UNDER-REPLICATED", "MISSING", "BEING COPIED", "BYTES", "UNDER-REPLICATED OPEN")
			row(c.GetShortSegments(), c.GetMissingBytes(), c.GetComing(), c.GetComingBytes(), c.GetShortOpen())
			row()
			row("RAFT GROUP", "LEADER", "VOTERS", "NON-VOTING", "APPLIED", "WAITS FOR")
			for _, g := range resp.GetGroups() {
				name := "root"
				if g.GetVnode() >= 0 {
					name = strconv.Itoa(int(g.GetVnode()))
				}
				row(name, g.GetLeader(), strings.Join(g.GetVoters(), ","), strings.Join(g.GetNonVoting(), ","),
					g.GetApplied(), g.GetWaits())
			}
		})
	}
	return cmd
}

func healthTable(status *v1.GetClusterStatusResponse, row func(...any)) {
	health := status.GetHealth()
	if health == nil { // an older version
		return
	}
	line := terminal.HealthState(health) + ": " + health.GetSummary()
	if name := status.GetClusterName(); name != "" {
		line = name + " is " + line
	}
	row(line)
	for _, c := range health.GetCauses() {
		row("PROBLEM: " + terminal.CauseLine(c))
	}
	for _, r := range health.GetRefusals() {
		row("REFUSED: " + describeRefusal(r))
	}
	row()
}

func describeRefusal(r *v1.RefusedCalls) string {
	text := fmt.Sprintf("%s to %s with %s", terminal.Count(r.GetCount(), "call"),
		strings.TrimPrefix(r.GetMethod(), "/malachi.v1."), r.GetReason())
	for _, fact := range [][2]string{
		{"limit", r.GetLimit()}, {"topic", r.GetTopic()}, {"user", r.GetUser()}, {"Kafka client", r.GetClientId()},
	} {
		if fact[1] != "" {
			text += fmt.Sprintf(", %s %q", fact[0], fact[1])
		}
	}
	if r.GetAdvice() != "" {
		text += ": run " + r.GetAdvice()
	}
	return text
}

func clusterStatus(cmd *cobra.Command) (*v1.GetClusterStatusResponse, error) {
	return session.CallAdmin(cmd, "cluster status", api.GetClusterStatus, &v1.GetClusterStatusRequest{})
}

func brokerTable(brokers []*v1.Broker) func(row func(...any)) {
	return func(row func(...any)) {
		row("BROKER", "BOOT", "STATE", "ALIVE", "STORAGE", "API", "ATTRIBUTES", "SLOT", "VERSION", "WAITS FOR")
		for _, b := range brokers {
			alive := "yes"
			if !b.GetAlive() {
				alive = "down for " + b.GetAbsent().AsDuration().String()
			} else if b.GetState() == "degraded" {
				alive = "DEGRADED"
			}
			row(b.GetId(), b.GetBoot(), b.GetAdministrativeState(), alive, storageText(b), b.GetAddresses()["api"],
				b.GetAttributes(), b.GetSlot(), b.GetVersion(), strings.Join(b.GetWaits(), "; "))
		}
	}
}

// storageText formats a broker's storage health and free space.
func storageText(b *v1.Broker) string {
	words := map[string]string{
		"": "unknown", "serving": "ok", "degraded": "ok",
		"disk_full": "DISK FULL", "disk_hung": "DISK HUNG", "storage_failed": "FAILED",
	}
	word := words[b.GetState()]
	if word == "" {
		word = b.GetState() // a state from a newer version
	}
	if b.GetDiskTotalBytes() > 0 {
		word += ", " + terminal.Size(b.GetDiskFreeBytes()) + " free"
	}
	return word
}

func newBroker(std terminal.Streams) *cobra.Command {
	state := func(use, short, long, to string) *cobra.Command {
		cmd := &cobra.Command{Use: use + " BROKER", Short: short, Long: long, Args: flags.OneArg("broker")}
		out := flags.MessageOutput(cmd)
		cmd.RunE = func(cmd *cobra.Command, args []string) error {
			resp, err := session.CallAdmin(cmd, use+" broker", api.SetBrokerState,
				&v1.SetBrokerStateRequest{Broker: args[0], State: to})
			if err != nil {
				return err
			}
			return terminal.Show(std.Out, out.Value, resp, brokerTable([]*v1.Broker{resp.GetBroker()}))
		}
		return cmd
	}
	return flags.Group("broker", "List, drain and decommission brokers", newBrokerList(std),
		state("drain", "Move writes off a broker",
			`Move open segments off a broker, and place no new ones on it until it is
activated. "malachi broker list" shows the progress.`, "draining"),
		newDecommission(std, state("decommission", "Permanently remove a broker from the cluster",
			`Move all replicas off a broker, then permanently remove it from the cluster.
"malachi broker list" shows the progress.`, "decommissioning")),
		state("activate", "Cancel a drain or decommission", "End a drain, or cancel an unfinished decommission.",
			"active"),
		newClearFailed(std))
}

const decommissionPollInterval = 500 * time.Millisecond

// newDecommission adds --wait to the decommission command.
func newDecommission(std terminal.Streams, cmd *cobra.Command) *cobra.Command {
	decommission := cmd.RunE
	waits := cmd.Flags().Bool("wait", false,
		"report progress until the broker has left; --server must be another broker")
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		if err := decommission(cmd, args); err != nil || !*waits {
			return err
		}
		for reported := ""; ; _ = pause.For(cmd.Context(), decommissionPollInterval) {
			resp, err := clusterStatus(cmd)
			if err != nil {
				return err
			}
			i := slices.IndexFunc(resp.GetBrokers(), func(b *v1.Broker) bool {
				return strings.EqualFold(b.GetId(), args[0])
			})
			if i < 0 {
				terminal.Say(std.Err, "broker %s has left the cluster", args[0])
				return nil
			}
			b := resp.GetBrokers()[i]
			if b.GetAdministrativeState() != "decommissioning" {
				return fmt.Errorf("broker %s is %s again: the decommission was cancelled: %w",
					args[0], b.GetAdministrativeState(), storage.ErrConflict)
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
		Use: "clear-failed BROKER", Short: "Return a broker to service after a storage failure",
		Long: `Return a broker to service after a storage failure, without a restart. Repair
the disk first. The broker verifies, rewrites and fsyncs its data before it
accepts writes.`,
		Args: flags.OneArg("broker"),
	}
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		_, err := session.CallAdmin(cmd, "clear failed storage", api.ClearFailed,
			&v1.ClearFailedRequest{Broker: args[0]})
		if err == nil {
			terminal.Say(std.Err, "broker %s is recovering its data directory: check /readyz", args[0])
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
		// JSON includes zero values, so a partial response would state wrong ones.
		return terminal.Show(std.Out, out.Value, resp, brokerTable(resp.GetBrokers()))
	}
	return cmd
}

func joinNumbers(numbers []int32) string {
	words := make([]string, len(numbers))
	for i, n := range numbers {
		words[i] = strconv.Itoa(int(n))
	}
	return strings.Join(words, ", ")
}
