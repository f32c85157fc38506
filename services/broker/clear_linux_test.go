package broker_test

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"testing"
	"time"

	"connectrpc.com/connect/v2"
	"golang.org/x/sys/unix"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/inv"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/services/broker"
)

// breakJournal makes every write to the journal files that this process has open below dir fail, as
// a device that is gone would.
func breakJournal(t *testing.T, dir string) {
	t.Helper()
	none, err := unix.Open(os.DevNull, unix.O_RDONLY, 0)
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = unix.Close(none) }()
	fds, err := filepath.Glob("/proc/self/fd/*")
	if err != nil {
		t.Fatal(err)
	}
	broken := 0
	for _, fd := range fds {
		to, err := os.Readlink(fd)
		if err != nil || !strings.HasPrefix(to, filepath.Join(dir, "journal")+string(filepath.Separator)) {
			continue
		}
		n, err := strconv.Atoi(filepath.Base(fd))
		if err == nil {
			err = unix.Dup3(none, n, unix.O_CLOEXEC)
		}
		if err != nil {
			t.Fatal(err)
		}
		broken++
	}
	if broken == 0 {
		t.Fatal("the fault was not injected: no journal file is open")
	}
}

// After a write error, reads continue. Clearing it recovers all acknowledged records and keeps the
// addresses.
func TestClearFailedResumesAppendsInProcess(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-D8")
	cfg := config(t.TempDir())
	b, err := broker.Open(t.Context(), cfg, broker.Deps{UnderTest: true})
	if err != nil {
		t.Fatal(err)
	}
	done := make(chan error, 1)
	go func() { done <- b.Run(context.WithoutCancel(t.Context())) }()
	c, err := client.New(client.Config{
		Servers: []string{"http://" + b.APIAddr()}, RequestTimeout: 8 * time.Second, DeliveryTimeout: 8 * time.Second,
	})
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = c.Close(context.Background()) }()
	if _, err := c.Admin().CreateTopic(t.Context(), &v1.CreateTopicRequest{Name: "t"}); err != nil {
		t.Fatal(err)
	}
	put := func(n int) error {
		return c.Produce(t.Context(), "t", client.Record{Key: []byte("k"), Value: fmt.Append(nil, n)})
	}
	for n := range 10 {
		if err := put(n); err != nil {
			t.Fatal(err)
		}
	}
	order := &v1.ClearFailedRequest{Broker: b.ID().String()}
	if _, err := c.Admin().ClearFailed(t.Context(), order); connect.CodeOf(err) != connect.CodeFailedPrecondition {
		t.Errorf("a storage that has not failed was cleared: %v", err)
	}
	breakJournal(t, cfg.Data)
	if err := put(10); err == nil {
		t.Fatal("acknowledged without a journal")
	}
	if b.Ready() == nil {
		t.Error("ready with a failed storage")
	}
	if _, err := c.Admin().ClearFailed(t.Context(), order); err != nil {
		t.Fatal(err)
	}
	if err := <-done; !errors.Is(err, broker.ErrRestart) {
		t.Fatalf("the run ended with %v", err)
	}
	again, err := broker.Open(t.Context(), b.SameAddresses(cfg), broker.Deps{UnderTest: true})
	if err != nil {
		t.Fatal(err)
	}
	ctx, stop := context.WithCancel(context.WithoutCancel(t.Context()))
	go func() { done <- again.Run(ctx) }()
	defer func() {
		stop()
		if err := <-done; err != nil {
			t.Error(err)
		}
	}()
	if again.APIAddr() != b.APIAddr() || again.Boot() != b.Boot()+1 {
		t.Errorf("it is at %s with boot %d, was at %s with %d", again.APIAddr(), again.Boot(), b.APIAddr(), b.Boot())
	}
	for {
		if err := put(11); err == nil {
			break
		} else if t.Context().Err() != nil {
			t.Fatal(err)
		}
	}
	consumer, err := c.Consume("t", client.ConsumeConfig{ExitAtEnd: true})
	if err != nil {
		t.Fatal(err)
	}
	var got []string
	for r, err := range consumer.Records(t.Context()) {
		if err != nil {
			t.Fatal(err)
		}
		got = append(got, string(r.Value))
	}
	if len(got) < 11 || strings.Join(got[:10], " ") != "0 1 2 3 4 5 6 7 8 9" || got[len(got)-1] != "11" {
		t.Errorf("read back %q", got)
	}
}
