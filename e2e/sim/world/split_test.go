package world

import (
	"testing"
	"time"
)

func TestSplitDoesNotWaitForADegradedBroker(t *testing.T) {
	withCluster(t, ClusterConfig{Brokers: 5}, func(f *fixture) {
		all := f.Brokers()
		for _, b := range all[:3] { // the fourth broker relays gossip, so the fifth stays online
			f.Net.Cut(b.Host, all[4].Host)
		}
		f.Sleep(15 * time.Second)
		f.splitVnode("split")
		topics := f.createTopics()
		f.Net.Heal()
		f.awaitTopics(append(topics, "t")...)
	})
}
