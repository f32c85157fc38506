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
type disk struct{ lists int }

func (d *disk) Live() []storage.SegmentID { return nil }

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
