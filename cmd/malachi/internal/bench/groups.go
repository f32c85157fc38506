package bench

import (
	"context"
	"fmt"
	"slices"
	"strconv"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/malachilog/malachi/client"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/services/controlplane/gather"
)

const (
	groupsTopic   = "bench-groups"
	groupSession  = 2 * time.Second
	manyGroups    = 10_000
	tailRecords   = 10_000
	tailInterval  = time.Millisecond
	handovers     = 10
	groupsAtATime = 8
	// commitsAtATime yields about 500 commits per second, because each waits for others.
	commitsAtATime = 25
	// commitTarget allows 20 ms beyond that wait.
	commitTarget = gather.MaxWait + 20*time.Millisecond
)

// groupsTarget measures tail latency, commit latency and rebalance time.
func groupsTarget(ctx context.Context, s *Suite) (rows []Row, err error) {
	err = s.withBrokers(ctx, Three, func(n *Node) error {
		c, err := client.New(client.Config{Servers: []string{n.API}})
		if err != nil {
			return err
		}
		defer func() { _ = c.Close(ctx) }()
		if _, err := c.Admin().CreateTopic(ctx, &v1.CreateTopicRequest{
			Name: groupsTopic, InitialRanges: 1,
		}); err != nil {
			return err
		}
		for _, measure := range []func(context.Context, *client.Client) (Row, error){
			tailRow, leaveRow, crashRow, commitRow,
		} {
			r, err := measure(ctx, c)
			if err != nil {
				return err
			}
			rows = append(rows, r)
		}
		return nil
	})
	return rows, err
}

// tailRow measures the delay from a record's acknowledgement to its delivery.
func tailRow(ctx context.Context, c *client.Client) (Row, error) {
	reader, err := c.Consume(groupsTopic, client.ConsumeConfig{From: client.Latest()})
	if err != nil {
		return Row{}, err
	}
	acked, got := make([]time.Time, tailRecords), make([]time.Time, tailRecords)
	all, ctx := errgroup.WithContext(ctx)
	all.Go(func() error {
		left := tailRecords
		for r, err := range reader.Records(ctx) {
			if err != nil {
				return err
			}
			i, err := strconv.Atoi(string(r.Value))
			if err != nil { // a warm-up record
				continue
			}
			got[i] = time.Now()
			if left--; left == 0 {
				break
			}
		}
		return nil
	})
	all.Go(func() error {
		for reader.CursorAtPage() == "" && ctx.Err() == nil { // until the reader is at the tail
			if err := c.Produce(ctx, groupsTopic, client.Record{Value: []byte("first")}); err != nil {
				return err
			}
		}
		tick := time.NewTicker(tailInterval)
		defer tick.Stop()
		for i := range tailRecords {
			<-tick.C
			err := c.ProduceAsync(ctx, groupsTopic, client.Record{Key: []byte("k"), Value: []byte(strconv.Itoa(i))},
				func(client.Result) { acked[i] = time.Now() })
			if err != nil {
				return err
			}
		}
		return c.Flush(ctx)
	})
	if err := all.Wait(); err != nil {
		return Row{}, err
	}
	behind := make([]time.Duration, tailRecords)
	for i := range behind {
		behind[i] = max(got[i].Sub(acked[i]), 0)
	}
	slices.Sort(behind)
	r := newRow("delivery delay after the acknowledgement, p99", quantile(behind, 99), "ms", 5, 1, true)
	r.Note = fmt.Sprintf("1,000 records/s; p50 %.2f ms", quantile(behind, 50))
	return r, nil
}

// member is a group member that consumes in the background until stop is called.
type member struct {
	*client.Member
	stop  func()
	ended chan struct{}
}

func startMember(ctx context.Context, c *client.Client, got chan<- time.Time) (*member, error) {
	m, err := c.ConsumeGroup(groupsTopic, "handover", client.GroupConfig{Session: groupSession, From: client.Latest()})
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithCancel(ctx)
	out := &member{m, cancel, make(chan struct{})}
	go func() {
		defer close(out.ended)
		for _, err := range m.Records(ctx) {
			if err != nil {
				return
			}
			select {
			case got <- time.Now():
			default:
			}
		}
	}()
	return out, nil
}

