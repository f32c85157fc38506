package tier_test

import (
	"slices"
	"testing"
	"testing/synctest"

	"github.com/malachilog/malachi/services/controlplane/root"
	. "github.com/malachilog/malachi/services/tier/internal/tiertest"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/manifest"
)

// The list follows added, moved and removed brokers.
func TestBrokerAddressesAreWrittenToBucket(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := NewWorld(t)
		at := func(addresses ...string) {
			t.Helper()
			w.Do(func() {
				w.Root.Brokers = nil
				for i, a := range addresses {
					id := []storage.BrokerID{BrokerA, BrokerB, BrokerC}[i]
					w.Root.Brokers = append(w.Root.Brokers, root.Broker{ID: id, Addresses: map[string]string{"rpc": a}})
				}
			})
			want := slices.Sorted(slices.Values(addresses))
			w.Await("recorded", func() bool {
				got, err := manifest.ReadBrokers(t.Context(), w.Store, ClusterID)
				return err == nil && slices.Equal(got, want)
			})
		}
		w.StartAll()
		defer w.KillAll()
		at("10.0.0.2:4042", "10.0.0.1:4042")
		at("10.0.0.2:4042", "10.0.0.1:4042", "10.0.0.3:4042")
		at("10.0.0.2:5042", "10.0.0.1:4042")
	})
}
