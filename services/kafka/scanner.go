package kafka

import (
	"github.com/twmb/franz-go/pkg/kbin"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/malachilog/malachi/services/kafka/records"
	"github.com/malachilog/malachi/storage"
)

// produceScanner decodes the topics of a Produce request from consecutive parts of its body, which
// kmsg cannot do. It does no I/O, and a copy continues independently.
type produceScanner struct {
	flexible, byID bool
	// maxBatchBytes is the largest batch to return whole. A larger one is cut after its header.
	maxBatchBytes int

	// These count what is still to come: topics, partitions of the current topic, and the sections
	// of tags that precede the next entry.
	topics, partitions, tags int32
	// fieldBytes is how much has been decoded, without the batches.
	fieldBytes int
}

// produceVisitor receives the entries of a request. The slices alias the scanned data.
type produceVisitor interface {
	addTopic(nameOrID []byte)
	addBatch(partition int32, data []byte, size int)
}

// skipEntries is the produceVisitor of a scan that only measures.
type skipEntries struct{}

func (skipEntries) addTopic([]byte)             {}
func (skipEntries) addBatch(int32, []byte, int) {}

// scanHeader decodes all that precedes the first topic into req, and returns its size.
func (s *produceScanner) scanHeader(data []byte, req *kmsg.ProduceRequest) (clientID string, size int, _ error) {
	s.flexible, s.byID = req.IsFlexible(), req.Version >= topicIDVersion
	in := Walker{kbin.Reader{Src: data}, s.flexible}
	clientID = in.readClientID()
	if req.Version >= 3 {
		if id := in.readString(); len(id) > 0 {
			req.TransactionID = new(string(id))
		}
	}
	req.Acks = in.Int16()
	req.TimeoutMillis = in.Int32()
	s.topics = max(in.Length(), 0)
	if !in.Ok() {
		return "", 0, ErrMalformed
	}
	if s.topics == 0 {
		s.tags = 1
	}
	s.fieldBytes = len(data) - len(in.Src)
	return clientID, s.fieldBytes, checkListed(int(s.topics))
}

func (s *produceScanner) isDone() bool { return s.topics == 0 && s.partitions == 0 && s.tags == 0 }

// scan visits the complete entries at the start of data, and returns where the next one starts.
// After a batch that was cut, that can be beyond data.
func (s *produceScanner) scan(data []byte, v produceVisitor) (next int) {
	for !s.isDone() && next <= len(data) {
		in := Walker{kbin.Reader{Src: data[next:]}, s.flexible}
		batchBytes, complete := s.scanEntry(&in, v)
		if !complete {
			break
		}
		fieldBytes := len(data) - next - len(in.Src)
		s.fieldBytes += fieldBytes
		next += fieldBytes + batchBytes
	}
	return next
}

// scanEntry reads one entry up to its batch. It leaves the scanner unchanged unless the entry is
// complete.
func (s *produceScanner) scanEntry(in *Walker, v produceVisitor) (batchBytes int, complete bool) {
	switch {
	case s.tags > 0:
		in.SkipTags()
		if in.Ok() {
			s.tags--
		}
		return 0, in.Ok()
	case s.partitions > 0:
		number := in.Int32()
		batchBytes = int(max(in.Length(), 0))
		kept := batchBytes
		if batchBytes > s.maxBatchBytes {
			kept = min(batchBytes, records.HeaderBytes)
		}
		if !in.Ok() || kept > len(in.Src) {
			return 0, false
		}
		v.addBatch(number, in.Src[:kept:kept], batchBytes)
		s.partitions--
		s.tags++
	default:
		var topic []byte
		if s.byID {
			topic = in.Span(len(storage.TopicUID{}))
		} else {
			topic = in.readString()
		}
		partitions := max(in.Length(), 0)
		if !in.Ok() {
			return 0, false
		}
		v.addTopic(topic)
		s.topics--
		s.partitions = partitions
	}
	if s.partitions == 0 {
		s.tags++ // of the topic
		if s.topics == 0 {
			s.tags++ // of the request
		}
	}
	return batchBytes, true
}
