package server

import (
	"context"
	"fmt"
	"net"
	"os"
	"strings"
)

// States in the format of sd_notify(3).
const (
	stateReady    = "READY=1\nSTATUS=ready"
	stateStopping = "STOPPING=1\nSTATUS=shutting down"
)

// notifySystemd sends state to $NOTIFY_SOCKET, if it is set.
func notifySystemd(ctx context.Context, state string) error {
	path := os.Getenv("NOTIFY_SOCKET")
	if path == "" {
		return nil
	}
	if name, abstract := strings.CutPrefix(path, "@"); abstract {
		path = "\x00" + name
	}
	conn, err := (&net.Dialer{}).DialContext(ctx, "unixgram", path)
	if err != nil {
		return fmt.Errorf("notify the service manager: %w", err)
	}
	if _, err := conn.Write([]byte(state)); err != nil {
		return fmt.Errorf("notify the service manager: %w", err)
	}
	return conn.Close()
}
