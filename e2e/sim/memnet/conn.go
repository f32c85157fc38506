package memnet

import (
	"errors"
	"io"
	"net"
	"os"
	"slices"
	"sync"
	"syscall"
	"time"
)

// conn is one end of a TCP connection.
type conn struct {
	net   *Network
	owner *Process
	port  uint16
	peer  *conn

	inbox    []segment
	err      error // of all further calls
	readable *sync.Cond
	alarm    *time.Timer // signals readable

	readDeadline, writeDeadline time.Time

	busyUntil time.Time // when a shaped connection has sent all earlier writes
}

// segment is one write, or the end of the stream.
type segment struct {
	arrives time.Time
	data    []byte
	pooled  []byte // the buffer of data, on a shaped network
	end     error  // io.EOF or a reset
}

func newConn(owner *Process, port uint16) *conn {
	c := &conn{net: owner.net, owner: owner, port: port, readable: sync.NewCond(&owner.net.mu)}
	c.net.conns[c] = true
	return c
}

func hasPassed(t time.Time) bool { return !t.IsZero() && !time.Now().Before(t) }

func (c *conn) Read(p []byte) (int, error) {
	c.net.mu.Lock()
	defer c.net.mu.Unlock()
	for {
		until := c.readDeadline
		switch {
		case c.err != nil:
			return 0, c.wrapError("read", c.err)
		case hasPassed(until):
			return 0, c.wrapError("read", os.ErrDeadlineExceeded)
		case len(c.inbox) == 0 || !c.hearsPeer():
		case hasPassed(c.inbox[0].arrives):
			return c.takeSegment(p)
		case until.IsZero() || c.inbox[0].arrives.Before(until):
			until = c.inbox[0].arrives
		}
		if !until.IsZero() {
			c.setAlarm(time.Until(until))
		}
		c.readable.Wait()
	}
}

func (c *conn) hearsPeer() bool { return c.net.carries(c.peer.owner.host, c.owner.host) }

func (c *conn) takeSegment(p []byte) (int, error) {
	s := &c.inbox[0]
	if s.end == io.EOF {
		return 0, io.EOF
	} else if s.end != nil {
		return 0, c.wrapError("read", s.end)
	}
	n := copy(p, s.data)
	if s.data = s.data[n:]; len(s.data) == 0 {
		c.net.shape.recycle(s.pooled)
		c.inbox = c.inbox[1:]
	}
	return n, nil
}

func (c *conn) setAlarm(after time.Duration) {
	if c.alarm != nil {
		c.alarm.Reset(after)
		return
	}
	c.alarm = time.AfterFunc(after, func() {
		c.net.mu.Lock()
		defer c.net.mu.Unlock()
		c.readable.Broadcast()
	})
}

func (c *conn) Write(p []byte) (int, error) {
	c.net.mu.Lock()
	defer c.net.mu.Unlock()
	switch {
	case c.err != nil:
		return 0, c.wrapError("write", c.err)
	case hasPassed(c.writeDeadline):
		return 0, c.wrapError("write", os.ErrDeadlineExceeded)
	case c.peer.err != nil && c.hearsPeer():
		return 0, c.wrapError("write", syscall.EPIPE)
	case len(p) > 0 && c.net.shape != nil:
		c.sendShaped(p)
	case len(p) > 0:
		c.send(segment{data: slices.Clone(p)})
	}
	return len(p), nil
}

func (c *conn) send(s segment) {
	if c.err != nil || c.peer.err != nil {
		return
	}
	c.net.addToDigest(s.data)
	port := min(c.port, c.peer.port) // the other one is ephemeral
	c.owner.host.messages[port]++
	c.owner.host.bytesOut[port] += len(s.data)
	c.peer.owner.host.bytesIn[port] += len(s.data)
	s.arrives = time.Now().Add(c.net.drawDelay(c.owner.host, c.peer.owner.host))
	if c.peer.inbox = append(c.peer.inbox, s); len(c.peer.inbox) == 1 {
		c.peer.readable.Broadcast()
	}
}

func (c *conn) Close() error {
	c.net.mu.Lock()
	defer c.net.mu.Unlock()
	c.send(segment{end: io.EOF})
	c.fail(net.ErrClosed)
	return nil
}

// abort breaks this end. The peer gets a reset instead of its unread bytes, or times out if no
// reset reaches it.
func (c *conn) abort() {
	if c.err != nil {
		return
	}
	c.peer.inbox = nil
	c.send(segment{end: syscall.ECONNRESET})
	c.fail(syscall.ECONNRESET)
	time.AfterFunc(giveUpAfter, func() {
		c.net.mu.Lock()
		defer c.net.mu.Unlock()
		if c.peer.err == nil {
			c.peer.fail(syscall.ETIMEDOUT)
		}
	})
}

func (c *conn) fail(err error) {
	c.err = err
	c.inbox = nil
	delete(c.net.conns, c)
	c.readable.Broadcast()
}

func (c *conn) wrapError(op string, err error) error {
	return &net.OpError{Op: op, Net: "tcp", Source: c.LocalAddr(), Addr: c.RemoteAddr(), Err: wrapErrno(op, err)}
}

// wrapErrno gives a system error the type that package net does. Clients retry by that type.
func wrapErrno(call string, err error) error {
	if errno, ok := errors.AsType[syscall.Errno](err); ok {
		return os.NewSyscallError(call, errno)
	}
	return err
}

func (c *conn) SetReadDeadline(t time.Time) error {
	c.net.mu.Lock()
	defer c.net.mu.Unlock()
	c.readDeadline = t
	c.readable.Broadcast()
	return nil
}

func (c *conn) SetWriteDeadline(t time.Time) error {
	c.net.mu.Lock()
	defer c.net.mu.Unlock()
	c.writeDeadline = t
	return nil
}

func (c *conn) SetDeadline(t time.Time) error {
	_ = c.SetWriteDeadline(t) // it cannot fail
	return c.SetReadDeadline(t)
}

func (c *conn) LocalAddr() net.Addr  { return c.owner.tcpAddr(c.port) }
func (c *conn) RemoteAddr() net.Addr { return c.peer.LocalAddr() }
