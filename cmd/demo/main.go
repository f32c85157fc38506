// Command demo runs real brokers with this repository's history as input. It exits with an error if
// the records read differ from those acknowledged.
//
// "demo kill" kills and restarts the broker during a load. "demo tier" uploads all records, deletes
// the disk and restores from the bucket. "demo s3" runs a broker and an S3 server until Ctrl-C, and
// loads generated records instead.
package main

import (
	"context"
	"flag"
	"fmt"
	"os"
	"os/signal"
	"syscall"
	"time"
)

const topic = "history"

// options holds the flags of all demos.
type options struct {
	malachi, repo  string
	api, s3Address string
	records        int
	mib            int
	s3Server, data string
}

func main() {
	var o options
	flag.StringVar(&o.malachi, "malachi", "bin/malachi", "the broker's binary")
	flag.StringVar(&o.repo, "repo", ".", "the git repository whose history is loaded")
	flag.IntVar(&o.records, "records", 20_000, "kill: number of records in the second load")
	flag.IntVar(&o.mib, "mib", 48, "tier: MiB to load")
	flag.StringVar(&o.s3Server, "s3-server", ".tools/versitygw", "s3: the `BINARY` of minio or versitygw")
	flag.StringVar(&o.data, "data", "malachi-s3", "s3: directory for the broker's data and the buckets")
	flag.StringVar(&o.api, "api", "", "s3: the broker's address, if not that of malachi dev")
	flag.StringVar(&o.s3Address, "s3-address", "127.0.0.1:7070", "s3: the S3 server's address")
	name := ""
	if len(os.Args) > 1 {
		name = os.Args[1]
	}
	demo := map[string]func(context.Context, options) error{"kill": killDemo, "tier": tierDemo, "s3": s3Demo}[name]
	if demo == nil {
		fmt.Fprintln(os.Stderr, "usage: demo kill|tier|s3 [flags]")
		os.Exit(2)
	}
	_ = flag.CommandLine.Parse(os.Args[2:]) // it exits on an error
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	if name != "s3" {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, 5*time.Minute)
		defer cancel()
	}
	if err := demo(ctx, o); err != nil {
		fmt.Fprintln(os.Stderr, "demo:", err)
		os.Exit(1)
	}
}
