package hardware

import (
	"encoding/json"
	"fmt"
	"log/slog"
	"os"
	"runtime/pprof"
	"sync/atomic"
	"testing"
	"time"

	"github.com/malachilog/malachi/e2e/sim/world"
	"github.com/malachilog/malachi/e2e/testcluster"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/services/broker"
)

const (
	topic = "t"
	mega  = 1e6
	// lightRecord is the size of the records that are written during a repair.
	lightRecord = 1000
)

// Names of figures.
const (
	writeRate  = "write MB/s"
	readRate   = "read MB/s"
	uploadRate = "upload MB/s"
	repairRate = "repair MB/s"
	slowdown   = "write p99 over normal"
)

var workloads = map[string]func(*run){
	"single":  (*run).measureSingleWrites,
	"load":    (*run).measureLoad,
	"tiering": (*run).measureTieredLoad,
	"backlog": (*run).measureBacklog,
	"upload":  (*run).measureUploads,
	"repair":  (*run).measureRepair,
}

// run is one measurement.
type run struct {
	settings
	*world.World
	*world.Cluster
	t       *testing.T
	model   *Model
	figures figures

	acked              atomic.Int64 // bytes
	writes, deliveries latencies
}

// must ends the process from any goroutine, so a run with errors reports no figures.
func must(err error) {
	if err != nil {
		panic(err)
	}
}

// TestChild prints the figures of one measurement as JSON, and exits.
func TestChild(t *testing.T) {
	if *childFlag == "" {
		t.Skip("TestTable starts it")
	}
	s, err := parseSettings(*childFlag)
	must(err)
	if s.profile != "" {
		file, err := os.Create(s.profile)
		must(err)
		must(pprof.StartCPUProfile(file))
	}
	must(world.Run(t, s.seed, func(t *testing.T, w *world.World) {
		r := &run{settings: s, World: w, t: t, model: Install(w, driveSpeeds[s.disk], s.rtt), figures: figures{}}
		r.startCluster()
		workloads[s.workload](r)
		pprof.StopCPUProfile()
		r.printLogs()
		must(w.Err())
		must(json.NewEncoder(os.Stdout).Encode(r.figures))
		os.Exit(0)
	}))
}

func (r *run) printLogs() {
	if r.logs {
		for _, entry := range r.Logs(slog.LevelInfo) {
			fmt.Fprintln(os.Stderr, entry)
		}
	}
}

func (r *run) startCluster() {
	var err error
	r.Cluster, err = r.NewCluster(world.ClusterConfig{
		Brokers: r.brokers, Zones: []string{"a", "b", "c"},
		Configure: func(c *broker.Config) {
			c.JournalFileBytes, c.JournalMaxBytes = 64<<20, 1<<30 // as in production
			c.SegmentMaxBytes = r.segmentMiB << 20
			if !r.tiered {
				c.Bucket = ""
			}
		},
	})
	must(err)
	req := &v1.CreateTopicRequest{Name: topic, Nonce: "n"}
	if r.client == "kafka" || r.read == "kafka" {
		req.KafkaPartitions = int32(r.ranges)
		if r.client != "kafka" {
			req.Partitioner = "xxhash" // so that a native producer sends each batch to its primary
		}
	} else {
		req.InitialRanges = int32(r.ranges)
	}
	r.Sleep(3 * time.Second)
	testcluster.Call(r.t, r.Client.Admin().CreateTopic, req)
	r.Sleep(2 * time.Second)
	if r.tiered { // the first upload also claims the bucket
		r.newProducer(1).sendAndWait()
		r.command("tiering", "flush")
	}
}

func (r *run) command(args ...string) { must(r.RunCommand(r.t.Context(), args...).Err()) }

// awaitCount returns the time at which a counter reaches n.
func (r *run) awaitCount(counter func() int64, n int64) time.Time {
	for began := time.Now(); counter() < n; r.Sleep(500 * time.Microsecond) {
		if time.Since(began) > world.Patience {
			r.printLogs()
			panic(fmt.Sprintf("the workload is stuck at %d of %d", counter(), n))
		}
	}
	return time.Now()
}

func (r *run) countDeliveries() int64 { return int64(r.deliveries.count()) }

func (r *run) reportRate(name string, bytes int64, took time.Duration) {
	r.figures[name] = float64(bytes) / mega / took.Seconds()
}

// startTail starts the consumers, if any, and lets their group settle.
func (r *run) startTail() {
	if r.read != "" {
		r.startConsumers()
		r.Sleep(3 * time.Second)
	}
}

func (r *run) resetLatencies() {
	r.writes.reset()
	r.deliveries.reset()
}

