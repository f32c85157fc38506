// Package rafttransport carries Raft messages and snapshots between brokers. It is wire-compatible
// with dragonboat's transport, but survives connection and accept errors and picks up rotated
// certificates.
//
// A frame is the bytes AE 7D, an 18-byte big-endian header, and the payload. The header holds the
// kind (2 bytes: 100 for messages, 200 for a snapshot chunk), the payload length (8), the IEEE
// CRC32 of the header with this field zeroed (4), and the CRC32 of the payload (4, zero over TLS).
// After a snapshot, the sender writes the close marker 00 00 and waits for it to be echoed.
// Kind 300 is an extension: a connection with one request to the Guard, and its response.
//
// Dragonboat starts and closes the transport. All goroutines have exited when Close returns.
package rafttransport

import (
	"context"
	"crypto/tls"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"log/slog"
	"net"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/lni/dragonboat/v4/config"
	"github.com/lni/dragonboat/v4/raftio"
	pb "github.com/lni/dragonboat/v4/raftpb"

	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/services/host/machine"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/vfs"
)

const (
	magic       = 0xae7d
	closeMarker = 0x0000
	headerSize  = 2 + 18

	kindMessages = 100
	kindSnapshot = 200
	kindCall     = 300

	// maxPayload limits a frame. Dragonboat batches up to 64 MiB, and the last message may add as
	// much again.
	maxPayload = 192 << 20
	// chunkBytes is the amount transferred per chunkTimeout. Frame memory is allocated as data
	// arrives.
	chunkBytes   = 1 << 20
	chunkTimeout = 10 * time.Second
	// idleTimeout closes idle connections; dragonboat closes its own after a minute. The first
	// frame must arrive within firstFrameTimeout.
	idleTimeout       = 3 * time.Minute
	firstFrameTimeout = 30 * time.Second
	// dialTimeout limits a plaintext dial, and handshakeTimeout an inbound TLS handshake.
	dialTimeout      = 5 * time.Second
	handshakeTimeout = 5 * time.Second
	// minConnLimit is the lower bound of the inbound connection limit.
	minConnLimit = 64
	// maxReusedBuffer is the largest buffer that a connection reuses.
	maxReusedBuffer = 4 << 20
)

// Security provides inter-broker TLS with the current certificates.
type Security interface {
	// AcceptPeer wraps an accepted connection, before its handshake.
	AcceptPeer(net.Conn) *tls.Conn
	// Dial connects to host:port and completes the handshake.
	Dial(ctx context.Context, network, addr string) (net.Conn, error)
}

// DialFunc has the contract of net.Dialer.DialContext.
type DialFunc func(ctx context.Context, network, addr string) (net.Conn, error)

// Port is a broker's Raft listener. It implements config.TransportFactory.
type Port struct {
	// Dial opens plaintext connections. Nil: the network of Listen. Set it before Create.
	Dial DialFunc
	// Guard is optional. Set it before Create.
	Guard Guard

	network   machine.Network
	listeners []net.Listener
	tls       Security // nil: plaintext
	log       *slog.Logger
}

var _ config.TransportFactory = (*Port)(nil)

// listenWithRetry briefly retries a port in use, since another program's outbound connection may
// hold it.
func listenWithRetry(ctx context.Context, network machine.Network, addr string) (net.Listener, error) {
	for tries := 0; ; tries++ {
		l, err := network.Listen(ctx, addr)
		if !errors.Is(err, syscall.EADDRINUSE) || tries == 10 {
			return l, err
		}
		select {
		case <-ctx.Done():
			return nil, err
		case <-time.After(100 * time.Millisecond):
		}
	}
}

// Listen binds host:port on every address of the host. Port 0 picks a free one. It returns
// storage.ErrInvalid or an error of package net.
func Listen(
	ctx context.Context, network machine.Network, addr string, security Security, log *slog.Logger,
) (*Port, error) {
	host, port, err := net.SplitHostPort(addr)
	if err != nil {
		return nil, fmt.Errorf("address %q: want host:port: %w", addr, storage.ErrInvalid)
	}
	hosts, err := resolveHost(ctx, network, host)
	if err != nil {
		return nil, err
	}
	p := &Port{network: network, tls: security, log: log}
	for _, h := range hosts {
		l, err := listenWithRetry(ctx, network, net.JoinHostPort(h, port))
		if err != nil {
			return nil, errors.Join(err, p.Release())
		}
		if port == "0" { // the same one for all
			if _, port, err = net.SplitHostPort(l.Addr().String()); err != nil {
				return nil, errors.Join(err, l.Close(), p.Release())
			}
		}
		p.listeners = append(p.listeners, l)
	}
	return p, nil
}

