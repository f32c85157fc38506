package upkeep

import (
	"context"
	"log/slog"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
)

// disk counts how often it is listed.
type disk struct {
	Store
	lists int
}

func (d *disk) Live() []storage.SegmentID { return nil }

func (d *disk) TakeChanged() []storage.SegmentID { return nil }

func (d *disk) IsLive(storage.SegmentID) bool { return false }

func (d *disk) List() ([]storage.SegmentID, error) { d.lists++; return nil, nil }

func TestIdleBrokerListsReplicasOncePerMinute(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var topic atomic.Pointer[metadata.Topic]
		topic.Store(&metadata.Topic{MetaVersion: 1})
		d := &disk{}
		u := New(Deps{
			Store: d, Logger: slog.New(slog.DiscardHandler),
			Topics: func(yield func(*metadata.Topic) bool) { yield(topic.Load()) },
		})
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		go u.healLoop(ctx)
		<-time.After(10 * time.Minute)
		synctest.Wait()
		if d.lists < 9 || d.lists > 11 {
			t.Errorf("%d lists in ten minutes in which nothing changed, want one a minute", d.lists)
		}
		before := d.lists
		topic.Store(&metadata.Topic{MetaVersion: 2})
		<-time.After(healEvery)
		synctest.Wait()
		if d.lists != before+1 {
			t.Errorf("%d lists after a change, want 1", d.lists-before)
		}
	})
}

// hangingCopies is a source of replicas that never responds.
type hangingCopies struct{ Copies }

func (hangingCopies) Heal(ctx context.Context, _ *metadata.Segment) error {
	<-ctx.Done()
	return ctx.Err()
}

func TestUrgentRepairInterruptsRepairOfTieredSegment(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		u := New(Deps{Copies: hangingCopies{}, Logger: slog.New(slog.DiscardHandler)})
		tiered := &metadata.Segment{ID: storage.SegmentID{Seq: 1}, Object: &metadata.Object{}}
		const assignedAfter = 3 * minHealInterval
		began := time.Now()
		busy := u.runRepairs(t.Context(), []repair{{&metadata.Topic{}, tiered, true}}, func() []storage.SegmentID {
			if time.Since(began) < assignedAfter {
				return nil
			}
			return []storage.SegmentID{{Seq: 2}}
		})
		if took := time.Since(began); took != assignedAfter || !busy || !u.suspects.takeAll()[tiered.ID] {
			t.Errorf("the repair ended after %v, busy %v; want an interruption and a later retry", took, busy)
		}
	})
}
