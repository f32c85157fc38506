package scenarios

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"connectrpc.com/connect/v2"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/sim/world"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
	"github.com/malachilog/malachi/internal/pause"
)

// A stock client does not retry, and a roll is no fault.
func TestReadsWithoutRetriesOutlastSegmentRolls(t *testing.T) {
	skipIfShort(t)
	simulate(t, setup{}, func(f *fixture) {
		l := f.newLedger(topic, 1, "")
		l.writeRounds(1)
		ctx, stop := context.WithCancel(f.ctx)
		var readers sync.WaitGroup
		var calls atomic.Int64
		for _, b := range f.Brokers() {
			reads := listReadsOfEnds(f.connectTo(b))
			reads["a partial commit"] = f.prepareCommitBeyondEnd(b)
			for name, read := range reads {
				readers.Go(func() {
					for pause.For(ctx, 3*time.Millisecond) == nil {
						if err := read(f.ctx); err != nil {
							f.report(fmt.Errorf("%s at %s: %w", name, b.Name, err))
							return
						}
						calls.Add(1)
					}
				})
			}
		}
		for range 10 {
			l.writeRounds(1)
			f.roll()
		}
		stop()
		readers.Wait()
		if calls.Load() == 0 {
			f.t.Error("got no successful read, want some")
		}
	})
}

// The first flush starts a roll, and the later ones meet it.
func TestFlushesWithoutRetriesOutlastASegmentRoll(t *testing.T) {
	skipIfShort(t)
	simulate(t, setup{bucket: true}, func(f *fixture) {
		f.newLedger(topic, 1, "").writeRounds(1)
		var flushes sync.WaitGroup
		for range 50 {
			for _, b := range f.Brokers() {
				admin := malachiv1connect.NewAdminServiceClient(f.connectTo(b))
				flushes.Go(func() {
					if _, err := admin.FlushTopic(f.ctx, &v1.FlushTopicRequest{Topic: topic}); err != nil {
						f.report(fmt.Errorf("a flush at %s: %w", b.Name, err))
					}
				})
			}
			f.Sleep(time.Millisecond)
		}
		flushes.Wait()
	})
}

// prepareCommitBeyondEnd returns a call that succeeds if a partial commit is refused for its
// offset. Unlike a valid commit, it asks the primary again each time.
func (f *fixture) prepareCommitBeyondEnd(b *world.Broker) func(context.Context) error {
	groups, name := malachiv1connect.NewGroupServiceClient(f.connectTo(b)), "at-"+b.Name
	joined, err := groups.Join(f.ctx, &v1.JoinRequest{Topic: topic, Group: name, SessionMs: 300_000})
	f.must(err)
	return func(ctx context.Context) error {
		_, err := groups.Commit(ctx, &v1.CommitRequest{
			Topic: topic, Group: name, Member: joined.GetMember(), Cursor: joined.GetCursor(),
			Delivered: []*v1.Delivered{{Offset: 1 << 20}},
		})
		if e := client.AsError("commit", err); e == nil || e.Reason != v1.Reason_BEYOND_END {
			return errors.Join(errors.New("the commit was not refused with BEYOND_END"), err)
		}
		return nil
	}
}

// listReadsOfEnds returns calls that ask a primary about its open segment.
func listReadsOfEnds(to *connect.Client) map[string]func(context.Context) error {
	fetch, admin := malachiv1connect.NewFetchServiceClient(to), malachiv1connect.NewAdminServiceClient(to)
	latest := &v1.StartPosition{At: &v1.StartPosition_Latest{Latest: true}}
	return map[string]func(context.Context) error{
		"ReadLast": func(ctx context.Context) error {
			_, err := fetch.ReadLast(ctx, &v1.ReadLastRequest{Topic: topic, Count: 1})
			return err
		},
		"Fetch from the latest record": func(ctx context.Context) error {
			_, err := fetch.Fetch(ctx, &v1.FetchRequest{Topic: topic, Start: latest})
			return err
		},
		"GetCursor at a time": func(ctx context.Context) error {
			now := &v1.StartPosition{At: &v1.StartPosition_Time{Time: timestamppb.Now()}}
			_, err := fetch.GetCursor(ctx, &v1.GetCursorRequest{Topic: topic, Start: now})
			return err
		},
		"a dry run of TrimTopic": func(ctx context.Context) error {
			_, err := admin.TrimTopic(ctx, &v1.TrimTopicRequest{Topic: topic, All: true, DryRun: true})
			return err
		},
		"GetCursor at a timestamp": func(ctx context.Context) error {
			_, err := fetch.GetCursor(ctx, &v1.GetCursorRequest{Topic: topic, Timestamp: timestamppb.Now()})
			return err
		},
	}
}
