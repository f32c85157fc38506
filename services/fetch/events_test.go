package fetch

import (
	"context"
	"fmt"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"slices"
	"strconv"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"connectrpc.com/grpchealth"
	"google.golang.org/protobuf/encoding/protojson"

	"github.com/malachilog/malachi/e2e/inv"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/api/rpc/eventtest"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
)

// eventResponse is what a client has received from the events route.
type eventResponse struct {
	*httptest.ResponseRecorder
	events []eventtest.Event
	values []string
	gaps   int // in ordinary messages
}

// requestEvents stays connected for a little more than one heartbeat. It must run in a synctest
// bubble.
func requestEvents(t *testing.T, s *Service, deps rpc.Deps, query, lastID string) eventResponse {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), eventHeartbeat+grace)
	defer cancel()
	req := httptest.NewRequestWithContext(ctx, http.MethodGet, "/v1/topics/t/events?"+query, nil)
	req.Header.Set(rpc.LastEventIDHeader, lastID)
	deps.Logger, deps.Health = slog.New(slog.DiscardHandler), grpchealth.NewStaticChecker()
	services := MountRoutes(rpc.Services{Produce: malachiv1connect.UnimplementedProduceServiceHandler{}}, s)
	out := eventResponse{ResponseRecorder: httptest.NewRecorder()}
	rpc.Handler(services, deps).ServeHTTP(out, req)
	in := eventtest.NewReader(strings.NewReader(out.Body.String()))
	for e, ok := in.Next(); ok; e, ok = in.Next() {
		out.events = append(out.events, e)
		if e.Name != "" {
			continue
		}
		page := new(v1.FetchResponse)
		if err := protojson.Unmarshal([]byte(e.Data), page); err != nil || page.GetCursor() != e.ID {
			t.Fatalf("%+v: got %v, want the page's cursor as the event's ID", e, err)
		}
		out.gaps += len(page.GetGaps())
		for _, r := range page.GetRecords() {
			value, _ := rpc.Bytes(r.GetValue())
			out.values = append(out.values, string(value))
		}
	}
	return out
}

func (r eventResponse) lastEvent() eventtest.Event { return r.events[len(r.events)-1] }

func TestEventsBeginWithTheLastRecordsAndResume(t *testing.T) {
	inv.Covers(t, "INV-E1")
	for _, c := range []struct {
		filter          string
		stored, padding int
	}{
		{"key=a", 0, 0}, {"key=a", 3, 0}, {"key=a", 60, 0}, {"key_prefix=a", 60, 0},
		// These exceed one response of ReadLast.
		{"key=a", 60, 50_000}, {"key_prefix=a", 45, 50_000},
	} {
		synctest.Test(t, func(t *testing.T) {
			s, k := newKeyedTopic(t, 2)
			var want []string
			for i := range c.stored {
				want = append(want, strconv.Itoa(i)+strings.Repeat(" ", c.padding))
				k.write("a", want[i])
				k.write("b", "other")
				if i == 30 {
					k.replace(nil, k.findOwner("a"))
				}
			}
			query := c.filter + "&last=50"
			first := requestEvents(t, s, rpc.Deps{}, query, "")
			if !slices.Equal(first.values, want[max(0, c.stored-50):]) || first.events[0].Name != "" {
				t.Fatalf("%+v: got %.3q", c, first.values)
			}
			k.write("a", "new")
			for _, resumed := range []eventResponse{
				requestEvents(t, s, rpc.Deps{}, query+"&cursor=outdated", first.lastEvent().ID),
				requestEvents(t, s, rpc.Deps{}, query+"&cursor="+first.lastEvent().ID, ""),
			} {
				if !slices.Equal(resumed.values, []string{"new"}) || resumed.events[1].Name != "heartbeat" {
					t.Errorf("%+v: resumed with %.3q", c, resumed.values)
				}
			}
		})
	}
}

