package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"syscall"
	"time"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/internal/pause"
)

const (
	burstTopic = "clicks"
	burstKeys  = 1000
	// The rates are in records a second. A laptop can stay far above splitRate, whereas the default
	// is meant for servers.
	burstRate, splitRate = 20_000, 5_000

	sampleInterval = 3 * time.Second
	// The burst ends once all brokers have taken writes in spreadSamples consecutive samples.
	spreadSamples = 4
	// burstTimeout ends a run on a machine that is too busy for the burst.
	burstTimeout = 5 * time.Minute
)

// burstDemo starts three brokers, overloads a topic's only range until the writes have spread over
// all brokers, and then verifies the records.
func burstDemo(ctx context.Context, o options) (err error) {
	data, err := os.MkdirTemp("", "malachi-burst")
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, os.RemoveAll(data)) }()
	cluster := &brokerProcess{malachi: o.malachi, ready: filepath.Join(data, "ready.json")}
	cluster.prepare = func(cmd *exec.Cmd) {
		cmd.SysProcAttr = newProcessGroup()
		cmd.Cancel = func() error { return cmd.Process.Signal(syscall.SIGTERM) }
	}
	if err := cluster.start(ctx, "dev", "--nodes", "3", "--api", "127.0.0.1:0", "--data", data); err != nil {
		return err
	}
	defer cluster.Terminate(time.Minute)
	for _, words := range [][]string{
		{"policy", "update", "default", "--split-records-per-second", strconv.Itoa(splitRate)},
		{"topic", "create", burstTopic},
	} {
		cmd := exec.CommandContext(ctx, o.malachi, append(words, "--server", cluster.node.API)...)
		if out, err := cmd.CombinedOutput(); err != nil {
			return fmt.Errorf("%s: %w: %s", cmd, err, out)
		}
	}
	fmt.Printf(`Three brokers are running. Their console is at %s.

The topic %q has one range, and gets %d records a second. A range splits once it has
exceeded split_records_per_second for a minute. That setting is %d here, and 100000 by default.
The minute starts again if the topic gets another coordinator, as often happens in a new cluster.

`, cluster.node.API, burstTopic, burstRate, splitRate)

	c, err := client.New(client.Config{Servers: []string{cluster.node.API}})
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, c.Close(ctx)) }()
	return runBurst(ctx, c, o.picture)
}

func runBurst(ctx context.Context, c *client.Client, picture string) error {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	tooSlow := errors.New("the writes have not spread: stop other programs, and run the demo again")
	defer time.AfterFunc(burstTimeout, func() { cancel(tooSlow) }).Stop()
	stop, written := make(chan struct{}), make(chan int, 1)
	go func() {
		count, err := produceBurst(ctx, c, stop)
		if err != nil {
			cancel(err)
		}
		written <- count
	}()
	run, err := watchSpread(ctx, c)
	close(stop)
	count := <-written
	if ctx.Err() != nil {
		return context.Cause(ctx)
	}
	if err != nil {
		return err
	}
	if err := verifyBurst(ctx, c, count); err != nil {
		return err
	}
	fmt.Printf("\nAll %d records were read back exactly once, and in the order of each key.\n", count)
	if picture == "" {
		return nil
	}
	return os.WriteFile(picture, run.draw(), 0o644)
}

// watchSpread prints samples until all brokers take writes.
func watchSpread(ctx context.Context, c *client.Client) (*timeline, error) {
	run, err := newTimeline(ctx, c)
	if err != nil {
		return nil, err
	}
	fmt.Print(run.formatHeader())
	for spread := 0; spread < spreadSamples; {
		if err := pause.For(ctx, sampleInterval); err != nil {
			return nil, err
		}
		s, err := run.takeSample(ctx)
		if err != nil {
			return nil, err
		}
		fmt.Print(s.format())
		spread++
		if !s.isSpread() {
			spread = 0
		}
	}
	return run, nil
}

func keyOf(number int) string { return fmt.Sprint("user", number%burstKeys) }

// produceBurst writes numbered records until stop is closed, and returns how many are stored.
func produceBurst(ctx context.Context, c *client.Client, stop <-chan struct{}) (count int, _ error) {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	onResult := func(r client.Result) {
		if r.Err != nil {
			cancel(r.Err)
		}
	}
	for began := time.Now(); ctx.Err() == nil; {
		for due := int(time.Since(began).Seconds() * burstRate); count < due; count++ {
			r := client.Record{Key: []byte(keyOf(count)), Value: []byte(strconv.Itoa(count))}
			if err := c.ProduceAsync(ctx, burstTopic, r, onResult); err != nil {
				return count, errors.Join(context.Cause(ctx), err)
			}
		}
		select {
		case <-stop:
			return count, errors.Join(c.Flush(ctx), context.Cause(ctx))
		case <-time.After(20 * time.Millisecond):
		}
	}
	return count, context.Cause(ctx)
}

// verifyBurst checks that each key has exactly its numbers, in their order.
func verifyBurst(ctx context.Context, c *client.Client, count int) error {
	consumer, err := c.Consume(burstTopic, client.ConsumeConfig{From: client.Earliest(), ExitAtEnd: true})
	if err != nil {
		return err
	}
	next := map[string]int{}
	for number := range burstKeys {
		next[keyOf(number)] = number
	}
	read := 0
	for r, err := range consumer.Records(ctx) {
		if err != nil {
			return err
		}
		if want := strconv.Itoa(next[string(r.Key)]); string(r.Value) != want {
			return fmt.Errorf("the key %s has the record %s, want %s", r.Key, r.Value, want)
		}
		next[string(r.Key)] += burstKeys
		read++
	}
	if read != count {
		return fmt.Errorf("read %d records, want %d", read, count)
	}
	return nil
}
