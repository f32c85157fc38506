package main

import (
	"bufio"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"sync"
	"syscall"
	"unsafe"
)

type ceilFrame struct {
	conn *ceilConn
	id   uint32
	end  int64
}

type ceilConn struct {
	c  net.Conn
	mu sync.Mutex
}

// ceilLog is one node's file and its group commit.
type ceilLog struct {
	f      *os.File
	direct bool
	wrap   int64
	mu     sync.Mutex
	cond   *sync.Cond
	queue  [][]byte // frames not yet written
	queued int64    // stream bytes handed in
	synced func(int64)
	stage  []byte // aligned, for O_DIRECT
	off    int64
}

func openCeilLog(mode, dir string, synced func(int64)) *ceilLog {
	must := func(err error) {
		if err != nil {
			fmt.Fprintln(os.Stderr, err)
			os.Exit(1)
		}
	}
	l := &ceilLog{synced: synced}
	l.cond = sync.NewCond(&l.mu)
	must(os.MkdirAll(dir, 0o755))
	name := filepath.Join(dir, "log")
	flags := os.O_RDWR | os.O_CREATE
	if mode != "append" {
		l.wrap = ceilSize()
		f, err := os.OpenFile(name, flags, 0o644)
		must(err)
		if st, _ := f.Stat(); st.Size() < l.wrap {
			z := make([]byte, 4<<20)
			for o := int64(0); o < l.wrap; o += int64(len(z)) {
				_, err := f.WriteAt(z, o)
				must(err)
			}
			must(f.Sync())
		}
		f.Close()
	}
	if mode == "direct" {
		l.direct = true
		flags |= syscall.O_DIRECT | syscall.O_DSYNC
		b := make([]byte, 8<<20+4096)
		l.stage = b[4096-int(uintptr(unsafe.Pointer(&b[0]))&4095):][:8<<20]
	}
	f, err := os.OpenFile(name, flags, 0o644)
	must(err)
	l.f = f
	go l.run()
	return l
}

func (l *ceilLog) add(b []byte) (end int64) {
	l.mu.Lock()
	l.queue = append(l.queue, b)
	l.queued += int64(len(b))
	end = l.queued
	l.mu.Unlock()
	l.cond.Signal()
	return
}

func (l *ceilLog) run() {
	for {
		l.mu.Lock()
		for len(l.queue) == 0 {
			l.cond.Wait()
		}
		q, end := l.queue, l.queued
		l.queue = nil
		l.mu.Unlock()
		for len(q) > 0 {
			n, k := 0, 0
			for k < len(q) && (k == 0 || n+len(q[k]) <= 4<<20) && k < 1024 {
				n += len(q[k])
				k++
			}
			pad := n
			if l.direct {
				pad = (n + 4095) &^ 4095
			}
			if l.wrap > 0 && l.off+int64(pad) > l.wrap {
				l.off = 0
			}
			var err error
			if l.direct {
				b := l.stage[:0]
				for _, x := range q[:k] {
					b = append(b, x...)
				}
				_, err = l.f.WriteAt(l.stage[:pad], l.off)
			} else {
				err = pwritev(int(l.f.Fd()), q[:k], l.off)
			}
			if err != nil {
				fmt.Fprintln(os.Stderr, err)
				os.Exit(1)
			}
			l.off += int64(pad)
			q = q[k:]
		}
		if !l.direct {
			if err := syscall.Fdatasync(int(l.f.Fd())); err != nil {
				fmt.Fprintln(os.Stderr, err)
				os.Exit(1)
			}
		}
		l.synced(end)
	}
}

func pwritev(fd int, q [][]byte, off int64) error {
	var iov []syscall.Iovec
	n := 0
	for _, b := range q {
		v := syscall.Iovec{Base: &b[0]}
		v.SetLen(len(b))
		iov = append(iov, v)
		n += len(b)
	}
	r, _, e := syscall.Syscall6(syscall.SYS_PWRITEV, uintptr(fd), uintptr(unsafe.Pointer(&iov[0])), uintptr(len(iov)),
		uintptr(off), 0, 0)
	if e != 0 {
		return e
	}
	if int(r) != n {
		return io.ErrShortWrite
	}
	return nil
}

func readFrame(r *bufio.Reader) ([]byte, error) {
	h, err := r.Peek(frameHead)
	if err != nil {
		return nil, err
	}
	n := int(binary.LittleEndian.Uint32(h))
	if n > 64<<20 {
		return nil, errors.New("bad frame")
	}
	b := make([]byte, frameHead+n)
	if _, err := io.ReadFull(r, b); err != nil {
		return nil, err
	}
	if crc32.Checksum(b[frameHead:], castagnoli) != binary.LittleEndian.Uint32(b[8:]) {
		return nil, errors.New("bad checksum")
	}
	return b, nil
}

// serveCeiling runs one node, given its index, the node count, the mode and the data directory.
// Node 0 is the primary.
func serveCeiling(a []string) {
	me, _ := strconv.Atoi(a[0])
	n, _ := strconv.Atoi(a[1])
	if me > 0 {
		followCeiling(me, a[2], a[3])
		return
	}
	p := &ceilPrimary{durable: make([]int64, n)}
	p.moved = sync.NewCond(&p.mu)
	p.log = openCeilLog(a[2], a[3], func(end int64) { p.synced(0, end) })
	ln := listenCeiling(me)
	for i := 1; i < n; i++ {
		p.connect(i)
	}
	for {
		c, err := ln.Accept()
		if err != nil {
			return
		}
		go func() {
			defer c.Close()
			r := bufio.NewReaderSize(c, 1<<20)
			switch kind, _ := r.ReadByte(); kind {
			case 'C':
				p.consume(c)
			case 'P':
				p.produce(c, r)
			}
		}()
	}
}

