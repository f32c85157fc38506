package main

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"math/rand"
	"runtime"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/malachilog/malachi/internal/load"
)

// patience is the timeout for an unresponsive peer. A run that times out leaks its goroutines.
const patience = 20 * time.Second

func us(d time.Duration) float64 { return float64(d.Nanoseconds()) / 1e3 }

func payload(n int) []byte {
	b := make([]byte, n)
	rand.New(rand.NewSource(1)).Read(b)
	return b
}

// latencies adds a latency summary, if not nil, to a result.
func latencies(r result, pre string, l *load.Latency) {
	if l == nil {
		l = &load.Latency{}
	}
	r[pre+"p50_us"], r[pre+"p99_us"], r[pre+"p99.9_us"], r[pre+"max_us"] = float64(l.P50), float64(l.P99),
		float64(l.P999), float64(l.Max)
}

// costs adds what the run used.
func costs(r result, a, b usage, recs, bytes float64) {
	el := b.t.Sub(a.t).Seconds()
	r["cpu_servers"] = (b.servers - a.servers) / el
	r["cpu_client"] = (b.client - a.client) / el
	r["cpu_other"] = max(0, (b.total-a.total)/el-r["cpu_servers"]-r["cpu_client"])
	r["disk_amp"] = float64(b.written-a.written) / bytes
	r["flushes_per_rec"] = float64(b.flushes-a.flushes) / recs
	r["server_rss_mb"], r["server_fds"] = float64(b.rss)/1e6, float64(b.fds)
}

// sender is a peer's producer for the load generator. Each record begins with the time at which it
// was due.
type sender struct {
	Producer
	topics []string // in turn
	turn   int
	value  []byte
	late   *load.Recorder // optional; delay from scheduled to actual send time
	fails  *atomic.Int64  // counts failures; if nil, the first failure stops the run
}

// Send implements load.Producer.
func (s *sender) Send(_ context.Context, n int, due time.Time, done func(error)) {
	if s.late != nil {
		s.late.Record(time.Since(due))
	}
	if s.fails != nil {
		whole := done
		done = func(err error) {
			if err != nil {
				s.fails.Add(1)
			}
			whole(nil)
		}
	}
	if n > 1 {
		done = afterAll(n, done)
	}
	binary.LittleEndian.PutUint64(s.value, uint64(due.UnixNano()))
	for range n {
		s.Producer.Send(s.topics[s.turn%len(s.topics)], s.value, done)
		s.turn++
	}
}

// afterAll calls done after n responses, with an error if any failed.
func afterAll(n int, done func(error)) func(error) {
	var mu sync.Mutex
	var failure error
	return func(err error) {
		mu.Lock()
		failure = errors.Join(failure, err)
		n--
		last := n == 0
		mu.Unlock()
		if last {
			done(failure)
		}
	}
}

// run sends a load, and gives up on a peer that no longer answers.
func run(l load.Load, producers ...load.Producer) (took *load.Latency, err error) {
	ended := make(chan struct{})
	go func() {
		defer close(ended)
		took, err = l.Run(context.Background(), producers...)
	}()
	select {
	case <-ended:
	case <-time.After(l.Duration + patience):
		return nil, fmt.Errorf("no ack in %s", patience)
	}
	if err == nil && took == nil {
		err = errors.New("nothing was acknowledged")
	}
	return took, err
}

// closedLoop sends warm-up records and then measures a closed-loop workload.
func closedLoop(t Peer, topic string, producers, size int, warm int64, l load.Load) (result, error) {
	var ps []load.Producer
	for range producers {
		p, err := t.NewProducer(topic)
		if err != nil {
			return nil, err
		}
		defer p.Close()
		ps = append(ps, &sender{Producer: p, topics: []string{topic}, value: payload(size)})
	}
	if warm > 0 {
		if _, err := run(load.Load{Duration: patience, Records: warm, InFlight: l.InFlight}, ps...); err != nil {
			return nil, err
		}
	}
	u := sample(t)
	took, err := run(l, ps...)
	if err != nil {
		return nil, err
	}
	v := sample(t)
	n := float64(took.Count) * float64(max(l.Batch, 1))
	r := result{"rec_s": n / v.t.Sub(u.t).Seconds()}
	r["MB_s"] = r["rec_s"] * float64(size) / 1e6
	costs(r, u, v, n, n*float64(size))
	pre := ""
	if l.Batch > 0 {
		pre = "batch_"
	}
	latencies(r, pre, took)
	return r, nil
}

// measure makes one run of any workload but w5.
func measure(t Peer, w, topic string) (result, error) {
	switch w {
	case "w1": // one producer, one record at a time
		return closedLoop(t, topic, 1, 1024, 100, load.Load{Duration: *dur, InFlight: 1})
	case "w2": // one producer with -window records in flight
		return closedLoop(t, topic, 1, 1024, 2*int64(*window), load.Load{Duration: *dur, InFlight: *window})
	case "w3": // 16 producers, each sending batches of 100 and waiting for all acks
		return closedLoop(t, topic, 16, 1024, 0, load.Load{Duration: *dur, InFlight: 1, Batch: 100})
	case "w4":
		return closedLoop(t, topic, 1, 100, 2*int64(*window), load.Load{Duration: *dur, InFlight: *window})
	case "w6":
		return openLoop(t, []string{topic}, true)
	case "w7":
		return manyTopics(t, topic)
	case "w8":
		return kill9(t, topic)
	}
	return nil, errors.New("no such workload")
}

