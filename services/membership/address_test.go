package membership

import (
	"context"
	"net"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/malachilog/malachi/internal/testport"
)

// Members listen on current. Nothing listens on stale, and no interface has it.
const current, stale = "127.0.0.1", "127.0.0.2"

// record is a DNS record that answers for every name.
type record struct{ ip atomic.Value }

func (r *record) lookup(context.Context, string, string) ([]net.IP, error) {
	return []net.IP{net.ParseIP(r.ip.Load().(string))}, nil
}

// openNamed opens a member that advertises a name.
func openNamed(t *testing.T, s start, dns *record) *member {
	t.Helper()
	s.bind = testport.Reserve(t, 1)[0]
	s.advertise, s.lookup = strings.Replace(s.bind, current, "broker.test", 1), dns.lookup
	return open(t, s)
}

func TestGossipFollowsLaggingName(t *testing.T) {
	noLeaks(t)
	dns := &record{}
	dns.ip.Store(stale)
	a := open(t, start{id: 1})
	b := openNamed(t, start{id: 2, seeds: []string{a.Gossip()}}, dns)
	a.until("knows the stale address", func() bool { return hostOf(a.find(2).Gossip) == stale })
	dns.ip.Store(current)
	a.until("probes the new address", func() bool { return a.find(2).SkewKnown && a.find(2).Gossip == b.cfg.Bind })
	b.until("probes its peer", func() bool { return b.find(1).SkewKnown })
	if host := hostOf(a.find(2).RPC); !a.IsAt(host, net.ParseIP(current)) || a.IsAt(host, net.ParseIP(stale)) {
		t.Errorf("IsAt disagrees with %+v", a.find(2))
	}
	if n := a.logs.count("level=ERROR") + b.logs.count("level=ERROR"); n > 0 {
		t.Errorf("%d errors were logged", n)
	}

	dns.ip.Store(stale) // from a cache that expires later
	b.leave()
	if ip := b.findNewAddress(t.Context()); ip != nil {
		t.Errorf("it would return to %s", ip)
	}
}

// All brokers restarted at new addresses, so each knows only the old address of the others.
func TestMovedBrokerIsFoundByRegisteredName(t *testing.T) {
	dns := &record{}
	dns.ip.Store(current)
	a, b := openNamed(t, start{id: 1}, dns), openNamed(t, start{id: 2}, dns)
	a.Learn(2, 1, "", "", strings.Replace(b.Gossip(), current, stale, 1))
	a.Learn(2, 1, "", "", b.cfg.Advertise)
	a.sees(1, 2)
}
