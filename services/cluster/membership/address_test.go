package membership

import (
	"context"
	"net"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/malachilog/malachi/internal/testutil/testport"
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

	b.leave()
	if !b.isReachable(b.lastAck) {
		t.Error("the responses to its probes were not recorded")
	}
}

func TestChoiceOfNewAddress(t *testing.T) {
	const other, ipv6 = "127.0.0.3", "::1"
	now := time.Now()
	for name, c := range map[string]struct {
		advertised, answer, want string
		lastAck                  time.Time
	}{
		"moved behind NAT":        {advertised: stale, answer: other, want: other},
		"peers stopped answering": {advertised: stale, answer: other, want: other, lastAck: now.Add(-time.Minute)},
		"rotating answers":        {advertised: stale, answer: other, lastAck: now},
		"one of several":          {advertised: stale, answer: other + " " + stale},
		"cache that expires late": {advertised: current, answer: stale},
		"failed A query":          {advertised: current, answer: ipv6},
		"local one is preferred":  {advertised: stale, answer: other + " " + current, want: current},
		"moved to other family":   {advertised: "fd00::1", answer: current, want: current},
	} {
		t.Run(name, func(t *testing.T) {
			m := &Membership{
				cfg: Config{Advertise: "broker.test:4044"}, lastAck: c.lastAck,
				advertised: &net.TCPAddr{IP: net.ParseIP(c.advertised)},
			}
			m.deps.Lookup = func(context.Context, string, string) (ips []net.IP, _ error) {
				for ip := range strings.FieldsSeq(c.answer) {
					ips = append(ips, net.ParseIP(ip))
				}
				return ips, nil
			}
			if got := m.findNewAddress(t.Context(), now); !got.Equal(net.ParseIP(c.want)) {
				t.Errorf("got %v, want %q", got, c.want)
			}
		})
	}
}

func TestHungLookupDoesNotBlockRejoining(t *testing.T) {
	hanging := make(chan struct{}, 1)
	a := open(t, start{id: 1, lookup: func(ctx context.Context, _, _ string) ([]net.IP, error) {
		select {
		case hanging <- struct{}{}:
		default:
		}
		<-ctx.Done()
		return nil, ctx.Err()
	}})
	a.Learn(3, 1, "", "", "broker.test:4044")
	<-hanging
	a.Learn(2, 1, "", "", open(t, start{id: 2}).Gossip())
	a.sees(1, 2)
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
