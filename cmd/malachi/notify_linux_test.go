package main

import (
	"bytes"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/malachilog/malachi/internal/testutil/testwait"
)

func TestSystemdIsNotifiedOfReadinessAndShutdown(t *testing.T) {
	program, err := exec.LookPath("malachi") // put there by testscript.Main
	if err != nil {
		t.Fatal(err)
	}
	dir := t.TempDir()
	for _, socket := range []string{filepath.Join(dir, "s"), "@" + filepath.Join(dir, "abstract")} {
		manager, err := net.ListenUnixgram("unixgram", &net.UnixAddr{Name: socket, Net: "unixgram"})
		if err != nil {
			t.Fatal(err)
		}
		defer manager.Close()
		if err := manager.SetReadDeadline(time.Now().Add(testwait.Limit)); err != nil {
			t.Fatal(err)
		}
		reported := func() string {
			b := make([]byte, 1<<10)
			n, err := manager.Read(b)
			if err != nil {
				t.Errorf("the service manager hears nothing: %v", err)
			}
			first, _, _ := strings.Cut(string(b[:n]), "\n")
			return first
		}
		var said bytes.Buffer
		cmd := exec.CommandContext(t.Context(), program, "server")
		cmd.Env = append(os.Environ(), "NOTIFY_SOCKET="+socket, "MALACHI_DATA="+filepath.Join(dir, "data"),
			"MALACHI_BOOTSTRAP=true",
			"MALACHI_API=127.0.0.1:0", "MALACHI_OPS=127.0.0.1:0", "MALACHI_RPC=127.0.0.1:0", "MALACHI_RAFT=127.0.0.1:0",
			"MALACHI_GOSSIP=127.0.0.1:0")
		cmd.Stderr = &said
		if err := cmd.Start(); err != nil {
			t.Fatal(err)
		}
		if got := reported(); got != "READY=1" {
			t.Errorf("reported %q once it serves", got)
		}
		if err := cmd.Process.Signal(syscall.SIGTERM); err != nil {
			t.Error(err)
		}
		if got := reported(); got != "STOPPING=1" {
			t.Errorf("reported %q when it drains", got)
		}
		if err := cmd.Wait(); err != nil || !strings.Contains(said.String(), "serves") {
			t.Errorf("got %v, want the text %q: %s", err, "serves", said.String())
		}
	}
}