// resolveHost resolves a name to its IPv4 addresses, or else its IPv6 addresses.
func resolveHost(ctx context.Context, network machine.Network, host string) ([]string, error) {
	if host == "" || net.ParseIP(host) != nil {
		return []string{host}, nil
	}
	var four, six []string
	found, err := network.LookupIPAddr(ctx, host)
	if err != nil {
		return nil, err
	}
	seen := map[string]bool{}
	for _, a := range found {
		switch s := a.String(); {
		case seen[s]:
		case a.IP.To4() != nil:
			four = append(four, s)
			seen[s] = true
		default:
			six = append(six, s)
			seen[s] = true
		}
	}
	if len(four) > 0 {
		return four, nil
	}
	return six, nil
}

// Number returns the port number.
func (p *Port) Number() string {
	_, port, err := net.SplitHostPort(p.listeners[0].Addr().String())
	if err != nil {
		return ""
	}
	return port
}

// Release closes the listeners. After Create, dragonboat does this.
func (p *Port) Release() error {
	var errs []error
	for _, l := range p.listeners {
		if err := l.Close(); !errors.Is(err, net.ErrClosed) {
			errs = append(errs, err)
		}
	}
	return errors.Join(errs...)
}

// Validate implements config.TransportFactory. Addresses are checked on listen and dial instead.
func (p *Port) Validate(string) bool { return true }

// Create implements config.TransportFactory.
func (p *Port) Create(
	_ config.NodeHostConfig, messages raftio.MessageHandler, chunks raftio.ChunkHandler,
) raftio.ITransport {
	ctx, stop := context.WithCancel(context.Background())
	return &tcpTransport{
		port: p, messages: messages, chunks: chunks, ctx: ctx, stop: stop, open: map[net.Conn]struct{}{},
	}
}

// tcpTransport accepts and dials connections for dragonboat.
type tcpTransport struct {
	port     *Port
	messages raftio.MessageHandler
	chunks   raftio.ChunkHandler

	accepted  atomic.Uint64 // numbers the inbound connections
	proposals proposalFilter

	ctx  context.Context // canceled by Close
	stop context.CancelFunc
	wg   sync.WaitGroup

	mu   sync.Mutex
	open map[net.Conn]struct{} // inbound connections
}

var _ raftio.ITransport = (*tcpTransport)(nil)

// Name implements raftio.ITransport.
func (t *tcpTransport) Name() string { return "malachi" }

// Start implements raftio.ITransport.
func (t *tcpTransport) Start() error {
	for _, l := range t.port.listeners {
		t.wg.Go(func() { t.accept(l) })
	}
	return nil
}

// Close implements raftio.ITransport.
func (t *tcpTransport) Close() error {
	t.stop()
	err := t.port.Release()
	t.mu.Lock()
	for c := range t.open {
		_ = c.Close() // its reader ends with it
	}
	t.mu.Unlock()
	t.wg.Wait()
	return err
}

// accept accepts connections until the listener is closed. All other errors are treated as
// transient.
func (t *tcpTransport) accept(l net.Listener) {
	backoff := pause.Backoff{First: 5 * time.Millisecond, Max: time.Second}
	for wait := backoff.First; ; {
		c, err := l.Accept()
		switch {
		case err == nil:
			wait = backoff.First
			number := t.accepted.Add(1)
			t.wg.Go(func() { t.serve(c, number) })
			continue
		case errors.Is(err, net.ErrClosed) || t.ctx.Err() != nil:
			return
		case wait == backoff.First:
			t.port.log.Warn("cannot accept a broker connection; retrying", "port", "raft", "error", err)
		}
		select {
		case <-time.After(wait):
		case <-t.ctx.Done():
			return
		}
		wait = backoff.After(wait)
	}
}

// trackConn registers a connection for Close until forget is called. It returns false after Close
// or at the connection limit.
func (t *tcpTransport) trackConn(c net.Conn) (forget func(), ok bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.ctx.Err() != nil || len(t.open) >= max(minConnLimit, vfs.Descriptors()/8) {
		return nil, false
	}
	t.open[c] = struct{}{}
	return func() {
		t.mu.Lock()
		delete(t.open, c)
		t.mu.Unlock()
	}, true
}

