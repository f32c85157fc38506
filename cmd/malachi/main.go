// Command malachi is the broker and its CLI.
//
// The first SIGINT, SIGTERM or SIGHUP cancels the command's context, so that it can stop cleanly
// and report its progress. A second signal terminates the process.
package main

import (
	"context"
	"os"
	"os/signal"
	"syscall"

	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
)

func main() {
	signals := []os.Signal{os.Interrupt, syscall.SIGTERM}
	if !signal.Ignored(syscall.SIGHUP) { // respect nohup
		signals = append(signals, syscall.SIGHUP)
	}
	ctx, stop := signal.NotifyContext(context.Background(), signals...)
	context.AfterFunc(ctx, stop)
	os.Exit(run(ctx, os.Args[1:], terminal.Streams{In: os.Stdin, Out: os.Stdout, Err: os.Stderr}))
}
