package kafka

import (
	"context"
	"fmt"
	"math"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/e2e/testcluster"
	"github.com/malachilog/malachi/internal/testutil/testhost"
)

// witness is a consumer program that prints "own", "release" or "record", a partition, and the time
// in microseconds or an offset. The checks use only that, and nothing that a broker says.
type witness struct {
	*program
	killed int64 // when, or 0
}

// tenure is the time for which a witness has owned a partition.
type tenure struct{ partition, from, until int64 }

func (w *witness) parse() (tenures []tenure, records []place) {
	open := map[int64]int64{}
	for line := range strings.Lines(w.out.String()) {
		var event string
		var partition, n int64
		_, _ = fmt.Sscan(line, &event, &partition, &n)
		switch from, isOwned := open[partition]; {
		case !strings.HasSuffix(line, "\n"):
		case event == "own" && !isOwned:
			open[partition] = n
		case event == "release" && isOwned:
			tenures = append(tenures, tenure{partition, from, n})
			delete(open, partition)
		case event == "record":
			records = append(records, place{int32(partition), n})
		}
	}
	until := w.killed
	if until == 0 {
		until = math.MaxInt64
	}
	for partition, from := range open {
		tenures = append(tenures, tenure{partition, from, until})
	}
	return tenures, records
}

// checkProgress fails until each running witness has a partition, and every record was consumed.
func checkProgress(all []*witness, sent ledger) error {
	consumed := map[place]bool{}
	for i, w := range all {
		tenures, records := w.parse()
		for _, at := range records {
			consumed[at] = true
		}
		isOwner := false
		for _, t := range tenures {
			isOwner = isOwner || t.until == math.MaxInt64
		}
		if !isOwner && w.killed == 0 {
			return fmt.Errorf("member %d has no partition", i)
		}
	}
	for at := range sent {
		if !consumed[at] {
			return fmt.Errorf("no member has consumed %v", at)
		}
	}
	return nil
}

// addFranzGo starts a witness in this process. It cannot be killed.
func (c *cluster) addFranzGo() *witness {
	w := &witness{program: &program{}}
	report := func(event string) func(context.Context, *kgo.Client, map[string][]int32) {
		return func(_ context.Context, _ *kgo.Client, partitions map[string][]int32) {
			for _, p := range partitions["t"] {
				fmt.Fprintln(&w.out, event, p, time.Now().UnixMicro())
			}
		}
	}
	k := c.connect(kgo.ConsumerGroup("g"), kgo.ConsumeTopics("t"), kgo.ServerSideBalancer(),
		kgo.OnPartitionsAssigned(report("own")), kgo.OnPartitionsRevoked(report("release")),
		kgo.OnPartitionsLost(report("release")))
	var polling sync.WaitGroup
	c.t.Cleanup(polling.Wait)
	polling.Go(func() {
		for ctx := c.t.Context(); ctx.Err() == nil; {
			k.PollFetches(ctx).EachRecord(func(r *kgo.Record) { fmt.Fprintln(&w.out, "record", r.Partition, r.Offset) })
		}
	})
	return w
}

func TestThreeLibrariesShareAGroupThroughKills(t *testing.T) {
	inv.Covers(t, "INV-W11")
	commands := [][]string{
		append(findJava(t, "kafka-java"), "testdata/Witness.java"),
		{findTool(t, "kafka-python") + "/bin/python", "testdata/witness.py"},
	}
	base := testcluster.NewProcesses(t, 3, testhost.Binary(t))
	for _, b := range base.Brokers {
		b.KafkaSessionTimeout = 20 * time.Second
	}
	c := start(t, base)
	c.createPartitioned("t", 6)
	var all []*witness
	add := func(protocol string) {
		all = append(all, &witness{program: launch(t, commands[len(all)%2], strings.Join(c.seeds, ","), protocol)})
	}
	sent := ledger{}
	progress := func() {
		newest := all[min(len(all)-1, 3)] // of the programs
		sent.add(c.send(spread("t", len(sent), len(sent)+60, 6)...)...)
		newest.await(t, "the group has consumed all records", func() error { return checkProgress(all, sent) })
	}
	// A rolling change, in which the classic members are killed.
	add("classic")
	add("classic")
	progress()
	add("consumer")
	add("consumer")
	all = append(all, c.addFranzGo())
	victim := 0
	c.killEach(func() {
		progress()
		if victim < len(c.Brokers) {
			all[victim].kill()
			all[victim].killed = time.Now().UnixMicro()
			victim++
		}
	})
	var seen []tenure
	for i, w := range all {
		tenures, _ := w.parse()
		for _, a := range tenures {
			for _, b := range seen {
				if a.partition == b.partition && a.from < b.until && b.from < a.until {
					t.Errorf("member %d has had %+v, and another one %+v", i, a, b)
				}
			}
		}
		seen = append(seen, tenures...)
	}
}
