package server

import (
	"context"
	"fmt"
	"net"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/files"
	"github.com/malachilog/malachi/cmd/malachi/internal/flags"
	"github.com/malachilog/malachi/cmd/malachi/internal/session"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	"github.com/malachilog/malachi/services/broker"
	"github.com/malachilog/malachi/services/transport"
)

type devFlags struct {
	version                                     string // of this build
	data, api, ops, readyFile, logLevel, bucket string
	nodes                                       int
	hosts                                       []string
}

// devNodesDir holds the folders of the nodes: a single broker's data folder must not be touched by a cluster.
const devNodesDir = "malachi-nodes"

func newDev(std terminal.Streams, version string) *cobra.Command {
	f := devFlags{version: version}
	cmd := &cobra.Command{
		Use:   "dev",
		Short: "Run one broker with everything embedded, for development",
		Long: "Run one broker with everything embedded, on loopback. Records are as durable as in production: only the sizes are small\n" +
			"(replication factor 1, 4 metadata shards). Ctrl-C stops it.\n\n" +
			"With --nodes 3 it runs a cluster: three broker processes with a folder each, replication factor 3. Node i takes the ports of the first\n" +
			"one plus 100(i-1). One that is killed starts again with the command that was printed for it, and ends with the others.\n\n" +
			"Ports that are not given follow the API's: with --api :5000 operations are on 5001, and the nodes of a cluster use 5002 to 5004 too.",
		Example: "  malachi dev\n  malachi dev --nodes 3\n  malachi dev --data /tmp/malachi --api :0 --ops :0 --ready-file /tmp/malachi.json",
		Args:    flags.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			if f.nodes != 1 && !cmd.Flags().Changed("data") {
				f.data = devNodesDir
			}
			return runDev(cmd.Context(), f, std)
		},
	}
	fl := cmd.Flags()
	fl.Var(flags.Path(&f.data, "malachi-data"), "data", "data folder; made if missing; with --nodes the default is "+devNodesDir)
	fl.StringVar(&f.api, "api", "127.0.0.1:4040", "address of the public API; port 0 takes a free one")
	fl.StringVar(&f.ops, "ops", "", "address of the operations port (default: the port after the API's); port 0 takes a free one")
	fl.Var(flags.Path(&f.readyFile, ""), "ready-file", "write where the broker listens to this `FILE` once it serves")
	fl.StringVar(&f.bucket, "bucket", "", "`URL` of the bucket that closed segments go to (default: the folder \"bucket\" in --data); none: they stay local")
	fl.StringSliceVar(&f.hosts, "allowed-hosts", nil, "names, beside localhost, that requests may be for, such as that of a tunnel or proxy")
	fl.Var(flags.Count(&f.nodes, 1), "nodes", "broker processes to run: 1, or 3 to 9 for a cluster")
	fl.StringVar(&f.logLevel, "log-level", "info", "debug, info, warn or error")
	return cmd
}

// offsetPort is the address some ports after another; after a free port (0) comes a free port.
func offsetPort(addr string, by int) (string, error) {
	host, port, err := net.SplitHostPort(defaultToLoopback(addr))
	n, perr := strconv.Atoi(port)
	switch {
	case err != nil || perr != nil || n < 0 || n+by > 65535:
		return "", exit.Usage("api %q: want host:port, and room for %d ports after it", addr, by)
	case n == 0:
		by = 0
	}
	return net.JoinHostPort(host, strconv.Itoa(n+by)), nil
}

// defaultToLoopback fills in the host of ":port": dev never listens beyond this machine.
func defaultToLoopback(addr string) string {
	if strings.HasPrefix(addr, ":") {
		return "127.0.0.1" + addr
	}
	return addr
}

func runDev(ctx context.Context, f devFlags, std terminal.Streams) error {
	level, err := parseLevel(f.logLevel)
	if err != nil {
		return err
	}
	if f.data == "" {
		return exit.Usage("--data is empty: name a folder")
	}
	if f.ops == "" {
		if f.ops, err = offsetPort(f.api, 1); err != nil {
			return err
		}
	}
	for _, addr := range []string{defaultToLoopback(f.api), defaultToLoopback(f.ops)} {
		if host, _, err := net.SplitHostPort(addr); err == nil && !transport.IsLoopback(host) {
			return exit.Usage("%s: dev serves only loopback; for others use malachi server", addr)
		}
	}
	if f.nodes != 1 {
		if f.nodes < 3 || f.nodes > 9 {
			return exit.Usage("--nodes %d: want 1, or 3 to 9", f.nodes)
		}
		return runDevCluster(ctx, f, std)
	}
	return launch{
		cfg: broker.Config{
			Data: f.data, API: defaultToLoopback(f.api), Ops: defaultToLoopback(f.ops), RPC: "127.0.0.1:0", Raft: "127.0.0.1:0", Gossip: "127.0.0.1:0", Bootstrap: true, Vnodes: 4,
			ElectionTimeout: 200 * time.Millisecond, DiskReserve: 64 << 20, Version: f.version, Bucket: f.bucketURL(), AllowedHosts: f.hosts,
		},
		level: level, readyFile: f.readyFile,
		restart: func(b *broker.Broker) string { return f.restartCommand(b) },
		greet:   func(b *broker.Broker) { f.printGreeting(b, std) },
	}.run(ctx, std)
}

