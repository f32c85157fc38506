package target

import (
	"context"
	"fmt"
	"os"
	"path/filepath"

	"github.com/malachilog/malachi/e2e/bench/loop"
)

const loopPort = 14500

// LoopCommand is the first argument with which Loop starts this program as a node.
const LoopCommand = "serve-loop"

// ServeLoop runs a node of Loop, given the arguments after LoopCommand.
func ServeLoop(args []string) error {
	switch len(args) {
	case 0, 1:
		return fmt.Errorf("usage: %s FILE ADDRESS [FOLLOWER...]", LoopCommand)
	case 2:
		return loop.Follow(args[0], args[1])
	}
	return loop.Lead(args[0], args[1], args[2:])
}

// Loop is the bare quorum loop.
type Loop struct{ servers }

// Start implements Cluster.
func (l *Loop) Start(ctx context.Context, dir string) error {
	self, err := os.Executable()
	if err != nil {
		return err
	}
	for i := range replicas {
		data, address := filepath.Join(dir, fmt.Sprint(i)), loopback(loopPort+i)
		l.servers = append(l.servers, &Process{
			Dir: data, args: []string{self, LoopCommand, filepath.Join(data, "log"), address},
			ready: acceptsConnections(address),
		})
		if i > 0 {
			l.servers[0].args = append(l.servers[0].args, address)
		}
	}
	if err := StartAll(ctx, l.servers[1:]...); err != nil {
		return err
	}
	return StartAll(ctx, l.servers[0])
}

// CreateTopic does nothing, because the loop has no topics.
func (*Loop) CreateTopic(context.Context, string) error { return nil }

// Clear does nothing, because the loop's files have a fixed size.
func (*Loop) Clear(context.Context) error { return nil }

// NewProducer implements Cluster.
func (*Loop) NewProducer(context.Context, string) (Producer, error) {
	return loop.Dial(loopback(loopPort))
}
