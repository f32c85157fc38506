package drill

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/inv"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/testwait"
)

// A disk seems lost, and a new broker takes over its slot. The disk has the only replica of a
// topic, and turns up again.
func TestPredecessorWithTheOnlyReplicaIsKept(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-Z2", "INV-Z3")
	c := newCluster(t, 3)
	for _, b := range c.nodes {
		b.ReplaceAfter, b.Slot = time.Minute, fmt.Sprint("place-", b.Number)
	}
	c.Start()
	single := c.createUnreplicatedTopics()[0]
	seg := c.segments(single)[0]
	old := c.byID(seg.GetReplicas()[0])
	others := slices.DeleteFunc(slices.Clone(c.nodes), func(b *node) bool { return b == old })
	describeOld := func() (found *v1.Broker) {
		testwait.Until(t, "the status lists the old broker", func() bool {
			brokers := c.status(others[0]).GetBrokers()
			if i := slices.IndexFunc(brokers, func(b *v1.Broker) bool { return b.GetId() == old.ID }); i >= 0 {
				found = brokers[i]
			}
			return found != nil
		})
		return found
	}

	old.Kill()
	next := c.add(c.nodes...)
	next.ReplaceAfter, next.Slot = old.ReplaceAfter, old.Slot
	next.Launch()
	testwait.Until(t, "the votes have moved", func() bool { return c.votes(others, old) == 0 })
	if next.Ready() == nil {
		t.Error("the new broker is ready, although a segment exists only on the old one")
	}
	if b := describeOld(); b.GetAdministrativeState() != "active" || b.GetSlot() != fmt.Sprint("place-", old.Number) ||
		len(b.GetAttributes()) > 0 || !strings.Contains(strings.Join(b.GetWaits(), ";"), "its replacement by") {
		t.Errorf("the old broker is %v", b)
	}
	testwait.Until(t, "declaring the segment lost is refused", func() bool {
		_, err := c.client(others[0]).Admin().ResolveSegment(t.Context(), &v1.ResolveSegmentRequest{
			Topic: single, Segment: seg.GetId(), GiveUp: true,
		})
		if err == nil {
			t.Fatal("the segment was declared lost, although no operator has decommissioned its broker")
		}
		return strings.Contains(err.Error(), "may hold more data")
	})

	begin(old)
	next.Await()
	for _, b := range []*node{old, next} {
		testwait.Until(
			t,
			"both brokers warn",
			func() bool { return strings.Contains(b.Log.String(), "online with the same slot") },
		)
	}
	testwait.Until(t, "the record can be read", func() bool {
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

	old.Kill()
	testwait.Until(t, "the new broker asks for an operator", func() bool {
		return strings.Contains(next.Log.String(), "is not decommissioned automatically")
	})
	if b := describeOld(); b.GetAdministrativeState() != "active" {
		t.Errorf("a broker that comes and goes is %v", b)
	}
}
