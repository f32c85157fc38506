package workload

import (
	"context"
	"encoding/binary"
	"fmt"
	"time"

	"github.com/malachilog/malachi/e2e/bench/report"
	"github.com/malachilog/malachi/e2e/bench/target"
)

// resendAfter is how long the failover workload waits for an acknowledgement.
const resendAfter = 250 * time.Millisecond

// measureFailover writes one record at a time, and kills the leader after the warm-up. Here failed
// writes are resent. Afterwards every acknowledged record must be readable.
func measureFailover(ctx context.Context, cfg Config, c target.Cluster) (report.Metrics, error) {
	store := c.(target.Store)
	w, err := closedLoop{producers: 1}.open(ctx, c, 1)
	if err != nil {
		return nil, err
	}
	defer w.close()
	var acknowledged uint64
	writeFor := func(d time.Duration) (longest time.Duration, _ error) {
		for end, more := time.Now().Add(d), true; more; more = time.Now().Before(end) {
			start := time.Now()
			if err := sendUntilAcknowledged(ctx, w.senders[0].Producer, w.topics[0], acknowledged); err != nil {
				return 0, err
			}
			acknowledged++
			longest = max(longest, time.Since(start))
		}
		return longest, nil
	}
	if _, err := writeFor(cfg.Warmup); err != nil {
		return nil, err
	}
	leader, err := store.Leader(ctx, w.topics[0])
	if err != nil {
		return nil, err
	}
	leader.Kill()
	longest, err := writeFor(cfg.Duration)
	if err != nil {
		return nil, err
	}
	start := time.Now()
	if err := target.StartAll(ctx, leader); err != nil {
		return nil, err
	}
	m := report.Metrics{report.PauseSeconds: longest.Seconds(), "restart_s": time.Since(start).Seconds()}
	return m, checkSequence(ctx, store, w.topics[0], acknowledged)
}

func sendUntilAcknowledged(ctx context.Context, p target.Producer, topic string, number uint64) error {
	value := make([]byte, 1024)
	binary.LittleEndian.PutUint64(value, number)
	results := make(chan error, time.Minute/resendAfter*10) // more than Retry's attempts
	return target.Retry(ctx, func(context.Context) error {
		p.Send(topic, value, func(err error) { results <- err })
		p.Flush()
		select {
		case err := <-results:
			return err
		case <-time.After(resendAfter):
			return fmt.Errorf("record %d was not acknowledged", number)
		}
	})
}

// checkSequence reads the records numbered 0 to n-1 in order, and skips duplicates.
func checkSequence(ctx context.Context, store target.Store, topic string, n uint64) error {
	ctx, cancel := context.WithTimeout(ctx, 2*patience)
	defer cancel()
	var next uint64
	err := store.Consume(ctx, topic, func(value []byte) bool {
		number := binary.LittleEndian.Uint64(value)
		if number == next {
			next++
		}
		return number < next && next < n
	})
	if err == nil && next < n {
		err = fmt.Errorf("record %d was acknowledged, but is missing", next)
	}
	return err
}
