package main

import (
	"encoding/binary"
	"sync"
	"time"
)

// kill9 is w8: a producer with one record in flight resends what is not acknowledged in 250 ms. The
// leader is killed. Afterwards every acknowledged record must be readable.
func kill9(t Peer, topic string) (result, error) {
	p, err := t.NewProducer(topic)
	if err != nil {
		return nil, err
	}
	defer p.Close()
	var acked []uint64
	var times []time.Time
	var killed time.Time
	retries := 0
	var victim *Node
	for start, id := time.Now(), uint64(1); time.Since(start) < 12*time.Second ||
		len(times) > 0 && times[len(times)-1].Before(killed) && time.Since(start) < 60*time.Second; id++ {
		if victim == nil && time.Since(start) > 2*time.Second {
			l, err := t.Leader(topic)
			if err != nil {
				return nil, err
			}
			victim = t.Nodes()[l]
			killed = time.Now()
			go victim.Kill()
		}
		b := payload(1024)
		binary.LittleEndian.PutUint64(b, id)
		ch := make(chan error, 1000)
		for ok := false; !ok && time.Since(start) < 60*time.Second; {
			p.Send(topic, b, func(err error) { ch <- err })
			p.Flush()
			select {
			case err := <-ch:
				ok = err == nil
				if !ok {
					retries++
					time.Sleep(5 * time.Millisecond)
				}
			case <-time.After(250 * time.Millisecond):
				retries++
			}
		}
		acked = append(acked, id)
		times = append(times, time.Now())
	}
	var gap time.Duration
	for i := 1; i < len(times); i++ {
		gap = max(gap, times[i].Sub(times[i-1]))
	}
	r := result{"acked": float64(len(acked)), "gap_ms": us(gap) / 1e3, "retries": float64(retries)}
	t1 := time.Now()
	if err := victim.Start(); err != nil {
		return nil, err
	}
	if err := victim.WaitReady(60 * time.Second); err != nil {
		return nil, err
	}
	r["restart_ms"] = us(time.Since(t1)) / 1e3
	return r, countAcked(t, topic, acked, r)
}

// countAcked reads up to the last acknowledged record and counts missing and duplicate records.
func countAcked(t Peer, topic string, acked []uint64, r result) error {
	var mu sync.Mutex // the consumer keeps running after a timeout
	seen := map[uint64]int{}
	last := acked[len(acked)-1]
	done := make(chan error, 1)
	go func() {
		var err error
		for try := 0; try < 20; try++ {
			mu.Lock()
			clear(seen)
			mu.Unlock()
			if err = t.Consume(topic, func(b []byte) bool {
				k := binary.LittleEndian.Uint64(b)
				mu.Lock()
				defer mu.Unlock()
				seen[k]++
				return k != last
			}); err == nil {
				break
			}
			time.Sleep(500 * time.Millisecond)
		}
		done <- err
	}()
	select {
	case err := <-done:
		if err != nil {
			return err
		}
	case <-time.After(60 * time.Second):
		r["read_incomplete"] = 1
	}
	mu.Lock()
	defer mu.Unlock()
	lost, dup := 0, 0
	for _, k := range acked {
		if seen[k] == 0 {
			lost++
		}
		if seen[k] > 1 {
			dup++
		}
	}
	r["lost"], r["dups"] = float64(lost), float64(dup)
	return nil
}
