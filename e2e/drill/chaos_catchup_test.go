//go:build linux

package drill

import (
	"crypto/rand"
	"fmt"
	"io/fs"
	"path/filepath"
	"time"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/testcluster"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/internal/testutil/testwait"
)

const (
	// backlogBytes takes several seconds at zoneRate, which is longer than the timeout of a call.
	backlogBytes  = 256 << 20
	backlogRecord = 64 << 10
	backlogRanges = 64
	// maxCatchUpFactor bounds the bytes sent to a returning zone per byte that it lacks.
	maxCatchUpFactor = 1.3
	// baselineWindow is how long the other clients' traffic is measured.
	baselineWindow = 2 * segmentAge
)

// outrunZone writes a backlog while a zone is down. The backlog is incompressible and is never
// uploaded, so the zone lacks exactly one replica of it, whether catch-up or repair sends that.
func (x *chaos) outrunZone(at target) func() {
	zone := at.victim.zone
	topic := fmt.Sprintf("backlog-%d", x.moves)
	uid := x.c.createTopic(topic, backlogRanges, untieredPolicy)
	x.writeRandom(topic, 16*backlogRanges, 1) // so that the zone has replicas that can fall behind
	x.awaitSettled(&outcome{})
	restart := x.killZone(at)
	return func() {
		x.writeRandom(topic, backlogBytes/backlogRecord, backlogRecord)
		began, before := time.Now(), x.readCounters(x.linksInto(zone))
		restart()
		x.awaitSettled(at.outcome)
		for x.measureReplicas(zone, uid) < backlogBytes {
			if time.Since(began) > testwait.Limit {
				x.t.Errorf("zone %s has only %d bytes of the backlog", zone, x.measureReplicas(zone, uid))
				break
			}
			x.awaitProgress(at.outcome)
		}
		at.settling = max(at.settling, time.Since(began))
		x.checkCatchUpTraffic(at, x.readCounters(x.linksInto(zone)).Bytes-before.Bytes, time.Since(began))
		testcluster.Call(x.t, x.sdk.Admin().DeleteTopic, &v1.DeleteTopicRequest{Name: topic})
	}
}

func (x *chaos) writeRandom(topic string, records, size int) {
	producer := testcluster.OpenClient(x.c.t, client.Config{Servers: x.c.URLs(), Compression: "none"})
	for n := range records {
		record := client.Record{Key: fmt.Append(nil, n), Value: make([]byte, size)}
		_, _ = rand.Read(record.Value) // never fails
		x.c.report("produce to "+topic, producer.ProduceAsync(x.t.Context(), topic, record, func(r client.Result) {
			x.c.report("produce to "+topic, r.Err)
		}))
	}
	if err := producer.Close(x.t.Context()); err != nil {
		x.t.Fatalf("write the backlog: %v", err)
	}
}

// measureReplicas returns the size of a topic's segment files on the disks of a zone.
func (x *chaos) measureReplicas(zone, uid string) (bytes int64) {
	for _, b := range x.brokersIn(zone) {
		_ = filepath.WalkDir(filepath.Join(b.Data, "segments", uid), func(_ string, d fs.DirEntry, err error) error {
			if err == nil && !d.IsDir() {
				if info, err := d.Info(); err == nil { // the broker may have renamed it
					bytes += info.Size()
				}
			}
			return nil
		})
	}
	return bytes
}

// checkCatchUpTraffic takes the bytes that entered the victim's zone while it caught up, and
// deducts those that the other clients cause in the same time.
func (x *chaos) checkCatchUpTraffic(at target, sent int64, took time.Duration) {
	links := x.linksInto(at.victim.zone)
	began, before := time.Now(), x.readCounters(links)
	_ = pause.For(x.t.Context(), baselineWindow)
	baseline := float64(x.readCounters(links).Bytes-before.Bytes) / time.Since(began).Seconds() * took.Seconds()
	factor := (float64(sent) - baseline) / backlogBytes
	at.catchUp = max(at.catchUp, factor)
	x.t.Logf("    %.1f MB were missing; %.1f MB were sent in %.1fs, about %.1f MB of them for other clients",
		backlogBytes/1e6, float64(sent)/1e6, took.Seconds(), baseline/1e6)
	if factor > maxCatchUpFactor {
		x.t.Errorf("catching up cost %.2f times the missing bytes, want at most %v", factor, maxCatchUpFactor)
	}
	if sent < backlogBytes {
		x.t.Errorf("%v: fewer bytes entered the zone than it should have lacked", errNoFault)
	}
}
