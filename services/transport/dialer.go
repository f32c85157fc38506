package transport

import (
	"context"
	"log/slog"
	"net"
	"slices"
	"sync"
	"time"
)

const (
	keepAlive     = 5 * time.Second
	lookupTimeout = 5 * time.Second
	// recheckInterval is how often connections are compared with DNS.
	recheckInterval = time.Second
)

// Dialer opens connections to other brokers, and closes them when their host name moves to another
// IP address. TCP would take many minutes to give up on an address that has vanished, and would
// never give up on one that now belongs to another broker. All fields are required. It is safe for
// concurrent use.
type Dialer struct {
	Logger *slog.Logger
	// Confirmed reports whether host is known to be at ip. Such connections are not looked up, so
	// they cost no queries, and a stale DNS cache cannot break them.
	Confirmed func(host string, ip net.IP) bool
	// Changed returns a channel that is closed when the results of Confirmed change, or nil.
	Changed func() <-chan struct{}
	// Lookup has the contract of net.Resolver.LookupIP.
	Lookup func(ctx context.Context, network, host string) ([]net.IP, error)

	mu    sync.Mutex
	conns map[*net.TCPConn]string // with the host name that was dialed
}

// Dial has the contract of net.Dialer.DialContext.
func (d *Dialer) Dial(ctx context.Context, network, addr string) (net.Conn, error) {
	c, err := (&net.Dialer{KeepAlive: keepAlive}).DialContext(ctx, network, addr)
	host, _, _ := net.SplitHostPort(addr) // valid if the dial succeeded
	if tcp, ok := c.(*net.TCPConn); ok && net.ParseIP(host) == nil {
		d.mu.Lock()
		defer d.mu.Unlock()
		if d.conns == nil {
			d.conns = map[*net.TCPConn]string{}
		}
		d.conns[tcp] = host
	}
	return c, err
}

// Run closes stale connections until ctx is done. It returns nil.
func (d *Dialer) Run(ctx context.Context) error {
	tick := time.NewTicker(recheckInterval)
	defer tick.Stop()
	for {
		changed := d.Changed()
		d.closeStale(ctx)
		select {
		case <-ctx.Done():
			return nil
		case <-tick.C:
		case <-changed:
		}
	}
}

// closeStale closes the connections whose host name resolves to other addresses. A failed lookup
// closes nothing, so a DNS outage does not interrupt the cluster.
func (d *Dialer) closeStale(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, lookupTimeout)
	defer cancel()
	var lookups sync.WaitGroup
	defer lookups.Wait()
	for host, conns := range d.listOpen() {
		conns = slices.DeleteFunc(conns, func(c *net.TCPConn) bool { return d.Confirmed(host, remoteIP(c)) })
		if len(conns) == 0 {
			continue
		}
		lookups.Go(func() {
			ips, err := d.Lookup(ctx, "ip", host)
			conns = slices.DeleteFunc(conns, func(c *net.TCPConn) bool {
				return slices.ContainsFunc(ips, remoteIP(c).Equal)
			})
			if err != nil || len(conns) == 0 {
				return
			}
			d.Logger.InfoContext(ctx, "a broker's name resolves to a new address; reconnecting",
				"host", host, "old", remoteIP(conns[0]).String(), "new", ips[0].String())
			for _, c := range conns {
				_ = c.Close() // its user gets an error and dials again
			}
		})
	}
}

// listOpen returns the open connections by host name, and forgets the closed ones. Connections are
// not wrapped to observe Close, because that would hide their fast paths from net/http.
func (d *Dialer) listOpen() map[string][]*net.TCPConn {
	d.mu.Lock()
	defer d.mu.Unlock()
	open := map[string][]*net.TCPConn{}
	for c, host := range d.conns {
		if raw, err := c.SyscallConn(); err != nil || raw.Control(func(uintptr) {}) != nil {
			delete(d.conns, c)
			continue
		}
		open[host] = append(open[host], c)
	}
	return open
}

func remoteIP(c *net.TCPConn) net.IP { return c.RemoteAddr().(*net.TCPAddr).IP }
