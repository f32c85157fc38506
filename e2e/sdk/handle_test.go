package sdk

import (
	"context"
	"errors"
	"strings"
	"testing"
	"time"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/inv"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/testutil/testwait"
)

func deleteTopic(t *testing.T, c *client.Client, name string) {
	t.Helper()
	_, err := c.Admin().DeleteTopic(t.Context(), &v1.DeleteTopicRequest{Name: name})
	requireOK(t, err)
}

func TestRecordIsNotCommittedWithoutItsDeadLetter(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-G13")
	s, _ := startOrders(t, 1, 3)
	c := s.Client(t, "dead")
	m := newMember(t, c, "bills", client.GroupConfig{ExitAtEnd: true})
	cfg := client.HandleConfig{MaxAttempts: 1, DeadLetterTopic: "dead"}
	err := m.Handle(t.Context(), cfg, func(_ context.Context, r client.Record) error {
		if string(r.Value) == "1" {
			deleteTopic(t, c, "dead")
			panic("a poison record")
		}
		return nil
	})
	if !errors.Is(err, client.ErrTopicNotFound) {
		t.Errorf("Handle returned %v", err)
	}
	g, err := c.Groups().DescribeGroup(t.Context(), &v1.DescribeGroupRequest{Topic: "orders", Group: "bills"})
	if err != nil || len(g.GetMembers()) > 0 {
		t.Fatalf("Handle has not left the group: %v, %v", g, err)
	}
	expectValues(t, newMember(t, c, "bills", client.GroupConfig{ExitAtEnd: true}), 2, "1 2")
}

// Clearing the failure makes the next flush succeed. That must not commit the earlier records,
// whether the member has seen the failure or another user of the client has.
func TestRecordsAreRedeliveredAfterTheirOutputWasLost(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-G13")
	s, _ := startOrders(t, 1, 3)
	c := s.Client(t, "output")
	requireOK(t, c.Produce(t.Context(), "output", client.Record{}))
	deleteTopic(t, c, "output")
	for _, clearedByOthers := range []bool{false, true} {
		m := newMember(t, c, "bills", client.GroupConfig{
			ExitAtEnd: true, BeforeCommit: func() error { return c.Flush(t.Context()) },
		})
		var failure error
		for r, err := range m.Records(t.Context()) {
			failure = err
			if err != nil {
				break
			}
			requireOK(t, c.ProduceAsync(t.Context(), "output", r, nil))
			if clearedByOthers && c.Flush(t.Context()) != nil {
				_ = c.ClearFailure()
			}
		}
		_ = c.ClearFailure()
		if !errors.Is(failure, client.ErrRecordFailed) {
			t.Errorf("the loop ended with %v", failure)
		}
		requireOK(t, m.Leave(t.Context()))
		last := newMember(t, c, "bills", client.GroupConfig{ExitAtEnd: true, Commit: client.CommitExplicit})
		expectValues(t, last, 3, "0 1 2")
		requireOK(t, last.Leave(t.Context()))
	}
}

func TestDeadLettersStayWithinTheRecordLimits(t *testing.T) {
	t.Parallel()
	s, _ := startOrders(t, 1, 1)
	c := s.Client(t, "dead")
	requireOK(t, c.Produce(t.Context(), "orders", client.Record{Value: make([]byte, client.MaxRecordBytes)}))
	m := newMember(t, c, "bills", client.GroupConfig{ExitAtEnd: true})
	cfg := client.HandleConfig{MaxAttempts: 1, DeadLetterTopic: "dead"}
	requireOK(t, m.Handle(t.Context(), cfg, func(context.Context, client.Record) error {
		return errors.New("\xff" + strings.Repeat("é", 1000))
	}))
	dead, err := c.Consume("dead", client.ConsumeConfig{ExitAtEnd: true})
	requireOK(t, err)
	var got []client.Record
	for r, err := range dead.Records(t.Context()) {
		requireOK(t, err)
		got = append(got, r)
	}
	if len(got) != 2 || len(got[0].Headers) != 5 || len(got[1].Value) != client.MaxRecordBytes {
		t.Fatalf("%d dead letters: %.100v", len(got), got)
	}
	if text := string(got[0].Headers[4].Value); text != "\uFFFD"+strings.Repeat("é", 510) {
		t.Errorf("error header %q", text)
	}
}

func TestStopInterruptsABackoffAndAnIdlePoll(t *testing.T) {
	t.Parallel()
	_, c := startOrders(t, 1, 1)
	m := newMember(t, c, "bills", client.GroupConfig{})
	requireOK(
		t,
		m.Handle(t.Context(), client.HandleConfig{MinBackoff: time.Hour}, func(context.Context, client.Record) error {
			go m.Stop()
			return errors.New("try again")
		}),
	)
	requireOK(t, m.Leave(t.Context()))
	m = newMember(t, c, "bills", client.GroupConfig{})
	n := 0
	for _, err := range m.Records(t.Context()) {
		requireOK(t, err)
		n++
		go m.Stop()
	}
	if n != 1 {
		t.Errorf("%d records, want the unfinished one", n)
	}
}

func TestRecordThatExceedsTheWorkTimeoutBecomesADeadLetter(t *testing.T) {
	t.Parallel()
	s, _ := startOrders(t, 1, 1)
	c := s.Client(t, "dead")
	m := newMember(t, c, "bills", client.GroupConfig{
		ExitAtEnd: true, WorkTimeout: 500 * time.Millisecond, OnLost: func(error) {},
	})
	cfg, attempts := client.HandleConfig{MaxAttempts: 1, DeadLetterTopic: "dead"}, 0
	requireOK(t, m.Handle(t.Context(), cfg, func(ctx context.Context, _ client.Record) error {
		if attempts++; attempts > 5 {
			return nil
		}
		testwait.Until(t, "the member has left", func() bool {
			g, err := c.Groups().DescribeGroup(ctx, &v1.DescribeGroupRequest{Topic: "orders", Group: "bills"})
			return err == nil && len(g.GetMembers()) == 0
		})
		return context.DeadlineExceeded
	}))
	dead, err := c.ConsumeGroup("dead", "audit", client.GroupConfig{ExitAtEnd: true})
	requireOK(t, err)
	expectValues(t, dead, 1, "0")
}
