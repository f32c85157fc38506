package rpc

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/http"
	"time"

	"github.com/malachilog/malachi/internal/panics"
	"github.com/malachilog/malachi/storage"
)

// ErrNoUpgrade means that an upgrade got another response: the broker is still starting, or a proxy
// is in between.
var ErrNoUpgrade = errors.New("the upgrade was refused")

// Upgrade is a protocol that takes over an HTTP/1.1 connection between brokers.
type Upgrade struct {
	Protocol string
	// Serve owns the connection until it returns.
	Serve func(net.Conn)
}

func upgradePath(protocol string) string { return "/upgrade/" + protocol }

// handler switches protocols for callers that name self as their target.
func (u Upgrade) handler(log *slog.Logger, self string) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		if r.Header.Get(targetBrokerHeader) != self || r.Header.Get("Upgrade") != u.Protocol {
			http.Error(w, "want an upgrade for broker "+self, http.StatusMisdirectedRequest)
			return
		}
		conn, _, err := http.NewResponseController(w).Hijack() // the caller sends nothing before the response
		if err != nil {
			http.Error(w, err.Error(), http.StatusInternalServerError)
			return
		}
		defer func() {
			if cause := recover(); cause != nil {
				panics.ExitIfCritical(cause)
				logPeerPanic(r.Context(), log, u.Protocol, cause)
			}
			_ = conn.Close() // the caller reconnects
		}()
		_, err = io.WriteString(conn,
			"HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: "+u.Protocol+"\r\n\r\n")
		if err == nil {
			u.Serve(conn)
		}
	}
}

// Address returns the current address of a broker's peer port, if known.
func (p *Peers) Address(b storage.BrokerID) (string, bool) { return p.address(b) }

// Upgrade connects to broker b at address, with the same identity checks as a call, and switches to
// protocol. The caller must speak first. ctx bounds only the handshake. Errors: ErrNoUpgrade, and
// network errors.
func (p *Peers) Upgrade(ctx context.Context, b storage.BrokerID, address, protocol string) (net.Conn, error) {
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, p.scheme+"://"+address+upgradePath(protocol), nil)
	if err != nil {
		return nil, err
	}
	req.Header = http.Header{"Connection": {"Upgrade"}, "Upgrade": {protocol}, targetBrokerHeader: {b.String()}}
	conn, err := p.dial(ctx, "tcp", address)
	if err != nil {
		return nil, err
	}
	stop := context.AfterFunc(ctx, func() { _ = conn.SetDeadline(time.Unix(1, 0)) })
	err = requestUpgrade(conn, req)
	if !stop() { // the expired deadline makes the connection unusable, even after a success
		err = ctx.Err()
	}
	if err != nil {
		return nil, errors.Join(err, conn.Close())
	}
	return conn, nil
}

func requestUpgrade(conn net.Conn, req *http.Request) error {
	if err := req.Write(conn); err != nil {
		return err
	}
	res, err := http.ReadResponse(bufio.NewReader(conn), req)
	if err != nil {
		return err
	}
	_ = res.Body.Close() // only the status matters
	if res.StatusCode != http.StatusSwitchingProtocols {
		return fmt.Errorf("%w with %s", ErrNoUpgrade, res.Status)
	}
	return nil
}
