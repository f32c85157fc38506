package sdk

import (
	"context"
	"fmt"
	"sync"
	"testing"
	"time"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/client/clienttest"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/testutil/testwait"
)

// shared tracks the values that a group's members have received.
type shared struct {
	mu  sync.Mutex
	got map[string]int
}

func (s *shared) add(v string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.got[v]++
}

func (s *shared) len() int {
	s.mu.Lock()
	defer s.mu.Unlock()
	return len(s.got)
}

func (s *shared) once(t *testing.T, n int) {
	t.Helper()
	if len(s.got) != n {
		t.Errorf("received %d of %d records", len(s.got), n)
	}
	for v, times := range s.got {
		if times != 1 {
			t.Errorf("%s came %d times", v, times)
		}
	}
}

func topicOf(t testing.TB, c *client.Client, ranges int) {
	t.Helper()
	if _, err := c.Admin().CreateTopic(t.Context(), &v1.CreateTopicRequest{
		Name: "orders", InitialRanges: int32(ranges),
	}); err != nil {
		t.Fatal(err)
	}
}

func write(t testing.TB, c *client.Client, keys, from, to int) {
	t.Helper()
	var rs []client.Record
	for i := from; i < to; i++ {
		rs = append(rs, client.Record{Key: fmt.Append(nil, "k", i%keys), Value: fmt.Append(nil, i)})
	}
	if err := c.Produce(t.Context(), "orders", rs...); err != nil {
		t.Fatal(err)
	}
}

// The group grows from one member to three and shrinks again. No member crashes, so no record may
// be redelivered.
func TestMembersShareATopic(t *testing.T) {
	t.Parallel()
	s := clienttest.Start(t)
	c := s.Client(t)
	topicOf(t, c, 4)
	all := &shared{got: map[string]int{}}
	var running sync.WaitGroup
	begin := func() (leave func(), parts func() client.Assigned) {
		var mu sync.Mutex
		var has client.Assigned
		m, err := c.ConsumeGroup("orders", "bills", client.GroupConfig{OnAssign: func(a client.Assigned) {
			mu.Lock()
			defer mu.Unlock()
			has = a
		}})
		if err != nil {
			t.Fatal(err)
		}
		ctx, cancel := context.WithCancel(t.Context())
		ended := make(chan struct{})
		running.Go(func() {
			defer close(ended)
			for r, err := range m.Records(ctx) {
				if err != nil {
					if ctx.Err() != nil { // the handler has finished its record all the same
						err = m.Commit(t.Context())
					}
					if err != nil {
						t.Error(err)
					}
					return
				}
				all.add(string(r.Value))
			}
		})
		return func() {
				cancel()
				<-ended
				if err := m.Leave(t.Context()); err != nil {
					t.Error(err)
				}
			}, func() client.Assigned {
				mu.Lock()
				defer mu.Unlock()
				return has
			}
	}
	write(t, c, 97, 0, 1000)
	leaveA, partsA := begin()
	testwait.Until(t, "the first member has all records", func() bool { return all.len() == 1000 })
	if got := partsA(); got != (client.Assigned{Ranges: 4, Members: 1}) {
		t.Errorf("got %+v, want 4 ranges and 1 member", got)
	}
	leaveB, partsB := begin()
	leaveC, partsC := begin()
	testwait.Until(t, "the ranges are shared", func() bool {
		return partsA().Ranges+partsB().Ranges+partsC().Ranges == 4 && partsB().Ranges > 0 && partsC().Ranges > 0
	})
	write(t, c, 97, 1000, 2000)
	testwait.Until(t, "three members have all records", func() bool { return all.len() == 2000 })
	leaveA()
	leaveB()
	testwait.Until(t, "the last member has all ranges", func() bool {
		return partsC() == client.Assigned{Ranges: 4, Members: 1}
	})
	write(t, c, 97, 2000, 3000)
	testwait.Until(t, "the last member has all records", func() bool { return all.len() == 3000 })
	leaveC()
	running.Wait()
	all.once(t, 3000)
}

