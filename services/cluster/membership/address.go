package membership

import (
	"context"
	"fmt"
	"net"
	"slices"
	"strconv"
	"time"

	"github.com/malachilog/malachi/storage"
)

// ackValidFor exceeds the longest probe interval, which memberlist stretches up to eightfold.
const ackValidFor = 10 * probeInterval

// lookUp resolves host:port to at least one IP address, IPv4 first. memberlist would treat a host
// name as all interfaces.
func (m *Membership) lookUp(ctx context.Context, addr string) ([]net.IP, int, error) {
	host, p, err := net.SplitHostPort(addr)
	port, perr := strconv.ParseUint(p, 10, 16)
	if err != nil || perr != nil {
		return nil, 0, fmt.Errorf("gossip address %q: %w", addr, storage.ErrInvalid)
	}
	if ip := net.ParseIP(host); ip != nil {
		return []net.IP{ip}, int(port), nil
	}
	ips, err := m.deps.Lookup(ctx, "ip", host)
	if err != nil {
		return nil, 0, fmt.Errorf("gossip address %q: %w", addr, err)
	}
	slices.SortStableFunc(ips, func(a, b net.IP) int { return len(b.To4()) - len(a.To4()) })
	return ips, int(port), nil
}

// resolveOwnAddresses resolves Config.Bind and, if it is set, Config.Advertise.
func (m *Membership) resolveOwnAddresses(ctx context.Context) (bind, advertised *net.TCPAddr, err error) {
	ips, port, err := m.lookUp(ctx, m.cfg.Bind)
	if err != nil {
		return nil, nil, err
	}
	bind = &net.TCPAddr{IP: ips[0], Port: port}
	if m.cfg.Advertise == "" {
		if bind.IP.IsUnspecified() {
			return nil, nil, fmt.Errorf("gossip listens on every interface (%s): set advertise to the address "+
				"that other brokers use: %w", m.cfg.Bind, storage.ErrInvalid)
		}
		return bind, nil, nil
	}
	if ips, port, err = m.lookUp(ctx, m.cfg.Advertise); err != nil {
		return nil, nil, err
	}
	return bind, &net.TCPAddr{IP: ips[0], Port: port}, nil
}

// followOwnName restarts gossip if the advertised name has moved to another IP address, because
// memberlist cannot change its address. The node keeps its name, so peers see no second process.
func (m *Membership) followOwnName(ctx context.Context) error {
	ip := m.findNewAddress(ctx, time.Now())
	m.closeMu.Lock()
	defer m.closeMu.Unlock()
	if ip == nil || m.closed {
		return nil
	}
	m.log.InfoContext(ctx, "the advertised name resolves to a new address; restarting gossip",
		"advertise", m.cfg.Advertise, "old", m.advertised.IP.String(), "new", ip.String())
	if err := m.leaveLocked(); err != nil {
		return fmt.Errorf("restart gossip: %w", err)
	}
	m.clearView()
	m.advertised.IP = ip
	if err := m.listen(); err != nil {
		return fmt.Errorf("restart gossip: %w", err)
	}
	m.closed = false
	return nil
}

// findNewAddress returns the IP address to advertise from now on, or nil to keep the current one.
func (m *Membership) findNewAddress(ctx context.Context, now time.Time) net.IP {
	// Keep an address that works, or rotating DNS answers would restart gossip endlessly.
	if m.advertised == nil || m.isReachable(now) {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, streamTimeout)
	defer cancel()
	old := m.advertised.IP
	ips, _, err := m.lookUp(ctx, m.cfg.Advertise)
	if err != nil || slices.ContainsFunc(ips, old.Equal) {
		return nil
	}
	local := slices.IndexFunc(ips, isLocal)
	if local >= 0 && !isLocal(old) {
		return ips[local]
	}
	// If only one of its A and AAAA queries fails, the resolver returns the other's answer with no
	// error. And DNS caches expire at different times, so a former address can come up again.
	for _, ip := range ips {
		if len(ip.To4()) == len(old.To4()) && isLocal(ip) == isLocal(old) {
			return ip
		}
	}
	return nil
}

// isReachable reports whether a peer has recently responded to a probe. memberlist sends responses
// to the advertised address, not to the source of the packet.
func (m *Membership) isReachable(now time.Time) bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	return now.Sub(m.lastAck) < ackValidFor
}

// isLocal reports whether a network interface of this machine has the address.
func isLocal(ip net.IP) bool {
	own, err := net.InterfaceAddrs()
	return err == nil && slices.ContainsFunc(own, func(a net.Addr) bool {
		n, ok := a.(*net.IPNet)
		return ok && n.IP.Equal(ip)
	})
}

// clearView forgets the nodes of a memberlist that was shut down, and ignores its later events.
func (m *Membership) clearView() {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.delegate.retired = true
	for _, n := range m.nodes {
		if e := m.addressBook[n.id]; e != nil {
			e.downSince = time.Now()
		}
	}
	clear(m.nodes)
	m.indexNodes()
	m.notifyChanged()
}

// IsAt reports whether a live broker that advertises host gossips from ip. It never blocks.
func (m *Membership) IsAt(host string, ip net.IP) bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	at := ip.String()
	for _, n := range m.current {
		if hostOf(n.meta.RPC) == host && hostOf(n.gossip) == at {
			return true
		}
	}
	return false
}

func hostOf(addr string) string {
	host, _, _ := net.SplitHostPort(addr) // "" if there is none
	return host
}
