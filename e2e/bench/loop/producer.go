package loop

import (
	"bufio"
	"encoding/binary"
	"io"
	"net"
	"sync"
)

// eagerBytes is the size at which a frame is sent without a Flush.
const eagerBytes = 128 << 10

// Producer sends records to the primary. If the connection fails, they stay unacknowledged.
type Producer struct {
	conn net.Conn

	mu        sync.Mutex
	ready     sync.Cond
	frame     []byte
	callbacks []func(error)
	sent      map[uint32][]func(error)
	closed    bool
}

// Dial connects to the primary.
func Dial(address string) (*Producer, error) {
	conn, err := net.Dial("tcp", address)
	if err != nil {
		return nil, err
	}
	p := &Producer{conn: conn, sent: map[uint32][]func(error){}}
	p.ready.L = &p.mu
	go p.sendFrames()
	go p.readAcks()
	return p, nil
}

// Send buffers a record, and calls done when it is acknowledged. At most 4 MiB may be in flight.
func (p *Producer) Send(_ string, value []byte, done func(error)) {
	p.mu.Lock()
	if len(p.frame) == 0 {
		p.frame = append(p.frame, make([]byte, headerBytes)...)
	}
	p.frame = binary.LittleEndian.AppendUint32(p.frame, uint32(len(value)))
	p.frame = append(p.frame, value...)
	p.callbacks = append(p.callbacks, done)
	full := len(p.frame) >= eagerBytes
	p.mu.Unlock()
	if full {
		p.ready.Signal()
	}
}

// Flush starts to send the buffered records.
func (p *Producer) Flush() { p.ready.Signal() }

// Close abandons unacknowledged records.
func (p *Producer) Close() {
	p.mu.Lock()
	p.closed = true
	p.mu.Unlock()
	p.ready.Signal()
	_ = p.conn.Close()
}

func (p *Producer) sendFrames() {
	var frame []byte
	for id := uint32(0); ; id++ {
		p.mu.Lock()
		for len(p.callbacks) == 0 && !p.closed {
			p.ready.Wait()
		}
		if p.closed {
			p.mu.Unlock()
			return
		}
		records := len(p.callbacks)
		frame, p.frame = p.frame, frame[:0]
		p.sent[id], p.callbacks = p.callbacks, nil
		p.mu.Unlock()
		writeHeader(frame, records, id)
		if _, err := p.conn.Write(frame); err != nil {
			return
		}
	}
}

func (p *Producer) readAcks() {
	r := bufio.NewReader(p.conn)
	var ack [4]byte
	for {
		if _, err := io.ReadFull(r, ack[:]); err != nil {
			return
		}
		id := binary.LittleEndian.Uint32(ack[:])
		p.mu.Lock()
		callbacks := p.sent[id]
		delete(p.sent, id)
		p.mu.Unlock()
		for _, done := range callbacks {
			done(nil)
		}
	}
}
