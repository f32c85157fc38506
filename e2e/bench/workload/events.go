package workload

import (
	"cmp"
	"context"
	"encoding/binary"
	"fmt"
	"hash/crc32"
	"math/rand/v2"
	"sync"
	"time"

	"github.com/malachilog/malachi/e2e/bench/report"
	"github.com/malachilog/malachi/e2e/bench/target"
)

const (
	eventPartitions = 36
	eventGroups     = 3
	// eventsPerBatch nearly fills the Java producer's default batch.size of 16 KiB.
	eventsPerBatch = 32
	eventsPerStep  = eventPartitions * eventsPerBatch
)

// eventLoad writes compressed JSON in steps. Each step writes one batch to every partition, and
// waits until all groups have verified it. Every system thus gets the same batches, however fast it
// is.
type eventLoad struct{ usesZstd bool }

// eventRun is one run of an eventLoad.
type eventRun struct {
	dir     string
	cluster target.EventStore
	client  target.EventClient
	values  [][]byte

	steps int
	bytes int // of all keys and values
}

func (l eventLoad) measure(ctx context.Context, cfg Config, c target.Cluster) (_ report.Metrics, err error) {
	ctx, cancel := context.WithTimeout(ctx, cfg.Warmup+2*cfg.Duration+4*patience)
	defer cancel()
	r := &eventRun{dir: cfg.Dir, cluster: c.(target.EventStore), values: makeEventValues()}
	topic := nameTopics(1)[0]
	if err := r.cluster.CreatePartitioned(ctx, topic, eventPartitions); err != nil {
		return nil, err
	}
	if r.client, err = r.cluster.OpenEvents(topic, l.usesZstd); err != nil {
		return nil, err
	}
	defer r.client.Close()
	m, err := r.measureTail(ctx, cfg, topic)
	if err != nil {
		return nil, err
	}
	replay, err := r.repeat(cfg.Duration/2, func() (int, error) {
		return r.bytes, r.read(ctx, "", func(steps int) bool { return steps < r.steps })
	})
	if err != nil {
		return nil, err
	}
	m[report.ReplayCPUPerGB] = replay[report.CPUPerGB]
	upload, err := r.repeat(0, func() (int, error) {
		stored, err := r.cluster.Archive(ctx, topic)
		m[report.StoredShare] = float64(stored) / float64(r.bytes)
		return r.bytes, err
	})
	if _, isKafka := c.(*target.Kafka); !isKafka {
		m[report.UploadCPUPerGB] = upload[report.CPUPerGB]
	}
	return m, err
}

// measureTail writes while the groups read.
func (r *eventRun) measureTail(ctx context.Context, cfg Config, topic string) (report.Metrics, error) {
	var groups sync.WaitGroup
	defer groups.Wait()
	ctx, fail := context.WithCancelCause(ctx)
	defer fail(nil)
	verified := make(chan struct{}, eventGroups)
	startGroups := sync.OnceFunc(func() {
		for i := range eventGroups {
			groups.Go(func() {
				fail(r.read(ctx, fmt.Sprint(topic, "-", i), func(int) bool {
					verified <- struct{}{}
					return true
				}))
			})
		}
	})
	step := func() (int, error) {
		before := r.bytes
		if err := r.client.Write(ctx, r.makeStep()); err != nil {
			return 0, cmp.Or(context.Cause(ctx), err)
		}
		startGroups() // only now does every broker know the topic
		for range eventGroups {
			select {
			case <-verified:
			case <-ctx.Done():
				return 0, context.Cause(ctx)
			}
		}
		return r.bytes - before, nil
	}
	// The first step waits for the groups to form, which must not use up the warm-up.
	if _, err := step(); err != nil {
		return nil, err
	}
	if _, err := r.repeat(cfg.Warmup, step); err != nil {
		return nil, err
	}
	return r.repeat(cfg.Duration, step)
}