// ceilPrimary takes the frames of all producers, and sends them to the followers.
type ceilPrimary struct {
	log   *ceilLog
	order sync.Mutex // frames have one order in the log and on all links
	links []*ceilLink

	mu      sync.Mutex
	moved   *sync.Cond
	durable []int64 // by node
	commit  int64
	waiting []ceilFrame
}

// synced notes how far a node's file is durable, and acknowledges what a majority has.
func (p *ceilPrimary) synced(node int, end int64) {
	p.mu.Lock()
	p.durable[node] = end
	ends := slices.Sorted(slices.Values(p.durable))
	var out []ceilFrame
	if c := ends[(len(ends)-1)/2]; c > p.commit {
		p.commit = c
		k := 0
		for k < len(p.waiting) && p.waiting[k].end <= c {
			k++
		}
		out, p.waiting = p.waiting[:k], slices.Clone(p.waiting[k:])
	}
	p.moved.Broadcast()
	p.mu.Unlock()
	for i := 0; i < len(out); {
		var b []byte
		j := i
		for ; j < len(out) && out[j].conn == out[i].conn; j++ {
			b = binary.LittleEndian.AppendUint32(b, out[j].id)
		}
		out[i].conn.mu.Lock()
		out[i].conn.c.Write(b)
		out[i].conn.mu.Unlock()
		i = j
	}
}

// ceilLink has the frames that a follower has not been sent.
type ceilLink struct {
	mu    sync.Mutex
	cond  *sync.Cond
	queue net.Buffers
}

// connect begins to send to a follower.
func (p *ceilPrimary) connect(node int) {
	c, err := net.Dial("tcp", fmt.Sprintf("127.0.0.1:%d", ceilPort+node))
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
	c.Write([]byte{'F'})
	l := &ceilLink{}
	l.cond = sync.NewCond(&l.mu)
	p.links = append(p.links, l)
	go func() {
		for {
			l.mu.Lock()
			for len(l.queue) == 0 {
				l.cond.Wait()
			}
			q := l.queue
			l.queue = nil
			l.mu.Unlock()
			if _, err := q.WriteTo(c); err != nil {
				return
			}
		}
	}()
	go func() {
		r := bufio.NewReader(c)
		var b [8]byte
		for {
			if _, err := io.ReadFull(r, b[:]); err != nil {
				return
			}
			p.synced(node, int64(binary.LittleEndian.Uint64(b[:])))
		}
	}()
}

// consume sends a reader everything that is committed, from the first frame on.
func (p *ceilPrimary) consume(c net.Conn) {
	f, err := os.Open(p.log.f.Name())
	if err != nil {
		return
	}
	defer f.Close()
	for pos := int64(0); ; {
		p.mu.Lock()
		// The two followers can commit what the primary's own file does not hold yet.
		for min(p.commit, p.durable[0]) <= pos {
			p.moved.Wait()
		}
		end := min(p.commit, p.durable[0])
		p.mu.Unlock()
		f.Seek(pos, 0)
		if _, err := io.Copy(c, io.LimitReader(f, end-pos)); err != nil {
			return
		}
		pos = end
	}
}

// produce takes the frames of one producer.
func (p *ceilPrimary) produce(c net.Conn, r *bufio.Reader) {
	conn := &ceilConn{c: c}
	for {
		b, err := readFrame(r)
		if err != nil {
			return
		}
		p.order.Lock()
		p.mu.Lock()
		end := p.log.add(b)
		p.waiting = append(p.waiting, ceilFrame{conn, binary.LittleEndian.Uint32(b[12:]), end})
		p.mu.Unlock()
		for _, l := range p.links {
			l.mu.Lock()
			l.queue = append(l.queue, b)
			l.mu.Unlock()
			l.cond.Signal()
		}
		p.order.Unlock()
	}
}

// listenCeiling comes after the log is open, so that a node is ready once it accepts.
func listenCeiling(me int) net.Listener {
	ln, err := net.Listen("tcp", fmt.Sprintf("127.0.0.1:%d", ceilPort+me))
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
	return ln
}

// followCeiling writes what the primary sends, and tells it how far that is durable.
func followCeiling(me int, mode, dir string) {
	var mu sync.Mutex
	var primary net.Conn
	log := openCeilLog(mode, dir, func(end int64) {
		var b [8]byte
		binary.LittleEndian.PutUint64(b[:], uint64(end))
		mu.Lock()
		c := primary
		mu.Unlock()
		if c != nil {
			c.Write(b[:])
		}
	})
	ln := listenCeiling(me)
	for {
		c, err := ln.Accept()
		if err != nil {
			return
		}
		go func() {
			r := bufio.NewReaderSize(c, 1<<20)
			if k, err := r.ReadByte(); err != nil || k != 'F' {
				c.Close()
				return
			}
			mu.Lock()
			primary = c
			mu.Unlock()
			for {
				b, err := readFrame(r)
				if err != nil {
					return
				}
				log.add(b)
			}
		}()
	}
}
