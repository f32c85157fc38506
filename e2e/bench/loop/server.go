package loop

import (
	"bufio"
	"encoding/binary"
	"io"
	"net"
	"slices"
	"sync"
)

const readBufferBytes = 1 << 20

// Follow runs a follower until the first error. It leaves its cleanup to the end of the process. It
// listens once its file is ready.
func Follow(path, address string) error {
	l, err := createLog(path)
	if err != nil {
		return err
	}
	listener, err := net.Listen("tcp", address)
	if err != nil {
		return err
	}
	var conn net.Conn
	var r *bufio.Reader
	for { // readiness probes send nothing
		if conn, err = listener.Accept(); err != nil {
			return err
		}
		r = bufio.NewReaderSize(conn, readBufferBytes)
		if _, err := r.Peek(1); err == nil {
			break
		}
		_ = conn.Close()
	}
	q, failed := newQueue(), make(chan error, 2)
	go func() {
		failed <- l.run(q, func(end int64) error {
			_, err := conn.Write(binary.LittleEndian.AppendUint64(nil, uint64(end)))
			return err
		})
	}()
	go func() {
		for {
			frame, err := readFrame(r)
			if err != nil {
				failed <- err
				return
			}
			q.add(frame)
		}
	}()
	return <-failed
}

// Lead is like Follow for the primary. The followers must be listening.
func Lead(path, address string, followers []string) error {
	l, err := createLog(path)
	if err != nil {
		return err
	}
	p := &primary{queues: []*queue{newQueue()}, durable: make([]int64, 1+len(followers))}
	failed := make(chan error, 2+2*len(followers))
	local := p.queues[0]
	go func() { failed <- l.run(local, func(end int64) error { p.advance(0, end); return nil }) }()
	for i, follower := range followers {
		conn, err := net.Dial("tcp", follower)
		if err != nil {
			return err
		}
		q := newQueue()
		p.queues = append(p.queues, q)
		go func() { failed <- sendFrames(conn, q) }()
		go func() { failed <- p.readConfirmations(conn, 1+i) }()
	}
	listener, err := net.Listen("tcp", address)
	if err != nil {
		return err
	}
	go func() {
		for {
			conn, err := listener.Accept()
			if err != nil {
				failed <- err
				return
			}
			go p.serveProducer(conn)
		}
	}()
	return <-failed
}

type primary struct {
	order  sync.Mutex // gives frames the same order in all queues
	queues []*queue   // by node; the first feeds the local file

	mu      sync.Mutex
	durable []int64 // by node
	waiting []waitingFrame
}

type waitingFrame struct {
	producer net.Conn
	id       uint32
	end      int64
}

func sendFrames(conn net.Conn, q *queue) error {
	for {
		frames, _ := q.take()
		if _, err := (*net.Buffers)(&frames).WriteTo(conn); err != nil {
			return err
		}
	}
}

func (p *primary) readConfirmations(conn net.Conn, node int) error {
	r := bufio.NewReader(conn)
	var end [8]byte
	for {
		if _, err := io.ReadFull(r, end[:]); err != nil {
			return err
		}
		p.advance(node, int64(binary.LittleEndian.Uint64(end[:])))
	}
}

// advance records a node's durable end, and acknowledges the frames that a majority has.
func (p *primary) advance(node int, end int64) {
	p.mu.Lock()
	p.durable[node] = end
	commit := slices.Sorted(slices.Values(p.durable))[(len(p.durable)-1)/2]
	n := 0
	for n < len(p.waiting) && p.waiting[n].end <= commit {
		n++
	}
	committed := p.waiting[:n]
	p.waiting = p.waiting[n:]
	p.mu.Unlock()
	var ids []byte
	for i, f := range committed {
		ids = binary.LittleEndian.AppendUint32(ids, f.id)
		if i+1 == n || committed[i+1].producer != f.producer {
			_, _ = f.producer.Write(ids) // a producer that has left needs no acknowledgement
			ids = ids[:0]
		}
	}
}

func (p *primary) serveProducer(conn net.Conn) {
	defer func() { _ = conn.Close() }()
	r := bufio.NewReaderSize(conn, readBufferBytes)
	for {
		frame, err := readFrame(r)
		if err != nil {
			return
		}
		p.order.Lock()
		p.mu.Lock()
		p.waiting = append(p.waiting, waitingFrame{conn, frameID(frame), p.queues[0].add(frame)})
		p.mu.Unlock()
		for _, q := range p.queues[1:] {
			q.add(frame)
		}
		p.order.Unlock()
	}
}
