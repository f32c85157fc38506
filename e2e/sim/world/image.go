package world

import (
	"context"

	"github.com/malachilog/malachi/storage/vfs/memfs"
)

// SaveImage copies the content of the disk, including its unsynced writes. restore puts that
// content back while the broker is stopped, and can be called many times.
func (d *Disk) SaveImage() (restore func()) {
	all := func(memfs.Unit) bool { return true }
	image := d.volume.Load().files.CrashClone(all)
	return func() { d.mount(image.CrashClone(all)) }
}

// Verify runs `segment verify` on the machine of a stopped broker.
func (b *Broker) Verify(ctx context.Context) Result {
	return b.cluster.runCommand(ctx, b.Host, []string{"segment", "verify", "--data", b.Config.Data}, b.Data, b.Raft)
}
