package kafka

import (
	"encoding/binary"
	"io"
	"net"
	"reflect"
	"slices"
	"sync"

	"github.com/twmb/franz-go/pkg/kbin"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"
)

// failure is a temporary failure of one API. Without a code, the connection closes.
type failure struct {
	api  kmsg.Key
	code *kerr.Error
}

func (f failure) String() string {
	if f.code == nil {
		return f.api.Name() + "-closed"
	}
	return f.api.Name() + "-" + f.code.Message
}

func (f failure) isOfSession() bool {
	return f.code == kerr.FetchSessionIDNotFound || f.code == kerr.InvalidFetchSessionEpoch ||
		f.code == kerr.FetchSessionTopicIDError
}

// canAnswer reports whether the listener could answer a request with the failure.
func (f failure) canAnswer(request kmsg.Request) bool {
	needsID := f.code == kerr.UnknownTopicID || f.code == kerr.FetchSessionTopicIDError
	switch r := request.(type) {
	case *kmsg.MetadataRequest:
		return len(r.Topics) > 0 && (!needsID || r.Topics[0].TopicID != [16]byte{})
	case *kmsg.ProduceRequest:
		return !needsID || r.Version >= 13
	case *kmsg.FetchRequest:
		return (!needsID || r.Version >= 13) && (!f.isOfSession() || r.SessionEpoch > 0)
	case *kmsg.OffsetCommitRequest:
		return !needsID || r.Version >= 10
	case *kmsg.OffsetFetchRequest:
		return (!needsID || r.Version >= 10) && (f.code != kerr.UnstableOffsetCommit || r.RequireStable)
	case *kmsg.InitProducerIDRequest:
		return r.TransactionalID != nil || (f.code != kerr.ConcurrentTransactions && f.code != kerr.NotCoordinator)
	}
	return true
}

// inject puts the code where the listener would, and removes the results. It reports whether the
// response has a place for the code.
func (f failure) inject(response kmsg.Response) bool {
	var place any = response
	switch r := response.(type) {
	case *kmsg.MetadataResponse:
		place, r.Topics[0].Partitions = r.Topics[:1], nil
	case *kmsg.FetchResponse:
		if f.isOfSession() {
			r.SessionID, r.Topics = 0, nil
		} else {
			place = r.Topics
		}
	case *kmsg.OffsetFetchResponse:
		if f.code == kerr.UnstableOffsetCommit || f.code == kerr.UnknownTopicID {
			place = r.Topics
			if len(r.Groups) > 0 {
				place = r.Groups[0].Topics
			}
		}
	case *kmsg.JoinGroupResponse:
		r.MemberID = ""
	case *kmsg.AlterPartitionAssignmentsResponse:
		place = r.Topics
	}
	for name, empty := range map[string]any{
		"RecordBatches": []byte{}, "MemberAssignment": []byte{}, "Offset": int64(-1), "BaseOffset": int64(-1),
		"ProducerID": int64(-1),
	} {
		setFields(reflect.ValueOf(place), name, empty)
	}
	return setFields(reflect.ValueOf(place), "ErrorCode", f.code.Code) > 0
}

// setFields sets the fields of a name at any depth of a message, and counts them.
func setFields(message reflect.Value, name string, to any) (count int) {
	message = reflect.Indirect(message)
	if message.Kind() == reflect.Slice {
		for i := range message.Len() {
			count += setFields(message.Index(i), name, to)
		}
	}
	if message.Kind() != reflect.Struct {
		return count
	}
	for field, value := range message.Fields() {
		if field.Name == name {
			value.Set(reflect.ValueOf(to))
			count++
		} else {
			count += setFields(value, name, to)
		}
	}
	return count
}

// trial is one task of a client, whose first calls of an API fail.
type trial struct {
	failure
	task, name, topic string
	times             int // how many calls fail

	mu         sync.Mutex
	injected   int
	isRepeated bool // the client has made the call again after its last failure
	// release, unless it is nil, writes the record for which a consumer waits.
	release func()
}

func (tr *trial) isAdmin() bool { return tr.task == tr.api.Name() }

// alter changes a response of the trial's API. It returns false to close the connection instead.
func (tr *trial) alter(request kmsg.Request, response kmsg.Response) bool {
	tr.mu.Lock()
	defer tr.mu.Unlock()
	switch {
	case tr.injected == tr.times:
		tr.isRepeated = true
		if tr.isAdmin() { // so that no trial needs credentials, or its own topic or group to delete
			setFields(reflect.ValueOf(response), "ErrorCode", int16(0))
		}
	case tr.code == nil:
		tr.injected++
		return false
	case tr.canAnswer(request) && tr.inject(response):
		tr.injected++
		return true
	}
	// Only the Fetch request after the one that opens a session can get a session's code.
	fetch, isFetch := request.(*kmsg.FetchRequest)
	opensSession := isFetch && fetch.SessionEpoch == 0 && response.(*kmsg.FetchResponse).SessionID != 0
	if tr.release != nil && (tr.isRepeated || !opensSession) {
		tr.release()
		tr.release = nil
	}
	return true
}

// failingProxy forwards requests to a broker, and fails some of them.
type failingProxy struct {
	broker string
	trials sync.Map // by client ID
}

func (p *failingProxy) serve(l net.Listener) {
	for {
		client, err := l.Accept()
		if err != nil {
			return
		}
		go p.forward(client)
	}
}

func (p *failingProxy) forward(client net.Conn) {
	defer client.Close()
	broker, err := net.Dial("tcp", p.broker)
	if err != nil {
		return
	}
	defer broker.Close()
	for request := readFrame(client); request != nil; request = readFrame(client) {
		writeFrame(broker, request)
		response := p.rewrite(request, readFrame(broker))
		if response == nil {
			return
		}
		writeFrame(client, response)
	}
}

// rewrite returns the frame that the client gets, or nil to close its connection.
func (p *failingProxy) rewrite(requestFrame, responseFrame []byte) []byte {
	in := kbin.Reader{Src: requestFrame}
	api, version := kmsg.Key(in.Int16()), in.Int16()
	in.Int32() // the correlation ID
	found, _ := p.trials.Load(in.String())
	tr, _ := found.(*trial)
	if tr == nil || (api != tr.api && api != kmsg.OffsetFetch) || responseFrame == nil {
		return responseFrame
	}
	request, header := api.Request(), 4
	request.SetVersion(version)
	if request.IsFlexible() {
		kmsg.SkipTags(&in)
		header++ // the tags of the response
	}
	response := request.ResponseKind()
	if request.ReadFrom(in.Src) != nil || response.ReadFrom(responseFrame[header:]) != nil {
		panic("malformed " + api.Name())
	}
	if api != tr.api {
		// The broker has stored even a commit that the proxy has failed.
		setFields(reflect.ValueOf(response), "Offset", int64(-1))
	} else if !tr.alter(request, response) {
		return nil
	}
	return response.AppendTo(slices.Clone(responseFrame[:header]))
}

// readFrame returns a message without its size, or nil if the connection ends.
func readFrame(conn net.Conn) []byte {
	var size uint32
	if binary.Read(conn, binary.BigEndian, &size) != nil {
		return nil
	}
	frame := make([]byte, size)
	if _, err := io.ReadFull(conn, frame); err != nil {
		return nil
	}
	return frame
}

// writeFrame leaves a failure to the next read.
func writeFrame(conn net.Conn, frame []byte) {
	conn.Write(append(binary.BigEndian.AppendUint32(nil, uint32(len(frame))), frame...))
}