// reportLatencies waits for the consumers. The writes must have ended.
func (r *run) reportLatencies() {
	r.writes.report(r.figures, "write")
	if r.read != "" {
		r.awaitCount(r.countDeliveries, int64(r.writes.count()))
		r.deliveries.report(r.figures, "delivery")
	}
}

// fill writes the backlog, and returns its bytes.
func (r *run) fill() int64 {
	stop := r.startWrites(0, r.size)
	r.awaitCount(r.acked.Load, int64(r.fillMB*mega))
	stop()
	r.Sleep(time.Second)
	return r.acked.Load()
}

func (r *run) sealSegments() {
	testcluster.Call(r.t, r.Client.Admin().RollTopic, &v1.RollTopicRequest{Topic: topic})
	r.Sleep(time.Second)
}

func (r *run) measureSingleWrites() {
	r.startTail()
	p := r.newProducer(r.size)
	for range 16 + 4*r.ranges { // the producer learns the primaries
		p.sendAndWait()
	}
	r.Sleep(time.Second)
	r.resetLatencies()
	for range 30 {
		p.sendAndWait()
		r.Sleep(173 * time.Millisecond) // out of step with the brokers' timers
	}
	r.reportLatencies()
}

// measureLoad measures throughput and, at a fixed rate, latency.
func (r *run) measureLoad() {
	r.startTail()
	stop := r.startWrites(r.rate, r.size)
	r.Sleep(r.warm)
	r.resetLatencies()
	drive := r.model.Drive(r.Brokers()[0].Name)
	acked, written, uploaded := r.acked.Load(), drive.Written.Load(), r.model.Uploaded.Load()
	r.Sleep(r.duration)
	r.reportRate(writeRate, r.acked.Load()-acked, r.duration)
	r.reportRate("one disk MB/s", drive.Written.Load()-written, r.duration)
	if r.tiered {
		r.reportRate(uploadRate, r.model.Uploaded.Load()-uploaded, r.duration)
	}
	if r.rate > 0 {
		stop()
		r.reportLatencies()
	}
}

// measureBacklog times a consumer from its start to the last record. A part of that time would
// miss what the consumer has fetched ahead.
func (r *run) measureBacklog() {
	total := r.fill()
	began := time.Now()
	r.startConsumers()
	r.reportRate(readRate, total, r.awaitCount(r.countDeliveries, total/int64(r.size)).Sub(began))
}

// measureUploads times a backlog from its first byte in the bucket to its last. A Kafka partition
// keeps its primary, so one broker uploads all of it.
func (r *run) measureUploads() {
	r.command("tiering", "pause")
	total := r.fill()
	r.sealSegments()
	r.Sleep(11 * time.Second) // the throttle forgets those writes
	if r.rate > 0 {
		r.Sleep(time.Minute) // the segments become overdue
		r.startWrites(r.rate, 32*lightRecord)
	}
	r.command("tiering", "resume")
	began := r.awaitCount(r.model.Uploaded.Load, 1)
	r.resetLatencies()
	var connections int64
	ended := r.awaitCount(func() int64 {
		connections = max(connections, r.model.Uploading.Load())
		return r.model.Uploaded.Load()
	}, total-int64(r.ranges)*minLargeObject)
	r.reportRate(uploadRate, total, ended.Sub(began))
	r.figures["connections"] = float64(connections)
	r.writes.report(r.figures, "write")
}

// measureRepair measures how fast a new broker gets the sealed segments of an old one.
func (r *run) measureRepair() {
	total := r.fill()
	r.sealSegments()
	target := r.Brokers()[2]
	if old := target; r.decommission {
		target = r.AddBroker(old.Zone)
		must(r.AwaitReady())
		testcluster.Call(r.t, r.Client.Admin().SetBrokerState,
			&v1.SetBrokerStateRequest{Broker: old.ID().String(), State: "decommissioning"})
	} else {
		target.BlankDisks()
		target.Start()
	}
	repaired := r.model.Drive(target.Name).Repaired.Load
	r.awaitCount(repaired, 1)
	if r.rate > 0 {
		r.startWrites(r.rate, lightRecord)
	}
	began := r.awaitCount(repaired, total/5)
	r.resetLatencies()
	left := total - repaired()
	r.reportRate(repairRate, left, r.awaitCount(repaired, total).Sub(began))
	if r.rate > 0 {
		r.writes.report(r.figures, "write")
		r.Sleep(time.Second)
		r.resetLatencies()
		r.Sleep(r.duration)
		r.figures[slowdown] = r.figures["write p99 ms"] / r.writes.quantile(0.99)
	}
}
