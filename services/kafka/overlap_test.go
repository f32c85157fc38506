package kafka

import (
	"bytes"
	"context"
	"encoding/binary"
	"fmt"
	"hash/crc32"
	"net"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/internal/fakecluster"
	"github.com/malachilog/malachi/services/kafka/internal/pipeline"
	"github.com/malachilog/malachi/services/produce"
	replicawire "github.com/malachilog/malachi/services/segments/replica/wire"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
)

// manualPrimary serves one connection, and decides a batch only when the test says so. Batches and
// responses are named by the index of their request.
type manualPrimary struct {
	produce.Topics
	t       *testing.T
	topic   *metadata.Topic
	holding bool // batches get no offsets

	mu       sync.Mutex
	refusals int // of the next appends, for overload
	events   []string
	done     map[uint32]func(replicawire.Appended, error)
}

func (p *manualPrimary) CachedTopic(string) (*metadata.Topic, bool) { return p.topic, true }
func (p *manualPrimary) CachedActiveTopic(storage.TopicUID) (*metadata.Topic, error) {
	return p.topic, nil
}
func (*manualPrimary) CheckContact(string) error { return nil }

func (*manualPrimary) CachedState() *root.State                         { return &root.State{Level: storage.CurrentLevel} }
func (p *manualPrimary) ReadState(context.Context) (*root.State, error) { return p.CachedState(), nil }

func (p *manualPrimary) EnsureOpenSegment(
	_ context.Context,
	_ storage.TopicUID,
	r storage.RangeID,
) (*metadata.Segment, error) {
	next := *p.topic.Range(r).Open
	next.ID.Seq++
	return &next, nil
}

func (p *manualPrimary) Append(_ *metadata.Segment, b []byte, done func(replicawire.Appended, error)) error {
	h, err := batch.ParseHeader(b)
	p.record("append ", uint32(h.Sequence))
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.refusals--; p.refusals >= 0 {
		return storage.ErrOverloaded
	}
	p.done[uint32(h.Sequence)] = done
	return err
}

func (p *manualPrimary) Await(context.Context, storage.TopicUID, func(*metadata.Topic) bool) (*metadata.Topic, error) {
	return p.topic, nil
}

func (p *manualPrimary) record(event ...any) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.events = append(p.events, fmt.Sprint(event...))
}

// expect checks what has happened since its last call. Only the responses have a fixed order.
func (p *manualPrimary) expect(want ...string) {
	p.t.Helper()
	synctest.Wait()
	p.mu.Lock()
	defer p.mu.Unlock()
	slices.SortStableFunc(p.events, func(a, b string) int { return int(a[0]) - int(b[0]) })
	if !slices.Equal(p.events, want) {
		p.t.Fatalf("got %q, want %q", p.events, want)
	}
	p.events = nil
}

func (p *manualPrimary) decide(request uint32, err error, want ...string) {
	p.t.Helper()
	p.done[request](replicawire.Appended{}, err)
	p.expect(want...)
}

// produceRequests returns consecutive batches of an idempotent producer.
func produceRequests(n, records int) (out []kmsg.Request) {
	r := kmsg.Record{Value: make([]byte, 1024)}
	r.Length = int32(len(r.AppendTo(nil)) - 1)
	for i := range int32(n) {
		b := kmsg.RecordBatch{
			Magic: 2, NumRecords: int32(records), LastOffsetDelta: int32(records - 1), FirstSequence: i,
			Records: bytes.Repeat(r.AppendTo(nil), records),
		}
		raw := b.AppendTo(nil)
		b.Length, b.CRC = int32(len(raw)-12), int32(crc32.Checksum(raw[21:], crc32.MakeTable(crc32.Castagnoli)))
		out = append(
			out,
			&kmsg.ProduceRequest{Version: 8, Acks: -1, TimeoutMillis: 30_000, Topics: []kmsg.ProduceRequestTopic{
				{Topic: "t", Partitions: []kmsg.ProduceRequestTopicPartition{{Records: b.AppendTo(nil)}}},
			}},
		)
	}
	return out
}

// newServer returns a server with the topic "t", which has one partition.
func (p *manualPrimary) newServer(router produce.Router) *Server {
	brokers := []storage.BrokerID{fakecluster.BrokerA, fakecluster.BrokerB, fakecluster.BrokerC}
	w := fakecluster.New(p.t, brokers...)
	created := w.AddTopic("t")
	w.MustApply(&metadata.ReplaceRanges{
		TopicName:  "t",
		Topic:      created.UID,
		Ranges:     []storage.RangeID{created.Owners()[0].ID},
		Partitions: new(uint32(1)),
	})
	w.AddOpen(w.Topic(created.UID), 2, brokers...)
	p.topic, p.done = w.Topic(created.UID), map[uint32]func(replicawire.Appended, error){}
	s := newServer()
	s.deps.ControlPlane = staleCache{cached: p.topic}
	s.deps.Produce = produce.New(produce.Deps{
		Self: fakecluster.BrokerA, Topics: p, SegmentOpener: p, Router: router, Cluster: p,
		IsUncommitted: func(storage.SegmentID, []byte) bool { return !p.holding },
	})
	return s
}

