// Command malachi-iceberg keeps topics as Apache Iceberg tables. It is a client of the brokers, and
// has a module of its own, so that they do not link its libraries.
//
// The first SIGINT, SIGTERM or SIGHUP lets it commit what it has read. A second signal terminates
// it, which is safe at any time.
package main

import (
	"context"
	"os"
	"os/signal"
	"runtime/debug"

	"github.com/spf13/cobra"

	"github.com/malachilog/malachi/cmd/malachi/internal/program"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	"github.com/malachilog/malachi/internal/version"
)

// The garbage collector may use the memory that a container of 512 MiB has beside the program
// itself.
const (
	memoryLimit = 384 << 20
	gcPercent   = 400
)

func main() {
	if os.Getenv("GOMEMLIMIT") == "" && os.Getenv("GOGC") == "" {
		debug.SetMemoryLimit(memoryLimit)
		debug.SetGCPercent(gcPercent)
	}
	ctx, stop := signal.NotifyContext(context.Background(), program.StopSignals()...)
	context.AfterFunc(ctx, stop)
	os.Exit(program.Run(ctx, newRoot(terminal.Streams{In: os.Stdin, Out: os.Stdout, Err: os.Stderr}), os.Args[1:]))
}

func newRoot(std terminal.Streams) *cobra.Command {
	root := &cobra.Command{
		Use:   "malachi-iceberg",
		Short: "Keep Malachi topics as Apache Iceberg tables",
		Long: "Keep Malachi topics as Apache Iceberg tables, which any SQL engine can query.\n\n" +
			"The connection flags, the profiles and the exit codes are those of malachi.",
		Version:           version.WithCommit(),
		CompletionOptions: cobra.CompletionOptions{HiddenDefaultCmd: true},
	}
	program.Prepare(root, std, nil)
	root.AddCommand(newSync(std), newErase(std), newRepair(std))
	return root
}
