package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"

	"github.com/malachilog/malachi/client"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

// killDemo loads the history, kills the broker in the middle of a second load, starts it again and
// compares.
func killDemo(ctx context.Context, o options) (err error) {
	target := o.records
	history, err := readHistory(ctx, o.repo, false)
	if err != nil {
		return err
	}
	dir, err := os.MkdirTemp("", "malachi-demo")
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, os.RemoveAll(dir)) }()
	b := &brokerProcess{malachi: o.malachi, ready: filepath.Join(dir, "ready.json")}
	dev := func(api, ops string) []string {
		return []string{
			"dev", "--data", filepath.Join(dir, "data"), "--api", api, "--ops", ops, "--log-level", "warn",
		}
	}
	if err := b.start(ctx, dev("127.0.0.1:0", "127.0.0.1:0")...); err != nil {
		return err
	}
	defer func() { b.Kill() }() // b changes on restart
	c, err := client.New(client.Config{Servers: []string{b.node.API}})
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, c.Close(ctx)) }()
	if _, err := c.Admin().CreateTopic(ctx, &v1.CreateTopicRequest{Name: topic, InitialRanges: 4}); err != nil {
		return err
	}
	first, err := produceHistory(ctx, c, history, 0, len(history), nil, nil)
	if err != nil {
		return fmt.Errorf("first load: %w", err)
	}
	fmt.Printf("loaded the history: %d records, all acknowledged\n", first)

	// The broker is killed when half of the second load is acknowledged, with more in flight. The
	// last quarter is written only afterwards: the fault can't miss the load.
	var acked atomic.Int64
	half := make(chan struct{})
	dead := make(chan struct{})
	restarted := make(chan error, 1)
	go func() {
		<-half
		b.Kill()
		close(dead)
		restarted <- b.start(ctx,
			dev(strings.TrimPrefix(b.node.API, "http://"), strings.TrimPrefix(b.node.Ops, "http://"))...)
	}()
	second, err := produceHistory(ctx, c, history, len(history), target, func() {
		if acked.Add(1) == int64(target/2) {
			close(half)
		}
	}, func(n int) {
		if n == target*3/4 {
			<-dead
		}
	})
	if err != nil {
		return fmt.Errorf("second load: %w", err)
	}
	if err := <-restarted; err != nil {
		return err
	}
	fmt.Printf("loaded %d more; the broker was killed when %d of them were acknowledged, "+
		"and started again: all acknowledged\n", second, target/2)
	r, err := verifyTopic(ctx, c, history, len(history)+target)
	if err != nil {
		return err
	}
	fmt.Printf("read back %v; each is there once\n", r)
	return nil
}
