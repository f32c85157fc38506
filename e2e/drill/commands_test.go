//go:build linux

package drill

import (
	"bufio"
	"errors"
	"fmt"
	"os/exec"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/internal/process"
	"github.com/malachilog/malachi/internal/testutil/testwait"
)

// The produce and consume commands continue when their only configured broker is killed, and report
// which broker they use instead.
func TestCLIFailsOver(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-C14")
	c := newCluster(t, 3)
	c.Start()
	c.createTopic(topic, 8, "")
	given := c.primary() // the commands call the primary even if they know other brokers
	var said process.Log
	command := func(words ...string) *exec.Cmd {
		cmd := exec.Command(c.binary, append([]string{"--server", given.API}, words...)...)
		cmd.Stderr = &said
		return cmd
	}
	produce, consume := command("produce", topic, "--key-sep", " "), command("consume", topic)
	in, err := produce.StdinPipe()
	if err != nil {
		t.Fatal(err)
	}
	out, err := consume.StdoutPipe()
	if err != nil {
		t.Fatal(err)
	}
	for _, cmd := range []*exec.Cmd{consume, produce} {
		if err := cmd.Start(); err != nil {
			t.Fatal(err)
		}
		defer func() { _ = cmd.Process.Kill() }() // in case the test ends early
	}
	lines := make(chan string)
	go func() {
		defer close(lines)
		for s := bufio.NewScanner(out); s.Scan(); {
			lines <- s.Text()
		}
	}()
	pass := func(from, to int) { // enough keys to cover all ranges
		t.Helper()
		missing := map[string]bool{}
		for i := from; i < to; i++ {
			value := fmt.Sprint("v", i)
			missing[value] = true
			if _, err := fmt.Fprintf(in, "k%d %s\n", i, value); err != nil {
				t.Fatal(err)
			}
		}
		limit := time.After(15 * time.Second)
		for len(missing) > 0 {
			select {
			case line := <-lines:
				delete(missing, line)
			case <-limit:
				t.Fatalf("%d of %d records were not read; the commands said:\n%s", len(missing), to-from, said.String())
			}
		}
	}
	pass(0, 100)
	given.Kill()
	pass(100, 200)
	if err := in.Close(); err != nil {
		t.Error(err)
	}
	if err := produce.Wait(); err != nil {
		t.Errorf("produce: %v", err)
	}
	if err := consume.Process.Signal(syscall.SIGINT); err != nil {
		t.Error(err)
	}
	for range lines { // duplicates
	}
	if err := consume.Wait(); err != nil {
		t.Errorf("consume: %v", err)
	}
	if s := said.String(); !strings.Contains(s, "stored 200 records") ||
		!strings.Contains(s, given.API+" is not responding, continuing with http") {
		t.Errorf("the commands said:\n%s", s)
	}
}

// TestFileIsProducedOnceDespiteCrashes: a file is written while one broker after the other is
// killed and started again. The topic has its lines, each once and in order.
func TestFileIsProducedOnceDespiteCrashes(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-P1", "INV-H2")
	c := newCluster(t, 3)
	c.Start()
	c.createTopic(topic, 1, "")
	var said process.Log
	produce := exec.Command(c.binary, "--server", c.nodes[0].API+","+c.nodes[1].API, "produce", topic)
	produce.Stderr = &said
	in, err := produce.StdinPipe()
	if err != nil {
		t.Fatal(err)
	}
	if err := produce.Start(); err != nil {
		t.Fatal(err)
	}
	defer func() { _ = produce.Process.Kill() }() // in case the test ends early
	stop, lines := make(chan struct{}), make(chan int, 1)
	go func() {
		n := 0
		defer func() { lines <- n }()
		for w := bufio.NewWriter(in); ; n++ {
			select {
			case <-stop:
				if err := errors.Join(w.Flush(), in.Close()); err != nil {
					t.Error(err)
				}
				return
			default:
			}
			if _, err := fmt.Fprintln(w, n); err != nil {
				t.Error(err)
				return
			}
		}
	}()
	for range 4 {
		victim, before := c.primary(), len(c.listSegments())
		victim.Kill()
		testwait.Until(t, "another broker takes over", func() bool { return len(c.listSegments()) > before })
		victim.Start()
	}
	close(stop)
	want := <-lines
	if err := produce.Wait(); err != nil {
		t.Fatalf("produce: %v\n%s", err, said.String())
	}
	for _, b := range c.nodes {
		got := counts{}
		if err := consume(t.Context(), c.client(b), topic, true, got.accept); err != nil || got[""] != want {
			t.Errorf("reader at node %d: %d records of %d lines: %v", b.Number, got[""], want, err)
		}
	}
	t.Logf("%d lines", want)
}
