//go:build linux

package drill

import (
	"context"
	"sync"
	"time"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/internal/testutil/testwait"
)

// batchPause limits the commits of a member, which would otherwise take all idle CPU time.
const batchPause = 20 * time.Millisecond

// pipeline copies a ledger's topic to two others, exactly once.
type pipeline struct {
	input   *ledger
	outputs []*ledger
	stop    context.CancelFunc
	members sync.WaitGroup
}

// startPipeline starts a group member for each client, and a consumer that follows each output.
func (l *ledger) startPipeline(clients ...*client.Client) *pipeline {
	ctx, stop := context.WithCancel(l.c.t.Context())
	p := &pipeline{input: l, stop: stop}
	p.outputs = []*ledger{l.c.newLedger("first-output", 1, ""), l.c.newLedger("second-output", 2, "")}
	for _, output := range p.outputs {
		output.startFollower(clients[0])
	}
	l.c.t.Cleanup(p.members.Wait)
	for _, s := range clients {
		p.members.Go(func() {
			if err := p.process(ctx, s, client.GroupConfig{}); ctx.Err() == nil {
				l.c.t.Errorf("a member of the pipeline has ended: %v", err)
			}
		})
	}
	p.awaitProgress()
	return p
}

func (p *pipeline) process(ctx context.Context, s *client.Client, cfg client.GroupConfig) error {
	member, err := s.ConsumeGroup(p.input.topic, "pipeline", cfg)
	if err != nil {
		return err
	}
	return member.Process(ctx, func(ctx context.Context, batch []client.Record, out *client.Output) error {
		for _, output := range p.outputs {
			out.Add(output.topic, batch...)
		}
		return pause.For(ctx, batchPause)
	})
}

// awaitProgress waits until the consumers of the outputs have every record that the input had
// acknowledged before this call. It returns how long that took.
func (p *pipeline) awaitProgress() time.Duration {
	p.input.c.t.Helper()
	began := time.Now()
	goal, _ := p.input.copyCounts()
	for _, output := range p.outputs {
		output.await(began, func(_, followed counts) error { return followed.cover(goal) })
	}
	return time.Since(began)
}

// finish requires that each output has exactly the input's records. No writer may run. A last
// member resumes at the committed position, so it repeats records if that lags behind the outputs.
func (p *pipeline) finish(s *client.Client) {
	t := p.input.c.t
	t.Helper()
	p.awaitProgress()
	p.stop()
	p.members.Wait()
	ctx, cancel := context.WithTimeout(t.Context(), testwait.Limit)
	defer cancel()
	p.input.c.report("resume the pipeline", p.process(ctx, s, client.GroupConfig{ExitAtEnd: true}))
	acked, _ := p.input.copyCounts()
	for _, output := range p.outputs {
		output.verifyCounts(s, acked)
	}
}
