package world

import (
	"errors"
	"fmt"
	"time"

	"github.com/malachilog/malachi/storage/vfs/memfs"
)

// NewBroker is AddBroker without the start.
func (c *Cluster) NewBroker(zone string) *Broker { return c.newBroker(zone) }

// CopyDisksFrom overwrites the disks of a stopped broker with a snapshot of another's.
func (b *Broker) CopyDisksFrom(other *Broker) {
	all := func(memfs.Unit) bool { return true }
	b.Data.mount(other.Data.volume.Load().files.CrashClone(all))
	b.Raft.mount(other.Raft.volume.Load().files.CrashClone(all))
}

// StartToFail starts a broker that is expected to exit with an error. awaitExit returns that error,
// or another one if the broker still runs after Patience.
func (b *Broker) StartToFail() (awaitExit func() error) {
	exit := make(chan error, 1)
	b.start(func(err error) { exit <- err })
	return func() error {
		select {
		case err := <-exit:
			b.Stop()
			return err
		case <-time.After(Patience):
			return errors.Join(fmt.Errorf("broker %s has not failed", b.Name), b.Ready())
		}
	}
}

// DescribeCluster returns what the server command prints about the cluster of a ready broker.
func (b *Broker) DescribeCluster() string { return b.process.Load().opened.Load().Cluster() }
