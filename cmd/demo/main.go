// Command demo runs real brokers with generated records, for the README.
//
// "demo burst" sends a burst to three brokers, and shows how its topic splits. "demo s3" runs a
// broker and an S3 server until Ctrl-C.
package main

import (
	"context"
	"flag"
	"fmt"
	"os"
	"os/signal"
	"syscall"
)

// options holds the flags of all demos.
type options struct {
	malachi        string
	picture        string
	api, s3Address string
	s3Server, data string
}

func main() {
	var o options
	flag.StringVar(&o.malachi, "malachi", "bin/malachi", "the broker's binary")
	flag.StringVar(&o.picture, "picture", "", "burst: also draw the run into this SVG `FILE`")
	flag.StringVar(&o.s3Server, "s3-server", ".tools/versitygw", "s3: the `BINARY` of minio or versitygw")
	flag.StringVar(&o.data, "data", "malachi-s3", "s3: directory for the broker's data and the buckets")
	flag.StringVar(&o.api, "api", "", "s3: the broker's address, if not that of malachi dev")
	flag.StringVar(&o.s3Address, "s3-address", "127.0.0.1:7070", "s3: the S3 server's address")
	name := ""
	if len(os.Args) > 1 {
		name = os.Args[1]
	}
	demo := map[string]func(context.Context, options) error{"burst": burstDemo, "s3": s3Demo}[name]
	if demo == nil {
		fmt.Fprintln(os.Stderr, "usage: demo burst|s3 [flags]")
		os.Exit(2)
	}
	_ = flag.CommandLine.Parse(os.Args[2:]) // it exits on an error
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	if err := demo(ctx, o); err != nil {
		fmt.Fprintln(os.Stderr, "demo:", err)
		os.Exit(1)
	}
}
