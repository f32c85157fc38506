package server

import (
	"cmp"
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
	"github.com/malachilog/malachi/internal/values"
	"github.com/malachilog/malachi/services/broker"
	"github.com/malachilog/malachi/services/broker/memory"
	"github.com/malachilog/malachi/tiering/objectstore/bucketurl"
)

type devFlags struct {
	version                                     string // of this build
	buckets                                     bucketurl.Opener
	data, api, ops, readyFile, logLevel, bucket string
	kafka, config                               string
	nodes, zones                                int
	memory                                      int // bytes for each broker; 0 means the default
	kafkaAutoCreate                             bool
	hosts, adminKeys                            []string
	settings                                    map[string]string // those of --config that have no flag
}

// devNodesDir is the default directory with --nodes, separate from that of a single broker.
const devNodesDir = "malachi-nodes"

func newDev(std terminal.Streams, version string, buckets bucketurl.Opener) *cobra.Command {
	f := devFlags{version: version, buckets: buckets}
	cmd := &cobra.Command{
		Use:   "dev",
		Short: "Run a local broker or cluster for development",
		Long: `Run a broker on loopback, with replication factor 1, 4 metadata shards, and a
directory as its bucket. Writes are fsynced as in production. Ctrl-C stops it.

--nodes 3 runs three broker processes with replication factor 3. Each node's
ports are 100 above the previous node's. To restart a killed node, use the
command printed at startup.

--zones 3 assigns the nodes to the zones a, b and c in turn. To rehearse a zone
failure, run stop-zone and start-zone in another terminal.

--config names a file with any settings of malachi server, such as
allowed_origins. Flags override the file. MALACHI_ variables are ignored.

Other ports follow the API port: with --api :5000, the operations port is 5001,
and a cluster also uses 5002 to 5004.`,
		Example: `  malachi dev
  malachi dev --config dev.yaml
  malachi dev --nodes 3
  malachi dev --nodes 6 --zones 3
  malachi dev --data /tmp/malachi --api :0 --ready-file /tmp/malachi.json`,
		Args: flags.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			if err := f.readConfig(cmd.Flags()); err != nil {
				return err
			}
			if f.nodes != 1 && !cmd.Flags().Changed("data") {
				f.data = devNodesDir
			}
			if f.kafka == "" && !cmd.Flags().Changed("api") {
				f.kafka = f.findKafkaAddress(std)
			}
			if f.kafka = defaultToLoopback(f.kafka); f.kafka == "none" {
				f.kafka = ""
			}
			if f.kafkaAutoCreate && f.kafka == "" {
				return exit.Usage("--kafka-auto-create needs the Kafka listener: choose its port with --kafka")
			}
			if cmd.Flags().Changed("memory") && f.memory < memory.Minimum {
				return exit.Usage("--memory of %d bytes: want at least %dMiB, with a unit as in 4GiB",
					f.memory, memory.Minimum>>20)
			}
			return runDev(cmd.Context(), f, std)
		},
	}
	fl := cmd.Flags()
	fl.VarP(flags.Path(&f.config, ""), "config", "c", "`FILE` with settings of malachi server")
	fl.Var(flags.Path(&f.data, "malachi-data"),
		"data", "data directory, created if missing; --nodes changes the default to "+devNodesDir)
	fl.StringVar(&f.api, "api", "127.0.0.1:4040", "API address; port 0 picks a free port")
	fl.StringVar(&f.ops, "ops", "", "operations address (default: the API port plus 1)")
	fl.StringVar(&f.kafka, "kafka", "",
		"Kafka address, or none (default: port 9092 if it is free and --api is not set)")
	fl.BoolVar(&f.kafkaAutoCreate, "kafka-auto-create", false, "create a missing topic when a Kafka client asks for it")
	fl.Var(flags.Path(&f.readyFile, ""), "ready-file", "write the broker's addresses to this `FILE` when it is ready")
	fl.StringVar(&f.bucket, "bucket", "", "bucket `URL` for tiered storage, or none (default: \"bucket\" in --data)")
	fl.StringSliceVar(&f.hosts, "allowed-hosts", nil,
		"host names to accept in addition to localhost, such as a proxy's")
	fl.StringSliceVar(&f.adminKeys, "admin-keys", nil,
		"hashes of admin keys; a new cluster then enforces access control")
	fl.Var(flags.Count(&f.nodes, 1), "nodes", "broker processes to run: 1, or 3 to 9 for a cluster")
	fl.IntVar(&f.zones, "zones", 0, "zones to spread the nodes over, 3 or more (default: none)")
	fl.Var(flags.Size(&f.memory, 0), "memory", "memory for each broker (default: 1GiB, or less on a small host)")
	fl.StringVar(&f.logLevel, "log-level", "info", "debug, info, warn or error")
	cmd.AddCommand(
		newZoneCommand(stopZone, "Kill the brokers of one zone of a local cluster", std),
		newZoneCommand(startZone, "Restart the brokers of one zone of a local cluster", std),
	)
	return cmd
}

