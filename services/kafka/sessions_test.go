package kafka

import (
	"bytes"
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/malachilog/malachi/internal/tasks"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/fetch"
	"github.com/malachilog/malachi/services/internal/fakecluster"
	"github.com/malachilog/malachi/storage"
)

// quietPrimary serves the empty partitions of topic t to one connection, and records its reads.
type quietPrimary struct {
	fetch.Replicas
	staleCache
	t      *testing.T
	world  *fakecluster.Cluster
	conn   *conn
	socket *script

	mu       sync.Mutex
	watchers map[tasks.Waker]int32 // the partition, or -1 for the topic
	read     []int32
}

func newQuietPrimary(t *testing.T, partitions int) *quietPrimary {
	w := fakecluster.New(t, fakecluster.BrokerA)
	nonce, _ := w.NewNonce()
	w.MustApply(&metadata.CreateTopic{
		Nonce: nonce, UID: storage.TopicUID{1}, Name: "t", InitialRanges: 1, Partitions: partitions,
	})
	p := &quietPrimary{t: t, world: w, watchers: map[tasks.Waker]int32{}, socket: &script{}}
	for number := range int32(partitions - 1) { // the last has no segment yet
		p.open(number)
	}
	s := newServer()
	s.deps.ControlPlane, s.deps.Replicas, p.conn = p, p, s.newConn(p.socket, "")
	return p
}

func (p *quietPrimary) open(number int32) {
	t := p.world.Topic(storage.TopicUID{1})
	nonce, _ := p.world.NewNonce()
	p.world.MustApply(&metadata.OpenSegment{
		TopicName: "t", Topic: t.UID, Range: t.Partition(number).Head().ID, Nonce: nonce, Quorum: 1, Time: 2,
		Replicas: []storage.BrokerID{1}, ReplicationFactor: 1, PrimaryBoot: 1, Header: []byte("h"),
	})
	p.fresh = p.world.Topic(t.UID)
}

func (p *quietPrimary) CachedTopic(string) (*metadata.Topic, bool) {
	return p.world.CachedTopicByUID(storage.TopicUID{1})
}

func (p *quietPrimary) CachedActiveTopic(uid storage.TopicUID) (*metadata.Topic, error) {
	return p.world.CachedActiveTopic(uid)
}

func (p *quietPrimary) watch(w tasks.Waker, number int32) func() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.watchers[w] = number
	return func() {
		p.mu.Lock()
		defer p.mu.Unlock()
		delete(p.watchers, w)
	}
}

func (p *quietPrimary) WatchTopic(_ storage.TopicUID, w tasks.Waker) func() { return p.watch(w, -1) }
func (*quietPrimary) Grown(*metadata.Segment, storage.Offset) bool          { return true }

func (p *quietPrimary) Watch(seg *metadata.Segment, _ storage.End, w tasks.Waker) func() {
	return p.watch(w, int32(seg.ID.Range.Seq))
}

func (p *quietPrimary) Committed(_ context.Context, seg *metadata.Segment) (storage.End, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.read = append(p.read, int32(seg.ID.Range.Seq))
	return storage.EndBefore(seg.Base), nil
}

func (p *quietPrimary) wake(number int32) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for w, watched := range p.watchers {
		if watched == number {
			w.Wake()
		}
	}
}

func (p *quietPrimary) wantRead(want ...int32) {
	p.t.Helper()
	synctest.Wait()
	p.mu.Lock()
	defer p.mu.Unlock()
	slices.Sort(p.read)
	if !slices.Equal(p.read, want) {
		p.t.Errorf("the partitions %v were read, want %v", p.read, want)
	}
	p.read = nil
}

// fetch lists partitions of t at offset 0.
func (p *quietPrimary) fetch(req kmsg.FetchRequest, partitions ...int32) *kmsg.FetchResponse {
	req.MinBytes, req.MaxBytes = 1, 1<<20
	if len(partitions) > 0 {
		req.Topics = append(req.Topics, kmsg.FetchRequestTopic{Topic: "t"})
	}
	for _, number := range partitions {
		asked := &req.Topics[len(req.Topics)-1].Partitions
		*asked = append(*asked, kmsg.FetchRequestTopicPartition{Partition: number})
	}
	p.socket.in, p.socket.out = bytes.NewReader(format(&req, 11)), nil
	res := &kmsg.FetchResponse{Version: 11}
	if err := p.conn.serveRequest(p.t.Context()); err != nil || res.ReadFrom(p.socket.out[8:]) != nil {
		p.t.Errorf("no response: %v", err)
	}
	return res
}

