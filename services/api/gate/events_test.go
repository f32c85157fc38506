package gate

import (
	"context"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"connectrpc.com/grpchealth"

	"github.com/malachilog/malachi/e2e/inv"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	api "github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/api/rpc/eventtest"
	"github.com/malachilog/malachi/storage"
)

// signFeedToken returns a token of the user u that reads the key a for an hour, after an edit.
func (w *world) signFeedToken(edit func(*access.Token)) string {
	_, hash := keyOf("u")
	token := access.Token{
		Key: hash, Expires: storage.Time(time.Now().Add(time.Hour).UnixNano()), Subject: "ann",
		Scope: user("u", access.Limits{}, access.Read).Put.Grants,
		Keys:  &access.KeyScope{Read: access.KeySet{{Key: []byte("a")}}},
	}
	if edit != nil {
		edit(&token)
	}
	text, err := token.Sign(access.Secret{1})
	w.want(err, 0)
	return text
}

// feedFunc is a feed of the key a.
type feedFunc func(context.Context, *rpc.EventWriter) error

func (f feedFunc) Stream(ctx context.Context, out *rpc.EventWriter) error { return f(ctx, out) }

func (feedFunc) Request() any {
	return &v1.SubscribeRequest{Topic: "t", Filter: &v1.Filter{Key: rpc.Payload([]byte("a"), v1.Encoding_TEXT)}}
}

func (w *world) openFeed(token string) (context.Context, *admission.Ticket, error) {
	call := callOf("", eventsRoute)
	call.URLToken = token
	return w.begin(call, feedFunc(nil).Request(), 0)
}

func TestURLMayHaveOnlyATokenThatReadsKeys(t *testing.T) {
	inv.Covers(t, "INV-E5")
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t)
		owner := user("u", access.Limits{}, access.Read, access.Write)
		w.apply(owner)
		key, _ := keyOf("u")
		for _, mode := range []access.Mode{access.Open, access.Audit, access.Enforce} {
			w.apply(access.Change{Mode: mode})
			_, _, err := w.openFeed(w.signFeedToken(nil))
			w.want(err, 0)
			for _, credential := range []string{
				key, "a.jwt.token",
				w.signFeedToken(func(t *access.Token) { t.Keys = nil }),
				w.signFeedToken(func(t *access.Token) { t.Scope = owner.Put.Grants }),
			} {
				_, _, err := w.openFeed(credential)
				w.want(err, v1.Reason_PERMISSION_DENIED)
			}
		}
	})
}

// endFeed serves a feed that sends the event 1, and then calls rest. It returns the next event.
func (w *world) endFeed(token string, rest feedFunc) eventtest.Event {
	feed := feedFunc(func(ctx context.Context, out *rpc.EventWriter) error {
		w.want(out.Send(ctx, "", "1", &v1.FetchResponse{}), 0)
		return rest(ctx, out)
	})
	route := rpc.EventRoute{
		Pattern: eventsRoute, Parse: func(*http.Request, url.Values) (rpc.EventSource, error) { return feed, nil },
	}
	handler := rpc.Handler(
		rpc.Services{Produce: api.UnimplementedProduceServiceHandler{}, EventRoutes: []rpc.EventRoute{route}},
		rpc.Deps{Admission: w.admission, Logger: slog.New(slog.DiscardHandler), Health: grpchealth.NewStaticChecker()},
	)
	response := httptest.NewRecorder()
	handler.ServeHTTP(response, httptest.NewRequest(http.MethodGet, "/v1/topics/t/events?token="+token, nil))
	events := eventtest.NewReader(response.Body)
	events.Next()
	next, _ := events.Next()
	return next
}

func TestEventStreamEndsWithItsToken(t *testing.T) {
	inv.Covers(t, "INV-E5", "INV-O9")
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t)
		w.watchState()
		want := func(reason v1.Reason, rest feedFunc) {
			t.Helper()
			w.apply(user("u", access.Limits{}, access.Read))
			e := w.endFeed(w.signFeedToken(nil), rest)
			if e.Name != "failure" || e.ID != "1" || !strings.Contains(e.Data, reason.String()) {
				t.Errorf("got %+v, want %v", e, reason)
			}
		}
		want(v1.Reason_TOKEN_EXPIRED, func(ctx context.Context, _ *rpc.EventWriter) error {
			synctest.Sleep(time.Hour)
			return ctx.Err()
		})
		want(v1.Reason_UNAUTHENTICATED, func(ctx context.Context, _ *rpc.EventWriter) error {
			w.announce(user("unrelated", access.Limits{}))
			synctest.Sleep(time.Second)
			w.want(ctx.Err(), 0)
			w.announce(access.Change{Delete: "u"})
			synctest.Sleep(time.Second)
			return ctx.Err()
		})
		// The ID of a refused event must not reach the client, which would resume after it.
		want(v1.Reason_PERMISSION_DENIED, func(ctx context.Context, out *rpc.EventWriter) error {
			w.apply(user("u", access.Limits{}))
			return out.Send(ctx, "", "2", &v1.FetchResponse{})
		})
	})
}

