package server

import (
	"context"
	"fmt"
	"net"
	"os"
	"strings"
)

// What a service manager is told, in the words of sd_notify(3).
const (
	stateReady    = "READY=1\nSTATUS=serves"
	stateStopping = "STOPPING=1\nSTATUS=drains"
)

// notifySystemd tells the service manager that has started this process how it is. Without one, as $NOTIFY_SOCKET says, it does nothing.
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
		return fmt.Errorf("tell the service manager: %w", err)
	}
	if _, err := conn.Write([]byte(state)); err != nil {
		return fmt.Errorf("tell the service manager: %w", err)
	}
	return conn.Close()
}
