package main

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"os"
	"strings"
	"sync"
	"testing"
	"time"

	"golang.org/x/sys/unix"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/malachilog/malachi/client/clienttest"
	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/e2e/testcluster"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/testutil/testwait"
)

// screen is a pseudo-terminal. The test types into keys, and the program uses the other side.
type screen struct {
	keys, program *os.File

	mu    sync.Mutex
	shown strings.Builder
}

func newScreen(t *testing.T) *screen {
	t.Helper()
	keys, err := os.OpenFile("/dev/ptmx", os.O_RDWR|unix.O_NOCTTY, 0)
	if err != nil {
		t.Skip("no terminals on this machine:", err)
	}
	if err := unix.IoctlSetPointerInt(int(keys.Fd()), unix.TIOCSPTLCK, 0); err != nil {
		t.Fatal(err)
	}
	n, err := unix.IoctlGetInt(int(keys.Fd()), unix.TIOCGPTN)
	if err != nil {
		t.Fatal(err)
	}
	program, err := os.OpenFile(fmt.Sprintf("/dev/pts/%d", n), os.O_RDWR|unix.O_NOCTTY, 0)
	if err != nil {
		t.Fatal(err)
	}
	s := &screen{keys: keys, program: program}
	done := make(chan struct{})
	go func() {
		defer close(done)
		in := bufio.NewReader(keys)
		for {
			b, err := in.ReadByte()
			if err != nil { // the program's side was closed
				return
			}
			s.mu.Lock()
			s.shown.WriteByte(b)
			s.mu.Unlock()
		}
	}()
	t.Cleanup(func() {
		_, _ = keys.WriteString("\n\x04\x04") // ends a read that was left
		_ = program.Close()
		<-done
		_ = keys.Close()
	})
	return s
}

func (s *screen) text() string {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.shown.String()
}

// await waits until text is shown.
func (s *screen) await(t *testing.T, text string) {
	t.Helper()
	testwait.NoError(t, fmt.Sprintf("%q is shown", text), func() error {
		if shown := s.text(); !strings.Contains(shown, text) {
			return fmt.Errorf("the screen has:\n%s", shown)
		}
		return nil
	})
}

// run starts a command on the terminal.
func (s *screen) run(ctx context.Context, args ...string) <-chan int {
	code := make(chan int, 1)
	go func() { code <- run(ctx, args, terminal.Streams{In: s.program, Out: io.Discard, Err: s.program}) }()
	return code
}

// ended waits for a command's exit code.
func (s *screen) ended(t *testing.T, code <-chan int) int {
	t.Helper()
	select {
	case got := <-code:
		return got
	case <-time.After(testwait.Limit):
		t.Fatalf("timed out waiting until it exits; output:\n%s", s.text())
		return 0
	}
}

func TestInterruptCancelsPrompt(t *testing.T) {
	server := clienttest.Start(t).URL()
	quiet := terminal.Streams{In: strings.NewReader(""), Out: io.Discard, Err: io.Discard}
	if code := run(t.Context(), []string{"topic", "create", "asked", "--server", server}, quiet); code != exit.OK {
		t.Fatalf("create: exit %d", code)
	}
	for _, args := range [][]string{
		{"topic", "delete", "asked"}, {"policy", "update", "default", "--retention-max-age", "0"},
	} {
		s := newScreen(t)
		ctx, interrupt := context.WithCancel(t.Context())
		code := s.run(ctx, append(args, "--server", server)...)
		s.await(t, "[y/N] ")
		interrupt()
		if got := s.ended(t, code); got != exit.Other {
			t.Errorf("%v: exit %d", args, got)
		}
		s.await(t, "[y/N] \r\nmalachi: not confirmed: nothing was done: interrupted\r\n")
	}
	if code := run(t.Context(), []string{"topic", "describe", "asked", "--server", server}, quiet); code != exit.OK {
		t.Errorf("describe: exit %d", code)
	}
}

// Progress would overwrite the input. One EOF must also be enough to end it.
func TestInteractiveProduceShowsNoProgress(t *testing.T) {
	server := clienttest.Start(t).URL()
	quiet := terminal.Streams{In: strings.NewReader(""), Out: io.Discard, Err: io.Discard}
	if code := run(t.Context(), []string{"topic", "create", "typed", "--server", server}, quiet); code != exit.OK {
		t.Fatalf("create: exit %d", code)
	}
	s := newScreen(t)
	code := s.run(t.Context(), "produce", "typed", "--key-sep", ":", "--on-error", "skip", "--server", server)
	if _, err := s.keys.WriteString("a:1\nno key\nb:2\x04\x04"); err != nil {
		// The first EOF completes the line, and the second ends the input.
		t.Fatal(err)
	}
	if got := s.ended(t, code); got != exit.Partly {
		t.Errorf("exit %d", got)
	}
	s.await(t, "malachi: stored 2 records, skipped 1 line")
	if strings.Contains(s.text(), terminal.ClearLine) {
		t.Errorf("a line was cleared:\n%q", s.text())
	}
}

func TestTerminalAsksBeforeATopicKeepsLess(t *testing.T) {
	inv.Covers(t, "INV-F1")
	server := clienttest.Start(t)
	admin := server.Client(t).Admin()
	testcluster.Call(t, admin.CreateTopic, &v1.CreateTopicRequest{Name: "ledger", DeletionProtection: true})
	testcluster.Call(t, admin.CreatePolicy, &v1.CreatePolicyRequest{Name: "day", Settings: &v1.PolicySettings{
		RetentionMaxAge: &v1.MaxAge{Bound: &v1.MaxAge_Max{Max: durationpb.New(24 * time.Hour)}},
	}})
	for _, c := range []struct{ command, answer, keeps string }{
		{"policy update default --retention-max-age 7d", "n", "all records"},
		{"policy update default --retention-max-age 7d", "y", "records for 7d"},
		{"topic bind ledger day", "n", "records for 7d"},
		{"topic bind ledger day", "y", "records for 1d"},
	} {
		s := newScreen(t)
		code := s.run(t.Context(), append(strings.Fields(c.command), "--server", server.URL())...)
		s.await(t, "[y/N] ")
		s.await(t, "ledger")
		if _, err := s.keys.WriteString(c.answer + "\n"); err != nil {
			t.Fatal(err)
		}
		if got := s.ended(t, code); (got == exit.OK) != (c.answer == "y") {
			t.Errorf("%+v: exit %d", c, got)
		}
		got := testcluster.Call(t, admin.DescribeTopic, &v1.DescribeTopicRequest{Name: "ledger"}).GetTopic()
		if got.GetKeeps() != c.keeps || got.GetHoldEndTime() != nil {
			t.Errorf("%+v: got %v, want %q without a hold", c, got, c.keeps)
		}
	}
}