func TestWaitingFetchReadsOnlyThePartitionsThatChange(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := newQuietPrimary(t, 4)
		go p.fetch(kmsg.FetchRequest{SessionEpoch: -1, MaxWaitMillis: 1500}, 0, 1, 2, 3)
		p.wantRead(0, 1, 2)
		p.wake(1)
		p.wantRead(1)
		p.open(3)
		p.wake(-1)
		p.wantRead(3)
		synctest.Sleep(pollInterval)
		p.wantRead(0, 1, 2, 3)
		synctest.Sleep(pollInterval)
		if len(p.watchers) > 0 {
			t.Errorf("%d watches outlast the request", len(p.watchers))
		}
	})
}

func TestFetchSessionExchangesOnlyChanges(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := newQuietPrimary(t, 5)
		next := kmsg.FetchRequest{SessionID: p.fetch(kmsg.FetchRequest{}, 0, 1, 2).SessionID}
		p.wantRead(0, 1, 2)
		step := func(want string, add []int32, forget ...int32) {
			t.Helper()
			next.SessionEpoch++
			next.ForgottenTopics = []kmsg.FetchRequestForgottenTopic{{Topic: "t", Partitions: forget}}
			res, got := p.fetch(next, add...), ""
			for _, topic := range res.Topics {
				for _, e := range topic.Partitions {
					got += fmt.Sprintf("%d:%d", e.Partition, e.ErrorCode)
				}
			}
			if got != want || res.ErrorCode != 0 || (res.SessionID == next.SessionID) != (p.conn.fetches != nil) {
				t.Errorf("epoch %d: got %q in %+v, want %q", next.SessionEpoch, got, res, want)
			}
		}
		step("", nil)
		p.wantRead()
		p.wake(1)
		p.wake(2)
		step("3:0", []int32{3}, 2)
		p.wantRead(1, 3)
		step("9:3", []int32{9})
		step("9:3", nil) // an error is repeated
		for want, req := range map[*kerr.Error]kmsg.FetchRequest{
			kerr.InvalidFetchSessionEpoch: next,
			kerr.FetchSessionIDNotFound:   {SessionID: next.SessionID ^ 1, SessionEpoch: next.SessionEpoch + 1},
		} {
			if got := p.fetch(req).ErrorCode; got != want.Code {
				t.Errorf("got code %d, want %v", got, want)
			}
		}
		step("", nil, 0, 1, 3, 9)
		if used := p.conn.server.sessions.total; p.conn.fetches != nil || len(p.watchers) > 0 || used > 0 {
			t.Errorf("an empty session has %d watches and %d entries", len(p.watchers), used)
		}
	})
}

func TestFetchSessionsAreBounded(t *testing.T) {
	p := newQuietPrimary(t, 3)
	long := kmsg.FetchRequest{Topics: []kmsg.FetchRequestTopic{{Topic: strings.Repeat("t", maxSessionName+1)}}}
	if p.fetch(kmsg.FetchRequest{}, 0, 0).SessionID != 0 || p.fetch(long, 0).SessionID != 0 {
		t.Error("a request with a repeated partition or a long name has a session")
	}
	next := kmsg.FetchRequest{SessionID: p.fetch(kmsg.FetchRequest{}, 0).SessionID}
	for code, number := int16(0), int32(0); code != kerr.FetchSessionIDNotFound.Code; {
		next.SessionEpoch++
		if number > maxListed {
			t.Fatalf("a session has %d partitions", number)
		}
		more := make([]int32, maxListed/2)
		for i := range more {
			more[i], number = number, number+1
		}
		code = p.fetch(next, more...).ErrorCode
	}
	budget, granted := &p.conn.server.sessions, map[string]int{}
	if budget.total > 0 || len(p.watchers) > 0 {
		t.Errorf("%d entries and %d watches remain", budget.total, len(p.watchers))
	}
	for _, owner := range []string{"first", "second"} {
		for budget.resize(&fetchSession{owner: owner}, 1000) {
			granted[owner] += 1000
		}
	}
	if granted["first"] != maxSessionEntries/2 || granted["second"] != maxSessionEntries/4 {
		t.Errorf("the users got %v entries", granted)
	}
}