// connect sends all requests without waiting for responses.
func (p *manualPrimary) connect(requests []kmsg.Request) *Server {
	s := p.newServer(p)
	client := dialPipe(p.t, s)
	go func() {
		for i, req := range requests {
			client.Write(new(kmsg.RequestFormatter).AppendRequest(nil, req, int32(i)))
		}
	}()
	go func() {
		defer p.record("shut down")
		for response := make([]byte, 4096); ; p.record("respond ", binary.BigEndian.Uint32(response[4:])) {
			if _, err := client.Read(response); err != nil {
				return
			}
		}
	}()
	return s
}

func TestOverlappingRequestsKeepTheirOrder(t *testing.T) {
	inv.Covers(t, "INV-W10")
	for name, run := range map[string]func(*manualPrimary){
		"five overlap": func(p *manualPrimary) {
			p.connect(produceRequests(6, 1))
			p.expect("append 0", "append 1", "append 2", "append 3", "append 4")
			p.decide(1, nil)
			p.decide(0, nil, "append 5", "respond 0", "respond 1")
		},
		"a retry waits": func(p *manualPrimary) {
			p.connect(produceRequests(2, 1))
			p.expect("append 0", "append 1")
			p.decide(1, storage.ErrFenced)
			p.decide(0, storage.ErrFenced, "append 0")
			p.decide(0, nil, "append 1", "respond 0")
		},
		"nothing follows a failure": func(p *manualPrimary) {
			p.connect(produceRequests(2, 1))
			p.expect("append 0", "append 1")
			p.decide(1, storage.ErrFenced)
			p.decide(0, storage.ErrOutcomeUnknown, "respond 0", "shut down")
		},
		"a refusal keeps the connection": func(p *manualPrimary) {
			p.holding = true
			requests := produceRequests(3, 1)
			p.connect(append(requests, requests[:2]...))
			p.expect("append 0")
			p.decide(0, storage.ErrInvalid, "append 0", "respond 0", "respond 1", "respond 2")
			p.decide(0, nil, "append 1", "respond 3")
		},
		"nothing passes an overloaded batch": func(p *manualPrimary) {
			p.refusals = 2
			p.connect(produceRequests(2, 1))
			p.expect("append 0")
			_ = pause.For(p.t.Context(), failoverWait/2)
			p.expect("append 0", "append 0", "append 1")
		},
		"a success ends the memory of a failure": func(p *manualPrimary) {
			s := p.connect(produceRequests(1, 1))
			p.expect("append 0")
			id := pipeline.Partition{Topic: p.topic.UID}
			s.blocked.Store(id, true)
			p.decide(0, nil, "respond 0")
			if _, blocked := s.blocked.Load(id); blocked {
				p.t.Error("later writes would not wait for the partition")
			}
		},
		"a remote overload is waited for": func(p *manualPrimary) {
			p.connect(produceRequests(1, 1))
			p.expect("append 0")
			p.decide(0, storage.ErrOverloaded)
			_ = pause.For(p.t.Context(), failoverWait/2)
			p.expect("append 0")
			p.decide(0, nil, "respond 0")
		},
		"a batch without offsets is awaited": func(p *manualPrimary) {
			p.holding = true
			p.connect(produceRequests(2, 1))
			p.expect("append 0")
			p.decide(0, nil, "append 1", "respond 0")
		},
		"a large request is awaited": func(p *manualPrimary) {
			p.connect(produceRequests(2, maxOverlappedBytes/1024))
			p.expect("append 0")
		},
		"another API waits": func(p *manualPrimary) {
			p.connect(append(produceRequests(1, 1), &kmsg.ApiVersionsRequest{}))
			p.expect("append 0")
			p.decide(0, nil, "respond 0", "respond 1")
		},
		"a drain responds first": func(p *manualPrimary) {
			s := p.connect(produceRequests(2, 1))
			p.expect("append 0", "append 1")
			s.startDrain()
			p.decide(0, nil, "respond 0")
			p.decide(1, nil, "respond 1", "shut down")
		},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) { run(&manualPrimary{t: t}) })
		})
	}
}

func TestConnectionIsNotIdleDuringAnOverlappedRequest(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, _ := newSlowServer(t, time.Second)
		var isIdle atomic.Bool
		s.deps.SetIdle = func(_ net.Conn, now bool) { isIdle.Store(now) }
		p := dialPipe(t, s)
		p.Write(format(produceRequests(1, 1)[0], 8))
		synctest.Wait()
		during := isIdle.Load()
		p.readResponse()
		synctest.Wait()
		if during || !isIdle.Load() {
			t.Errorf("idle during the request: %t, and after it: %t", during, isIdle.Load())
		}
	})
}
