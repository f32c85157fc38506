package sdk

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"path"
	"sync/atomic"
	"testing"
	"time"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/client/clienttest"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

// An application that buffers output must flush the current record before it is committed.
func TestCommitFlushesFirst(t *testing.T) {
	t.Parallel()
	s := clienttest.Start(t)
	c := s.Client(t)
	topicOf(t, c, 1)
	write(t, c, 1, 0, 10)
	gathered, written := 0, 0
	m, err := c.ConsumeGroup("orders", "bills", client.GroupConfig{CommitEvery: time.Hour, BeforeCommit: func() error {
		written = gathered
		return nil
	}})
	if err != nil {
		t.Fatal(err)
	}
	for _, err := range m.Records(t.Context()) {
		if err != nil {
			t.Fatal(err)
		}
		gathered++
		if err := m.Commit(t.Context()); err != nil {
			t.Fatal(err)
		}
		if written != gathered {
			t.Fatalf("%d records were committed, but %d were written", gathered, written)
		}
		if gathered == 3 {
			break
		}
	}
}

// TestCloseEndsMembers: a loop over a group ends when its client is closed.
func TestCloseEndsMembers(t *testing.T) {
	t.Parallel()
	s := clienttest.Start(t)
	c := s.Client(t)
	topicOf(t, c, 1)
	write(t, c, 1, 0, 1)
	m, err := c.ConsumeGroup("orders", "bills", client.GroupConfig{})
	if err != nil {
		t.Fatal(err)
	}
	closed := make(chan error, 1)
	for _, err := range m.Records(t.Context()) {
		if err != nil {
			if !errors.Is(err, client.ErrClosed) {
				t.Errorf("%v, want ErrClosed", err)
			}
			break
		}
		go func() { closed <- c.Close(t.Context()) }()
	}
	if err := <-closed; err != nil {
		t.Error(err)
	}
}

func TestMemberRejoinsAfterLeave(t *testing.T) {
	t.Parallel()
	s := clienttest.Start(t)
	c := s.Client(t)
	topicOf(t, c, 1)
	write(t, c, 1, 0, 10)
	m, err := c.ConsumeGroup("orders", "bills", client.GroupConfig{Commit: client.CommitExplicit})
	if err != nil {
		t.Fatal(err)
	}
	for _, want := range []string{"0", "1", "2"} {
		for r, err := range m.Records(t.Context()) {
			if err != nil {
				t.Fatal(err)
			}
			if string(r.Value) != want {
				t.Errorf("%s, want %s", r.Value, want)
			}
			if err := m.Commit(t.Context()); err != nil {
				t.Fatal(err)
			}
			break
		}
		if err := m.Leave(t.Context()); err != nil {
			t.Fatal(err)
		}
	}
}

// After a forced reset, a member discards its current page and resumes at the new position.
func TestForcedResetStopsThePage(t *testing.T) {
	t.Parallel()
	s := clienttest.Start(t)
	c := s.Client(t)
	topicOf(t, c, 1)
	write(t, c, 1, 0, 1000)
	m, err := c.ConsumeGroup("orders", "bills", client.GroupConfig{CommitEvery: time.Nanosecond})
	if err != nil {
		t.Fatal(err)
	}
	n := 0
	for r, err := range m.Records(t.Context()) {
		if err != nil {
			t.Fatal(err)
		}
		if n++; n == 10 {
			if _, err := c.ResetGroup(t.Context(), "orders", "bills", client.GroupReset{Force: true}); err != nil {
				t.Fatal(err)
			}
		}
		if n > 10 {
			if string(r.Value) != "0" {
				t.Errorf("record %s came after the group was put back to the first", r.Value)
			}
			break
		}
	}
}

// dualAddressTransport reaches one broker by two names, of which the first can stop answering.
// Until then the second does not answer, so that a member cannot move there.
type dualAddressTransport struct {
	broker *url.URL
	stuck  atomic.Bool
	beats  chan int // gets the status of each heartbeat by the second name
}

func (d *dualAddressTransport) RoundTrip(r *http.Request) (*http.Response, error) {
	if (r.URL.Host == "first") == d.stuck.Load() {
		<-r.Context().Done()
		return nil, r.Context().Err()
	}
	second := r.URL.Host == "second"
	r = r.Clone(r.Context())
	r.URL.Host, r.Host = d.broker.Host, d.broker.Host
	resp, err := http.DefaultTransport.RoundTrip(r)
	if err == nil && second && path.Base(r.URL.Path) == "Heartbeat" {
		d.beats <- resp.StatusCode
	}
	return resp, err
}

