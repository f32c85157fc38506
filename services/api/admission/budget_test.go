package admission

import (
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/storage"
)

// Stalled connections cannot starve small calls.
func TestSmallCallsFindRoom(t *testing.T) {
	inv.Covers(t, "INV-O7")
	b := newBudget(384 << 20)
	for _, size := range []int64{8 << 20, 1 << 20, 300 << 10} {
		n := 0
		for b.tryAcquire(Account{Owner: fmt.Sprint(size, n)}, size) {
			n++
		}
	}
	for i := range 100 {
		if !b.tryAcquire(Account{Owner: fmt.Sprint("small ", i)}, 200<<10) {
			t.Fatalf("no room for small call %d: %d bytes are free", i, b.free)
		}
	}
	alone := newBudget(384 << 20)
	for alone.tryAcquire(Account{Owner: "one"}, 1<<20) {
	}
	if !alone.tryAcquire(Account{Owner: "another"}, 8<<20) {
		t.Errorf("one connection has left %d bytes", alone.free)
	}
}

// fill takes all that an account can get.
func fill(b *budget, who Account) (held int64) {
	for b.tryAcquire(who, 1<<20) {
		held += 1 << 20
	}
	return held
}

func TestTokensLeaveRoomForTheirUserAndBothForOthers(t *testing.T) {
	inv.Covers(t, "INV-O11")
	b := newBudget(defaultRequestBytes)
	tokens, keys := Account{Owner: "a", Tokens: true}, Account{Owner: "a"}
	byTokens, byKeys := fill(b, tokens), fill(b, keys)
	if other := fill(b, Account{Owner: "b"}); byKeys < 64<<20 || other < 32<<20 {
		t.Errorf("tokens hold %d MiB, their user's keys %d, another user %d", byTokens>>20, byKeys>>20, other>>20)
	}
	b.release(tokens, byTokens)
	b.release(keys, byKeys)
	if len(b.held) != 1 {
		t.Errorf("held: %v", b.held)
	}
}

func TestWaitingCallsAreServedInOrder(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const size = 60
		b, first, served := newBudget(100), Account{Owner: "first"}, make(chan string, 4)
		b.tryAcquire(first, size)
		for _, name := range []string{"early", "late", "holding"} {
			go func() {
				if who := (Account{Owner: name}); b.acquire(t.Context(), who, size, time.Minute, name == "holding") {
					served <- name
					b.release(who, size)
				}
			}()
			synctest.Wait()
		}
		if b.acquire(t.Context(), Account{Owner: "impatient"}, size, time.Second, false) {
			t.Error("got memory that is not free")
		}
		b.release(first, size)
		got := fmt.Sprint(<-served, " ", <-served, " ", <-served)
		synctest.Wait()
		if got != "holding early late" || b.reserved() != 0 || len(b.waiting) != 0 {
			t.Errorf("order %q; %d bytes reserved, %d waiting", got, b.reserved(), len(b.waiting))
		}
	})
}

func TestLongPollEndsWhenItsCredentialExpires(t *testing.T) {
	inv.Covers(t, "INV-O9")
	synctest.Test(t, func(t *testing.T) {
		in := func(d time.Duration) storage.Time { return storage.Time(time.Now().Add(d).UnixNano()) }
		for expires, want := range map[storage.Time]time.Duration{
			0: time.Minute, in(time.Hour): time.Minute, in(time.Second): time.Second, in(-time.Second): 0,
		} {
			if got := (&Ticket{terms: Terms{Expires: expires}}).LimitWait(time.Minute); got != want {
				t.Errorf("with an expiry at %d, the wait is %v, want %v", expires, got, want)
			}
		}
	})
}

func TestSmallBudgetsAdmitTheLargestCallsOneAtATime(t *testing.T) {
	const size, large = 96 << 20, 150 << 20
	for name, reserve := range map[string]func(*testing.T, *pageReader) bool{
		"request":  func(t *testing.T, r *pageReader) bool { return r.ticket.Reserve(t.Context(), r.batchBytes) == nil },
		"portion":  func(_ *testing.T, r *pageReader) bool { return r.ticket.TryReserve(r.batchBytes, 0) },
		"response": func(_ *testing.T, r *pageReader) bool { return r.ticket.ReserveResponse(r.batchBytes) },
		"page":     func(t *testing.T, r *pageReader) bool { return r.read(t.Context(), 1) > 0 },
	} {
		for _, tokens := range []bool{false, true} {
			synctest.Test(t, func(t *testing.T) {
				c := New(Config{RequestBytes: size, ResponseBytes: size, AdmitLargest: true}, Deps{})
				call := func(user string, bytes int, want bool) (end func()) {
					r := newPageReader(c, user, 1, bytes)
					r.ticket.call.ResponseCost = 1
					r.ticket.terms.Account.Tokens = tokens
					if got := reserve(t, r); got != want {
						t.Errorf("%s, tokens %v: the %s call is admitted: %v", name, tokens, user, got)
					}
					return func() { r.ticket.End(t.Context(), nil) }
				}
				call("unbounded", defaultResponseBytes, false)()
				endUsual, endFirst := call("usual", size/5, true), call("first", large, true)
				endUsual()
				call("second", large, false)()
				endFirst()
				call("third", large, true)()
				if c.requests.reserved() != 0 || c.responses.reserved() != 0 {
					t.Errorf("%s: still reserved: %v", name, c.Reserved())
				}
			})
		}
	}
}
