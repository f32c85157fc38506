//go:build linux

package drill

import (
	"crypto/rand"
	"flag"
	"fmt"
	"testing"

	"golang.org/x/sync/errgroup"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/testcluster"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/testutil/testwait"
)

var zoneTraffic = flag.Bool("zone-traffic", false, "run TestZoneTraffic")

// The records cross zones 2.67 times. The links also carry packet headers, which add about 5 % at
// their MTU of 1,500, and the calls between brokers.
func TestZoneTraffic(t *testing.T) {
	if !*zoneTraffic {
		t.Skip("make zone-traffic runs it in private namespaces")
	}
	w := newNetwork(t, []string{"a", "b", "c"})
	w.startBrokers()
	// On a busy machine, followers lag and reads fall back to the primary.
	testwait.NoError(t, "a round with local reads", func() error {
		if got := w.measureCrossings(); got < 2.67 || got > 3 {
			return fmt.Errorf("each byte crossed %.2f times, want 2.67 to 3", got)
		}
		return nil
	})
}

// measureCrossings runs a keyed producer and a tailing consumer in each zone, and returns the bytes
// on the links per stored byte. Each client uses only its zone's broker, because the links of this
// process are not counted.
func (w *network) measureCrossings() float64 {
	const perZone, size = 96, 256 << 10
	topic, total := rand.Text(), perZone*len(w.zones)
	testcluster.Call(w.t, w.c.client().Admin().CreateTopic,
		&v1.CreateTopicRequest{Name: topic, Nonce: topic, InitialRanges: 4})
	var links []string
	for _, zone := range w.zones {
		links = append(links, w.linksOutOf(zone)...)
	}
	before := w.readCounters(links).Bytes
	clients, ctx := errgroup.WithContext(w.t.Context())
	for _, b := range w.c.nodes {
		c := testcluster.OpenClient(w.t, client.Config{
			Servers: []string{b.URL()}, DisableDiscovery: true, Zone: "auto", Compression: client.CompressionNone,
		})
		clients.Go(func() (err error) {
			for i := 0; i < perZone && err == nil; i++ {
				err = c.Produce(ctx, topic, client.Record{Key: fmt.Append(nil, i), Value: make([]byte, size)})
			}
			return err
		})
		clients.Go(func() error {
			consumer, err := c.Consume(topic, client.ConsumeConfig{})
			if err != nil {
				return err
			}
			n := 0
			for _, err := range consumer.Records(ctx) {
				if err != nil {
					return err
				}
				if n++; n == total {
					break
				}
			}
			return nil
		})
	}
	if err := clients.Wait(); err != nil {
		w.t.Fatal(err)
	}
	got := float64(w.readCounters(links).Bytes-before) / float64(total*size)
	w.t.Logf("%.3f bytes between zones per stored byte", got)
	return got
}