// Breaking out of the loop redelivers the current record, but no earlier one.
func TestMemberResumesAfterProcessedRecords(t *testing.T) {
	t.Parallel()
	s := clienttest.Start(t)
	c := s.Client(t)
	topicOf(t, c, 1)
	write(t, c, 1, 0, 100)
	read := func(m *client.Member, n int) (first, last string) {
		t.Helper()
		for r, err := range m.Records(t.Context()) {
			if err != nil {
				t.Fatal(err)
			}
			if first == "" {
				first = string(r.Value)
			}
			last = string(r.Value)
			if n--; n == 0 {
				break
			}
		}
		return first, last
	}
	m, err := c.ConsumeGroup("orders", "bills", client.GroupConfig{ExitAtEnd: true})
	if err != nil {
		t.Fatal(err)
	}
	if first, last := read(m, 10); first != "0" || last != "9" {
		t.Errorf("%s to %s", first, last)
	}
	if first, last := read(m, 10); first != "9" || last != "18" {
		t.Errorf("%s to %s", first, last)
	}
	if err := m.Leave(t.Context()); err != nil {
		t.Fatal(err)
	}
	manual, err := c.ConsumeGroup("orders", "bills", client.GroupConfig{ExitAtEnd: true, Commit: client.CommitExplicit})
	if err != nil {
		t.Fatal(err)
	}
	for r, err := range manual.Records(t.Context()) {
		if err != nil {
			t.Fatal(err)
		}
		if string(r.Value) == "49" {
			if err := manual.Commit(t.Context()); err != nil {
				t.Fatal(err)
			}
		}
	}
	if err := manual.Leave(t.Context()); err != nil {
		t.Fatal(err)
	}
	rest, err := c.ConsumeGroup("orders", "bills", client.GroupConfig{ExitAtEnd: true})
	if err != nil {
		t.Fatal(err)
	}
	if first, last := read(rest, -1); first != "50" || last != "99" {
		t.Errorf("%s to %s", first, last)
	}
	if first, _ := read(rest, -1); first != "" {
		t.Errorf("%s after all records were processed", first)
	}
}

// A restarted static member gets its ranges immediately. Its predecessor stops instead of
// reclaiming them.
func TestStaticMemberReplacesPredecessor(t *testing.T) {
	t.Parallel()
	s := clienttest.Start(t)
	c := s.Client(t)
	topicOf(t, c, 2)
	write(t, c, 7, 0, 100)
	begin := func() (all *shared, ended <-chan error) {
		t.Helper()
		m, err := c.ConsumeGroup("orders", "bills", client.GroupConfig{Name: "pod-1"})
		if err != nil {
			t.Fatal(err)
		}
		all, end := &shared{got: map[string]int{}}, make(chan error, 1)
		go func() {
			for r, err := range m.Records(t.Context()) {
				if err != nil {
					end <- err
					return
				}
				all.add(string(r.Value))
			}
		}()
		return all, end
	}
	first, ended := begin()
	testwait.Until(t, "the first member has all records", func() bool { return first.len() == 100 })
	second, _ := begin()
	if err := <-ended; client.AsError("", err).Reason != v1.Reason_MEMBER_GONE {
		t.Errorf("replaced member: %v", err)
	}
	write(t, c, 7, 100, 200)
	testwait.Until(t, "the second member has all ranges", func() bool { return second.len() >= 100 })
	if first.len() != 100 {
		t.Errorf("the first one continues: %d", first.len())
	}
}

// Two members commit every 50th new record, and their ranges merge between commits. Delivery
// continues immediately if the application can flush, and otherwise once one member has released
// its range to the other.
func TestManualCommitsDoNotBlockMerge(t *testing.T) {
	t.Parallel()
	for _, reported := range []bool{true, false} {
		t.Run(fmt.Sprint("BeforeCommit ", reported), func(t *testing.T) {
			s := clienttest.Start(t)
			c := s.Client(t)
			topicOf(t, c, 2)
			all := &shared{got: map[string]int{}}
			for range 2 {
				cfg := client.GroupConfig{Commit: client.CommitExplicit, Session: time.Second}
				if reported {
					cfg.BeforeCommit = func() error { return nil }
				}
				m, err := c.ConsumeGroup("orders", "bills", cfg)
				if err != nil {
					t.Fatal(err)
				}
				go func() {
					had := map[string]bool{}
					for r, err := range m.Records(t.Context()) {
						if err != nil {
							return
						}
						all.add(string(r.Value))
						again := had[string(r.Value)]
						had[string(r.Value)] = true
						if !again && len(had)%50 == 0 {
							_ = m.Commit(t.Context())
						}
					}
				}()
			}
			testwait.Until(t, "both have a range", func() bool {
				g, err := c.Groups().DescribeGroup(t.Context(), &v1.DescribeGroupRequest{
					Topic: "orders", Group: "bills",
				})
				p := g.GetPositions()
				return err == nil && len(p) == 2 && p[0].GetMember() != p[1].GetMember() &&
					p[0].GetNextMember()+p[1].GetNextMember() == ""
			})
			write(t, c, 97, 0, 30)
			testwait.Until(t, "the first records arrive", func() bool { return all.len() == 30 })
			one := int32(1)
			if _, err := c.Admin().UpdateTopic(t.Context(), &v1.UpdateTopicRequest{
				Name: "orders", Ranges: &one,
			}); err != nil {
				t.Fatal(err)
			}
			write(t, c, 97, 30, 130)
			testwait.Until(t, "the merged range is consumed", func() bool { return all.len() == 130 })
		})
	}
}
