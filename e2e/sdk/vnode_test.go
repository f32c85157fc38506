package sdk

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/testcluster"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/services/controlplane/metadata"
)

const splitTopics = 1000

// splitLoad is the workload of BenchmarkVnodeSplits. Any failed call ends it.
type splitLoad struct {
	c       *client.Client
	stopped atomic.Bool
	calls   atomic.Int64
	written [splitTopics]atomic.Int64
	changes chan time.Duration // the latencies of metadata changes
}

func splitTopic(i int) string { return fmt.Sprintf("load-%d", i) }

// startOneVnode runs three brokers with one vnode, and returns a client once all three vote.
func startOneVnode(b *testing.B) *client.Client {
	c := testcluster.New(b, 3)
	for _, broker := range c.Brokers {
		broker.Vnodes = 1
	}
	c.Start()
	return c.Client()
}

// repeat calls f with a counter until the load stops.
func (l *splitLoad) repeat(ctx context.Context, g *errgroup.Group, gap time.Duration, f func(int) error) {
	g.Go(func() error {
		for n := 0; !l.stopped.Load() && pause.For(ctx, gap) == nil; n++ {
			if err := f(n); err != nil {
				return err
			}
			l.calls.Add(1)
		}
		return nil
	})
}

func (l *splitLoad) produce(ctx context.Context, topic int) error {
	l.written[topic].Add(1)
	return l.c.Produce(ctx, splitTopic(topic), client.Record{Key: []byte("key"), Value: make([]byte, 100)})
}

func (l *splitLoad) start(ctx, members context.Context, g *errgroup.Group) {
	admin := l.c.Admin()
	const writers = 4
	for w := range writers {
		l.repeat(ctx, g, 10*time.Millisecond, func(n int) error { return l.produce(ctx, (n*writers+w)%splitTopics) })
	}
	for eighth := range uint64(8) { // one topic in each of the final arcs
		topic := 0
		for metadata.HashName(splitTopic(topic))>>61 != eighth {
			topic++
		}
		l.repeat(ctx, g, 20*time.Millisecond, func(n int) error {
			began := time.Now()
			_, err := admin.UpdateTopic(ctx, &v1.UpdateTopicRequest{
				Name: splitTopic(topic), DeletionProtection: new(n%2 == 0),
			})
			l.changes <- time.Since(began)
			return err
		})
		l.repeat(ctx, g, 100*time.Millisecond, func(int) error { return l.produce(ctx, topic) })
		g.Go(func() error { return l.consumeInGroup(members, splitTopic(topic)) })
	}
	l.repeat(ctx, g, 100*time.Millisecond, func(n int) error {
		_, err := admin.RollTopic(ctx, &v1.RollTopicRequest{Topic: splitTopic(n % splitTopics)})
		return err
	})
	l.repeat(ctx, g, 100*time.Millisecond, func(n int) error {
		name := fmt.Sprintf("brief-%d", n)
		_, err := admin.CreateTopic(ctx, &v1.CreateTopicRequest{Name: name})
		if err == nil {
			err = l.c.Produce(ctx, name, client.Record{Key: []byte("key")})
		}
		if err == nil {
			_, err = admin.DeleteTopic(ctx, &v1.DeleteTopicRequest{Name: name})
		}
		return err
	})
	l.repeat(ctx, g, 250*time.Millisecond, func(int) error {
		list, err := admin.ListTopics(ctx, &v1.ListTopicsRequest{
			Prefix: "load-", Page: &v1.PageRequest{PageSize: splitTopics},
		})
		if err == nil && len(list.GetTopics()) != splitTopics {
			err = fmt.Errorf("a list of %d topics", len(list.GetTopics()))
		}
		return err
	})
}

func (l *splitLoad) consumeInGroup(ctx context.Context, topic string) (lost error) {
	member, err := l.c.ConsumeGroup(topic, "readers", client.GroupConfig{
		CommitEvery: 100 * time.Millisecond, OnLost: func(cause error) { lost = cause },
	})
	if err != nil {
		return err
	}
	for _, err := range member.Records(ctx) {
		if err != nil && ctx.Err() == nil {
			return err
		}
	}
	return lost
}

// longestChange returns the longest latency since its last call.
func (l *splitLoad) longestChange() (longest time.Duration) {
	for range len(l.changes) {
		longest = max(longest, <-l.changes)
	}
	return longest
}

func (l *splitLoad) addVnode(ctx context.Context, nonce string) error {
	if _, err := l.c.Admin().AddVnode(ctx, &v1.AddVnodeRequest{Nonce: nonce}); err != nil {
		return err
	}
	for {
		list, err := l.c.Admin().ListVnodes(ctx, &v1.ListVnodesRequest{})
		if !slices.ContainsFunc(list.GetVnodes(), func(v *v1.Vnode) bool { return v.GetState() != v1.Vnode_ACTIVE }) {
			return err
		}
		_ = pause.For(ctx, 100*time.Millisecond) // the next call fails if ctx is done
	}
}

func (l *splitLoad) checkRecords(ctx context.Context, topic int) error {
	consumer, err := l.c.Consume(splitTopic(topic), client.ConsumeConfig{From: client.Earliest(), ExitAtEnd: true})
	if err != nil {
		return err
	}
	read := int64(0)
	for _, err := range consumer.Records(ctx) {
		if err != nil {
			return err
		}
		read++
	}
	if written := l.written[topic].Load(); read != written {
		return fmt.Errorf("%s has %d records, want %d", splitTopic(topic), read, written)
	}
	return nil
}

func forEachTopic(b *testing.B, f func(topic int) error) {
	var g errgroup.Group
	g.SetLimit(8)
	for topic := range splitTopics {
		g.Go(func() error { return f(topic) })
	}
	if err := g.Wait(); err != nil {
		b.Fatal(err)
	}
}

// BenchmarkVnodeSplits grows a cluster from one to eight vnodes under load. Use -benchtime 1x.
func BenchmarkVnodeSplits(b *testing.B) {
	l := &splitLoad{c: startOneVnode(b), changes: make(chan time.Duration, 1<<20)}
	forEachTopic(b, func(topic int) error {
		_, err := l.c.Admin().CreateTopic(b.Context(), &v1.CreateTopicRequest{Name: splitTopic(topic)})
		return errors.Join(err, l.produce(b.Context(), topic))
	})
	g, ctx := errgroup.WithContext(b.Context())
	members, stopMembers := context.WithCancel(ctx)
	l.start(ctx, members, g)
	err := pause.For(ctx, 10*time.Second)
	baseline, began := l.longestChange(), time.Now()
	for i := 1; i < 8 && err == nil; i++ {
		err = l.addVnode(ctx, fmt.Sprint("split-", i))
	}
	took := time.Since(began)
	l.stopped.Store(true)
	stopMembers()
	if err := errors.Join(g.Wait(), err); err != nil {
		b.Fatal(err)
	}
	forEachTopic(b, func(topic int) error { return l.checkRecords(b.Context(), topic) })
	b.ReportMetric(0, "ns/op")
	b.ReportMetric(took.Seconds()/7, "s/split")
	b.ReportMetric(float64(baseline.Milliseconds()), "ms-longest-change-before")
	b.ReportMetric(float64(l.longestChange().Milliseconds()), "ms-longest-change")
	b.ReportMetric(float64(l.calls.Load()), "operations")
}
