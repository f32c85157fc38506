//go:build linux

package drill

import (
	"crypto/rand"
	"fmt"
	"net/http"
	"testing"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/census"
	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/e2e/testcluster"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/testutil/testwait"
	"github.com/malachilog/malachi/storage/vfs"
)

func (b *node) openDisk() vfs.FS {
	disk, err := vfs.NewOS(b.Data)
	if err != nil {
		b.t.Fatal(err)
	}
	return disk
}

// awaitCensus waits until the status and the metrics agree with the files, of which some or none
// must be missing.
func (c *cluster) awaitCensus(wantMissing bool) {
	c.t.Helper()
	view := census.Cluster{
		Admin: c.nodes[0].admin(), HTTP: &http.Client{Timeout: callTimeout}, Brokers: map[string]census.Broker{},
	}
	for _, b := range c.nodes {
		view.Brokers[b.ID] = census.Broker{Data: b.openDisk(), OpsURL: b.OpsURL()}
	}
	testwait.NoError(c.t, "the status agrees with the files", func() error {
		missing, err := view.Compare(c.t.Context())
		if err == nil && (missing.Segments > 0) != wantMissing {
			return fmt.Errorf("the disks lack %+v", missing)
		}
		return err
	})
}

func TestStatusCountsTheFilesOfAFullDisk(t *testing.T) {
	inv.Covers(t, "INV-N2", "INV-R7")
	const reserve, records = 16 << 20, 64
	c := newCluster(t, 3)
	small := c.nodes[2]
	smallDisk(t, small, "900m")
	small.DiskReserve = reserve
	c.Start()
	sdk := c.client()
	testcluster.Call(t, sdk.Admin().UpdatePolicy, &v1.UpdatePolicyRequest{
		Settings: &v1.PolicySettings{SegmentMaxBytes: new(uint64(reserve / 4))},
	})
	c.createTopic(topic, 1, "")
	// The broker allocates this file shortly after its start. During fill, that would take the
	// space that fill means to leave.
	disk := small.openDisk()
	testwait.Until(t, "the broker has its spare file", func() bool {
		spare, err := disk.Stat("SPARE")
		return err == nil && spare.Size > 0
	})
	fill(t, small, reserve*3/2)
	value := make([]byte, 2*reserve/records)
	_, _ = rand.Read(value) // it never fails
	for range records {
		if err := sdk.Produce(t.Context(), topic, client.Record{Value: value}); err != nil {
			t.Fatal(err)
		}
	}
	c.awaitCensus(true)

	c.add(c.nodes[0]).Start()
	c.awaitCensus(false)
	// The Raft log shares the disk, and may use the reserve.
	if free, _, err := disk.Space("."); err != nil || free < reserve*3/4 {
		t.Errorf("%d bytes are free, with a reserve of %d: %v", free, reserve, err)
	}
	read := 0
	err := consume(t.Context(), sdk, topic, true, func(client.Record) error {
		read++
		return nil
	})
	if err != nil || read != records {
		t.Errorf("read %d of %d records: %v", read, records, err)
	}
}
