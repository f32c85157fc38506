package topics

import (
	"testing"
	"testing/synctest"
	"time"

	_ "github.com/malachilog/malachi/internal/testutil/testenv" // shared test set-up
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/controlplane/watch"
)

// emptyCluster is a control plane without shards.
type emptyCluster struct {
	ControlPlane
	hub watch.Hub
}

func (*emptyCluster) Vnodes() []uint32         { return nil }
func (*emptyCluster) CachedState() *root.State { return &root.State{} }
func (c *emptyCluster) Watch() *watch.Watcher  { return c.hub.Watch() }

// The visits during the fault have scheduled no expiry.
func TestFaultThatEndsDuringAScanCausesAFullScan(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		fault := ""
		v := &View{ControlPlane: &emptyCluster{}, ClockFault: func() string { return fault }}
		slow, other := v.NewScanner(), v.NewScanner()
		slow.TakeDue()
		for _, fault = range []string{"skewed", ""} {
			<-time.After(PollInterval)
			other.TakeDue()
		}
		for _, want := range []bool{true, false} {
			<-time.After(PollInterval)
			if got, _ := slow.TakeDue(); got.All != want {
				t.Errorf("a full scan is due: %t, want %t", got.All, want)
			}
		}
	})
}
