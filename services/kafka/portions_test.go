package kafka

import (
	"bytes"
	"context"
	"encoding/binary"
	"fmt"
	"hash/crc32"
	"io"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/klauspost/compress/s2"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/kafka/records"
	replicawire "github.com/malachilog/malachi/services/segments/replica/wire"
	"github.com/malachilog/malachi/storage"
)

// entryLog is a produceVisitor that describes each entry.
type entryLog []string

func (l *entryLog) addTopic(name []byte) { *l = append(*l, string(name)) }
func (l *entryLog) addBatch(partition int32, data []byte, size int) {
	*l = append(*l, fmt.Sprintf("%d %x %d", partition, data, size))
}

func TestScannerFindsTheSameEntriesWhereverAPortionEnds(t *testing.T) {
	const maxBatchBytes = 100
	req, want := &kmsg.ProduceRequest{Acks: -1, TimeoutMillis: 7, TransactionID: new("id")}, entryLog{}
	req.UnknownTags.Set(1, []byte("tag"))
	for i, sizes := range [][]int{{}, {0, 5, 300, maxBatchBytes}, {}, {200}} {
		name := fmt.Appendf(nil, "%016d", i)
		topic := kmsg.ProduceRequestTopic{Topic: string(name), TopicID: [16]byte(name), UnknownTags: req.UnknownTags}
		want.addTopic(name)
		for p, size := range sizes {
			data := bytes.Repeat([]byte{byte(size)}, size)
			topic.Partitions = append(topic.Partitions,
				kmsg.ProduceRequestTopicPartition{Partition: int32(p), Records: data, UnknownTags: req.UnknownTags})
			if size > maxBatchBytes {
				data = data[:records.HeaderBytes]
			}
			want.addBatch(int32(p), data, size)
		}
		req.Topics = append(req.Topics, topic)
	}
	for version := range newServer().apis[kmsg.Produce].Max + 1 {
		body, header := format(req, version)[prefixBytes:], kmsg.ProduceRequest{Version: version}
		start := produceScanner{maxBatchBytes: maxBatchBytes}
		_, size, err := start.scanHeader(body, &header)
		if err != nil || header.Acks != -1 || header.TimeoutMillis != 7 ||
			(header.TransactionID != nil) != (version >= 3) {
			t.Fatalf("version %d: got %+v, %v", version, header, err)
		}
		body = body[size:]
		for end := range body {
			s, got := start, entryLog{}
			next := s.scan(body[:end], &got)
			next += s.scan(body[next:], &got)
			if !s.isDone() || next != len(body) || !slices.Equal(got, want) {
				t.Fatalf("version %d, cut at %d: got %q in %d of %d bytes", version, end, got, next, len(body))
			}
		}
	}
}

// slowPrimary stores each batch after a delay.
type slowPrimary struct {
	delay  time.Duration
	stored atomic.Int64
}

func (p *slowPrimary) Append(_ *metadata.Segment, _ []byte, done func(replicawire.Appended, error)) error {
	time.AfterFunc(p.delay, func() {
		p.stored.Add(1)
		done(replicawire.Appended{}, nil)
	})
	return nil
}

func newSlowServer(t *testing.T, delay time.Duration) (*Server, *slowPrimary) {
	primary := &slowPrimary{delay: delay}
	return (&manualPrimary{t: t}).newServer(primary), primary
}

// largeBatch returns a batch without a producer, whose records have 1 MB each.
func largeBatch(count int, compressed bool) []byte {
	r := kmsg.Record{Value: make([]byte, 1e6)}
	r.Length = int32(len(r.AppendTo(nil)) - 1)
	b := kmsg.RecordBatch{
		Magic: 2, ProducerID: -1, NumRecords: int32(count), LastOffsetDelta: int32(count - 1),
		Records: bytes.Repeat(r.AppendTo(nil), count),
	}
	if compressed {
		b.Attributes, b.Records = 2, s2.EncodeSnappy(nil, b.Records)
	}
	raw := b.AppendTo(nil)
	b.Length, b.CRC = int32(len(raw)-12), int32(crc32.Checksum(raw[21:], crc32.MakeTable(crc32.Castagnoli)))
	return b.AppendTo(nil)
}

func formatBatches(batches ...[]byte) []byte {
	topic := kmsg.ProduceRequestTopic{Topic: "t"}
	for _, b := range batches {
		topic.Partitions = append(topic.Partitions, kmsg.ProduceRequestTopicPartition{Records: b})
	}
	return format(&kmsg.ProduceRequest{Acks: -1, TimeoutMillis: 30_000, Topics: []kmsg.ProduceRequestTopic{topic}}, 8)
}

func formatMegabytes(n int) []byte {
	return formatBatches(slices.Repeat([][]byte{largeBatch(1, false)}, n)...)
}

// wantCodes sends a request of formatBatches, or the rest of one, and checks each batch's outcome.
func (p pipe) wantCodes(t *testing.T, request []byte, want []int16) {
	t.Helper()
	p.Write(request)
	var size uint32
	if err := binary.Read(p, binary.BigEndian, &size); err != nil {
		t.Errorf("no response: %v", err)
		return
	}
	body, res := make([]byte, size), kmsg.ProduceResponse{Version: 8}
	io.ReadFull(p, body)
	res.ReadFrom(body[4:])
	var got []int16
	for _, entry := range res.Topics[0].Partitions {
		got = append(got, entry.ErrorCode)
	}
	if len(res.Topics) != 1 || !slices.Equal(got, want) {
		t.Errorf("got the codes %v in the first of %d topics, want %v", got, len(res.Topics), want)
	}
}