// serve reads frames until the connection ends. A malformed frame closes only that connection.
func (t *tcpTransport) serve(c net.Conn, number uint64) {
	defer func() { _ = c.Close() }() // only the close marker is ever written
	forget, ok := t.trackConn(c)
	if !ok {
		return
	}
	defer forget()
	plain := t.port.tls == nil
	if !plain {
		s := t.port.tls.AcceptPeer(c)
		ctx, cancel := context.WithTimeout(t.ctx, handshakeTimeout)
		err := s.HandshakeContext(ctx)
		cancel()
		if err != nil {
			t.port.log.Debug("handshake with another broker failed",
				"port", "raft", "peer", c.RemoteAddr().String(), "error", err)
			return
		}
		c = s
	}
	var buf []byte
	for timeout := firstFrameTimeout; ; timeout = idleTimeout {
		kind, payload, err := readFrame(c, buf, plain, timeout)
		if err != nil {
			if !errors.Is(err, io.EOF) && t.ctx.Err() == nil {
				t.port.log.Debug("connection of another broker ended",
					"port", "raft", "peer", c.RemoteAddr().String(), "error", err)
			}
			return
		}
		if !t.deliver(c, number, kind, payload) {
			return
		}
		if buf = payload[:0]; cap(buf) > maxReusedBuffer {
			buf = nil
		}
	}
}

// deliver passes a payload to dragonboat, which copies it, and reports whether to keep reading.
func (t *tcpTransport) deliver(c net.Conn, number uint64, kind int, payload []byte) bool {
	switch kind {
	case kindMessages:
		var m pb.MessageBatch
		return m.Unmarshal(payload) == nil && t.deliverAdmitted(number, m)
	case kindSnapshot:
		var chunk pb.Chunk
		return chunk.Unmarshal(payload) == nil && t.chunks(chunk)
	case kindCall:
		t.port.respond(c, payload)
		return false
	}
	if c.SetWriteDeadline(time.Now().Add(chunkTimeout)) == nil {
		_, _ = c.Write([]byte{closeMarker, closeMarker}) // the peer closes either way
	}
	return false
}

// readFrame reads one frame, reusing buf if it fits. Kind 0 is the close marker.
func readFrame(c net.Conn, buf []byte, plain bool, timeout time.Duration) (kind int, payload []byte, err error) {
	var head [headerSize]byte
	if err := c.SetReadDeadline(time.Now().Add(timeout)); err != nil {
		return 0, nil, err
	}
	if _, err := io.ReadFull(c, head[:2]); err != nil {
		return 0, nil, err
	}
	switch binary.BigEndian.Uint16(head[:]) {
	case closeMarker:
		return 0, nil, nil
	case magic:
	default:
		return 0, nil, fmt.Errorf("not a frame: %w", storage.ErrCorrupt)
	}
	if err := c.SetReadDeadline(time.Now().Add(chunkTimeout)); err != nil {
		return 0, nil, err
	}
	if _, err := io.ReadFull(c, head[2:]); err != nil {
		return 0, nil, err
	}
	kind, size, sum, err := parseHeader(head[2:])
	if err != nil {
		return 0, nil, err
	}
	payload = buf[:0]
	for len(payload) < size {
		n := min(size-len(payload), chunkBytes)
		if at := len(payload); cap(payload)-at < n {
			payload = append(payload, make([]byte, n)...)
		} else {
			payload = payload[:at+n]
		}
		if err := c.SetReadDeadline(time.Now().Add(chunkTimeout)); err != nil {
			return 0, nil, err
		}
		if _, err := io.ReadFull(c, payload[len(payload)-n:]); err != nil {
			return 0, nil, err
		}
	}
	if plain && crc32.ChecksumIEEE(payload) != sum {
		return 0, nil, fmt.Errorf("payload: CRC: %w", storage.ErrCorrupt)
	}
	return kind, payload, nil
}

func parseHeader(h []byte) (kind, size int, sum uint32, err error) {
	want := binary.BigEndian.Uint32(h[10:])
	var bare [headerSize - 2]byte
	copy(bare[:], h)
	clear(bare[10:14])
	kind = int(binary.BigEndian.Uint16(h))
	n := binary.BigEndian.Uint64(h[2:])
	switch {
	case crc32.ChecksumIEEE(bare[:]) != want:
		return 0, 0, 0, fmt.Errorf("header: CRC: %w", storage.ErrCorrupt)
	case kind != kindMessages && kind != kindSnapshot && kind != kindCall, n == 0:
		return 0, 0, 0, fmt.Errorf("frame of kind %d and %d bytes: %w", kind, n, storage.ErrCorrupt)
	case n > maxPayload:
		return 0, 0, 0, fmt.Errorf("frame of %d bytes, limit %d: %w", n, maxPayload, storage.ErrTooLarge)
	}
	return kind, int(n), binary.BigEndian.Uint32(h[14:]), nil
}

