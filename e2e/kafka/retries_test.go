package kafka

import (
	"encoding/binary"
	"fmt"
	"io"
	"net"
	"slices"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/e2e/testcluster"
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

// startFailures lists what an outage can do to the calls before a member's first record.
var startFailures = []failure{
	{kmsg.FindCoordinator, kerr.CoordinatorNotAvailable},
	{kmsg.JoinGroup, kerr.NotCoordinator},
	{kmsg.SyncGroup, kerr.NotCoordinator},
	{kmsg.OffsetFetch, kerr.CoordinatorLoadInProgress},
	{kmsg.OffsetFetch, nil},
	{kmsg.ListOffsets, kerr.NotLeaderForPartition},
}

// Clients differ in which errors they retry in which call. Each failure gets a run of its own,
// because a later rebalance would free a consumer that an earlier failure has left stuck.
func TestClientsStartThroughTemporaryErrors(t *testing.T) {
	inv.Covers(t, "INV-W4")
	clients := listGroupClients(t)
	l, err := net.Listen("tcp", "127.0.0.1:0")
	check(t, err)
	defer l.Close()
	base := testcluster.New(t, 1)
	base.Brokers[0].KafkaAdvertise = l.Addr().String()
	c := start(t, base)
	proxy := &failingProxy{broker: c.seeds[0]}
	go proxy.serve(l)
	for client, command := range clients {
		for _, f := range startFailures {
			name := fmt.Sprint(client, "-", f)
			c.createPartitioned(name, 1)
			t.Run(name, func(t *testing.T) {
				times := int32(1)
				if f.api == kmsg.OffsetFetch && (client == "kcat" || client == "confluent-kafka") {
					times = 6 // librdkafka must not give up, because it would keep its partitions
				}
				proxy.failure.Store(&f)
				proxy.remaining.Store(times)
				got := strings.Fields(launch(t, command, l.Addr().String(), name, "100").finish(t))
				if len(got) != 100 || got[0] != "100" || got[99] != "199" {
					t.Errorf("it consumed %v", got)
				}
				if proxy.remaining.Load() > 0 {
					t.Error("it has not met every failure")
				}
			})
		}
	}
}

// failingProxy forwards requests to a broker, and fails some of them.
type failingProxy struct {
	broker    string
	failure   atomic.Pointer[failure]
	remaining atomic.Int32 // how many more calls get the failure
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
		response := readFrame(broker)
		api, version := kmsg.Key(binary.BigEndian.Uint16(request)), int16(binary.BigEndian.Uint16(request[2:]))
		if f := p.failure.Load(); response != nil && f != nil && f.api == api && p.remaining.Add(-1) >= 0 {
			response = f.rewrite(response, version)
		}
		if response == nil {
			return
		}
		writeFrame(client, response)
	}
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

// rewrite returns a response about one partition with the failure's code, or nil without a code.
func (f failure) rewrite(frame []byte, version int16) []byte {
	if f.code == nil {
		return nil
	}
	response, header, code := f.api.Response(), 4, f.code.Code
	response.SetVersion(version)
	if response.IsFlexible() {
		header++ // its tags
	}
	if err := response.ReadFrom(frame[header:]); err != nil {
		panic(err)
	}
	switch r := response.(type) {
	case *kmsg.FindCoordinatorResponse:
		r.ErrorCode = code
		for i := range r.Coordinators {
			r.Coordinators[i].ErrorCode = code
		}
	case *kmsg.JoinGroupResponse:
		r.ErrorCode, r.MemberID = code, ""
	case *kmsg.SyncGroupResponse:
		r.ErrorCode, r.MemberAssignment = code, nil
	case *kmsg.OffsetFetchResponse:
		if len(r.Groups) > 0 {
			r.Groups[0].ErrorCode, r.Groups[0].Topics[0].Partitions[0].ErrorCode = code, code
		} else {
			r.ErrorCode, r.Topics[0].Partitions[0].ErrorCode = code, code
		}
	case *kmsg.ListOffsetsResponse:
		r.Topics[0].Partitions[0].ErrorCode = code
	}
	return response.AppendTo(slices.Clone(frame[:header]))
}