// noBucket switches the object tier off.
const noBucket = "none"

// bucketURL is the bucket of --bucket, or a folder beside the data.
func (f devFlags) bucketURL() string {
	switch f.bucket {
	case noBucket:
		return ""
	case "":
		return (&url.URL{Scheme: "dir", OmitHost: true, Path: filepath.Join(files.Absolute(f.data), "bucket")}).String()
	}
	return f.bucket
}

// restartCommand starts this broker again, from any folder, on the same data and ports.
func (f devFlags) restartCommand(b *broker.Broker) string {
	words := []string{files.Program(), "dev", "--data", files.Absolute(f.data), "--api", b.APIAddr(), "--ops", b.OpsAddr()}
	if f.bucket != "" {
		words = append(words, "--bucket", f.bucket)
	}
	if len(f.hosts) > 0 {
		words = append(words, "--allowed-hosts", strings.Join(f.hosts, ","))
	}
	if f.readyFile != "" {
		words = append(words, "--ready-file", files.Absolute(f.readyFile))
	}
	if f.logLevel != "info" {
		words = append(words, "--log-level", f.logLevel)
	}
	return terminal.Quote(words...)
}

// shellCommandName is how a person calls this program: by its name if that finds it, else by its path.
func shellCommandName() string {
	path := files.Program()
	found, err := exec.LookPath("malachi")
	if err != nil {
		return terminal.Quote(path)
	}
	a, err1 := os.Stat(path)
	b, err2 := os.Stat(found)
	if err1 == nil && err2 == nil && os.SameFile(a, b) {
		return "malachi"
	}
	return terminal.Quote(path)
}

// namedTopics is how many topics a greeting names.
const namedTopics = 5

// printGreeting prints commands that work when pasted into a shell of this machine.
func (f devFlags) printGreeting(b *broker.Broker, std terminal.Streams) {
	api, ops := "http://"+b.APIAddr(), "http://"+b.OpsAddr()
	m := shellCommandName()
	if api != session.DefaultServer || os.Getenv("MALACHI_SERVER") != "" {
		m += " --server " + api
	}
	const post = " -H 'Content-Type: application/json' -d "
	terminal.Say(std.Err, "\nMalachi %s is ready. Data is in %s.", f.version, files.Absolute(f.data))
	topics := b.TopicNames()
	if n := len(topics); n > 0 {
		terminal.Say(std.Err, "It has %s%s.", strings.Join(topics[:min(n, namedTopics)], ", "), map[bool]string{true: fmt.Sprintf(" and %d more topics", n-namedTopics)}[n > namedTopics])
	}
	terminal.Say(std.Err, "")
	lines := []string{
		m + " topic create greetings --ranges 4",
		"echo hello | " + m + " produce greetings",
		m + " consume greetings --exit-at-end",
		"",
		"curl -sS " + api + "/malachi.v1.AdminService/CreateTopic" + post + `'{"name":"events"}'`,
		"curl -sS " + api + "/malachi.v1.ProduceService/Produce" + post +
			`'{"topic":"events","records":[{"key":{"text":"u1"},"value":{"json":{"a":1}}}]}'`,
		"curl -sS " + api + "/malachi.v1.FetchService/Fetch" + post + `'{"topic":"events","encoding":"TEXT"}'`,
	}
	for name, creates := range map[string]string{"greetings": "topic create", "events": "CreateTopic"} {
		if slices.Contains(topics, name) {
			lines = slices.DeleteFunc(lines, func(l string) bool { return strings.Contains(l, creates) })
		}
	}
	for _, line := range lines {
		terminal.Say(std.Err, "%s", strings.TrimRight("  "+line, " "))
	}
	terminal.Say(std.Err, "\nOperations: %s/ (for people) %s/readyz %s/metrics. Stop with Ctrl-C.", ops, ops, ops)
}
