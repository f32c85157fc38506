package scenarios

import (
	"fmt"
	"slices"
	"strconv"
	"testing"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/e2e/sim/world"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
	"github.com/malachilog/malachi/services/broker"
	"github.com/malachilog/malachi/services/controlplane/metadata"
)

// listVoters returns the voters of the shard that a topic's name belongs to.
func (f *fixture) listVoters(name string) (voters []*world.Broker) {
	groups := f.statusAt(f.pickAny()).GetGroups()
	for _, v := range call(f, f.admin().ListVnodes, &v1.ListVnodesRequest{}).GetVnodes() {
		first, _ := strconv.ParseUint(v.GetFirstHash(), 0, 64)
		last, _ := strconv.ParseUint(v.GetToken(), 0, 64)
		for _, g := range groups {
			if int(g.GetVnode()) == int(v.GetId()) && metadata.HashName(name)-first <= last-first {
				voters = slices.DeleteFunc(f.Brokers(), func(b *world.Broker) bool {
					return !slices.Contains(g.GetVoters(), idOf(b))
				})
			}
		}
	}
	return voters
}

// The shard of the input loses its quorum a little later in each transaction, until that happens
// between a commit and its publication.
func TestDelayedCommitWithoutRecordsFinishes(t *testing.T) {
	inv.Covers(t, "INV-X8")
	skipIfShort(t)
	simulate(t, setup{brokers: 5, configure: func(c *broker.Config) { c.Vnodes = 6 }}, func(f *fixture) {
		const step = 500 * time.Microsecond
		f.must(f.AwaitSettled())
		var input string
		var victims []*world.Broker
		f.until("a shard can lose its quorum while commits are decided", func() bool {
			input = fmt.Sprint("in", f.rng.Uint64())
			victims = without(f.listVoters(input), f.listVoters(staging)[:2]...)
			return len(victims) == 2
		})
		f.createTopic(input, 1, "")
		survivor := f.connectTo(without(f.Brokers(), victims...)[0])
		transact := malachiv1connect.NewTransactionServiceClient(survivor).Transact
		poll := malachiv1connect.NewGroupServiceClient(survivor).Poll
		f.writeValue(input, "x", 1)
		for delay, isDelayed := step, false; !isDelayed; delay += step {
			if delay > 40*step {
				f.t.Fatal(errNoFault)
			}
			req := &v1.PollRequest{Topic: input, Group: fmt.Sprint("g", delay.Microseconds())}
			f.until("the member has the record", func() bool {
				res := call(f, poll, req)
				req.Member, req.Cursor = res.GetMember(), res.GetPage().GetCursor()
				return len(res.GetPage().GetRecords()) > 0
			})
			go func() {
				_, _ = transact(f.within(callTimeout), &v1.TransactRequest{
					Producer: "p", Sequence: 1,
					Position: &v1.TransactPosition{Topic: input, Group: req.Group, Member: req.Member, Cursor: req.Cursor},
				})
			}()
			f.Sleep(delay)
			f.Kill(victims...)
			f.Sleep(20 * time.Second) // for the cause to be stored, and for every broker to see it
			isDelayed = f.getTransaction("p").GetCause() != ""
			f.start(victims...)
		}
		f.awaitNoTransaction()
		if got := f.getTransaction("p"); got.GetLastOutcome() != v1.Transaction_COMMITTED {
			f.t.Errorf("the transaction is %v", got)
		}
	})
}