func TestStalledRequestHoldsOnePortion(t *testing.T) {
	inv.Covers(t, "INV-O10")
	request := formatMegabytes(20)
	binary.BigEndian.PutUint32(request, maxProduceBytes)
	for _, sent := range []int{prefixBytes, 18e6} {
		synctest.Test(t, func(t *testing.T) {
			s, _ := newSlowServer(t, time.Millisecond)
			p := dialPipe(t, s)
			p.Write(request[:sent])
			synctest.Wait()
			during := s.deps.Admission.Reserved()["requests"]
			p.readResponse() // the broker's read times out
			after := s.deps.Admission.Reserved()["requests"]
			if during == 0 || during > portionBytes+64<<10 || after != 0 {
				t.Errorf("after %d bytes, the request holds %d, and then %d", sent, during, after)
			}
		})
	}
}

func TestBurstBeyondTheBudgetOnlyWaits(t *testing.T) {
	inv.Covers(t, "INV-L3")
	synctest.Test(t, func(t *testing.T) {
		const connections = 10
		s, primary := newSlowServer(t, 100*time.Millisecond)
		s.deps.Admission = admission.New(admission.Config{RequestBytes: 80 << 20}, admission.Deps{})
		plain, expanding := largeBatch(4, false), largeBatch(8, true)
		request := formatBatches(plain, expanding, plain, plain)
		var clients sync.WaitGroup
		for range connections {
			p := dialPipe(t, s)
			clients.Go(func() {
				p.Write(request[:prefixBytes])
				<-time.After(time.Millisecond) // all requests have asked for their buffers
				p.wantCodes(t, request[prefixBytes:], make([]int16, 4))
			})
		}
		clients.Wait()
		synctest.Wait()
		if held := s.deps.Admission.Reserved()["requests"]; held != 0 || primary.stored.Load() != 4*connections {
			t.Errorf("%d batches are stored, and %d bytes stay reserved", primary.stored.Load(), held)
		}
	})
}

func TestOversizedBatchOrRequestGetsAFinalError(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, primary := newSlowServer(t, time.Millisecond)
		s.apis[kmsg.Produce].MaxBytes = 12e6
		p, good := dialPipe(t, s), largeBatch(1, false)
		oversized := make([]byte, storage.MaxBatchBytes+1)
		p.wantCodes(t, formatMegabytes(12), slices.Repeat([]int16{kerr.RecordListTooLarge.Code}, 12))
		p.wantCodes(t, formatBatches(good, oversized), []int16{0, kerr.MessageTooLarge.Code})
		p.wantCodes(t, formatBatches(oversized, good), []int16{kerr.MessageTooLarge.Code, 0})
		if n := primary.stored.Load(); n != 2 {
			t.Errorf("%d batches are stored", n)
		}
	})
}

func TestSlowRequestReportsItsStoredPortions(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, _ := newSlowServer(t, maxProduceTimeout/2)
		dialPipe(t, s).wantCodes(t, formatMegabytes(17), append(make([]int16, 16), kerr.NotLeaderForPartition.Code))
		impatient := dialPipe(t, s)
		impatient.Write(format(&kmsg.ApiVersionsRequest{ClientSoftwareName: "kgo"}, 3))
		impatient.readResponse()
		impatient.wantCodes(t, formatMegabytes(9), append(make([]int16, 8), kerr.NotLeaderForPartition.Code))
	})
}

func TestDrainFinishesAPartlyStoredRequest(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, _ := newSlowServer(t, time.Millisecond)
		p, request := dialPipe(t, s), formatMegabytes(18)
		p.Write(request[:9e6])
		s.startDrain()
		synctest.Wait()
		p.wantCodes(t, request[9e6:], make([]int16, 18))
	})
}

func TestSlowRequestWithoutAcksIsStoredWhole(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, primary := newSlowServer(t, maxProduceTimeout/2)
		batches := slices.Repeat([]kmsg.ProduceRequestTopicPartition{{Records: largeBatch(1, false)}}, 17)
		play(t, s, format(&kmsg.ProduceRequest{
			TimeoutMillis: 30_000, Topics: []kmsg.ProduceRequestTopic{{Topic: "t", Partitions: batches}},
		}, 8))
		if n := int(primary.stored.Load()); n != len(batches) {
			t.Errorf("%d of %d batches are stored", n, len(batches))
		}
	})
}

// debtor is a gate whose caller is in debt until a time.
type debtor struct {
	admission.Pass
	gate  admission.Gate
	until time.Time
}

func (d debtor) Admit(ctx context.Context, call admission.Call) (_ context.Context, _ admission.Pass, err error) {
	ctx, d.Pass, err = d.gate.Admit(ctx, call)
	return ctx, d, err
}

func (d debtor) Allowance() (int, time.Duration) { return 1, max(time.Until(d.until), 0) }

func TestExpandingRequestWithoutAcksIsPacedAndStoredWhole(t *testing.T) {
	inv.Covers(t, "INV-L3")
	synctest.Test(t, func(t *testing.T) {
		s, primary := newSlowServer(t, time.Millisecond)
		caller := debtor{gate: s.deps.Gate, until: time.Now().Add(time.Minute)}
		s.deps.Admission = admission.New(admission.Config{}, admission.Deps{Gate: caller})
		batches := slices.Repeat([]kmsg.ProduceRequestTopicPartition{{Records: largeBatch(8, true)}}, 20)
		play(t, s, format(&kmsg.ProduceRequest{
			TimeoutMillis: 30_000, Topics: []kmsg.ProduceRequestTopic{{Topic: "t", Partitions: batches}},
		}, 8))
		if n, early := int(primary.stored.Load()), time.Until(caller.until); n != len(batches) || early > 0 {
			t.Errorf("%d of %d batches are stored, %v before the debt is repaid", n, len(batches), early)
		}
	})
}
