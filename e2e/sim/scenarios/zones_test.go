package scenarios

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/e2e/sim/world"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/services/broker"
)

// zoned is a cluster in three zones, without a bucket, under load.
type zoned struct {
	*fixture
	load *load
	// zones has the brokers of each zone, in random order.
	zones [][]*world.Broker
	// empty is a topic with empty open segments. Neither their age nor a write replaces them, so
	// they keep their replicas until the brokers notice that those no longer suffice.
	empty *ledger
}

// simulateZones runs a test on three brokers and on five. The cluster must settle afterwards.
func simulateZones(t *testing.T, slots bool, test func(*zoned)) {
	skipIfShort(t)
	for _, brokers := range []int{3, 5} {
		cluster := setup{brokers: brokers, zones: []string{"a", "b", "c"}, slots: slots}
		cluster.configure = func(c *broker.Config) { c.ReplaceAfter = 15 * time.Second }
		t.Run(fmt.Sprint("brokers=", brokers), func(t *testing.T) {
			simulate(t, cluster, func(f *fixture) {
				f.createPolicy("two", &v1.PolicySettings{ReplicationFactor: new(int32(2))})
				two := f.newLedger("two-replicas", 4, "two")
				two.writeRounds(1)
				z := &zoned{fixture: f, load: f.startLoad(4)}
				for _, i := range f.rng.Perm(3) {
					isElsewhere := func(b *world.Broker) bool { return b.Zone != cluster.zones[i] }
					z.zones = append(z.zones, slices.DeleteFunc(f.Brokers(), isElsewhere))
				}
				z.checkAvailable()
				f.awaitSettled()
				test(z)
				f.awaitSettled()
				z.checkAvailable()
				z.load.end()
				two.verifyAt(f)
			})
		})
	}
}

// checkAvailable requires progress in every range. It then renews the empty topic, whose segments
// are thus placed on the brokers that are left.
func (z *zoned) checkAvailable() {
	z.t.Helper()
	z.load.grow()
	if z.empty != nil {
		z.empty.writeRounds(1)
		z.must(z.empty.verify(z.within(world.Patience), z.Client))
	}
	z.empty = z.newLedger(fmt.Sprint("empty-", z.rng.Uint32()), 4, "")
	z.until("the segments are open", func() bool { return len(z.listSegments(z.empty.topic, v1.Segment_OPEN)) == 4 })
}

// A zone is down until the cluster has replaced it. Once it has returned and the cluster has
// settled, each other zone must be dispensable again.
func TestEachZoneCanFailInTurn(t *testing.T) {
	inv.Covers(t, "INV-Z1")
	simulateZones(t, true, func(z *zoned) {
		for i, zone := range z.zones {
			z.PowerLoss(zone...)
			z.checkAvailable()
			if i == 0 {
				z.Sleep(zone[0].Config.ReplaceAfter)
				z.until("its voters are replaced, if enough brokers are left", func() bool {
					return len(z.Running()) < 3 ||
						!slices.ContainsFunc(zone, func(b *world.Broker) bool { return z.isVoter(b, z.Running()[0]) })
				})
				z.checkAvailable()
			}
			z.start(zone...)
			z.awaitSettled()
		}
	})
}

func TestZoneLosesItsLinksAndThenItsDisks(t *testing.T) {
	inv.Covers(t, "INV-Z1")
	simulateZones(t, true, func(z *zoned) {
		for _, others := range [][]*world.Broker{z.zones[1], slices.Concat(z.zones[1:]...)} {
			z.isolate(z.zones[0], others)
			z.checkAvailable()
			z.Net.Heal()
			z.awaitSettled()
		}
		z.Kill(z.zones[0]...)
		z.checkAvailable()
		for _, b := range z.zones[0] {
			b.BlankDisks()
		}
		z.start(z.zones[0]...)
	})
}

// This is the upgrade of a node pool with local disks. Every other broker gets no time to shut
// down.
func TestReplacingEveryDiskWaitsOnlyForReadiness(t *testing.T) {
	inv.Covers(t, "INV-Z2")
	simulateZones(t, true, func(z *zoned) {
		for i, b := range slices.Concat(z.zones...) {
			if i%2 == 0 {
				b.Stop()
			}
			z.blankDisks(b)
		}
		z.checkAvailable()
	})
}

// The cluster must regain its redundancy while the old IDs are still registered, and leave their
// removal to an operator.
func TestBrokersWithoutSlotsAreReplaced(t *testing.T) {
	inv.Covers(t, "INV-Z1", "INV-Z3")
	simulateZones(t, false, func(z *zoned) {
		var abandoned []string
		for _, zone := range z.zones[:2] {
			abandoned = append(abandoned, z.blankDisks(zone[0]))
			z.awaitSettled(abandoned...)
		}
		z.checkAvailable()
		for _, id := range abandoned {
			if b := z.describeBroker(id); b.GetAdministrativeState() != "active" {
				z.t.Errorf("no broker took over the slot of %s, which is %v", id, b)
			}
			z.setState(id, "decommissioning")
		}
	})
}
