package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"time"

	"github.com/malachilog/malachi/internal/process"
)

// startWithin bounds the wait for a broker to become ready.
const startWithin = 30 * time.Second

// brokerProcess is a broker in a child process.
type brokerProcess struct {
	*process.Broker
	malachi string
	ready   string // path of the ready file
	prepare func(*exec.Cmd)
	node    process.Node
}

// start runs malachi with these arguments and waits until it is ready.
func (b *brokerProcess) start(ctx context.Context, words ...string) (err error) {
	cmd := exec.CommandContext(ctx, b.malachi, words...)
	log := &process.Log{}
	cmd.Stderr = log
	if b.prepare != nil {
		b.prepare(cmd)
	}
	if b.Broker, err = process.Start(cmd, b.ready); err != nil {
		return err
	}
	ready, cancel := context.WithTimeout(ctx, startWithin)
	defer cancel()
	if b.node, err = b.Await(ready); err == nil {
		return nil
	}
	b.Kill()
	if ctx.Err() != nil {
		return ctx.Err()
	}
	if cmd.Stderr == os.Stderr { // the log was already printed
		return errors.Join(err, errors.New("see the output above"))
	}
	return fmt.Errorf("%w:\n%s", err, log)
}
