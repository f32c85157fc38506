package main

import (
	"context"

	"github.com/spf13/cobra"

	"github.com/malachilog/malachi/cmd/malachi/cli"
	"github.com/malachilog/malachi/cmd/malachi/internal/offline"
	"github.com/malachilog/malachi/cmd/malachi/internal/server"
	"github.com/malachilog/malachi/cmd/malachi/internal/session"
	"github.com/malachilog/malachi/cmd/malachi/internal/support"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	"github.com/malachilog/malachi/cmd/malachi/internal/top"
	"github.com/malachilog/malachi/cmd/malachi/internal/users"
	"github.com/malachilog/malachi/services/broker"
	"github.com/malachilog/malachi/tiering/objectstore/drivers"
)

// run executes a command line and returns its exit code.
func run(ctx context.Context, args []string, std terminal.Streams) int {
	return cli.Run(ctx, newRoot(std), args)
}

// newRoot adds the commands that need a real machine to those of package cli.
func newRoot(std terminal.Streams) *cobra.Command {
	version, buckets := buildVersion(), drivers.NewOpener()
	local := append(server.Commands(std, version, buckets), users.Commands(std)...)
	local = append(local, offline.NewDoctor(std, buckets), support.NewDebug(std, version), top.New(std),
		offline.NewMaintenance(std), session.NewProfile(std), newBench(std), newVersion(std))
	root := cli.NewRoot(cli.Deps{Streams: std, Machine: broker.Deps{Buckets: buckets}}, local...)
	root.Version = version
	return root
}