func TestNoContentForgesAnEvent(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, k := newKeyedTopic(t, 1)
		want := []string{"x\n\nid: 1\ndata: {}\n\n", "x\rid: 1\r\r", `{"\nid: 1":"\r"}`, "\xff\n\n", "\x00\u2028\"\\"}
		for _, value := range want {
			k.write("a"+value, value)
		}
		for _, encoding := range []string{"text", "json", "data"} {
			got := requestEvents(t, s, rpc.Deps{}, "key_prefix=a&encoding="+encoding, "")
			if !slices.Equal(got.values, want) || got.lastEvent().ID != got.events[0].ID {
				t.Errorf("%s: got %q, want %q, and an unchanged ID", encoding, got.Body, want)
			}
		}
	})
}

// A page without a listener for heartbeats must still learn of a gap.
func TestGapIsAnOrdinaryMessage(t *testing.T) {
	inv.Covers(t, "INV-E1")
	synctest.Test(t, func(t *testing.T) {
		s, k := newKeyedTopic(t, 1)
		start := requestEvents(t, s, rpc.Deps{}, "key=a", "").lastEvent().ID
		k.replace(nil, k.findOwner("a")) // the first page only enters the child
		k.write("a", "lost")
		k.apply(t, &metadata.SealSegment{
			TopicName: "t", Topic: k.topic.UID, Segment: k.findOwner("a").Open.ID, Nonce: metadata.Nonce{3},
			DeclaredLost: []storage.BrokerID{1}, Time: k.clock, Reason: metadata.SealOperator,
		})
		if got := requestEvents(t, s, rpc.Deps{}, "key=a", start); got.gaps != 1 {
			t.Errorf("got %s, want one gap", got.Body)
		}
	})
}

// busyGate refuses every call.
type busyGate struct{}

func (busyGate) Admit(context.Context, admission.Call) (context.Context, admission.Pass, error) {
	return nil, nil, admission.ErrBudget
}

func TestRetryableErrorsDoNotEndAnEventSource(t *testing.T) {
	inv.Covers(t, "INV-E5")
	for reason, cause := range map[v1.Reason]func(*Service, *keyedTopic, *rpc.Deps){
		v1.Reason_UNAVAILABLE: func(_ *Service, _ *keyedTopic, d *rpc.Deps) {
			d.Refuse = func() error { return fmt.Errorf("starting\n\nid: 1: %w", storage.ErrUnavailable) }
		},
		v1.Reason_OVERLOADED: func(_ *Service, _ *keyedTopic, d *rpc.Deps) {
			d.Admission = admission.New(admission.Config{}, admission.Deps{Gate: busyGate{}})
		},
		v1.Reason_RANGE_BLOCKED: func(_ *Service, k *keyedTopic, _ *rpc.Deps) { k.onlyAsks = &metadata.Range{} },
		v1.Reason_SHUTTING_DOWN: func(s *Service, _ *keyedTopic, _ *rpc.Deps) {
			closing := make(chan struct{})
			close(closing)
			s.deps.Closing = closing
		},
	} {
		synctest.Test(t, func(t *testing.T) {
			s, k := newKeyedTopic(t, 1)
			page, _ := s.Fetch(t.Context(), &v1.FetchRequest{Topic: "t", Filter: filterByKey("a"), KeyCursor: true})
			var deps rpc.Deps
			cause(s, k, &deps)
			got := requestEvents(t, s, deps, "key=a", page.GetCursor())
			if got.Code != http.StatusOK || got.Header().Get("Content-Type") != "text/event-stream; charset=utf-8" {
				t.Fatalf("%v: status %d, %v", reason, got.Code, got.Header())
			}
			e := got.lastEvent()
			if e.Name != "interrupted" || e.ID != page.GetCursor() || !strings.Contains(e.Data, reason.String()) {
				t.Errorf("%v: got %+v, want the event interrupted, with that reason and the last cursor", reason, e)
			}
			if delay, _ := strconv.Atoi(e.Retry); delay < 1000 || delay > 10_000 {
				t.Errorf("%v: retry %q", reason, e.Retry)
			}
		})
	}
}