// findKafkaAddress returns Kafka's usual address, or "" if the port of any node is taken.
func (f devFlags) findKafkaAddress(std terminal.Streams) string {
	const defaultAddress = "127.0.0.1:9092"
	for i := range min(f.nodes, 9) {
		addr, _ := offsetPort(defaultAddress, 100*i) // always in range
		l, err := net.Listen("tcp", addr)
		if err != nil {
			terminal.Say(std.Err, "The Kafka listener is off, because %s is in use. Choose a port with --kafka.", addr)
			return ""
		}
		_ = l.Close() // the broker binds it
	}
	return defaultAddress
}

// offsetPort adds by to the port of addr. Port 0 stays 0.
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

// defaultToLoopback completes ":port" with 127.0.0.1.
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
		return exit.Usage("--data is empty: name a directory")
	}
	if name := envPrefix + "SCHEMA_REGISTRY_URL"; os.Getenv(name) != "" && f.settings["schema_registry_url"] == "" {
		terminal.Say(std.Err, "%s is ignored, so dev uses the built-in registry. "+
			"Set schema_registry_url in a file, and pass that with --config.", name)
	}
	if f.ops == "" {
		if f.ops, err = offsetPort(f.api, 1); err != nil {
			return err
		}
	}
	if err := requireLoopback(defaultToLoopback(f.api), defaultToLoopback(f.ops), f.kafka); err != nil {
		return err
	}
	adminKeys, err := parseAdminKeys(f.adminKeys)
	if err != nil {
		return exit.Usage("--admin-keys: %v", err)
	}
	if f.zones != 0 && (f.zones < 3 || f.zones > f.nodes) {
		return exit.Usage("--zones %d: want 3 or more, and at most --nodes", f.zones)
	}
	if f.nodes != 1 {
		if f.nodes < 3 || f.nodes > 9 {
			return exit.Usage("--nodes %d: want 1, or 3 to 9", f.nodes)
		}
		return runDevCluster(ctx, f, std)
	}
	cfg := serverConfig{
		otel: map[string]string{},
		Config: broker.Config{
			Data:            f.data,
			API:             defaultToLoopback(f.api),
			Ops:             defaultToLoopback(f.ops),
			Kafka:           f.kafka,
			RPC:             "127.0.0.1:0",
			Raft:            "127.0.0.1:0",
			Gossip:          "127.0.0.1:0",
			Bootstrap:       true,
			Vnodes:          4,
			ElectionTimeout: 200 * time.Millisecond,
			DiskReserve:     64 << 20,
			Memory:          f.chooseMemory(),
			Version:         f.version,
			Bucket:          f.bucketURL(),
			AllowedHosts:    f.hosts,
			AdminKeys:       adminKeys,

			DevBucket:             f.ownBucketURL(),
			KafkaAutoCreate:       f.kafkaAutoCreate,
			KafkaIgnoreGuarantees: true, // so that the declarations of a production cluster apply
		},
	}
	if err := f.applySettings(&cfg); err != nil {
		return err
	}
	if err := cfg.exportOTelDefaults(); err != nil {
		return err
	}
	return launch{
		cfg: cfg.Config, level: level, readyFile: f.readyFile, buckets: f.buckets,
		restart: func(b *broker.Broker) string { return f.restartCommand(b) },
		greet:   func(b *broker.Broker) { f.printGreeting(b, std) },
	}.run(ctx, std)
}

