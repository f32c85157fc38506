package admission

import (
	"errors"
	"net/http"
	"testing"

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