// The member's broker hangs while a record is being processed. A heartbeat must reach another
// broker within the session timeout.
func TestMemberSurvivesHungBroker(t *testing.T) {
	t.Parallel()
	s := clienttest.Start(t)
	topicOf(t, s.Client(t), 1)
	write(t, s.Client(t), 1, 0, 1)
	broker, err := url.Parse(s.URL())
	if err != nil {
		t.Fatal(err)
	}
	doors := &dualAddressTransport{broker: broker, beats: make(chan int, 100)}
	c, err := client.New(client.Config{
		Servers: []string{"http://first", "http://second"}, HTTPClient: &http.Client{Transport: doors},
		DisableDiscovery: true,
	})
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = c.Close(t.Context()) }()
	m, err := c.ConsumeGroup("orders", "bills", client.GroupConfig{Session: 3 * time.Second})
	if err != nil {
		t.Fatal(err)
	}
	for _, err := range m.Records(t.Context()) {
		if err != nil {
			t.Fatal(err)
		}
		doors.stuck.Store(true)
		if status := <-doors.beats; status != http.StatusOK {
			t.Errorf("the heartbeat reached the other broker too late: %d", status)
		}
		break
	}
}

// An application that rarely commits and never reaches the end of the topic must still be asked to
// flush for a rebalance.
func TestManualCommitsUnderLoad(t *testing.T) {
	t.Parallel()
	for _, reported := range []bool{true, false} {
		t.Run(fmt.Sprint("BeforeCommit ", reported), func(t *testing.T) {
			s := clienttest.Start(t)
			c := s.Client(t)
			topicOf(t, c, 2)
			write(t, c, 97, 0, 100)
			cfg := client.GroupConfig{Commit: client.CommitExplicit, Session: time.Second, MaxRecords: 10}
			if reported {
				cfg.BeforeCommit = func() error { return nil }
			}
			busy, err := c.ConsumeGroup("orders", "bills", cfg)
			if err != nil {
				t.Fatal(err)
			}
			other, err := c.ConsumeGroup("orders", "bills", client.GroupConfig{})
			if err != nil {
				t.Fatal(err)
			}
			served := make(chan error, 1)
			n := 0
			for _, err := range busy.Records(t.Context()) {
				if err != nil {
					t.Fatal(err)
				}
				if n++; n == 20 {
					go func() {
						for _, err := range other.Records(t.Context()) {
							served <- err
							return
						}
					}()
				}
				write(t, c, 97, 0, 97)
				select {
				case err := <-served:
					if err != nil {
						t.Error(err)
					}
					return
				default:
				}
				if n == 3000 {
					t.Fatal("the other member has no range")
				}
			}
		})
	}
}

// polls notes when a client polls.
type polls struct{ at chan time.Time }

func (p *polls) RoundTrip(r *http.Request) (*http.Response, error) {
	if path.Base(r.URL.Path) == "Poll" {
		select {
		case p.at <- time.Now():
		default:
		}
	}
	return http.DefaultTransport.RoundTrip(r)
}

