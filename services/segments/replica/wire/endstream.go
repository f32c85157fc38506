package wire

import (
	"bufio"
	"encoding/binary"
	"time"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/storage"
)

// EndsProtocol is the stream on which a primary pushes committed ends to another broker. That
// broker gives each segment a number. Both directions have messages of a fixed size, and ignore
// the kinds that they do not know.
const EndsProtocol = "malachi-ends/1"

// EndsHeartbeat is how often the watching broker sends RequestHeartbeat.
const EndsHeartbeat = 10 * time.Second

// RequestKind is the kind of an EndRequest.
type RequestKind uint8

const (
	// RequestWatch asks for a segment's end now, and whenever it changes. It may be repeated.
	RequestWatch RequestKind = 1
	// RequestUnwatch frees a number.
	RequestUnwatch RequestKind = 2
	// RequestMarker asks for a PushMarker, which follows the results of all earlier requests.
	RequestMarker RequestKind = 3
	// RequestHeartbeat makes the primary check all ends, and respond with a PushHeartbeat.
	RequestHeartbeat RequestKind = 4
)

// EndRequest is a message to the primary. Only RequestWatch has a segment.
type EndRequest struct {
	Kind    RequestKind
	Number  uint32
	Segment storage.SegmentID
}

const endRequestBytes = 37

// AppendTo appends the request's encoding to b.
func (r EndRequest) AppendTo(b []byte) []byte {
	b = binary.LittleEndian.AppendUint32(append(b, byte(r.Kind)), r.Number)
	b = append(b, r.Segment.Range.Topic[:]...)
	b = binary.LittleEndian.AppendUint64(b, uint64(r.Segment.Range.Timeline))
	b = binary.LittleEndian.AppendUint32(b, r.Segment.Range.Seq)
	return binary.LittleEndian.AppendUint32(b, r.Segment.Seq)
}

// ReadEndRequests waits for a request, and returns all that have arrived.
func ReadEndRequests(in *bufio.Reader) (requests []EndRequest, _ error) {
	err := readMessages(in, endRequestBytes, func(b []byte) {
		id := storage.RangeID{
			Topic:    storage.TopicUID(b[5:21]),
			Timeline: storage.Timeline(binary.LittleEndian.Uint64(b[21:])),
			Seq:      binary.LittleEndian.Uint32(b[29:]),
		}
		requests = append(requests, EndRequest{
			Kind: RequestKind(b[0]), Number: binary.LittleEndian.Uint32(b[1:]),
			Segment: storage.SegmentID{Range: id, Seq: binary.LittleEndian.Uint32(b[33:])},
		})
	})
	return requests, err
}

// PushKind is the kind of an EndPush.
type PushKind uint8

// The kinds of pushes. Only the first two have a value.
const (
	PushEnd       PushKind = 1 // the value is the committed end
	PushRefusal   PushKind = 2 // the value is an intrav1.Refusal
	PushMarker    PushKind = 3
	PushHeartbeat PushKind = 4
)

// EndPush is a message from the primary.
type EndPush struct {
	Kind   PushKind
	Number uint32
	Value  uint64
}

const endPushBytes = 13

// NewEndPush returns the push for a result of replica.Service.Committed.
func NewEndPush(number uint32, end storage.End, err error) EndPush {
	if err != nil {
		return EndPush{Kind: PushRefusal, Number: number, Value: uint64(rpc.RefusalOf(err))}
	}
	return EndPush{Kind: PushEnd, Number: number, Value: uint64(end)}
}

// End is the inverse of NewEndPush.
func (p EndPush) End() End {
	if p.Kind == PushRefusal {
		return End{Err: rpc.Refused(intrav1.Refusal(p.Value))}
	}
	return End{Committed: storage.End(p.Value)}
}

// AppendTo appends the push's encoding to b.
func (p EndPush) AppendTo(b []byte) []byte {
	b = binary.LittleEndian.AppendUint32(append(b, byte(p.Kind)), p.Number)
	return binary.LittleEndian.AppendUint64(b, p.Value)
}

// ReadEndPushes waits for a push, and appends all that have arrived to pushes.
func ReadEndPushes(in *bufio.Reader, pushes []EndPush) ([]EndPush, error) {
	err := readMessages(in, endPushBytes, func(b []byte) {
		pushes = append(pushes, EndPush{
			Kind: PushKind(b[0]), Number: binary.LittleEndian.Uint32(b[1:]), Value: binary.LittleEndian.Uint64(b[5:]),
		})
	})
	return pushes, err
}

// readMessages waits for one message of a size, and passes each buffered message to use.
func readMessages(in *bufio.Reader, size int, use func([]byte)) error {
	for {
		message, err := in.Peek(size)
		if err != nil {
			return err
		}
		use(message)
		if _, err := in.Discard(size); err != nil || in.Buffered() < size {
			return err
		}
	}
}
