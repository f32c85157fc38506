package gate

import (
	"fmt"
	"net/http"
	"testing"
	"testing/synctest"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	api "github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/services/api/admission"
)

func (w *world) callAsSubject(subject string) admission.Call {
	call := callOf("u", api.ProduceServiceProduceProcedure)
	token := w.signFeedToken(func(t *access.Token) {
		t.Subject, t.Scope = subject, user("u", access.Limits{}, access.Write).Put.Grants
		t.Keys = &access.KeyScope{Write: access.KeySet{{Key: []byte(subject)}}}
	})
	call.Header.(http.Header).Set("Authorization", "Bearer "+token)
	return call
}

func TestSubjectGetsAShareOfItsUsersWriteRate(t *testing.T) {
	inv.Covers(t, "INV-E6")
	const rate, size, seconds = 1_000_000, 10_000, 20
	for _, subjects := range []int{1, 3, 30} {
		synctest.Test(t, func(t *testing.T) {
			w := newWorld(t)
			w.apply(user("u", access.Limits{WriteRate: rate}, access.Write))
			written := 0
			for range seconds * 50 {
				for i := range subjects {
					ctx, ticket, err := w.begin(w.callAsSubject(fmt.Sprint(i)), &v1.ProduceRequest{Topic: "t"}, size)
					if err == nil {
						w.want(ticket.End(ctx, nil), 0)
						written += size
					}
				}
				<-time.After(time.Second / 50)
			}
			want := min(rate, subjects*rate/SubjectShares)
			if got := written / seconds; got < want || got > want*11/10 {
				t.Errorf("%d subjects write %d bytes a second, want %d", subjects, got, want)
			}
		})
	}
}

func TestSubjectCannotExceedItsShareWithConcurrentRequests(t *testing.T) {
	inv.Covers(t, "INV-E6")
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t)
		w.apply(user("u", access.Limits{WriteRate: 1_000_000}, access.Write))
		var begun []*admission.Ticket
		for range 10 {
			_, ticket, err := w.admission.Admit(t.Context(), w.callAsSubject("ann"))
			w.want(err, 0)
			begun = append(begun, ticket)
		}
		for _, ticket := range begun {
			w.want(ticket.Arrived(t.Context(), 500_000), 0)
			_ = ticket.End(t.Context(), ticket.Received(t.Context(), &v1.ProduceRequest{Topic: "t"}))
		}
		_, _, err := w.begin(w.callAsSubject("ben"), &v1.ProduceRequest{Topic: "t"}, 1)
		w.want(err, 0)
	})
}

func TestHugeRequestOfASubjectTakesOnlyItsShare(t *testing.T) {
	inv.Covers(t, "INV-E6")
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t)
		w.apply(user("u", access.Limits{WriteRate: 1_000_000}, access.Write))
		write := func(subject string, size int) bool {
			ctx, ticket, err := w.begin(w.callAsSubject(subject), &v1.ProduceRequest{Topic: "t"}, size)
			return err == nil && ticket.End(ctx, nil) == nil
		}
		if !write("ann", 10_000_000) || write("ann", 1) || !write("ben", 1) {
			t.Fatal("want only the second request of the same subject to be refused")
		}
		written := 0
		for range 50 * 50 {
			for i := range 30 {
				if write(fmt.Sprint(i), 10_000) {
					written += 10_000
				}
			}
			<-time.After(time.Second / 50)
		}
		if got := written / 50; got < 880_000 || got > 950_000 {
			t.Errorf("the other subjects write %d bytes a second, want nine tenths of the rate", got)
		}
	})
}

// A route authorizes its request before and after the body, and charges it in between.
func TestSubjectIsNotRefusedForTheChargeOfTheSameRequest(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t)
		w.apply(user("u", access.Limits{WriteRate: 100}, access.Write))
		ctx, ticket, err := w.begin(w.callAsSubject("ann"), &v1.ProduceRequest{Topic: "t"}, 1)
		w.want(err, 0)
		w.want(ticket.End(ctx, ticket.Received(ctx, &v1.ProduceRequest{Topic: "t"})), 0)
	})
}