// repeat calls work at least once, and until a time has passed. It returns the cost of the bytes
// that work reports.
func (r *eventRun) repeat(d time.Duration, work func() (bytes int, _ error)) (report.Metrics, error) {
	before, err := readUsage(r.dir, r.cluster.Nodes())
	if err != nil {
		return nil, err
	}
	var bytes float64
	for bytes == 0 || time.Since(before.at) < d {
		n, err := work()
		if err != nil {
			return nil, err
		}
		bytes += float64(n)
	}
	after, err := readUsage(r.dir, r.cluster.Nodes())
	m := after.since(before, 0, 0)
	m[report.Megabytes] = bytes / 1e6 / m[report.Seconds]
	// A JVM that runs for weeks stops compiling.
	m[report.CPUPerGB] = (m[report.ServerCores] - m[report.JITCores]) * m[report.Seconds] / (bytes / 1e9)
	return m, err
}

// makeEventKey combines an event's number in its partition with the checksum of its value.
func makeEventKey(number int, value []byte) uint64 {
	return uint64(number)<<32 | uint64(crc32.ChecksumIEEE(value))
}

func (r *eventRun) makeStep() []target.Event {
	events := make([]target.Event, eventsPerStep)
	for i := range events {
		value := r.values[(r.steps*eventsPerStep+i)%len(r.values)]
		key := binary.BigEndian.AppendUint64(nil, makeEventKey(r.steps*eventsPerBatch+i%eventsPerBatch, value))
		events[i] = target.Event{Partition: int32(i / eventsPerBatch), Key: key, Value: value}
		r.bytes += len(key) + len(value)
	}
	r.steps++
	return events
}

// read verifies the order and the content of the events. After as many events as a step has, it
// asks whether to continue.
func (r *eventRun) read(ctx context.Context, group string, continues func(steps int) bool) error {
	var next [eventPartitions]int
	var wrong error
	count := 0
	err := r.client.Read(ctx, group, func(e target.Event) bool {
		if len(e.Key) != 8 || binary.BigEndian.Uint64(e.Key) != makeEventKey(next[e.Partition], e.Value) {
			wrong = fmt.Errorf("record %d of partition %d is not the written one", next[e.Partition], e.Partition)
			return false
		}
		next[e.Partition]++
		count++
		return count%eventsPerStep != 0 || continues(count/eventsPerStep)
	})
	return cmp.Or(wrong, err)
}

// makeEventValues returns the same web analytics events in each run. They have about 480 bytes.
func makeEventValues() [][]byte {
	r := rand.New(rand.NewPCG(1, 2))
	pick := func(words ...string) string { return words[r.IntN(len(words))] }
	values := make([][]byte, 20011) // a prime, so that batches do not repeat
	for i := range values {
		v := fmt.Appendf(nil, `{"event_id":"%016x%016x","type":%q,"time":"2027-01-02T03:%02d:%02d.%03dZ",`,
			r.Uint64(), r.Uint64(), pick("page_view", "click", "add_to_cart", "checkout", "search"),
			i/6000, i/100%60, r.IntN(1000))
		v = fmt.Appendf(v, `"user":{"id":%d,"country":%q,"plan":%q,"signed_in":%t},"session":"%012x",`,
			r.IntN(5e6), pick("US", "DE", "FR", "GB", "BR", "IN", "JP"), pick("free", "team", "business"),
			r.IntN(2) == 0, r.Uint64()>>16)
		v = fmt.Appendf(v, `"page":{"path":"/shop/%s/item/%d","referrer":"https://www.example.com/%s"},`,
			pick("garden", "kitchen", "books", "toys", "audio", "shoes"), r.IntN(90000),
			pick("search", "home", "offers", "newsletter"))
		v = fmt.Appendf(v, `"device":{"os":%q,"browser":%q,"version":"%d.0.%d","screen":%q},`,
			pick("Android", "iOS", "Windows", "macOS", "Linux"), pick("Chrome", "Safari", "Firefox", "Edge"),
			140+r.IntN(6), r.IntN(20), pick("1920x1080", "390x844", "412x915", "2560x1440"))
		v = fmt.Appendf(v, `"cart":{"items":%d,"total":%.2f,"currency":%q},`,
			r.IntN(9), r.Float64()*300, pick("USD", "EUR", "GBP"))
		values[i] = fmt.Appendf(v, `"service":"storefront-%d","status":%s,"duration_ms":%d}`,
			r.IntN(12), pick("200", "200", "200", "304", "404"), r.IntN(900))
	}
	return values
}