// measureRebalances returns the sorted times from the end of a member to its successor's first
// record.
func measureRebalances(
	ctx context.Context, c *client.Client, times int, end func(*member) error,
) (took []time.Duration, err error) {
	ctx, cancel := context.WithCancel(ctx)
	var writing sync.WaitGroup
	defer writing.Wait()
	defer cancel()
	writing.Go(func() {
		for pause.For(ctx, time.Millisecond) == nil {
			_ = c.Produce(ctx, groupsTopic, client.Record{Key: []byte("k"), Value: []byte("x")})
		}
	})
	first := make(chan time.Time, 1)
	reads, err := startMember(ctx, c, first)
	if err != nil {
		return nil, err
	}
	<-first
	for range times {
		next := make(chan time.Time, 1)
		waits, err := startMember(ctx, c, next)
		if err != nil {
			return nil, err
		}
		if err := pause.For(ctx, groupSession/4); err != nil { // let it join
			return nil, err
		}
		reads.stop()
		<-reads.ended
		began := time.Now()
		if err := end(reads); err != nil {
			return nil, err
		}
		took = append(took, (<-next).Sub(began))
		reads = waits
	}
	slices.Sort(took)
	reads.stop()
	<-reads.ended
	return took, reads.Leave(context.WithoutCancel(ctx))
}

func leaveRow(ctx context.Context, c *client.Client) (Row, error) {
	took, err := measureRebalances(ctx, c, handovers, func(m *member) error { return m.Leave(ctx) })
	if err != nil {
		return Row{}, err
	}
	return newRow("rebalance after a member leaves, max", quantile(took, 99), "ms", 200, 1, true), nil
}

func crashRow(ctx context.Context, c *client.Client) (Row, error) {
	took, err := measureRebalances(ctx, c, 3, func(*member) error { return nil })
	if err != nil {
		return Row{}, err
	}
	r := newRow("rebalance after a member dies, max",
		quantile(took, 99), "ms", float64((groupSession + time.Second).Milliseconds()), 1, true)
	r.Note = fmt.Sprintf("session timeout %s", groupSession)
	return r, nil
}

// commitRow measures commit latency with many groups.
func commitRow(ctx context.Context, c *client.Client) (Row, error) {
	each := func(atATime int, do func(ctx context.Context, i int) error) error {
		all, ctx := errgroup.WithContext(ctx)
		all.SetLimit(atATime)
		for i := range manyGroups {
			all.Go(func() error { return do(ctx, i) })
		}
		return all.Wait()
	}
	name := func(i int) string { return fmt.Sprint("g", i) }
	members := make([]*v1.PollResponse, manyGroups)
	err := each(groupsAtATime, func(ctx context.Context, i int) error {
		m, err := c.Groups().Join(ctx, &v1.JoinRequest{Topic: groupsTopic, Group: name(i), SessionMs: 600_000})
		if err != nil {
			return err
		}
		members[i], err = c.Groups().Poll(ctx, &v1.PollRequest{
			Topic: groupsTopic, Group: name(i), Member: m.GetMember(), Cursor: m.GetCursor(), MaxRecords: 1,
		})
		return err
	})
	if err != nil {
		return Row{}, err
	}
	took := make([]time.Duration, manyGroups)
	err = each(commitsAtATime, func(ctx context.Context, i int) error {
		began := time.Now()
		_, err := c.Groups().Commit(ctx, &v1.CommitRequest{
			Topic:  groupsTopic,
			Group:  name(i),
			Member: members[i].GetMember(),
			Cursor: members[i].GetPage().GetCursor(),
		})
		took[i] = time.Since(began)
		return err
	})
	if err != nil {
		return Row{}, err
	}
	slices.Sort(took)
	r := newRow("a commit, one of 10,000 groups, p99", quantile(took, 99), "ms",
		float64(commitTarget.Milliseconds()), 1, true)
	r.Note = fmt.Sprintf("%d at a time; p50 %.1f ms", commitsAtATime, quantile(took, 50))
	return r, nil
}
