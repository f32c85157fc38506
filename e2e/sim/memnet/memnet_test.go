package memnet

import (
	"errors"
	"io"
	"net"
	"os"
	"syscall"
	"testing"
	"testing/synctest"
	"time"
)

// pair is a connection from process a to port 80 of process b.
type pair struct {
	*testing.T
	net            *Network
	a, b           *Process
	client, server net.Conn
}

func withPair(t *testing.T, f func(pair)) {
	synctest.Test(t, func(t *testing.T) {
		n := New(1)
		p := pair{T: t, net: n, a: n.AddHost("a").StartProcess(), b: n.AddHost("b").StartProcess()}
		l, err := p.b.Listen(t.Context(), "b:80")
		p.wantError(err, nil)
		p.client, err = p.a.Dial(t.Context(), "tcp", l.Addr().String())
		p.wantError(err, nil)
		p.server, _ = l.Accept()
		f(p)
	})
}

func (p pair) wantError(got, want error) {
	p.Helper()
	if !errors.Is(got, want) {
		p.Fatalf("error %v, want %v", got, want)
	}
	if _, typed := errors.AsType[*os.SyscallError](got); errors.Is(got, syscall.ECONNRESET) && !typed {
		p.Fatalf("error %v is no os.SyscallError, so franz-go would not retry it", got)
	}
}

// wantRead checks what arrives within a second, and how the stream ends.
func (p pair) wantRead(c net.Conn, want string, end error) {
	p.Helper()
	c.SetReadDeadline(time.Now().Add(time.Second))
	got, err := io.ReadAll(c)
	p.wantError(err, end)
	if string(got) != want {
		p.Fatalf("read %q, want %q", got, want)
	}
}

func (p pair) wantDial(from *Process, addr string, want error) {
	p.Helper()
	_, err := from.Dial(p.Context(), "tcp", addr)
	p.wantError(err, want)
}

func TestBytesArriveInOrderBeforeTheEnd(t *testing.T) {
	withPair(t, func(p pair) {
		const text = "each byte has its own delay"
		for i := range text {
			io.WriteString(p.client, text[i:i+1])
		}
		p.client.Close()
		p.wantRead(p.server, text, nil)
		p.wantRead(p.client, "", net.ErrClosed)
	})
}

func TestOneWayCutHoldsBytesUntilItHeals(t *testing.T) {
	withPair(t, func(p pair) {
		p.net.CutOneWay(p.a.host, p.b.host)
		io.WriteString(p.client, "held")
		io.WriteString(p.server, "passes")
		p.wantRead(p.server, "", os.ErrDeadlineExceeded)
		p.wantRead(p.client, "passes", os.ErrDeadlineExceeded)
		p.wantDial(p.b, "a:80", syscall.ETIMEDOUT)
		time.AfterFunc(time.Millisecond, p.net.Heal)
		p.wantRead(p.server, "held", os.ErrDeadlineExceeded)
	})
}

func TestResetBreaksBothEnds(t *testing.T) {
	withPair(t, func(p pair) {
		io.WriteString(p.client, "lost")
		p.net.Reset(p.b.host)
		p.wantRead(p.server, "", syscall.ECONNRESET)
		p.wantRead(p.client, "", syscall.ECONNRESET)
		p.wantDial(p.a, "b:80", nil)
	})
}

func TestKilledProcessReachesNobodyAndFreesItsPorts(t *testing.T) {
	withPair(t, func(p pair) {
		next := p.b.host.StartProcess()
		_, err := next.Listen(p.Context(), "b:80")
		p.wantError(err, syscall.EADDRINUSE)
		p.b.Kill()
		io.WriteString(p.server, "too late")
		p.wantRead(p.client, "", syscall.ECONNRESET)
		p.wantDial(p.a, "b:80", syscall.ECONNREFUSED)
		_, err = next.Listen(p.Context(), "b:80")
		p.wantError(err, nil)
		p.wantDial(p.b, "b:80", syscall.ENETDOWN)
	})
}

func TestPowerLossIsSilentUntilRestartOrTimeout(t *testing.T) {
	withPair(t, func(p pair) {
		p.b.host.PowerOff()
		_, err := io.WriteString(p.client, "unheard")
		p.wantError(err, nil)
		p.wantRead(p.client, "", os.ErrDeadlineExceeded)
		p.b.host.StartProcess()
		p.wantRead(p.client, "", syscall.ECONNRESET)
	})
	withPair(t, func(p pair) {
		p.b.host.PowerOff()
		p.wantDial(p.a, "b:80", syscall.ETIMEDOUT)
		p.wantRead(p.client, "", syscall.ETIMEDOUT)
	})
}

func TestNamesResolvePerHost(t *testing.T) {
	withPair(t, func(p pair) {
		p.wantDial(p.b, "127.0.0.1:80", nil)
		p.wantDial(p.a, "127.0.0.1:80", syscall.ECONNREFUSED)
		_, err := p.a.LookupIPAddr(p.Context(), "c")
		if dns, ok := errors.AsType[*net.DNSError](err); !ok || !dns.IsNotFound {
			p.Errorf("an unknown name: %v", err)
		}
	})
}

func TestCutDropsPackets(t *testing.T) {
	withPair(t, func(p pair) {
		from, _ := p.a.ListenGossip("a:7")
		to, _ := p.b.ListenGossip("b:7")
		p.net.Cut(p.b.host, p.a.host)
		from.WriteTo([]byte("dropped"), "b:7")
		p.net.Heal()
		<-time.After(time.Second)
		from.WriteTo([]byte("sent"), "b:7")
		if got := <-to.PacketCh(); string(got.Buf) != "sent" || got.From.String() != p.a.host.Addr(7) {
			p.Errorf("got %q from %v", got.Buf, got.From)
		}
	})
}