// backlogRead is w5: it fills a topic, restarts the servers without anything in the page cache, and
// reads the topic once cold and three times warm.
func backlogRead(t Peer, topic string, report func(row string, r result, err error)) {
	records := (*backlog + 1023) / 1024
	r, err := closedLoop(t, topic, 1, 1024, 0, load.Load{Duration: time.Hour, Records: records, InFlight: *window})
	if err != nil {
		report("w5", nil, err)
		return
	}
	report("w5-fill", r, nil)
	_, forgetful := t.(*ceilPeer) // it recovers nothing: only its pages are dropped
	for _, nd := range t.Nodes() {
		if !forgetful {
			nd.Terminate()
		}
	}
	for _, nd := range t.Nodes() {
		dropCache(nd.Dir)
	}
	for _, nd := range t.Nodes() {
		if !forgetful {
			err = errors.Join(err, nd.Start())
		}
	}
	for _, nd := range t.Nodes() {
		err = errors.Join(err, nd.WaitReady(60*time.Second))
	}
	for range 100 { // a topic of closed segments has no leader: it can be read all the same
		if _, e := t.Leader(topic); e == nil {
			break
		}
		time.Sleep(200 * time.Millisecond)
	}
	if err != nil {
		report("w5-cold", nil, err)
	}
	time.Sleep(time.Second)
	for i := 0; i < 4 && err == nil; i++ {
		row := "w5-warm"
		if i == 0 {
			row = "w5-cold"
		}
		awaitQuiet()
		r, err = readAll(t, topic, records)
		report(row, r, err)
	}
}

// readAll is one read of w5.
func readAll(t Peer, topic string, records int64) (result, error) {
	u := sample(t)
	var n, bytes int64
	err := t.Consume(topic, func(p []byte) bool {
		n++
		bytes += int64(len(p))
		return n < records
	})
	if err != nil {
		return nil, err
	}
	v := sample(t)
	el := v.t.Sub(u.t).Seconds()
	r := result{"rec_s": float64(n) / el, "MB_s": float64(bytes) / 1e6 / el}
	costs(r, u, v, float64(n), float64(bytes))
	return r, nil
}

// manyTopics is w7: it measures idle resource usage, then a fixed rate across all topics.
func manyTopics(t Peer, prefix string) (result, error) {
	var names []string
	for i := range *topics {
		names = append(names, fmt.Sprintf("%s%d", prefix, i))
	}
	time.Sleep(3 * time.Second)
	u := sample(t)
	time.Sleep(5 * time.Second)
	v := sample(t)
	idle := result{}
	costs(idle, u, v, 1, 1)
	r, err := openLoop(t, names, false)
	if err == nil {
		r["idle_cpu_servers"], r["idle_rss_mb"] = idle["cpu_servers"], idle["server_rss_mb"]
	}
	return r, err
}

// openLoop sends at a fixed rate over the topics. All latencies count from the time at which a
// record was due, so a stall is charged to every record that it held up.
func openLoop(t Peer, names []string, consume bool) (result, error) {
	p, err := t.NewProducer(names[0])
	if err != nil {
		return nil, err
	}
	defer p.Close()
	total := int(e2eDur.Seconds() * float64(*rate))
	e2e := load.NewRecorder()
	read := make(chan error, 1)
	if !consume {
		read <- nil
	} else if err := follow(t, p, names[0], total, e2e, read); err != nil {
		return nil, err
	}
	var fails atomic.Int64
	s := &sender{Producer: p, topics: names, value: payload(1024), late: load.NewRecorder(), fails: &fails}
	u := sample(t)
	acks, err := run(load.Load{
		Duration: *e2eDur + time.Second, Records: int64(total), Rate: float64(*rate), Sleep: sleep,
	}, s)
	if err != nil {
		return nil, err
	}
	select {
	case err := <-read:
		if err != nil {
			return nil, err
		}
	case <-time.After(patience):
		return nil, fmt.Errorf("records missing after %s", patience)
	}
	v := sample(t)
	r := result{"fails": float64(fails.Load())}
	costs(r, u, v, float64(total), float64(total)*1024)
	latencies(r, "ack_", acks)
	latencies(r, "e2e_", load.Summary(e2e))
	latencies(r, "pacer_", load.Summary(s.late))
	return r, nil
}

// follow starts a consumer and waits until it is reading. The returned channel reports completion.
func follow(t Peer, p Producer, topic string, total int, took *load.Recorder, read chan error) error {
	ready := make(chan struct{})
	go func() {
		n, marked := 0, false
		read <- t.Consume(topic, func(b []byte) bool {
			due := int64(binary.LittleEndian.Uint64(b))
			if due < 0 {
				if !marked {
					close(ready)
				}
				marked = true
				return true
			}
			took.Record(time.Since(time.Unix(0, due)))
			n++
			return n < total
		})
	}()
	mark := make([]byte, 1024)
	binary.LittleEndian.PutUint64(mark, ^uint64(0))
	for i, ok := 0, false; !ok && i < 100; i++ {
		p.Send(topic, mark, func(error) {})
		p.Flush()
		select {
		case <-ready:
			ok = true
		case err := <-read:
			return err
		case <-time.After(100 * time.Millisecond):
		}
	}
	time.Sleep(200 * time.Millisecond)
	return nil
}

// sleep uses a system call with minimal timer slack, because Go timers are accurate to only about a
// millisecond.
func sleep(d time.Duration) {
	runtime.LockOSThread()
	defer runtime.UnlockOSThread()
	syscall.Syscall(syscall.SYS_PRCTL, 29, 1, 0) // PR_SET_TIMERSLACK, 1 ns
	ts := syscall.NsecToTimespec(int64(d))
	syscall.Nanosleep(&ts, nil)
}
