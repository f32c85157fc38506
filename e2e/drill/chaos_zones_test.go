package drill

import (
	"slices"
	"strings"
	"testing"
	"time"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/testwait"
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
	{name: "zone-after-zone", inject: (*chaos).killZonesInTurn, allBrokers: true, moves: true, alone: true},
	{name: "catch-up", inject: (*chaos).outrunZone, moves: true, alone: true},
	{name: "replace-all", inject: (*chaos).replaceBrokers, allBrokers: true, moves: true, alone: true},
	{name: "replace-no-slot", inject: (*chaos).replaceWithoutSlots, allBrokers: true, moves: true, alone: true},
}

// parseTopology returns the zone of each broker. Without a topology, three brokers have no zone.
func parseTopology(t *testing.T, topology string) []string {
	if topology == "" {
		return make([]string, 3)
	}
	zones := strings.Split(topology, ",")
	if slices.Contains(zones, "") || countDistinct(zones) != 3 || len(zones) > 9 {
		t.Fatalf("topology %q: list the zones of at most 9 brokers in 3 zones, such as a,b,c,a,b", topology)
	}
	return zones
}

func countDistinct(names []string) int {
	return len(slices.Compact(slices.Sorted(slices.Values(names))))
}

// stopZone kills the brokers of a zone. restart launches them, and does not wait for them. Their
// addresses go to heir.
func (x *chaos) stopZone(zone string, heir *node) (restart func()) {
	for _, b := range x.brokersIn(zone) {
		b.Kill()
	}
	return func() {
		for _, b := range x.brokersIn(zone) {
			x.launchElsewhere(b, heir)
		}
	}
}

func (x *chaos) killZone(at target) func() { return x.stopZone(at.victim.zone, at.witness) }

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
	return func() {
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

// killZonesInTurn keeps a zone down until the cluster has replaced it. Once it has returned and the
// cluster has settled, each other zone must be dispensable again.
func (x *chaos) killZonesInTurn(at target) func() {
	for _, zone := range []string{at.victim.zone, at.peer.zone, at.witness.zone} {
		when := "while zone " + zone + " is down"
		restart := x.stopZone(zone, x.brokersIn(x.otherZones(zone)[0])[0])
		began := time.Now()
		x.awaitAllRanges(when, at.waited)
		if zone == at.victim.zone {
			for time.Since(began) < replaceAfter {
				x.awaitProgress(when, at.waited)
			}
			x.awaitVotersLeave(zone, at.witness)
			x.renewIdleTopic()
		}
		restart()
		x.awaitSettled("after zone "+zone+" has returned", at.outcome)
	}
	return func() {}
}

// awaitVotersLeave waits until a zone has no voter, if the other zones have enough brokers for
// that.
func (x *chaos) awaitVotersLeave(zone string, witness *node) {
	if len(x.c.nodes)-len(x.brokersIn(zone)) < 3 {
		return
	}
	began := time.Now()
	testwait.Until(x.t, "the voters of zone "+zone+" are replaced", func() bool {
		if time.Since(began) > stallLimit {
			x.t.Fatalf("zone %s still has voters after %v", zone, stallLimit)
		}
		groups := x.readStatus(witness).GetGroups()
		return len(groups) > 0 && !slices.ContainsFunc(groups, func(g *v1.MetadataGroup) bool {
			return slices.ContainsFunc(x.brokersIn(zone), func(b *node) bool {
				return slices.Contains(g.GetVoters(), b.ID)
			})
		})
	})
}