func TestPlannedEndOfAStreamIsNoRefusal(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t)
		var reasons []string
		w.admission = admission.New(admission.Config{}, admission.Deps{
			Gate: w.Gate, OnRefusal: func(r admission.Refusal) { reasons = append(reasons, r.Reason) },
		})
		w.apply(user("u", access.Limits{}, access.Read))
		want := func(token string, rest feedFunc, refused ...string) {
			t.Helper()
			reasons = nil
			w.endFeed(token, rest)
			if !slices.Equal(reasons, refused) {
				t.Errorf("counted %v, want %v", reasons, refused)
			}
		}
		token := w.signFeedToken(nil)
		want(token, func(context.Context, *rpc.EventWriter) error { return context.DeadlineExceeded })
		want(token, func(ctx context.Context, _ *rpc.EventWriter) error {
			synctest.Sleep(time.Hour)
			return ctx.Err()
		})
		want(token, nil, "TOKEN_EXPIRED") // this stream never opens
		want(w.signFeedToken(nil), func(ctx context.Context, out *rpc.EventWriter) error {
			w.apply(user("u", access.Limits{}))
			return out.KeepAlive(ctx)
		}, "PERMISSION_DENIED")
	})
}

func TestIdleStreamIsNotCheckedWithoutACause(t *testing.T) {
	for mode, idle := range map[access.Mode]time.Duration{
		access.Enforce: 59 * time.Minute,
		access.Audit:   2 * time.Hour, // it tolerates the expired token
	} {
		synctest.Test(t, func(t *testing.T) {
			w := newWorld(t)
			w.watchState()
			w.apply(user("u", access.Limits{}, access.Read))
			w.apply(access.Change{Mode: mode})
			ctx, _, err := w.openFeed(w.signFeedToken(nil))
			w.want(err, 0)
			w.stateReads.Store(0)
			synctest.Sleep(idle)
			// summaryLoop reads the state once a minute.
			if w.stateReads.Load() > int64(idle/time.Minute) || ctx.Err() != nil {
				t.Errorf("%v: %d reads of the state, %v", mode, w.stateReads.Load(), ctx.Err())
			}
		})
	}
}

func TestEventStreamsAreLimitedForEachSubject(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t)
		w.apply(user("u", access.Limits{OpenCalls: 1000}, access.Read))
		var tickets []*admission.Ticket
		open := func(subject string, serial int) error {
			_, ticket, err := w.openFeed(w.signFeedToken(func(t *access.Token) {
				t.Subject = subject
				t.Expires += storage.Time(serial)
			}))
			if err == nil {
				tickets = append(tickets, ticket)
			}
			return err
		}
		for i := range MaxEventStreams {
			w.want(open("ann", i), 0)
			w.want(open("", 0), 0)
		}
		w.want(open("bob", 0), 0)
		w.want(open("", 1), 0)
		w.want(open("", 0), v1.Reason_OVERLOADED)
		if err := open("ann", 0); detailOf(err).GetMetadata()["limit"] != "event_streams" || !rpc.Retryable(err) {
			t.Errorf("beyond the limit: %v", err)
		}
		// Subscribe counts only for a token that is limited to some keys.
		subscribe := func(edit func(*access.Token)) (*admission.Ticket, error) {
			call := callOf("", api.FetchServiceSubscribeProcedure)
			call.Header = http.Header{"Authorization": {"Bearer " + w.signFeedToken(edit)}}
			_, ticket, err := w.begin(call, feedFunc(nil).Request(), 0)
			return ticket, err
		}
		_, err := subscribe(nil)
		w.want(err, v1.Reason_OVERLOADED)
		ticket, err := subscribe(func(t *access.Token) { t.Keys = nil })
		w.want(err, 0)

		for _, ticket := range append(tickets, ticket) {
			w.want(ticket.End(t.Context(), nil), 0)
		}
		if calls := w.usage.meter("u").open.Load(); calls != 0 || len(w.eventStreams.open) != 0 {
			t.Errorf("%d calls and %d subjects are still counted", calls, len(w.eventStreams.open))
		}
	})
}

func TestLargeFeedsCountAsSeveralStreams(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t)
		w.apply(user("u", access.Limits{}, access.Read))
		var tickets []*admission.Ticket
		open := func(subject string, positions int) error {
			_, ticket, err := w.openFeed(w.signFeedToken(func(t *access.Token) { t.Subject = subject }))
			if err != nil {
				return err
			}
			tickets = append(tickets, ticket)
			return ticket.ReserveKeysFeed(2, positions)
		}
		const tenMiB = 32 << 10
		w.want(open("ann", tenMiB), 0)
		w.want(open("ann", tenMiB), 0)
		if err := open("ann", tenMiB); detailOf(err).GetMetadata()["limit"] != "event_streams" {
			t.Errorf("the third large feed of a subject: %v", err)
		}
		w.want(open("ann", 2), 0)
		w.want(open("bob", 3*tenMiB), 0)
		w.want(open("bob", 2), v1.Reason_OVERLOADED)
		for _, ticket := range tickets {
			w.want(ticket.End(t.Context(), nil), 0)
		}
		if len(w.eventStreams.open) != 0 {
			t.Errorf("streams are still counted: %v", w.eventStreams.open)
		}
	})
}

func TestBurstOfRevocationsChecksEachStreamTwice(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t)
		w.apply(user("u", access.Limits{}, access.Read))
		w.watchState()
		ctx, _, err := w.openFeed(w.signFeedToken(func(t *access.Token) { t.Subject = "99" }))
		w.want(err, 0)
		epochs := map[*epoch]bool{}
		for i := range 100 {
			subject := access.HashSubject(strconv.Itoa(i))
			w.announce(access.Change{Revoke: &access.Revocation{User: "u", Subject: subject, Time: 1}})
			synctest.Sleep(time.Millisecond)
			epochs[w.epoch.Load()] = true
		}
		synctest.Sleep(time.Second)
		if len(epochs) != 1 || ctx.Err() == nil {
			t.Errorf("%d checks during the burst, want 1; after it, the revoked stream has the error %v",
				len(epochs), ctx.Err())
		}
	})
}
