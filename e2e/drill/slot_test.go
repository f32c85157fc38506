package drill

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/inv"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

// A disk seems lost, and a new broker takes over its slot. The disk has the only replica of a
// topic, and turns up again.
func TestPredecessorWithTheOnlyReplicaIsKept(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-Z2", "INV-Z3")
	c := newCluster(t, 3)
	settings := func(b *node) string { return fmt.Sprintf("replace_after: 1m\nslot: place-%d\n", b.number) }
	for _, b := range c.nodes {
		b.extra += settings(b)
	}
	c.start()
	single := c.createUnreplicatedTopics()[0]
	seg := c.segments(single)[0]
	old := c.byID(seg.GetReplicas()[0])
	others := slices.DeleteFunc(slices.Clone(c.nodes), func(b *node) bool { return b == old })
	describeOld := func() (found *v1.Broker) {
		waitUntil(t, "the status lists the old broker", func() bool {
			brokers := c.status(others[0]).GetBrokers()
			if i := slices.IndexFunc(brokers, func(b *v1.Broker) bool { return b.GetId() == old.id }); i >= 0 {
				found = brokers[i]
			}
			return found != nil
		})
		return found
	}

	old.kill()
	next := c.addJoiners(1, settings(old))[0]
	next.launch()
	within(t, membershipTimeout, "the votes have moved", func() bool { return c.votes(others, old) == 0 })
	if next.ready() {
		t.Error("the new broker is ready, although a segment exists only on the old one")
	}
	if b := describeOld(); b.GetAdministrativeState() != "active" || b.GetSlot() != fmt.Sprint("place-", old.number) ||
		len(b.GetAttributes()) > 0 || !strings.Contains(strings.Join(b.GetWaits(), ";"), "its replacement by") {
		t.Errorf("the old broker is %v", b)
	}
	waitUntil(t, "declaring the segment lost is refused", func() bool {
		_, err := c.client(others[0]).Admin().ResolveSegment(t.Context(), &v1.ResolveSegmentRequest{
			Topic: single, Segment: seg.GetId(), GiveUp: true,
		})
		if err == nil {
			t.Fatal("the segment was declared lost, although no operator has decommissioned its broker")
		}
		return strings.Contains(err.Error(), "may hold more data")
	})

	begin(old)
	next.await()
	for _, b := range []*node{old, next} {
		waitUntil(
			t,
			"both brokers warn",
			func() bool { return strings.Contains(b.log.String(), "online with the same slot") },
		)
	}
	waitUntil(t, "the record can be read", func() bool {
		records := 0
		err := consume(
			t.Context(),
			c.client(),
			single,
			client.ConsumeConfig{ExitAtEnd: true},
			func(entry) { records++ },
		)
		return err == nil && records == 1
	})

	old.kill()
	waitUntil(t, "the new broker asks for an operator", func() bool {
		return strings.Contains(next.log.String(), "is not decommissioned automatically")
	})
	if b := describeOld(); b.GetAdministrativeState() != "active" {
		t.Errorf("a broker that comes and goes is %v", b)
	}
}
