package rpc

import (
	"context"
	"io"
	"net/http"
	"testing"
	"testing/synctest"
	"time"

	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/storage"
)

// pacedBody sends some bytes every ten seconds, and ignores deadlines.
type pacedBody struct {
	http.ResponseWriter
	step, left int
}

func (*pacedBody) SetReadDeadline(time.Time) error { return nil }

func (p *pacedBody) Read(b []byte) (int, error) {
	if p.left == 0 {
		return 0, io.EOF
	}
	<-time.After(10 * time.Second)
	n := min(len(b), p.step, p.left)
	p.left -= n
	return n, nil
}

func newPacedBody(step, size int) (*body, *pacedBody) {
	sender := &pacedBody{step: step, left: size}
	return &body{
		ReadCloser: io.NopCloser(sender), control: http.NewResponseController(sender), size: int64(size), http1: true,
	}, sender
}

func TestReservedBodyMustMakeProgress(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		for step, arrives := range map[int]bool{1 << 10: false, 64 << 10: true} {
			b, _ := newPacedBody(step, 1<<20)
			ctx, ticket, err := b.admit(t.Context(), admission.New(admission.Config{}, admission.Deps{}),
				admission.Call{Limit: storage.LimitRequest})
			if err != nil {
				t.Fatal(err)
			}
			_, release, err := b.readAll()
			release()
			if (ticket.End(ctx, err) == nil) != arrives {
				t.Errorf("%d bytes every ten seconds: %v", step, err)
			}
		}
	})
}

func TestOversizedBodyIsDiscardedOnASlowLink(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b, sender := newPacedBody(32<<10, 64<<10)
		b.size = int64(storage.LimitBody.Max) + 1
		_, _, err := b.admit(t.Context(), admission.New(admission.Config{}, admission.Deps{}),
			admission.Call{Limit: storage.LimitBody})
		b.discard()
		if err == nil || sender.left > 0 {
			t.Errorf("%d bytes were left unread after the error %v", sender.left, err)
		}
	})
}

func TestServerDeadlinePrecedesCallerDeadline(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		for _, c := range []struct{ patience, ends time.Duration }{
			{10 * time.Second, 10*time.Second - responseMargin},
			{80 * time.Millisecond, 70 * time.Millisecond},
		} {
			caller, cancel := context.WithTimeout(t.Context(), c.patience)
			ctx, stop := withResponseMargin(caller)
			from := time.Now()
			<-ctx.Done()
			if took := time.Since(from); took != c.ends || caller.Err() != nil {
				t.Errorf("a call with %v ends after %v, want %v; the caller: %v",
					c.patience, took, c.ends, caller.Err())
			}
			stop()
			cancel()
		}
		ctx, stop := withResponseMargin(t.Context())
		defer stop()
		if _, ok := ctx.Deadline(); ok {
			t.Error("a call without a deadline has got one")
		}
	})
}
