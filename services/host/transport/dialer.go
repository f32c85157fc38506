package transport

import (
	"context"
	"errors"
	"log/slog"
	"net"
	"slices"
	"sync"
	"time"

	"github.com/malachilog/malachi/internal/each"
	"github.com/malachilog/malachi/services/host/machine"
)

const (
	lookupTimeout = 5 * time.Second
	// recheckInterval is how often connections are compared with DNS.
	recheckInterval = time.Second
	// siblingRecheckInterval applies instead while another address of the same name is confirmed.
	siblingRecheckInterval = 15 * time.Second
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
	// Connect opens the connections.
	Connect machine.DialFunc
	// Lookup has the contract of net.Resolver.LookupIP.
	Lookup func(ctx context.Context, network, host string) ([]net.IP, error)

	mu    sync.Mutex
	conns map[string][]*namedConn // by the host name that was dialed
}

// namedConn is a connection that was dialed by name. Only closeStale changes it.
type namedConn struct {
	*net.TCPConn
	ip net.IP
	// siblings is the last DNS answer that included ip.
	siblings []net.IP
	lookedUp time.Time
}

// Dial has the contract of net.Dialer.DialContext.
func (d *Dialer) Dial(ctx context.Context, network, addr string) (net.Conn, error) {
	c, err := d.Connect(ctx, network, addr)
	host, _, _ := net.SplitHostPort(addr) // valid if the dial succeeded
	if tcp, ok := c.(*net.TCPConn); ok && net.ParseIP(host) == nil {
		d.mu.Lock()
		defer d.mu.Unlock()
		if d.conns == nil {
			d.conns = map[string][]*namedConn{}
		}
		d.conns[host] = append(d.conns[host], &namedConn{TCPConn: tcp, ip: tcp.RemoteAddr().(*net.TCPAddr).IP})
	}
	return c, err
}

// Run closes stale connections until ctx is done. It returns nil.
func (d *Dialer) Run(ctx context.Context) error {
	tick := time.NewTicker(recheckInterval)
	defer tick.Stop()
	for {
		changed := d.Changed()
		d.closeStale(ctx, time.Now())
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
func (d *Dialer) closeStale(ctx context.Context, now time.Time) {
	ctx, cancel := context.WithTimeout(ctx, lookupTimeout)
	defer cancel()
	var lookups each.Group
	defer lookups.Wait()
	for host, conns := range d.listOpen() {
		confirmed := func(ip net.IP) bool { return d.Confirmed(host, ip) }
		// A broker may be dialed at an address that it does not gossip from, such as its IPv6 one.
		conns = slices.DeleteFunc(conns, func(c *namedConn) bool {
			return confirmed(c.ip) ||
				(now.Sub(c.lookedUp) < siblingRecheckInterval && slices.ContainsFunc(c.siblings, confirmed))
		})
		if len(conns) == 0 {
			continue
		}
		lookups.Go(func() {
			ips, err := d.Lookup(ctx, "ip", host)
			if err != nil {
				return
			}
			var old net.IP
			for _, c := range conns {
				switch {
				case slices.ContainsFunc(ips, c.ip.Equal):
					c.siblings, c.lookedUp = ips, now
				case d.hasMoved(ctx, host, c.ip, ips):
					old = c.ip
					_ = c.Close() // its user gets an error and dials again
				}
			}
			if old != nil {
				d.Logger.InfoContext(ctx, "a broker's name resolves to a new address; reconnecting",
					"host", host, "old", old.String(), "new", ips[0].String())
			}
		})
	}
}

// hasMoved reports whether an answer without ip proves that host has left it. If only one of its A
// and AAAA queries fails, the resolver returns the other's answer without an error.
func (d *Dialer) hasMoved(ctx context.Context, host string, ip net.IP, resolved []net.IP) bool {
	if slices.ContainsFunc(resolved, func(a net.IP) bool { return family(a) == family(ip) }) {
		return true
	}
	_, err := d.Lookup(ctx, family(ip), host)
	if dns, ok := errors.AsType[*net.DNSError](err); ok {
		return dns.IsNotFound
	}
	_, none := errors.AsType[*net.AddrError](err) // the hosts file has only the other family
	return none
}

func family(ip net.IP) string {
	if ip.To4() != nil {
		return "ip4"
	}
	return "ip6"
}

// listOpen returns the open connections by host name, and forgets the closed ones. Dial does not
// wrap connections to observe Close, because that would hide their fast paths from net/http.
func (d *Dialer) listOpen() map[string][]*namedConn {
	d.mu.Lock()
	defer d.mu.Unlock()
	open := map[string][]*namedConn{}
	for host, conns := range d.conns {
		if d.conns[host] = slices.DeleteFunc(conns, isClosed); len(d.conns[host]) == 0 {
			delete(d.conns, host)
			continue
		}
		open[host] = slices.Clone(d.conns[host])
	}
	return open
}

func isClosed(c *namedConn) bool {
	raw, err := c.SyscallConn()
	return err != nil || raw.Control(func(uintptr) {}) != nil
}
