package router

import (
	"context"
	"log/slog"
	"net"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/malachilog/malachi/internal/jobs"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/internal/tasks"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/segments/replica/wire"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/rangelog/reader"
)

func isEven(b storage.BrokerID) bool { return b%2 == 0 }

func TestNearestHealthyReplicaIsChosen(t *testing.T) {
	type set = []storage.BrokerID
	r := New(Config{Self: 2}, Deps{Near: isEven, Impaired: func(b storage.BrokerID) bool { return b == 6 }})
	for _, c := range []struct {
		replicas, sealedOrder set
		follower              storage.BrokerID
	}{
		{set{1, 4, 2}, set{2, 4, 1}, 2},
		{set{1, 6, 4}, set{4, 1, 6}, 4},
		{set{1, 6, 3}, set{1, 3, 6}, 0},
		{set{4, 2, 1}, set{2, 4, 1}, 0},
	} {
		seg := &metadata.Segment{State: metadata.SegmentOpen, Replicas: c.replicas}
		follower, _ := chooseFollower(seg, 2, isEven, r.deps.Impaired)
		if order := r.orderSources(seg); follower != c.follower || !slices.Equal(order, c.sealedOrder) {
			t.Errorf("%+v: got follower %d and order %v", c, follower, order)
		}
	}
}

// emptyReplica never has a readable record, although its journal has some.
type emptyReplica struct {
	Local
	onRead func()
}

func (*emptyReplica) Watch(storage.SegmentID, tasks.Waker) func() { return func() {} }

func (*emptyReplica) DurableEnd(storage.SegmentID) storage.End { return 7 }

func (e *emptyReplica) Read(
	storage.SegmentID, storage.Offset, storage.End, int, func(int) []byte,
) ([]reader.Batch, error) {
	e.onRead()
	return nil, nil
}

func TestSlowFollowerDelaysOnlyOneRead(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		tries := 0
		replica := &emptyReplica{onRead: func() { tries++ }}
		r := New(Config{Self: 2}, Deps{Local: replica, Store: replica})
		defer r.work.Stop()
		read := followerRead{broker: 2, committed: 1}
		r.readFollower(t.Context(), read)
		if tries < 2 {
			t.Error("the first read did not wait for the follower")
		}
		tries = 0
		r.readFollower(t.Context(), read)
		if tries != 1 || r.hung.has(2) {
			t.Errorf("the next read made %d tries; hung: %v", tries, r.hung.has(2))
		}
		disk := make(chan struct{})
		defer close(disk)
		replica.onRead = func() { <-disk }
		r.readFollower(t.Context(), read)
		if !r.hung.has(2) {
			t.Error("a hung disk is not avoided")
		}
		<-time.After(hungPenalty)
		impatient, cancel := context.WithTimeout(t.Context(), hungAfter/2)
		defer cancel()
		r.readFollower(impatient, read)
		if r.hung.has(2) {
			t.Error("the penalty did not end, or a short deadline caused another")
		}
		<-time.After(hungAfter)
		if !r.hung.has(2) {
			t.Error("a hung disk is not avoided after a read with a short deadline")
		}
	})
}

func TestSlowLocalReplicaIsNotOffered(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		replica, never := &emptyReplica{onRead: func() {}}, func(storage.BrokerID) bool { return false }
		r := InZone{New(Config{Self: 2}, Deps{Local: replica, Store: replica, Near: never, Impaired: never})}
		defer r.work.Stop()
		_, r.tails = streamFromPrimary(t)
		seg := &metadata.Segment{
			ID:       remoteSegment(1).ID,
			State:    metadata.SegmentOpen,
			Replicas: []storage.BrokerID{1, 2},
		}
		r.Watch(seg, 7, tasks.Signal(make(chan struct{}, 1)))
		synctest.Wait()
		_, before := r.FindLocalEnd(seg, 0)
		r.readFollower(t.Context(), followerRead{broker: 2, committed: 7})
		if _, after := r.FindLocalEnd(seg, 0); !before || after {
			t.Errorf("offered before a slow read: %v, and after it: %v; want only before", before, after)
		}
	})
}

func TestObjectPrecedesImpairedReplicas(t *testing.T) {
	r := New(Config{Self: 2}, Deps{
		Cold: struct{ Cold }{}, Near: func(storage.BrokerID) bool { return false },
		Impaired: func(b storage.BrokerID) bool { return b <= 2 },
	})
	seg := &metadata.Segment{Replicas: []storage.BrokerID{1, 3, 2}, Object: &metadata.Object{}}
	if got, want := r.orderSources(seg), []storage.BrokerID{2, 3, theObject, 1}; !slices.Equal(got, want) {
		t.Errorf("got %v, want %v", got, want)
	}
}

func TestSlowBucketAndImpairedReplicaDoNotHideEachOther(t *testing.T) {
	const replica = storage.BrokerID(1)
	for want, delays := range map[storage.BrokerID]map[storage.BrokerID]time.Duration{
		replica:   {theObject: time.Hour, replica: 0},
		theObject: {theObject: wire.ReadTimeout + time.Second},
	} {
		synctest.Test(t, func(t *testing.T) {
			ctx, cancel := context.WithTimeout(t.Context(), 3*wire.ReadTimeout)
			defer cancel()
			got, err := trySources(ctx, []storage.BrokerID{theObject, replica},
				func(ctx context.Context, b storage.BrokerID) (storage.BrokerID, error) {
					if delay, reachable := delays[b]; reachable {
						return b, pause.For(ctx, delay)
					}
					return b, storage.ErrUnavailable
				})
			if err != nil || got != want {
				t.Errorf("delays %v: read from %d, %v", delays, got, err)
			}
		})
	}
}

func TestBackgroundReadsSurvivePanics(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		supervisor := jobs.NewSupervisor(jobs.Config{}, jobs.Deps{Logger: slog.New(slog.DiscardHandler)})
		replica := &emptyReplica{onRead: func() { panic("injected") }}
		r := New(Config{Self: 2}, Deps{Local: replica, Store: replica, Supervisor: supervisor})
		defer r.work.Stop()
		r.readFollower(t.Context(), followerRead{broker: 2, committed: 1})

		_, r.tails = streamFromPrimary(t)
		connect, connections := r.tails.connect, 0
		r.tails.supervisor = supervisor
		r.tails.connect = func(ctx context.Context, primary storage.BrokerID) (net.Conn, error) {
			if connections++; connections == 1 {
				panic("injected")
			}
			return connect(ctx, primary)
		}
		grown := make(chan struct{}, 1)
		r.tails.watchSegment(remoteSegment(1), 6, tasks.Signal(grown))
		<-grown
		if got := supervisor.ListJobs(); len(got) != 2 {
			t.Errorf("reported: %+v", got)
		}
	})
}
