package rpc

import (
	"bytes"
	"io"
	"log/slog"
	"net"
	"net/http/httptest"
	"strings"
	"testing"

	"connectrpc.com/connect/v2"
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
	if text := string(
		bytes.TrimSpace(line[:n]),
	); !strings.Contains(text, "ERROR") ||
		!strings.Contains(text, "broken") {
		t.Errorf("logged %q", text)
	}
	if _, err := conn.Read(line); err == nil {
		t.Error("the connection stays open")
	}
}
