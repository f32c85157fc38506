package rpc

import (
	"bytes"
	"io"
	"log/slog"
	"net"
	"net/http/httptest"
	"os"
	"os/exec"
	"strings"
	"testing"

	"connectrpc.com/connect/v2"

	"github.com/malachilog/malachi/storage/journal"
)

func TestPanicInAnUpgradedProtocolIsLogged(t *testing.T) {
	logged, log := io.Pipe()
	web := httptest.NewServer(PeerHandler(slog.New(slog.NewTextHandler(log, nil)), 1, func(*connect.Server) {},
		Upgrade{Protocol: "test/1", Serve: func(net.Conn) { panic("broken") }}))
	defer web.Close()
	conn, err := NewPeers(nil, nil).Upgrade(t.Context(), 1, web.Listener.Addr().String(), "test/1")
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = conn.Close() }()
	line := make([]byte, 1<<20)
	n, _ := logged.Read(line)
	if text := string(bytes.TrimSpace(line[:n])); !strings.Contains(text, "ERROR") ||
		!strings.Contains(text, "broken") {
		t.Errorf("logged %q", text)
	}
	if _, err := conn.Read(line); err == nil {
		t.Error("the connection stays open")
	}
}

func TestPanicInTheJournalEndsTheProcessDuringARequest(t *testing.T) {
	const childVariable = "TEST_MALACHI_PANICKING_CHILD"
	if os.Getenv(childVariable) == "" {
		child := exec.CommandContext(t.Context(), os.Args[0], "-test.run=^"+t.Name()+"$")
		child.Env = append(os.Environ(), childVariable+"=1")
		if out, err := child.CombinedOutput(); err == nil || !bytes.Contains(out, []byte("(*Journal).Stats")) {
			t.Errorf("want a crash with the stack of the journal, got %v: %s", err, out)
		}
		return
	}
	var broken *journal.Journal
	web := httptest.NewServer(PeerHandler(slog.New(slog.DiscardHandler), 1, func(*connect.Server) {},
		Upgrade{Protocol: "test/1", Serve: func(net.Conn) { broken.Stats() }}))
	defer web.Close()
	conn, err := NewPeers(nil, nil).Upgrade(t.Context(), 1, web.Listener.Addr().String(), "test/1")
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = conn.Close() }()
	_, _ = io.Copy(io.Discard, conn) // a handler that recovers closes the connection
}
