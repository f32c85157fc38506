//go:build linux

package drill

import (
	"slices"
	"strings"
	"testing"
	"time"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/testutil/testwait"
)

const (
	// replaceAfter is the setting of that name in a cluster with zones. The brokers derive their
	// other delays from it.
	replaceAfter = 15 * time.Second
	// throttledRate is less than the clients' traffic needs.
	throttledRate = "256kbit"
)

// zoneFaults need a topology. They strike the victim's zone, and leave two zones healthy.
var zoneFaults = []fault{
	{name: "kill-zone", inject: (*chaos).killZone, moves: true},
	{name: "isolate-zone", inject: (*chaos).isolateZone, halfWorking: true},
	{name: "cut-zones", inject: (*chaos).cutZones, halfWorking: true},
	{name: "throttle-zone", inject: (*chaos).throttleZone},
	{name: "wipe-zone", inject: (*chaos).wipeZone, moves: true, alone: true},
	{name: "catch-up", inject: (*chaos).outrunZone, moves: true, alone: true},
}

// parseTopology returns the zone of each broker. Without a topology, three brokers have no zone.
func parseTopology(t *testing.T, topology string) []string {
	if topology == "" {
		return make([]string, 3)
	}
	zones := strings.Split(topology, ",")
	if slices.Contains(zones, "") || len(slices.Compact(slices.Sorted(slices.Values(zones)))) != 3 || len(zones) > 9 {
		t.Fatalf("topology %q: list the zones of at most 9 brokers in 3 zones, such as a,b,c,a,b", topology)
	}
	return zones
}

// toleratesAnyZoneFailure reports whether the next fault may begin. A broker counts as full or
// degraded for a while after its fault has ended. Meanwhile, nothing can be improved, although a
// segment may have its quorum in one zone.
func toleratesAnyZoneFailure(status *v1.GetClusterStatusResponse) bool {
	isImpaired := func(b *v1.Broker) bool { return b.GetState() != "serving" }
	isNeeded := func(zone *v1.FailureImpact) bool { return !zone.GetCanFail() }
	return !slices.ContainsFunc(status.GetBrokers(), isImpaired) &&
		!slices.ContainsFunc(status.GetRedundancy().GetZones(), isNeeded)
}

// killZone does not wait for the brokers that it launches again.
func (x *chaos) killZone(at target) func() {
	for _, b := range x.brokersIn(at.victim.zone) {
		b.Kill()
	}
	return func() {
		for _, b := range x.brokersIn(at.victim.zone) {
			x.launchElsewhere(b, at.witness)
		}
	}
}

func (x *chaos) isolateZone(at target) func() {
	return x.dropPackets(x.routesBetween(at.victim.zone, at.peer.zone, at.witness.zone)...)
}

func (x *chaos) cutZones(at target) func() {
	return x.dropPackets(x.routesBetween(at.victim.zone, at.peer.zone)...)
}

func (x *chaos) throttleZone(at target) func() {
	links := slices.Concat(x.linksInto(at.victim.zone), x.linksOutOf(at.victim.zone))
	for _, link := range links {
		x.limitLink(link, throttledRate)
	}
	before := x.readCounters(links)
	x.throttled = true
	return func() {
		x.throttled = false
		testwait.Until(x.t, "the limit delays a packet", func() bool {
			return x.readCounters(links).Overlimits > before.Overlimits
		})
		for _, link := range links {
			x.limitLink(link, zoneRate)
		}
	}
}

func (x *chaos) wipeZone(at target) func() {
	restart := x.killZone(at)
	for _, b := range x.brokersIn(at.victim.zone) {
		b.wipe()
	}
	return restart
}