// chooseMemory returns the bytes for which each broker is sized.
func (f devFlags) chooseMemory() uint64 {
	return cmp.Or(uint64(f.memory), readHostMemory().shareForDev(f.nodes))
}

// noBucket is the value of --bucket that disables tiered storage.
const noBucket = "none"

// ownBucketURL returns the URL of the bucket in the data directory. Earlier runs may have used it,
// even if --bucket names another.
func (f devFlags) ownBucketURL() string {
	return (&url.URL{Scheme: "dir", OmitHost: true, Path: filepath.Join(files.Absolute(f.data), "bucket")}).String()
}

// bucketURL returns the URL from --bucket, by default a subdirectory of the data directory.
func (f devFlags) bucketURL() string {
	switch f.bucket {
	case noBucket:
		return ""
	case "":
		return f.ownBucketURL()
	}
	return f.bucket
}

// restartCommand returns a shell command that restarts the broker with the same data and ports.
func (f devFlags) restartCommand(b *broker.Broker) string {
	words := []string{
		files.Program(), "dev", "--data", files.Absolute(f.data), "--api", b.APIAddr(), "--ops", b.OpsAddr(),
	}
	if f.config != "" {
		words = append(words, "--config", files.Absolute(f.config))
	}
	if f.kafka != "" {
		words = append(words, "--kafka", b.KafkaAddr())
	} else if f.config != "" { // the file may have an address that a flag overrode
		words = append(words, "--kafka", "none")
	}
	if f.kafkaAutoCreate {
		words = append(words, "--kafka-auto-create")
	}
	if f.bucket != "" {
		words = append(words, "--bucket", f.bucket)
	}
	if len(f.hosts) > 0 {
		words = append(words, "--allowed-hosts", strings.Join(f.hosts, ","))
	}
	if len(f.adminKeys) > 0 {
		words = append(words, "--admin-keys", strings.Join(f.adminKeys, ","))
	}
	if f.memory != 0 {
		words = append(words, "--memory", values.SizeText(uint64(f.memory)))
	}
	if f.readyFile != "" {
		words = append(words, "--ready-file", files.Absolute(f.readyFile))
	}
	if f.logLevel != "info" {
		words = append(words, "--log-level", f.logLevel)
	}
	return terminal.Quote(words...)
}

// shellCommandName returns "malachi" if the PATH resolves that to this executable, and otherwise
// its path.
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

// namedTopics limits the topics listed in the greeting.
const namedTopics = 5

// printKeyHint prints the command that gives the example commands a key, if they need one.
func (f devFlags) printKeyHint(std terminal.Streams) {
	if len(f.adminKeys) > 0 {
		terminal.Say(std.Err, "To use the admin key, name the file that you passed to malachi key new:\n\n"+
			"  export MALACHI_KEY_FILE=%s\n\n"+
			"A cluster that was created without admin keys stays open until you run malachi access set enforce.\n",
			terminal.Quote(cmp.Or(os.Getenv("MALACHI_KEY_FILE"), "admin.key")))
	}
}

// printGreeting prints example commands that can be pasted into a shell.
func (f devFlags) printGreeting(b *broker.Broker, std terminal.Streams) {
	api, _ := b.URLs()
	m := shellCommandName()
	if api != session.DefaultServer || os.Getenv("MALACHI_SERVER") != "" {
		m += " --server " + api
	}
	post := " -H 'Content-Type: application/json' -d "
	if len(f.adminKeys) > 0 {
		post = ` -H "Authorization: Bearer $(cat "$MALACHI_KEY_FILE")"` + post
	}
	terminal.Say(std.Err, "\nMalachi %s is ready. Data is in %s.", f.version, files.Absolute(f.data))
	topics := b.TopicNames()
	if n := len(topics); n > 0 {
		terminal.Say(std.Err, "It has %s%s.", strings.Join(topics[:min(n, namedTopics)], ", "),
			map[bool]string{true: fmt.Sprintf(" and %d more topics", n-namedTopics)}[n > namedTopics])
	}
	terminal.Say(std.Err, "")
	f.printKeyHint(std)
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
	if f.kafka != "" {
		terminal.Say(std.Err, "\nKafka clients connect to %s.", b.KafkaAddr())
	}
	terminal.Say(std.Err, "\nConsole: %s/  Stop with Ctrl-C.", api)
}
