package world

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"sync"

	"github.com/malachilog/malachi/cmd/malachi/cli"
	"github.com/malachilog/malachi/e2e/sim/memnet"
)

// Result is the outcome of a command.
type Result struct {
	Stdout, Stderr string
	ExitCode       int
}

// Err returns nil for exit code 0, and otherwise an error with the command's messages.
func (r Result) Err() error {
	if r.ExitCode == 0 {
		return nil
	}
	return fmt.Errorf("exit code %d: %s", r.ExitCode, strings.TrimSpace(r.Stderr))
}

// RunCommand runs a command of package cli on ClientHost, with an empty stdin and with all brokers
// in --server. The end of ctx is an interrupt.
func (c *Cluster) RunCommand(ctx context.Context, args ...string) Result {
	return c.runCommand(ctx, c.world.ClientHost, args)
}

// Recover runs `cluster recover` with more flags on the machine of the broker, which it powers on.
// The machine must not crash meanwhile.
func (b *Broker) Recover(ctx context.Context, flags ...string) Result {
	// Like all input of an operator, the configuration is a real file.
	cfg, path := b.Config, filepath.Join(b.world.t.TempDir(), "server.yaml")
	text := fmt.Sprintf("data: %q\nraft_dir: %q\nvnodes: %d\n"+
		"journal_file_bytes: %d\njournal_max_bytes: %d\ndisk_reserve: %d\n",
		cfg.Data, cfg.RaftDir, cfg.Vnodes, cfg.JournalFileBytes, cfg.JournalMaxBytes, cfg.DiskReserve)
	if cfg.Bucket != "" {
		text += fmt.Sprintf("bucket: %q\n", cfg.Bucket)
	}
	if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
		return Result{Stderr: err.Error(), ExitCode: 1}
	}
	args := append([]string{"cluster", "recover", "--config", path}, flags...)
	return b.cluster.runCommand(ctx, b.Host, args, b.Data, b.Raft)
}

func (c *Cluster) runCommand(ctx context.Context, host *memnet.Host, args []string, disks ...*Disk) Result {
	sockets := host.StartProcess()
	defer sockets.Kill()
	var stdout, stderr output
	root := cli.NewRoot(cli.Deps{
		Streams:   cli.Streams{In: strings.NewReader(""), Out: &stdout, Err: &stderr},
		Transport: newTransport(sockets),
		Machine:   c.world.newDeps("command", sockets, disks...),
	})
	servers := strings.Join(c.listAddresses("http://", apiPort), ",")
	if c.cfg.Key != "" {
		path := filepath.Join(c.world.t.TempDir(), "key")
		if err := os.WriteFile(path, []byte(c.cfg.Key), 0o600); err != nil {
			return Result{Stderr: err.Error(), ExitCode: 1}
		}
		args = append([]string{"--key-file", path}, args...)
	}
	code := cli.Run(ctx, root, append([]string{"--server", servers}, args...))
	return Result{stdout.String(), stderr.String(), code}
}

// output is a stream that is safe for concurrent use, as a file is.
type output struct {
	mu   sync.Mutex
	text strings.Builder
}

func (o *output) Write(p []byte) (int, error) {
	o.mu.Lock()
	defer o.mu.Unlock()
	return o.text.Write(p)
}

func (o *output) String() string {
	o.mu.Lock()
	defer o.mu.Unlock()
	return o.text.String()
}
