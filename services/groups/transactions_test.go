package groups

import (
	"context"
	"testing"

	"github.com/malachilog/malachi/e2e/inv"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/frontier"
	"github.com/malachilog/malachi/internal/core/group"
	"github.com/malachilog/malachi/internal/core/transaction"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/policy/topicconfig"
)

func TestNewOwnerStartsAfterThePendingTransaction(t *testing.T) {
	inv.Covers(t, "INV-X4")
	c, s := newCluster(t, 1)
	first := storage.RangeID{Topic: topic}
	c.apply(&metadata.OpenSegment{
		TopicName: "orders", Topic: topic, Range: first, Nonce: metadata.Nonce{2}, Replicas: []storage.BrokerID{1},
		Quorum: 1, ReplicationFactor: 1, PrimaryBoot: 1, Header: []byte("h"), Time: 1,
	})
	c.apply(&metadata.UpdateTopic{
		Name:          "orders",
		UID:           topic,
		Nonce:         metadata.Nonce{3},
		ExpectVersion: c.machine.View().TopicByUID(topic).MetaVersion,
		Update:        topicconfig.Update{Transactions: topicconfig.Input},
	})
	join := func() (*v1.JoinResponse, group.Cursor) {
		res, err := s.Join(t.Context(), &v1.JoinRequest{Topic: "orders", Group: "bills"})
		if err != nil {
			t.Fatal(err)
		}
		m, err := s.findMember(t.Context(), "orders", "bills", res.GetMember())
		if err != nil {
			t.Fatal(err)
		}
		place, err := s.parseCommit(t.Context(), m, res.GetCursor(), &v1.TransactPosition{})
		if err != nil {
			t.Fatal(err)
		}
		return res, place
	}

	s.deps.Await = func(context.Context, transaction.Barrier) error { return transaction.ErrBusy }
	waiting, place := join()
	if len(place.Positions) > 0 {
		t.Errorf("while a transaction is pending, the cursor has %+v", place.Positions)
	}
	if _, err := s.Leave(
		t.Context(),
		&v1.LeaveRequest{Topic: "orders", Group: "bills", Member: waiting.Member},
	); err != nil {
		t.Fatal(err)
	}

	s.deps.Await = func(context.Context, transaction.Barrier) error {
		c.apply(
			&metadata.StorePositions{
				Commit: transaction.Commit{Generation: 1, Number: 1},
				Positions: []transaction.Position{{
					Topic: topic, Name: "orders", Group: "bills", At: []frontier.Position{{Range: first, Offset: 7}},
					Origin: c.CachedGroup(metadata.GroupID{Topic: topic, Name: "bills"}).Origin,
				}},
			},
		)
		return nil
	}
	if _, place = join(); len(place.Positions) != 1 || place.Positions[0].Offset != 7 {
		t.Errorf("after the transaction, the cursor has %+v", place.Positions)
	}
}

func TestGroupOfAPlainTopicReadsNoTransactions(t *testing.T) {
	inv.Covers(t, "INV-X10")
	c, s := newCluster(t, 2)
	s.deps.Await = func(context.Context, transaction.Barrier) error {
		t.Error("a member has waited for transactions")
		return nil
	}
	a, b := &reader{c: c, s: s}, &reader{c: c, s: s}
	for _, r := range []*reader{a, b, a, a, b} {
		r.poll()
	}
}
