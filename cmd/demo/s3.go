package main

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strings"
	"syscall"
	"time"

	"github.com/malachilog/malachi/client"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/internal/process"
	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/objectstore/drivers"
)

const (
	s3Bucket = "malachi"
	// Credentials of a server that listens only on loopback.
	s3Access, s3Secret = "malachi-dev", "malachi-dev-secret"
)

func (o options) s3URL() string {
	return "s3://" + s3Bucket + "?path_style=true&endpoint=http://" + o.s3Address
}

// s3Demo runs an S3 server and a broker that tiers into it, and prints new objects until ctx is
// cancelled.
func s3Demo(ctx context.Context, o options) error {
	// The parent-death signal, which prevents orphans, is tied to the thread that started the
	// child.
	runtime.LockOSThread()
	defer runtime.UnlockOSThread()
	free, err := net.Listen("tcp", o.s3Address)
	if err != nil {
		return fmt.Errorf("the S3 server needs %s; is another make run-s3 running? %w", o.s3Address, err)
	}
	minio := strings.Contains(filepath.Base(o.s3Server), "minio")
	if minio { // neither server can read the other's objects
		o.data = filepath.Join(o.data, "minio")
	}
	buckets := filepath.Join(o.data, "buckets")
	if err := free.Close(); err != nil {
		return err
	}
	if err := os.MkdirAll(filepath.Join(buckets, s3Bucket), 0o750); err != nil {
		return err
	}
	if err := errors.Join(os.Setenv("AWS_ACCESS_KEY_ID", s3Access), os.Setenv("AWS_SECRET_ACCESS_KEY", s3Secret),
		os.Unsetenv("AWS_SESSION_TOKEN")); err != nil {
		return err
	}

	// The server must outlive the broker, which finishes its uploads during shutdown.
	forServer, stopServer := context.WithCancel(context.WithoutCancel(ctx))
	server := exec.CommandContext(forServer, o.s3Server, "--port", o.s3Address,
		"--quiet", "--keep-alive", "--region", "us-east-1", "posix", buckets)
	server.Env = append(os.Environ(), "ROOT_ACCESS_KEY="+s3Access, "ROOT_SECRET_KEY="+s3Secret)
	if minio { // its web console would listen on all interfaces
		server = exec.CommandContext(forServer, o.s3Server, "server", "--address", o.s3Address, "--quiet", buckets)
		server.Env = append(os.Environ(), "MINIO_ROOT_USER="+s3Access, "MINIO_ROOT_PASSWORD="+s3Secret,
			"MINIO_BROWSER=off", "MINIO_UPDATE=off")
	}
	server.Stderr, server.SysProcAttr = os.Stderr, newProcessGroup()
	if err := server.Start(); err != nil {
		stopServer()
		return fmt.Errorf("start the S3 server: %w", err)
	}
	ended := make(chan struct{})
	go func() {
		_ = server.Wait() // the server prints its own errors
		close(ended)
	}()
	defer func() { stopServer(); <-ended }()
	if err := awaitS3Server(ctx, o.s3Address, ended); err != nil {
		return err
	}

	b := &brokerProcess{malachi: o.malachi, ready: filepath.Join(o.data, "ready.json"), prepare: func(cmd *exec.Cmd) {
		cmd.Stderr, cmd.SysProcAttr = os.Stderr, newProcessGroup()
		cmd.Cancel = func() error { return cmd.Process.Signal(syscall.SIGTERM) }
	}}
	words := []string{"dev", "--data", filepath.Join(o.data, "broker"), "--bucket", o.s3URL()}
	if o.api != "" {
		words = append(words, "--api", o.api)
	}
	if err := b.start(ctx, words...); err != nil {
		return err
	}
	err = loadAndWatch(ctx, o, b)
	_ = b.Cmd.Process.Signal(syscall.SIGTERM) // fails only if the broker has exited
	<-b.Exited
	if ctx.Err() != nil {
		return nil
	}
	return err
}

// newProcessGroup shields a child from Ctrl-C, so that the children can be stopped in order.
func newProcessGroup() *syscall.SysProcAttr {
	return process.Apart(syscall.SIGKILL)
}

// awaitS3Server waits until the S3 server has initialized.
func awaitS3Server(ctx context.Context, address string, ended <-chan struct{}) error {
	tick := time.NewTicker(20 * time.Millisecond)
	defer tick.Stop()
	for {
		req, err := http.NewRequestWithContext(ctx, http.MethodGet, "http://"+address, nil)
		if err != nil {
			return err
		}
		resp, err := http.DefaultClient.Do(req)
		if err == nil {
			if err := resp.Body.Close(); err != nil || resp.StatusCode != http.StatusServiceUnavailable {
				return err
			}
		}
		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-ended:
			return errors.New("the S3 server exited; see the output above")
		case <-tick.C:
		}
	}
}

// loadAndWatch configures small segments, loads a sample, prints example commands, and watches
// the bucket.
func loadAndWatch(ctx context.Context, o options, b *brokerProcess) (err error) {
	cmd := exec.CommandContext(ctx, o.malachi, "--server", b.node.API,
		"policy", "update", "default", "--segment-max-bytes", "1MiB", "--segment-max-age", "20s")
	if out, err := cmd.CombinedOutput(); err != nil {
		return fmt.Errorf("make segments small: %w: %s", err, out)
	}
	c, err := client.New(client.Config{Servers: []string{b.node.API}})
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, c.Close(context.WithoutCancel(ctx))) }()
	if _, err := c.Admin().CreateTopic(ctx, &v1.CreateTopicRequest{Name: sampleTopic}); err == nil {
		// Otherwise an earlier run loaded it.
		if err := produceSample(ctx, c); err != nil {
			return err
		}
	}
	fmt.Printf(`
Segments are sealed at 1 MiB or after 20 seconds, and uploaded to a local %[3]s.
The topic %[1]q holds generated page views.

  %[2]s topic storage %[1]s
  %[2]s tiering status
  export AWS_ACCESS_KEY_ID=%[4]s AWS_SECRET_ACCESS_KEY=%[5]s
  %[2]s doctor bucket '%[6]s'
  aws --endpoint-url http://%[7]s s3 ls --recursive s3://%[8]s/

Ctrl-C stops both. Objects as they appear:

`, sampleTopic, o.malachi, filepath.Base(o.s3Server), s3Access, s3Secret, o.s3URL(), o.s3Address, s3Bucket)
	return watchBucket(ctx, o.s3URL())
}

// watchBucket prints each new object in the bucket.
func watchBucket(ctx context.Context, url string) (err error) {
	bucket, err := drivers.NewOpener().Open(ctx, url)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, bucket.Close()) }()
	seen := map[string]bool{}
	for err == nil {
		err = errors.Join(objectstore.Each(ctx, bucket, "", func(o objectstore.Info) error {
			if !seen[o.Key] {
				seen[o.Key] = true
				fmt.Printf(
					"  %s  %8.1f KiB  %s\n",
					o.Modified.Local().Format(time.TimeOnly),
					float64(o.Size)/1024,
					o.Key,
				)
			}
			return nil
		}), pause.For(ctx, time.Second))
	}
	return err
}
