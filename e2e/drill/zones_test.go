//go:build linux

package drill

import (
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"slices"
	"strings"
)

// Each zone is a bridge. It has a link to every other zone, which all its brokers share, and an
// unlimited one to the bridge of this process.

// zoneRate is the bandwidth from one zone to another, in the notation of tc.
const zoneRate = "100mbit"

// configureHost runs ip or tc in this process's network namespace.
func (w *network) configureHost(args ...string) []byte {
	w.t.Helper()
	out, err := exec.Command(args[0], args[1:]...).CombinedOutput()
	if err != nil {
		skipUnsupported(w.t, strings.Join(args, " "), fmt.Errorf("%w: %s", err, out))
	}
	return out
}

// bridgeOf returns the name of a zone's bridge. This process, and brokers without a zone, use that
// of the zone "".
func (w *network) bridgeOf(zone string) string {
	return fmt.Sprintf("mb%d-%d", os.Getpid(), slices.Index(w.zones, zone)+1)
}

// linkOf returns the name of the interface through which one zone sends to another.
func (w *network) linkOf(from, to string) string {
	return fmt.Sprintf("ml%d-%d-%d", os.Getpid(), slices.Index(w.zones, from)+1, slices.Index(w.zones, to)+1)
}

// connectZones creates the bridges and a full mesh of links.
func (w *network) connectZones() {
	add := func(name string, kind ...string) {
		w.configureHost(append([]string{"ip", "link", "add", name, "type"}, kind...)...)
		w.t.Cleanup(func() { _ = exec.Command("ip", "link", "del", name).Run() })
	}
	attach := func(from, to string) {
		link := w.linkOf(from, to)
		w.configureHost("ip", "link", "set", link, "master", w.bridgeOf(from))
		// A bridge forwards nothing between isolated ports, so the mesh has no loop.
		w.configureHost("ip", "link", "set", link, "type", "bridge_slave", "isolated", "on")
		w.configureHost("ip", "link", "set", link, "up")
		if from != "" && to != "" {
			w.limitLink(link, zoneRate)
		}
	}
	all := append([]string{""}, w.zones...)
	for i, zone := range all {
		add(w.bridgeOf(zone), "bridge")
		if zone != "" { // or it would answer for this process's address
			w.configureHost("ip", "link", "set", w.bridgeOf(zone), "arp", "off")
		}
		w.configureHost("ip", "link", "set", w.bridgeOf(zone), "up")
		for _, other := range all[:i] {
			add(w.linkOf(zone, other), "veth", "peer", "name", w.linkOf(other, zone))
			attach(zone, other)
			attach(other, zone)
		}
	}
}

func (w *network) limitLink(link, rate string) {
	w.configureHost("tc", "qdisc", "replace", "dev", link, "root", "tbf",
		"rate", rate, "burst", "64k", "latency", "50ms")
}

// linksInto returns the interfaces through which the other zones send to a zone.
func (w *network) linksInto(zone string) (links []string) {
	for _, other := range w.otherZones(zone) {
		links = append(links, w.linkOf(other, zone))
	}
	return links
}

// linksOutOf returns the interfaces through which a zone sends to the others.
func (w *network) linksOutOf(zone string) (links []string) {
	for _, other := range w.otherZones(zone) {
		links = append(links, w.linkOf(zone, other))
	}
	return links
}

// linkCounters are the kernel's totals for limited links.
type linkCounters struct {
	Bytes      int64 // sent, with all headers
	Overlimits int64 // times that the limit delayed a packet
}

func (w *network) readCounters(links []string) (sum linkCounters) {
	for _, link := range links {
		var qdiscs []linkCounters
		out := w.configureHost("tc", "-s", "-j", "qdisc", "show", "dev", link)
		if err := json.Unmarshal(out, &qdiscs); err != nil || len(qdiscs) != 1 {
			w.t.Fatalf("read the counters of %s: %v: %s", link, err, out)
		}
		sum.Bytes += qdiscs[0].Bytes
		sum.Overlimits += qdiscs[0].Overlimits
	}
	return sum
}

func (w *network) otherZones(zone string) []string {
	return slices.DeleteFunc(slices.Clone(w.zones), func(z string) bool { return z == zone })
}

func (w *network) brokersIn(zone string) []*node {
	return slices.DeleteFunc(slices.Clone(w.c.nodes), func(b *node) bool { return b.zone != zone })
}

// routesBetween returns all calls between the brokers of a zone and those of other zones.
func (w *network) routesBetween(zone string, others ...string) (routes []route) {
	for _, other := range others {
		for _, a := range w.brokersIn(zone) {
			for _, b := range w.brokersIn(other) {
				routes = append(routes, route{a, b, allPorts}, route{b, a, allPorts})
			}
		}
	}
	return routes
}