func TestFeedBeyondTheMemoryBudgetIsRefusedAtOnce(t *testing.T) {
	inv.Covers(t, "INV-E5")
	synctest.Test(t, func(t *testing.T) {
		s, _ := newKeyedTopic(t, 1)
		deps := rpc.Deps{Admission: admission.New(admission.Config{FeedBytes: 1}, admission.Deps{})}
		got := requestEvents(t, s, deps, "key=a&last=50", "")
		if len(got.events) != 1 || got.events[0].Name != "interrupted" {
			t.Errorf("status %d: %s", got.Code, got.Body)
		}
	})
}

// indebtedToken admits every call as a token whose scans must wait until a time.
type indebtedToken struct {
	admission.Pass
	until     time.Time
	isCatchUp bool
}

func (p *indebtedToken) Admit(ctx context.Context, _ admission.Call) (context.Context, admission.Pass, error) {
	return ctx, p, nil
}

func (*indebtedToken) WeighFeed(int64) error { return nil }

func (*indebtedToken) Terms() admission.Terms {
	return admission.Terms{Account: admission.Account{Owner: "web", Tokens: true}, Flow: admission.Reads}
}

func (*indebtedToken) Received(context.Context, any) error          { return nil }
func (*indebtedToken) Authorize(context.Context, access.Need) error { return nil }
func (*indebtedToken) Sending(context.Context) error                { return nil }
func (*indebtedToken) Charge(int)                                   {}
func (*indebtedToken) End(_ context.Context, err error) error       { return err }
func (p *indebtedToken) SetCatchUp(is bool)                         { p.isCatchUp = is }

func (p *indebtedToken) Allowance() (bytes int, wait time.Duration) {
	if p.isCatchUp {
		wait = max(0, time.Until(p.until))
	}
	return 1, wait // each scan ends after one batch
}

func TestSearchForTheLastRecordsOutlastsARateLimit(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, k := newKeyedTopic(t, 1)
		for i := range 5 {
			k.write("a", strconv.Itoa(i))
			k.write("b", "other")
		}
		gate := &indebtedToken{until: time.Now().Add(2 * grace)}
		deps := rpc.Deps{Admission: admission.New(admission.Config{}, admission.Deps{Gate: gate})}
		if got := requestEvents(t, s, deps, "key=a&last=3", ""); !slices.Equal(got.values, []string{"2", "3", "4"}) {
			t.Errorf("got %s, want the values 2, 3 and 4", got.Body)
		}
	})
}

func TestInvalidEventRequestsAreRefused(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, k := newKeyedTopic(t, 1)
		want := func(reason v1.Reason, query, lastID string) {
			t.Helper()
			got := requestEvents(t, s, rpc.Deps{}, query, lastID)
			if got.Code != http.StatusBadRequest || !strings.Contains(got.Body.String(), reason.String()) {
				t.Errorf("%s, %q: status %d, %s", query, lastID, got.Code, got.Body)
			}
		}
		for _, query := range []string{
			"", "key_prefix=a&key_prefix=b", "key=a&key_prefix=a", "key=a&last=0", "key=a&last=1001", "key=a&last=x",
			"key=a&cursor=%",
			"key=a&last=1&start=latest", "key=a&start=yesterday", "key=a&encoding=raw", "key=a&encoding=xml",
		} {
			want(v1.Reason_INVALID_ARGUMENT, query, "")
		}
		k.write("b", "1")
		page, _ := s.Fetch(t.Context(), &v1.FetchRequest{Topic: "t", Filter: filterByKey("b"), KeyCursor: true})
		for _, cursor := range []string{"1", "0@0", "undefined", page.GetCursor(), page.GetCursor()[1:]} {
			want(v1.Reason_INVALID_CURSOR, "key=a", cursor)
			want(v1.Reason_INVALID_CURSOR, "key=a&last=5&cursor="+cursor, "")
		}
		clear(k.logs)
		want(v1.Reason_BEYOND_END, "key=b", page.GetCursor())
	})
}
