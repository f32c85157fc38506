// Package kill sends SIGKILL to a broker under load, and compares what consumers read with a ledger
// of acknowledged records.
package kill

import (
	"fmt"
	"math/rand/v2"
	"path/filepath"
	"strconv"
	"sync"
	"testing"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/e2e/testcluster"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/testutil/testhost"
	"github.com/malachilog/malachi/internal/testutil/testseed"
)

// ledger is what was acknowledged, per key.
type ledger struct {
	mu    sync.Mutex
	sent  map[string]int // records given to the client
	acked map[string]map[int]bool
}

func TestKillUnderLoad(t *testing.T) {
	inv.Covers(t, "INV-D3", "INV-S16")
	seed := testseed.For(t)
	rounds := 4
	if testing.Short() {
		rounds = 2
	}
	cluster := testcluster.NewProcesses(t, 1, testhost.Binary(t))
	cluster.ForbidErrors()
	cluster.ClientConfig.MaxBatchRecords = 20
	p := cluster.Brokers[0]
	p.Bucket = "dir:" + filepath.Join(p.Dir, "bucket")
	p.Start()
	c := cluster.Client()
	testcluster.Call(t, c.Admin().CreateTopic, &v1.CreateTopicRequest{Name: "t", InitialRanges: 4, Nonce: "t"})
	l := &ledger{sent: map[string]int{}, acked: map[string]map[int]bool{}}
	r := rand.New(rand.NewPCG(seed, 0))
	for round := range rounds {
		l.load(t, p, c, r, round)
	}
	if err := c.Flush(t.Context()); err != nil {
		t.Fatal(err)
	}
	for reader := range 3 {
		l.check(t, c, reader)
	}
	if err := c.Close(t.Context()); err != nil {
		t.Error(err)
	}
	p.Kill()
}

// load writes until the broker has been killed in the middle and is back.
func (l *ledger) load(t *testing.T, p *testcluster.Broker, c *client.Client, r *rand.Rand, round int) {
	const records = 4000
	killAt := records/4 + r.IntN(records/2)
	dead := make(chan struct{})
	acks := 0
	for n := range records {
		if n == records*3/4+1 {
			<-dead // the rest is written after the kill: the fault can't miss the load
			p.Start()
		}
		key := fmt.Sprintf("key-%d", r.IntN(40))
		l.mu.Lock()
		seq := l.sent[key]
		l.sent[key]++
		l.mu.Unlock()
		err := c.ProduceAsync(t.Context(), "t", client.Record{
			Key: []byte(key), Value: []byte(strconv.Itoa(seq)),
		}, func(res client.Result) {
			if res.Err != nil {
				t.Errorf("round %d: %v", round, res.Err)
				return
			}
			l.mu.Lock()
			defer l.mu.Unlock()
			if l.acked[key] == nil {
				l.acked[key] = map[int]bool{}
			}
			l.acked[key][seq] = true
			if acks++; acks == killAt {
				go func() {
					p.Kill()
					close(dead)
				}()
			}
		})
		if err != nil {
			t.Fatal(err)
		}
	}
	if err := c.Flush(t.Context()); err != nil {
		t.Fatal(err)
	}
}

// check reads everything: each acknowledged record is there, once, and those of each key are in
// order.
func (l *ledger) check(t *testing.T, c *client.Client, reader int) {
	consumer, err := c.Consume("t", client.ConsumeConfig{ExitAtEnd: true, MaxRecords: 100 * (reader + 1)})
	if err != nil {
		t.Fatal(err)
	}
	next := map[string]int{}
	total := 0
	for rec, err := range consumer.Records(t.Context()) {
		if err != nil {
			t.Fatal(err)
		}
		total++
		key := string(rec.Key)
		seq, err := strconv.Atoi(string(rec.Value))
		if err != nil {
			t.Fatal(err)
		}
		switch {
		case seq == next[key]:
			next[key]++
		case seq < next[key]:
			t.Errorf("reader %d: record %d of key %s comes twice", reader, seq, key)
		default:
			t.Fatalf("reader %d: key %s jumps from %d to %d", reader, key, next[key], seq)
		}
	}
	for key, acked := range l.acked {
		if next[key] != len(acked) || len(acked) != l.sent[key] {
			t.Errorf("reader %d: key %s: %d sent, %d acknowledged, %d read",
				reader, key, l.sent[key], len(acked), next[key])
		}
	}
	t.Logf("reader %d: %d records", reader, total)
}
