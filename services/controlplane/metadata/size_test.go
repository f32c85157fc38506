package metadata

import (
	"bytes"
	"runtime"
	"testing"

	"github.com/malachilog/malachi/storage"
)

// maxEntry is the memory budget in bytes for a sealed segment, including its object and list slot.
const maxEntry = 200

func TestSegmentMetadataStaysSmall(t *testing.T) {
	const n = 10_000
	imported(t, 1000) // exclude one-time allocations
	measure := func(how string, make func() *Machine) *Machine {
		before := heap()
		m := make()
		per := float64(heap()-before) / n
		t.Logf("%s: %.0f bytes a segment", how, per)
		if per > maxEntry {
			t.Errorf("%s: an entry takes %.0f bytes", how, per)
		}
		return m
	}
	measure("imported", func() *Machine { return imported(t, n) })
	m := measure("sealed here", func() *Machine { return rolled(t, n) })
	image := snapshot(t, m)
	measure("restored", func() *Machine {
		again := New(storage.CurrentLevel)
		if err := again.Restore(bytes.NewReader(image)); err != nil {
			t.Fatal(err)
		}
		return again
	})
	measure("deleted", func() *Machine {
		again := New(storage.CurrentLevel)
		if err := again.Restore(bytes.NewReader(image)); err != nil {
			t.Fatal(err)
		}
		must(t, again, &AdvanceStart{TopicName: "orders", Topic: uid(1), Range: rangeID(1, 0), Start: n, Time: 9})
		return again
	})
	runtime.KeepAlive(m)
	runtime.KeepAlive(image)
}

// imported has a topic with n segments that a restore brought.
func imported(t testing.TB, n int) *Machine {
	m := newMachine(t)
	topic := importTopic(10)
	topic.Ranges[0].NextSegment, topic.Ranges[0].SealedEnd, topic.Ranges[1].Parents[0].End = uint32(n), storage.End(n),
		storage.End(n)
	must(t, m, topic)
	for have := 0; have < n; have += 1000 {
		var segs []*Segment
		for i := range 1000 {
			seq := uint32(have + i)
			seg := importedSegment(seq, storage.End(seq), storage.End(seq+1))
			seg.Replicas = []storage.BrokerID{brokerA, brokerB, brokerC}
			segs = append(segs, seg)
		}
		must(t, m, importSegments(have, segs...))
	}
	return m
}

// rolled has a topic whose one range had n segments, each of one record, on three brokers and
// tiered.
func rolled(t testing.TB, n int) *Machine {
	m := newMachine(t)
	must(t, m, create("orders", 1))
	sets := [][]storage.BrokerID{{brokerA, brokerB, brokerC}, {brokerB, brokerC, brokerA}, {brokerC, brokerA, brokerB}}
	next := func(seq uint32) *OpenSegment {
		o := open("orders", 1, seq, storage.Offset(seq), 0)
		o.Nonce, o.Replicas, o.Quorum, o.ReplicationFactor = numbered(1, seq), sets[seq%3], 2, 3
		return o
	}
	must(t, m, next(0))
	for seq := range uint32(n) {
		c := seal("orders", 1, seq, storage.End(seq+1), 0)
		c.Nonce, c.Holders, c.ProducerTableDigest, c.ProducerTableBytes, c.Next = numbered(2, seq), sets[0], 0, 0,
			next(seq+1)
		must(t, m, c)
		must(t, m, raise(seq, 0))
		must(t, m, mark(segmentOf(m, seq), 1))
	}
	return m
}

func numbered(kind byte, n uint32) Nonce {
	return Nonce{kind, 1, byte(n >> 16), byte(n >> 8), byte(n)}
}

func heap() int64 {
	runtime.GC()
	runtime.GC()
	var s runtime.MemStats
	runtime.ReadMemStats(&s)
	return int64(s.HeapAlloc)
}

// BenchmarkRestore reads a snapshot with 100,000 segments, as a broker does when it starts.
func BenchmarkRestore(b *testing.B) {
	image := snapshot(b, imported(b, MaxSegments))
	b.SetBytes(int64(len(image)))
	for b.Loop() {
		if err := New(storage.CurrentLevel).Restore(bytes.NewReader(image)); err != nil {
			b.Fatal(err)
		}
	}
}
