// Package server implements the server and dev commands, which run brokers.
//
// A command owns the broker's goroutines and any child processes, and returns after all have
// exited.
package server

import (
	"cmp"
	"os"
	"strings"

	"github.com/spf13/cobra"

	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/files"
	"github.com/malachilog/malachi/cmd/malachi/internal/flags"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	"github.com/malachilog/malachi/services/broker"
	"github.com/malachilog/malachi/tiering/objectstore/bucketurl"
)

// Commands returns the server and dev commands.
func Commands(std terminal.Streams, version string, buckets bucketurl.Opener) []*cobra.Command {
	return []*cobra.Command{newServer(std, version, buckets), newDev(std, version, buckets)}
}

func newServer(std terminal.Streams, version string, buckets bucketurl.Opener) *cobra.Command {
	var (
		config, readyFile string
		end, devBucket    string
		check             bool
	)
	cmd := &cobra.Command{
		Use:   "server",
		Short: "Run a broker",
		Long: `Run a broker from a YAML file; docs/reference/configuration.md lists the
settings. An environment variable MALACHI_<KEY> overrides the file. Unknown keys
are errors.`,
		Example: "  malachi server --config /etc/malachi/server.yaml\n" +
			"  MALACHI_DATA=/var/lib/malachi MALACHI_BOOTSTRAP=true malachi server",
		Args: flags.NoArgs,
	}
	cmd.Flags().VarP(flags.Path(&config, ""), "config", "c", "configuration `FILE` (default: use only the environment)")
	cmd.Flags().Var(flags.Path(&readyFile, ""),
		"ready-file", "write the broker's addresses to this `FILE` when it is ready")
	cmd.Flags().StringVar(&end,
		"end-with", "", "shut down when the lock on this `FILE` is released; used by malachi dev --nodes")
	cmd.Flags().StringVar(&devBucket,
		"dev-bucket", "", "`URL` of a bucket that moves with the data directory; used by malachi dev --nodes")
	cmd.Flags().BoolVar(&check, "check", false, "check the configuration and exit")
	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		if cmd.Flags().Changed("config") && config == "" {
			return exit.Usage("--config is empty: name a file")
		}
		if err := abortOnCrash(); err != nil {
			return err
		}
		cfg, err := loadConfig(config, os.Environ())
		if err != nil {
			return err
		}
		cfg.Version, cfg.DevBucket = version, devBucket
		cfg.Memory = cmp.Or(cfg.Memory, DefaultMemory(1))
		if check {
			if err := cfg.Check(cmd.Context()); err != nil {
				return cfg.annotateStartError(err)
			}
			terminal.Say(std.Err, "configuration is valid")
			return nil
		}
		if err := cfg.exportOTelDefaults(); err != nil {
			return err
		}
		ctx := cmd.Context()
		if end != "" {
			if ctx, err = cancelOnUnlock(ctx, end, std); err != nil {
				return err
			}
		}
		return cfg.annotateStartError(launch{
			cfg: cfg.Config, level: cfg.logLevel, readyFile: readyFile, buckets: buckets,
			reloadRepairRate: watchRepairRate(config, os.Environ()),
			restart:          func(b *broker.Broker) string { return serverRestartCommand(config, readyFile, b) },
			greet: func(b *broker.Broker) {
				api, ops := b.URLs()
				terminal.Say(std.Err, "malachi %s serves %s on %s, operations on %s, in cluster %s",
					version, files.Absolute(cfg.Data), api, ops, b.Cluster())
			},
		}.run(ctx, std))
	}
	return cmd
}

// serverRestartCommand returns a shell command that restarts the broker with the same data, ports
// and environment.
func serverRestartCommand(config, readyFile string, b *broker.Broker) string {
	words := []string{"env"}
	for _, v := range os.Environ() {
		key, _, _ := strings.Cut(strings.TrimPrefix(v, envPrefix), "=")
		if strings.HasPrefix(v, envPrefix) && key != "API" && key != "OPS" && !foreignEnv.MatchString(key) {
			words = append(words, v)
		}
	}
	words = append(words, envPrefix+"API="+b.APIAddr(), envPrefix+"OPS="+b.OpsAddr(), files.Program(), "server")
	if config != "" {
		words = append(words, "--config", files.Absolute(config))
	}
	if readyFile != "" {
		words = append(words, "--ready-file", files.Absolute(readyFile))
	}
	return terminal.Quote(words...)
}
