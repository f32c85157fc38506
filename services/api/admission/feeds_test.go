package admission

import (
	"context"
	"errors"
	"net/http"
	"slices"
	"testing"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/storage"
)

func TestFeedsBeyondTheirBudget(t *testing.T) {
	isExhausted := false
	c := New(Config{FeedBytes: 256 << 20}, Deps{IsMemoryExhausted: func() bool { return isExhausted }})
	var tickets []*Ticket
	open := func(request any) error {
		_, ticket, err := c.Admit(t.Context(), Call{Limit: storage.LimitRequest, Request: request})
		if err != nil {
			t.Fatal(err)
		}
		tickets = append(tickets, ticket)
		return errors.Join(ticket.ReserveFeed(1), ticket.ReserveFeed(includedPositions))
	}
	for i := range 4096 {
		if err := open(&http.Request{}); err != nil {
			t.Fatalf("feed %d: %v", i, err)
		}
	}
	if err := open(&http.Request{}); !errors.Is(err, storage.ErrOverloaded) {
		t.Errorf("an HTTP route beyond the budget: %v", err)
	}
	if err := open(nil); err != nil {
		t.Errorf("an RPC beyond the budget: %v", err)
	}
	isExhausted = true
	if err := open(nil); !errors.Is(err, storage.ErrOverloaded) {
		t.Errorf("an RPC without any memory: %v", err)
	}
	if c.CountFeeds() != 4097 || c.ListShortages()["feeds"].Calls == 0 {
		t.Errorf("%d feeds; shortages: %v", c.CountFeeds(), c.ListShortages())
	}
	for _, ticket := range tickets {
		ticket.End(t.Context(), nil)
	}
	if err := open(&http.Request{}); err != nil || c.CountFeeds() != 1 {
		t.Errorf("after the others have ended, there are %d feeds: %v", c.CountFeeds(), err)
	}
	if err := tickets[len(tickets)-1].ReserveFeed(256); err != nil || c.Reserved()["feeds"] < 2*bytesPerFeed {
		t.Errorf("a feed of 256 ranges has reserved %v: %v", c.Reserved(), err)
	}
}

// userGate admits every call as the user that its route names.
type userGate struct{}

func (userGate) Admit(ctx context.Context, call Call) (context.Context, Pass, error) {
	return ctx, fixedTerms{Account: Account{Owner: call.Route}}, nil
}

func TestUserThatFillsTheFeedBudgetLocksNoOtherOut(t *testing.T) {
	inv.Covers(t, "INV-E6")
	isExhausted := false
	c := New(Config{FeedBytes: 80 * bytesPerFeed}, Deps{
		Gate: userGate{}, IsMemoryExhausted: func() bool { return isExhausted },
	})
	countAccepted := func(user string, reserve func(*Ticket) error) (accepted int) {
		for range 200 {
			_, ticket, _ := c.Admit(t.Context(), Call{Route: user, Limit: storage.LimitRequest})
			if reserve(ticket) == nil {
				accepted++
			}
		}
		return accepted
	}
	subscribe := func(ticket *Ticket) error { return ticket.ReserveFeed(1) }
	follow := func(ticket *Ticket) error { return ticket.ReserveKeysFeed(0, 1) }
	got := []int{countAccepted("shop", follow), countAccepted("shop", subscribe)}
	isExhausted = true
	got = append(got, countAccepted("shop", subscribe), countAccepted("bank", follow))
	if want := []int{80, 200, 0, 80 / minFeedShares}; !slices.Equal(got, want) {
		t.Errorf("got %v feeds, want %v", got, want)
	}
}

func TestFeedIsChargedForItsRequest(t *testing.T) {
	c := New(Config{}, Deps{})
	ctx, ticket, _ := c.Admit(
		t.Context(),
		Call{Limit: storage.LimitRequest, MeasureHead: func() int { return 1 << 20 }},
	)
	err := errors.Join(ticket.Arrived(ctx, 1<<20), ticket.ReserveFeed(1))
	if got := c.Reserved()["feeds"]; err != nil || got < 6<<20 {
		t.Errorf("a request of 2 MiB has reserved %d bytes: %v", got, err)
	}
}
