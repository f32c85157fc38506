package world

import (
	"slices"
	"testing"
	"time"

	"github.com/malachilog/malachi/services/controlplane/raft"
)

func TestStartOutlastsALossOfTheQuorum(t *testing.T) {
	withCluster(t, ClusterConfig{}, func(f *fixture) {
		others, b := slices.Clone(f.Brokers()), f.AddBroker("")
		// The broker shortens this file just before it proposes that it is ready.
		for longest := int64(0); f.Err() == nil && b.Ready() != nil; f.Sleep(50 * time.Microsecond) {
			joined, _ := b.Raft.FS().Stat(raft.JoinedFile)
			if joined.Size < longest {
				break
			}
			longest = joined.Size
		}
		for _, other := range others {
			f.Net.Cut(b.Host, other.Host)
		}
		f.Sleep(8 * time.Second)
		if err := f.Err(); err != nil {
			f.t.Fatalf("the broker did not wait (%v)", err)
		}
		f.Net.Heal()
		f.check(f.AwaitSettled())
	})
}