// The member has to wait for the owner of the other parent of a merged range.
func TestExitAtEndDoesNotBusyPoll(t *testing.T) {
	t.Parallel()
	s := clienttest.Start(t)
	c := s.Client(t)
	topicOf(t, c, 2)
	write(t, c, 97, 0, 97)
	slow, err := c.Groups().Join(t.Context(), &v1.JoinRequest{Topic: "orders", Group: "bills"})
	if err != nil {
		t.Fatal(err)
	}
	_, err = c.Admin().UpdateTopic(t.Context(), &v1.UpdateTopicRequest{Name: "orders", Ranges: new(int32(1))})
	requireOK(t, err)
	calls := &polls{at: make(chan time.Time, 1000)}
	counted, err := client.New(client.Config{Servers: []string{s.URL()}, HTTPClient: &http.Client{Transport: calls}})
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = counted.Close(t.Context()) }()
	m, err := counted.ConsumeGroup("orders", "bills", client.GroupConfig{
		ExitAtEnd: true, OnAssign: func(a client.Assigned) {
			if a.Coming == 0 {
				return
			}
			release := &v1.PollRequest{Topic: "orders", Group: "bills", Member: slow.GetMember()}
			for range 2 { // the first call learns of the rebalance
				resp, err := c.Groups().Poll(t.Context(), release)
				requireOK(t, err)
				release.Cursor = resp.GetPage().GetCursor()
			}
		},
	})
	if err != nil {
		t.Fatal(err)
	}
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	read := false
	for _, err := range m.Records(ctx) {
		if ctx.Err() != nil {
			return
		}
		if err != nil {
			t.Fatal(err)
		}
		if read {
			continue
		}
		read = true
		began := time.Now()
		go func() {
			defer cancel()
			for at := range calls.at {
				if at.After(began) {
					break
				}
			}
			for range 8 {
				<-calls.at
			}
			if took := time.Since(began); took < time.Second {
				t.Errorf("nine calls in %v", took)
			}
		}()
	}
	t.Error("it has ended before the merged range had a reader")
}

// Records arrive one at a time, but are committed only once per second.
func TestCommitsAreBatched(t *testing.T) {
	t.Parallel()
	s := clienttest.Start(t)
	c := s.Client(t)
	topicOf(t, c, 1)
	write(t, c, 1, 0, 1)
	m, err := c.ConsumeGroup("orders", "bills", client.GroupConfig{CommitEvery: time.Hour})
	if err != nil {
		t.Fatal(err)
	}
	n, began := 0, time.Now()
	for _, err := range m.Records(t.Context()) {
		if err != nil {
			t.Fatal(err)
		}
		if n++; n == 50 {
			if err := m.Commit(t.Context()); err != nil {
				t.Fatal(err)
			}
			break
		}
		write(t, c, 1, n, n+1)
	}
	g, err := c.Groups().DescribeGroup(t.Context(), &v1.DescribeGroupRequest{Topic: "orders", Group: "bills"})
	if most := 10 + 2*time.Since(began)/time.Second; err != nil || g.GetLag() != 0 || g.GetVersion() > uint64(most) {
		t.Errorf("%d changes of the group for 50 records, lag %d, %v", g.GetVersion(), g.GetLag(), err)
	}
}

func TestCommitAfterLeaveFails(t *testing.T) {
	t.Parallel()
	s := clienttest.Start(t)
	c := s.Client(t)
	topicOf(t, c, 1)
	write(t, c, 1, 0, 3)
	m, err := c.ConsumeGroup("orders", "bills", client.GroupConfig{Commit: client.CommitExplicit})
	if err != nil {
		t.Fatal(err)
	}
	expectValues(t, m, 2, "0 1") // the first is finished, but not committed
	if err := m.Leave(t.Context()); err != nil {
		t.Fatal(err)
	}
	if err, ok := errors.AsType[*client.Error](m.Commit(t.Context())); !ok || err.Reason != v1.Reason_MEMBER_GONE {
		t.Errorf("a commit that records nothing answers %v", err)
	}
}

// The job gets its share from a live member, so it waits for no range of the crashed one.
func TestJobDoesNotEndWhileACrashedMemberHoldsRecords(t *testing.T) {
	t.Parallel()
	_, c := startOrders(t, 2, 200)
	poll := func(previous *v1.PollResponse, name string) *v1.PollResponse {
		resp, err := c.Groups().Poll(t.Context(), &v1.PollRequest{
			Topic: "orders", Group: "bills", Name: name, SessionMs: 600_000, WantAtTail: true,
			Member: previous.GetMember(), Cursor: previous.GetPage().GetCursor(), MaxRecords: 10,
		})
		requireOK(t, err)
		return resp
	}
	other := poll(nil, "other")
	poll(nil, "job")
	for len(other.GetAssignment().GetRanges()) > 1 {
		other = poll(other, "other")
	}
	var job *v1.PollResponse // its next run
	for range 30 {
		if job = poll(job, "job"); job.GetPage().GetAtTail() {
			t.Fatal("the job has ended, although the other member is silent")
		}
	}
	poll(poll(poll(other, "other"), "other"), "other")
	if !poll(job, "job").GetPage().GetAtTail() {
		t.Error("the job waits for a member that is alive")
	}
}
