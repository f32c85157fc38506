package server

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/spf13/cobra"

	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/files"
	"github.com/malachilog/malachi/cmd/malachi/internal/flags"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/storage"
)

// The commands that act on a zone. Each creates a request file, which `malachi dev` removes when it
// has acted: only the parent of the nodes can kill them without the risk of a reused process ID.
const stopZone, startZone = "stop-zone", "start-zone"

// devPollInterval is how often the request files and the nodes are checked.
const devPollInterval = 100 * time.Millisecond

// zoneOf returns the zone of the i-th node, counted from 0, or "" without --zones.
func (f devFlags) zoneOf(i int) string {
	if f.zones == 0 {
		return ""
	}
	return string(rune('a' + i%f.zones))
}

func zoneRequestPath(dataDir, action, zone string) string {
	return filepath.Join(dataDir, action+"-"+zone)
}

func newZoneCommand(action, short string, std terminal.Streams) *cobra.Command {
	var data string
	cmd := &cobra.Command{
		Use: action + " ZONE", Short: short, Example: "  malachi dev " + action + " b", Args: flags.OneArg("zone"),
		RunE: func(cmd *cobra.Command, args []string) error {
			return requestZone(cmd.Context(), files.Absolute(data), action, args[0], std)
		},
	}
	cmd.Flags().Var(flags.Path(&data, devNodesDir), "data", "data directory of the running malachi dev")
	return cmd
}

// requestZone has a running `malachi dev` stop or start a zone, and waits until it has.
func requestZone(ctx context.Context, dataDir, action, zone string, std terminal.Streams) error {
	if err := checkDevRunning(dataDir); err != nil {
		return err
	}
	nodes, err := readZone(dataDir, zone)
	if err != nil {
		return err
	}
	request := zoneRequestPath(dataDir, action, zone)
	if err := os.WriteFile(request, nil, 0o600); err != nil {
		return fmt.Errorf("write the request: %w", err)
	}
	for err == nil {
		if err = pause.For(ctx, devPollInterval); err == nil {
			err = checkDevRunning(dataDir)
		}
		if err != nil {
			_ = os.Remove(request) // so that it has no effect later
			return err
		}
		_, err = os.Stat(request)
	}
	if action == startZone {
		terminal.Say(std.Err, "Zone %s is starting. Follow it with malachi cluster status.", zone)
		return nil
	}
	for _, n := range nodes {
		if n.isAlive(ctx) {
			return fmt.Errorf("node %d of zone %s is still running, because it was started manually: stop it yourself",
				n.number, zone)
		}
	}
	terminal.Say(std.Err, "Zone %s is down.", zone)
	return nil
}

// checkDevRunning fails unless a `malachi dev --nodes` holds the lock of a directory.
func checkDevRunning(dataDir string) error {
	file, err := os.Open(devLockPath(dataDir))
	if err == nil {
		err = (&devLock{file}).flock(syscall.LOCK_SH | syscall.LOCK_NB)
		_ = file.Close() // opened for reading only
	}
	switch {
	case errors.Is(err, errHeld):
		return nil
	case err == nil, errors.Is(err, fs.ErrNotExist):
		return fmt.Errorf("no cluster is running in %s: name its directory with --data, "+
			"or start one with malachi dev --nodes 6 --zones 3: %w", dataDir, storage.ErrUnavailable)
	}
	return fmt.Errorf("check the nodes' directory: %w", err)
}

// readZone returns the nodes of a zone from their configuration files.
func readZone(dataDir, zone string) (nodes []*devNode, err error) {
	var zones []string
	for number, count := 1, 1; number <= count; number++ {
		cfg, err := loadConfig(nodeDir(dataDir, number)+".yaml", nil)
		if err != nil {
			return nil, err
		}
		count = len(cfg.Join) // an earlier run with more nodes may have left further files
		own := cfg.Attributes["zone"]
		if own != "" && !slices.Contains(zones, own) {
			zones = append(zones, own)
		}
		if own != "" && own == zone {
			nodes = append(nodes, &devNode{number: number, ops: cfg.Ops})
		}
	}
	switch {
	case len(zones) == 0:
		return nil, exit.Usage("the cluster has no zones: restart malachi dev with --zones 3")
	case len(nodes) == 0:
		return nil, exit.Usage("zone %q: want one of %s", zone, strings.Join(zones, ", "))
	}
	return nodes, nil
}

// forEachZoneRequest calls do for each request file, and then removes it.
func (f devFlags) forEachZoneRequest(do func(action, zone string) error) error {
	for i := range f.zones {
		for _, action := range []string{stopZone, startZone} {
			request := zoneRequestPath(f.data, action, f.zoneOf(i))
			if _, err := os.Stat(request); err != nil {
				continue
			}
			if err := do(action, f.zoneOf(i)); err != nil {
				return err
			}
			if err := os.Remove(request); err != nil && !errors.Is(err, fs.ErrNotExist) {
				return fmt.Errorf("remove the request: %w", err)
			}
		}
	}
	return nil
}

// applyZoneRequest kills or starts the nodes of a zone. It must run on the thread that started
// them.
func applyZoneRequest(ctx context.Context, nodes []*devNode, action, zone string, std terminal.Streams) error {
	for _, n := range nodes {
		if n.zone != zone {
			continue
		}
		switch n.held = action == stopZone; {
		case n.held:
			_ = n.cmd.Process.Kill() // fails only if it has exited
			<-n.exited
		case n.hasExited() && !n.isAlive(ctx):
			if err := n.start(std); err != nil {
				return fmt.Errorf("start node %d: %w", n.number, err)
			}
		}
	}
	return nil
}

// printZoneHint prints the commands that rehearse a zone failure.
func (f devFlags) printZoneHint(std terminal.Streams) {
	if f.zones == 0 {
		return
	}
	data := ""
	if f.data != devNodesDir {
		data = " --data " + terminal.Quote(files.Absolute(f.data))
	}
	terminal.Say(std.Err, "\nTo rehearse a zone failure:\n")
	for _, action := range []string{stopZone, startZone} {
		terminal.Say(std.Err, "  %s dev %s b%s", shellCommandName(), action, data)
	}
}
