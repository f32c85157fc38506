package controlplane

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"runtime"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/malachilog/malachi/services/controlplane/metadata"
)

func TestRestartWithNewAddressAndHostname(t *testing.T) {
	n := newNode(t)
	n.cfg.RaftAddress = "127.0.0.1:0"
	c := n.start()
	made := n.create(c, "orders")
	first := c.Status().RaftAddress
	_ = c.Close()

	n.cfg.RaftAddress = "localhost:0"
	type result struct {
		c   *ControlPlane
		err error
	}
	for _, hostname := range []string{"elsewhere", "and-elsewhere"} {
		done := make(chan result)
		go func() {
			// Change only this thread's hostname. The thread stays locked, so it exits with the
			// goroutine.
			runtime.LockOSThread()
			if err := unix.Unshare(unix.CLONE_NEWUTS); err != nil {
				done <- result{err: fmt.Errorf("no host name of our own: %w", err)}
				return
			}
			if err := unix.Sethostname([]byte(hostname)); err != nil {
				done <- result{err: err}
				return
			}
			if got, err := os.Hostname(); got != hostname {
				done <- result{err: fmt.Errorf("the host name is %q, %w", got, err)}
				return
			}
			c, err := Open(t.Context(), n.cfg, n.id, n.deps)
			done <- result{c, err}
		}()
		r := <-done
		if errors.Is(r.err, unix.EPERM) && os.Getenv("CI") != "true" {
			t.Skip(r.err)
		}
		if r.err != nil {
			t.Fatal(r.err)
		}
		n.boot++
		err := r.c.Register(t.Context(), n.boot, 0, nil)
		if err == nil {
			var got *metadata.Topic
			if got, err = r.c.ReadTopic(t.Context(), "orders"); err == nil && got.UID != made.UID {
				err = fmt.Errorf("uid %s, was %s", got.UID, made.UID)
			}
		}
		second := r.c.Status().RaftAddress
		_ = r.c.Close()
		if err != nil {
			t.Fatal(err)
		}
		if first == second {
			t.Fatalf("the address did not change: %s", second)
		}
		if _, err := os.Stat(filepath.Join(n.cfg.Dir, hostname)); err != nil {
			t.Fatalf("the directory was not opened under another host name: %v", err)
		}
	}
	c = n.start() // back on the original host
	if _, err := c.ReadTopic(t.Context(), "orders"); err != nil {
		t.Fatal(err)
	}
}