// putHeader fills the first headerSize bytes of a frame.
func putHeader(frame []byte, kind int, plain bool) {
	payload := frame[headerSize:]
	binary.BigEndian.PutUint16(frame, magic)
	h := frame[2:headerSize]
	binary.BigEndian.PutUint16(h, uint16(kind))
	binary.BigEndian.PutUint64(h[2:], uint64(len(payload)))
	clear(h[10:])
	if plain {
		binary.BigEndian.PutUint32(h[14:], crc32.ChecksumIEEE(payload))
	}
	binary.BigEndian.PutUint32(h[10:], crc32.ChecksumIEEE(h))
}

// link is a connection to another broker, used by one goroutine of the library.
type link struct {
	c     net.Conn
	plain bool
	buf   []byte
}

// dial connects to another broker.
func (p *Port) dial(ctx context.Context, target string) (*link, error) {
	if s := p.tls; s != nil {
		c, err := s.Dial(ctx, "tcp", target)
		return &link{c: c}, err
	}
	dial := p.Dial
	if dial == nil {
		dial = p.network.Dial
	}
	ctx, cancel := context.WithTimeout(ctx, dialTimeout)
	defer cancel()
	c, err := dial(ctx, "tcp", target)
	return &link{c: c, plain: true}, err
}

// GetConnection implements raftio.ITransport.
func (t *tcpTransport) GetConnection(ctx context.Context, target string) (raftio.IConnection, error) {
	l, err := t.port.dial(ctx, target)
	if err != nil {
		return nil, err
	}
	return messageLink{l, t.port.Guard}, nil
}

// GetSnapshotConnection implements raftio.ITransport.
func (t *tcpTransport) GetSnapshotConnection(ctx context.Context, target string) (raftio.ISnapshotConnection, error) {
	l, err := t.port.dial(ctx, target)
	if err != nil {
		return nil, err
	}
	return snapshotLink{l}, nil
}

// send writes one frame whose payload marshal puts into size bytes or fewer.
func (l *link) send(kind, size int, m pb.Marshaler) error {
	if cap(l.buf) < headerSize+size {
		l.buf = make([]byte, headerSize+size)
	}
	n, err := m.MarshalTo(l.buf[headerSize : headerSize+size])
	if err != nil {
		return fmt.Errorf("encode for another broker: %w", err)
	}
	frame := l.buf[:headerSize+n]
	putHeader(frame, kind, l.plain)
	if cap(l.buf) > maxReusedBuffer {
		l.buf = nil
	}
	return l.writeFrame(frame)
}

func (l *link) writeFrame(frame []byte) error {
	for len(frame) > 0 {
		piece := frame[:min(len(frame), chunkBytes)]
		if err := l.c.SetWriteDeadline(time.Now().Add(chunkTimeout)); err != nil {
			return err
		}
		if _, err := l.c.Write(piece); err != nil {
			return err
		}
		frame = frame[len(piece):]
	}
	return nil
}

type messageLink struct {
	*link
	guard Guard // may be nil
}

// SendMessageBatch implements raftio.IConnection.
func (l messageLink) SendMessageBatch(b pb.MessageBatch) error {
	if l.guard != nil {
		for i := range b.Requests {
			l.guard.ObserveSent(&b.Requests[i])
		}
	}
	return l.send(kindMessages, b.SizeUpperLimit(), &b)
}

// Close implements raftio.IConnection.
func (l messageLink) Close() { _ = l.c.Close() } // Raft resends lost messages

type snapshotLink struct{ *link }

// SendChunk implements raftio.ISnapshotConnection.
func (l snapshotLink) SendChunk(c pb.Chunk) error { return l.send(kindSnapshot, c.Size(), &c) }

// Close implements raftio.ISnapshotConnection. It waits for the peer's acknowledgement.
func (l snapshotLink) Close() {
	if l.c.SetDeadline(time.Now().Add(chunkTimeout)) == nil {
		if _, err := l.c.Write([]byte{closeMarker, closeMarker}); err == nil {
			_, _ = io.ReadFull(l.c, make([]byte, 2)) // or it has closed
		}
	}
	_ = l.c.Close()
}
