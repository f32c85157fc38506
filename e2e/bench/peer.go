package main

import (
	"fmt"
	"os"
	"os/exec"
	"strings"
	"syscall"
	"time"

	"golang.org/x/sync/errgroup"
)

// Peer is one of the products that are compared: it can start itself on loopback with n nodes,
// create replicated topics, and hand out producers and consumers.
type Peer interface {
	Start(nodes int) error
	Stop()
	CreateTopics(prefix string, n int) error
	// NewProducer returns a producer whose Send is safe for one goroutine.
	NewProducer(topic string) (Producer, error)
	// Consume calls f with each record from the oldest on, until f returns false.
	Consume(topic string, f func(p []byte) bool) error
	Leader(topic string) (node int, err error)
	Nodes() []*Node
}

// Producer sends one record, which it copies, and calls done once it is acknowledged.
type Producer interface {
	Send(topic string, p []byte, done func(error))
	Flush() // everything buffered goes out now
	Close()
}

// eachTopic calls f concurrently for n topic names. A single topic is named by the prefix alone.
func eachTopic(prefix string, n int, f func(name string) error) error {
	if n == 1 {
		return f(prefix)
	}
	var g errgroup.Group
	g.SetLimit(16)
	for i := range n {
		g.Go(func() error { return f(fmt.Sprintf("%s%d", prefix, i)) })
	}
	return g.Wait()
}

// Node is one server process.
type Node struct {
	Args  []string
	Env   []string
	Dir   string // its data directory
	Ready func() error
	cmd   *exec.Cmd
	wait  chan struct{}
}

func (n *Node) Start() error {
	if err := os.MkdirAll(n.Dir, 0o755); err != nil {
		return err
	}
	out, err := os.OpenFile(n.Dir+".log", os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o644)
	if err != nil {
		return err
	}
	n.cmd = exec.Command(n.Args[0], n.Args[1:]...)
	n.cmd.Stdout, n.cmd.Stderr = out, out
	for _, v := range os.Environ() {
		// Omit the benchmark's variables, because a broker rejects unknown settings.
		if !strings.HasPrefix(v, "MALACHI_") {
			n.cmd.Env = append(n.cmd.Env, v)
		}
	}
	n.cmd.Env = append(n.cmd.Env, n.Env...)
	n.cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL, Setpgid: true}
	if err := n.cmd.Start(); err != nil {
		return err
	}
	n.wait = make(chan struct{})
	go func(c *exec.Cmd, w chan struct{}) { c.Wait(); out.Close(); close(w) }(n.cmd, n.wait)
	return nil
}

func (n *Node) WaitReady(limit time.Duration) error {
	end := time.Now().Add(limit)
	var err error
	for time.Now().Before(end) {
		if err = n.Ready(); err == nil {
			return nil
		}
		time.Sleep(50 * time.Millisecond)
	}
	return fmt.Errorf("%s not ready: %w", n.Args[0], err)
}

func (n *Node) Pid() int {
	if n.cmd == nil || n.cmd.Process == nil {
		return 0
	}
	return n.cmd.Process.Pid
}

// signal goes to the node's own process group, which Start made.
func (n *Node) signal(s syscall.Signal, limit time.Duration) {
	if n.cmd == nil {
		return
	}
	syscall.Kill(-n.Pid(), s)
	select {
	case <-n.wait:
	case <-time.After(limit):
		syscall.Kill(-n.Pid(), syscall.SIGKILL)
		<-n.wait
	}
	n.cmd = nil
}

func (n *Node) Kill()      { n.signal(syscall.SIGKILL, 5*time.Second) }
func (n *Node) Terminate() { n.signal(syscall.SIGTERM, 15*time.Second) }
