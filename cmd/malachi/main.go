// Command malachi is the broker and its CLI.
//
// The first SIGINT, SIGTERM or SIGHUP cancels the command's context, so that it can stop cleanly
// and report its progress. A second signal terminates the process. In a broker with stop_wait, the
// second ends that wait, and the third terminates the process.
package main

import (
	"context"
	"os"
	"os/signal"

	"github.com/malachilog/malachi/cmd/malachi/internal/program"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
)

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), program.StopSignals()...)
	context.AfterFunc(ctx, stop)
	os.Exit(run(ctx, os.Args[1:], terminal.Streams{In: os.Stdin, Out: os.Stdout, Err: os.Stderr}))
}
