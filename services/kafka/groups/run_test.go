package groups

import (
	"context"
	"log/slog"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/malachilog/malachi/internal/core/group/classic"
	"github.com/malachilog/malachi/internal/core/group/membership"
	"github.com/malachilog/malachi/internal/core/placement"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/watch"
	"github.com/malachilog/malachi/services/controlplane/workqueue"
	"github.com/malachilog/malachi/services/kafka"
	"github.com/malachilog/malachi/storage"
)

// scanned is a control plane with the group "g", and counts the scans of all groups.
type scanned struct {
	deposed
	changes watch.Hub
	leads   atomic.Bool
	scans   atomic.Int32
}

func (s *scanned) WatchKafkaGroups() *watch.Watcher             { return s.changes.Watch() }
func (s *scanned) LeaderOfName(string) (storage.BrokerID, bool) { return 1, s.leads.Load() }

func (*scanned) ReadAll(context.Context) (*metadata.Catalog, error) {
	return nil, storage.ErrUnavailable
}

func (s *scanned) CachedKafkaGroups(yield func(string, membership.Record) bool) {
	s.scans.Add(1)
	yield("g", membership.Record{Record: s.current})
}

func TestGroupsAreScannedOnlyAfterAChangeButAdoptedWithoutOne(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		plane, log := new(scanned), slog.New(slog.DiscardHandler)
		plane.current = classic.Record{Stamp: 1, Generation: 1, Members: []classic.Member{{ID: "m", SessionMS: 60_000}}}
		server := kafka.New(kafka.Config{Self: 1, Advertise: "localhost:1"}, kafka.Deps{
			Admission: admission.New(admission.Config{}, admission.Deps{}), ControlPlane: alone{}, Logger: log,
			Brokers: func() []placement.Broker { return []placement.Broker{{ID: 1}} },
		})
		s := New(Config{Self: 1}, Deps{Server: server, ControlPlane: plane, Logger: log})
		go s.Run(t.Context())
		expect := func(when string, wait time.Duration, wantScans int32, wantLoaded bool) {
			<-time.After(wait)
			synctest.Wait()
			_, loaded := s.slots.Load("g")
			if scans := plane.scans.Swap(0); scans != wantScans || loaded != wantLoaded {
				t.Errorf("%s: %d scans, and the group is loaded: %v", when, scans, loaded)
			}
		}
		expect("at the start", 5*adoptInterval, 1, false)
		plane.changes.PublishAll()
		expect("after a change", 5*adoptInterval, 1, false)
		expect("much later", workqueue.FullScanInterval, 1, false)
		plane.leads.Store(true)
		expect("as the coordinator", adoptInterval, 0, true)
	})
}
