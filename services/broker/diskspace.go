package broker

import (
	"github.com/malachilog/malachi/internal/core/placement"
	"github.com/malachilog/malachi/services/cluster/diskspace"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/replication"
)

func (b *Broker) newDiskSpace() *diskspace.Service {
	return diskspace.New(diskspace.Deps{
		Self: b.self, ControlPlane: b.cp, Store: b.store, Logger: b.log,
		Peers: b.listPeers, Policy: b.tier.Topics.Policy, FailingBuckets: b.listFailingBuckets,
		Paused:         b.tier.Topics.Paused,
		ListIncomplete: func() map[storage.SegmentID]bool { return b.backEdges.repair.Get().Upkeep.ListIncomplete() },
		RequestSeal:    func(id storage.SegmentID) { b.coord.RequestSeal(id, replication.ReasonFlush) },
	})
}

// listBrokersWithSpace returns the registered brokers with their current health and free space.
func (b *Broker) listBrokersWithSpace() []placement.Broker {
	return b.space.AddReports(b.history.Brokers())
}

func (b *Broker) listFailingBuckets() (urls []string) {
	for _, bucket := range b.tier.Buckets.Status() {
		if bucket.Failing != "" || bucket.Fault != "" {
			urls = append(urls, bucket.URL)
		}
	}
	return urls
}
