package rafttransport

import (
	"context"
	"fmt"
	"net"
	"slices"

	pb "github.com/lni/dragonboat/v4/raftpb"

	"github.com/malachilog/malachi/storage"
)

// Guard decides which messages reach the Raft library. It must be safe for concurrent use.
type Guard interface {
	// Admit reports whether to deliver a message from the host that the library calls source. It
	// must not block. After it has returned false, it may still pass the message to deliver.
	Admit(m *pb.Message, source string, deliver func(pb.Message)) bool
	// ObserveSent sees each outgoing message, and may modify it. It must not block.
	ObserveSent(m *pb.Message)
	// Respond handles another broker's Port.Call. An empty response fails that call.
	Respond(request []byte) (response []byte)
}

// deliverAdmitted is proposalFilter.deliver for the messages that the guard admits.
func (t *tcpTransport) deliverAdmitted(conn uint64, batch pb.MessageBatch) (current bool) {
	guard := t.port.Guard
	if guard == nil {
		return t.proposals.deliver(conn, batch, t.messages)
	}
	envelope := batch
	deliverLater := func(m pb.Message) {
		late := envelope
		late.Requests = []pb.Message{m}
		t.proposals.deliver(conn, late, t.messages)
	}
	batch.Requests = batch.Requests[:0]
	for i := range envelope.Requests {
		if m := &envelope.Requests[i]; guard.Admit(m, batch.SourceAddress, deliverLater) {
			batch.Requests = append(batch.Requests, *m)
		}
	}
	return t.proposals.deliver(conn, batch, t.messages)
}

// Call passes a request to the Guard of the broker at an address, on a connection of its own.
// Version 0.6.0 and earlier close that connection without a response.
func (p *Port) Call(ctx context.Context, address string, request []byte) (response []byte, _ error) {
	l, err := p.dial(ctx, address)
	if err != nil {
		return nil, fmt.Errorf("call the broker at %s: %w", address, err)
	}
	hangUp := func() { _ = l.c.Close() } // the response is the only result
	defer hangUp()
	defer context.AfterFunc(ctx, hangUp)()
	if err := l.sendCall(request); err != nil {
		return nil, fmt.Errorf("call the broker at %s: %w", address, err)
	}
	kind, response, err := readFrame(l.c, nil, l.plain, idleTimeout)
	if err == nil && kind != kindCall {
		err = fmt.Errorf("frame of kind %d: %w", kind, storage.ErrCorrupt)
	}
	if err != nil {
		return nil, fmt.Errorf("read the response of the broker at %s: %w", address, err)
	}
	return response, nil
}

// respond writes the guard's response to a call.
func (p *Port) respond(c net.Conn, request []byte) {
	if p.Guard == nil {
		return
	}
	if response := p.Guard.Respond(request); len(response) > 0 {
		l := link{c: c, plain: p.tls == nil}
		_ = l.sendCall(response) // the caller sees the failure
	}
}

func (l *link) sendCall(payload []byte) error {
	frame := slices.Concat(make([]byte, headerSize), payload)
	putHeader(frame, kindCall, l.plain)
	return l.writeFrame(frame)
}
