package tier

import (
	"slices"
	"testing"
	"testing/synctest"

	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/manifest"
)

// The list follows added, moved and removed brokers.
func TestBrokerAddressesAreWrittenToBucket(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t)
		at := func(addresses ...string) {
			t.Helper()
			w.do(func() {
				w.root.Brokers = nil
				for i, a := range addresses {
					id := []storage.BrokerID{brokerA, brokerB, brokerC}[i]
					w.root.Brokers = append(w.root.Brokers, root.Broker{ID: id, Addresses: map[string]string{"rpc": a}})
				}
			})
			want := slices.Sorted(slices.Values(addresses))
			w.await("recorded", func() bool {
				got, err := manifest.ReadBrokers(t.Context(), w.store, cluster)
				return err == nil && slices.Equal(got, want)
			})
		}
		w.startAll()
		defer w.killAll()
		at("10.0.0.2:4042", "10.0.0.1:4042")
		at("10.0.0.2:4042", "10.0.0.1:4042", "10.0.0.3:4042")
		at("10.0.0.2:5042", "10.0.0.1:4042")
	})
}
