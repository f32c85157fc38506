package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"time"

	"github.com/malachilog/malachi/client"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

// site is the tier demo's directory, with successive brokers and their shared bucket.
type site struct {
	options
	dir    string
	broker *brokerProcess
	began  time.Time
}

// tierDemo uploads and evicts all records, destroys the broker's disk, restores on a new broker,
// and verifies the records.
func tierDemo(ctx context.Context, o options) (err error) {
	history, err := readHistory(ctx, o.repo, true)
	if err != nil {
		return err
	}
	dir, err := os.MkdirTemp("", "malachi-demo")
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, os.RemoveAll(dir)) }()
	s := &site{options: o, dir: dir, began: time.Now()}
	if err := s.startBroker(ctx, "first"); err != nil {
		return err
	}
	defer func() { s.broker.Kill() }()
	total, err := s.loadHistory(ctx, history)
	if err != nil {
		return err
	}
	if err := s.flushAndEvict(ctx); err != nil {
		return err
	}

	s.broker.Kill()
	if err := os.RemoveAll(filepath.Join(dir, "first")); err != nil {
		return err
	}
	s.logStep("killed the broker (kill -9) and deleted its disk: %s of objects are all there is",
		mib(dirSize(s.bucket())))
	if err := s.startBroker(ctx, "second"); err != nil {
		return err
	}
	if err := s.runCommand(ctx, os.Stdout, "restore", "--from", "dir:"+s.bucket(), "--yes"); err != nil {
		return err
	}
	return s.withClient(ctx, func(c *client.Client) error {
		r, err := verifyTopic(ctx, c, history, total)
		if err == nil {
			s.logStep("read back from the new broker %v", r)
		}
		return err
	})
}

func (s *site) logStep(format string, args ...any) {
	fmt.Printf("%5.1f s  %s\n", time.Since(s.began).Seconds(), fmt.Sprintf(format, args...))
}

func (s *site) bucket() string { return filepath.Join(s.dir, "bucket") }

// startBroker starts a broker on an empty disk of that name.
func (s *site) startBroker(ctx context.Context, disk string) error {
	config := filepath.Join(s.dir, disk+".yaml")
	text := strings.Join([]string{
		"data: " + strconv.Quote(filepath.Join(s.dir, disk)), "bucket: " + strconv.Quote("dir:"+s.bucket()),
		"bootstrap: true", "vnodes: 4", "election_timeout: 200ms",
		"api: 127.0.0.1:0", "ops: 127.0.0.1:0", "rpc: 127.0.0.1:0", "raft: 127.0.0.1:0", "gossip: 127.0.0.1:0",
		"log_level: warn", "disk_reserve: 64MiB",
		"segment_max_bytes: 1MiB", "producer_expiry: 1s", "",
	}, "\n")
	if err := os.WriteFile(config, []byte(text), 0o600); err != nil {
		return err
	}
	s.broker = &brokerProcess{malachi: s.options.malachi, ready: filepath.Join(s.dir, disk+".json")}
	return s.broker.start(ctx, "server", "--config", config)
}

// runCommand prints and runs a CLI command against the broker.
func (s *site) runCommand(ctx context.Context, out io.Writer, words ...string) error {
	s.logStep("$ malachi %s", strings.Join(words, " "))
	cmd := exec.CommandContext(ctx, s.options.malachi, append([]string{"--server", s.broker.node.API}, words...)...)
	cmd.Stdout, cmd.Stderr = out, os.Stderr
	if err := cmd.Run(); err != nil {
		return fmt.Errorf("malachi %s: %w", words[0], err)
	}
	return nil
}

// withClient calls fn with a client of the current broker.
func (s *site) withClient(ctx context.Context, fn func(*client.Client) error) (err error) {
	c, err := client.New(client.Config{Servers: []string{s.broker.node.API}, Compression: client.CompressionNone})
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, c.Close(ctx)) }()
	return fn(c)
}

// loadHistory repeats the history up to the requested size, and returns the number of records.
func (s *site) loadHistory(ctx context.Context, history []commit) (total int, err error) {
	bytes := 0
	for ; bytes < s.mib<<20; total++ {
		bytes += len(history[total%len(history)].text)
	}
	err = s.withClient(ctx, func(c *client.Client) error {
		if _, err := c.Admin().CreateTopic(ctx, &v1.CreateTopicRequest{Name: topic, InitialRanges: 4}); err != nil {
			return err
		}
		acked, err := produceHistory(ctx, c, history, 0, total, nil, nil)
		if err == nil && acked != int64(total) {
			err = fmt.Errorf("%d of %d records were acknowledged", acked, total)
		}
		return err
	})
	if err != nil {
		return 0, fmt.Errorf("load: %w", err)
	}
	s.logStep("loaded the history with its patches: %d records, %s, all acknowledged", total, mib(int64(bytes)))
	return total, nil
}

// flushAndEvict uploads all records and waits until no segment has a local copy.
func (s *site) flushAndEvict(ctx context.Context) error {
	if err := s.runCommand(ctx, os.Stdout, "tiering", "flush", topic); err != nil {
		return err
	}
	if err := s.runCommand(ctx, io.Discard,
		"policy", "update", "default", "--local-retention-max-age", "0s"); err != nil {
		return err
	}
	return s.withClient(ctx, func(c *client.Client) error {
		tick := time.NewTicker(100 * time.Millisecond)
		defer tick.Stop()
		for {
			segments, copies, err := countTiered(ctx, c)
			if err != nil {
				return err
			}
			// Only the empty open segments remain.
			if left := dirSize(filepath.Join(s.dir, "first", "segments")); copies == 0 && left < 4096 {
				s.logStep("%d segments are in the bucket, "+
					"and no record is left on the broker's disk (%d bytes of segment files)", segments, left)
				if segments < s.mib/4 {
					return fmt.Errorf("%d segments of %d MiB: they should be many", segments, s.mib)
				}
				return nil
			}
			select {
			case <-ctx.Done():
				return fmt.Errorf("%d local copies are left: %w", copies, ctx.Err())
			case <-tick.C:
			}
		}
	})
}

// countTiered returns the number of uploaded segments and of their local copies.
func countTiered(ctx context.Context, c *client.Client) (segments, copies int, err error) {
	for page := (&v1.PageRequest{PageSize: 100}); ; {
		resp, err := c.Admin().ListSegments(ctx, &v1.ListSegmentsRequest{Topic: topic, Page: page})
		if err != nil {
			return 0, 0, err
		}
		for _, g := range resp.GetSegments() {
			if g.GetObject() != nil {
				segments++
				copies += len(g.GetReplicas())
			}
		}
		if page.PageToken = resp.GetNextPageToken(); page.PageToken == "" {
			return segments, copies, nil
		}
	}
}

// dirSize sums the file sizes in a directory, ignoring files that are being deleted.
func dirSize(dir string) (n int64) {
	_ = filepath.WalkDir(dir, func(_ string, d fs.DirEntry, err error) error {
		if err == nil && d.Type().IsRegular() {
			if info, err := d.Info(); err == nil {
				n += info.Size()
			}
		}
		return nil
	})
	return n
}

func mib(n int64) string { return fmt.Sprintf("%.1f MiB", float64(n)/(1<<20)) }
