package gate

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"net/http"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	api "github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/internal/jobs"
	"github.com/malachilog/malachi/internal/tasks"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/storage"
)

// world is a gate whose broker can lag behind the root group.
type world struct {
	*Gate
	admission          *admission.Controller
	t                  testing.TB
	committed, applied atomic.Pointer[access.State]
	stateReads         atomic.Int64
	noQuorum           atomic.Bool
	changed            chan struct{}

	mu  sync.Mutex
	log bytes.Buffer
}

func (w *world) Write(b []byte) (int, error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.log.Write(b)
}

// events returns the audit events since the last call.
func (w *world) events() (out []map[string]any) {
	w.mu.Lock()
	defer w.mu.Unlock()
	for d := json.NewDecoder(&w.log); d.More(); {
		var e map[string]any
		if err := d.Decode(&e); err != nil || e["audit"] != true {
			w.t.Fatalf("%v: got %v, want an audit event", e, err)
		}
		out = append(out, e)
	}
	return out
}

func newWorld(t testing.TB) *world {
	w := &world{t: t, changed: make(chan struct{}, 1)}
	w.committed.Store(new(access.Enforcing(access.Secret{1})))
	w.applied.Store(w.committed.Load())
	w.Gate = New(Config{}, Deps{
		State: func() *access.State {
			w.stateReads.Add(1)
			return w.applied.Load()
		},
		Logger: slog.New(slog.NewJSONHandler(w, &slog.HandlerOptions{Level: slog.LevelError})),
		Refresh: func(context.Context) error {
			if w.noQuorum.Load() {
				return storage.ErrUnavailable
			}
			w.applied.Store(w.committed.Load())
			return nil
		},
	})
	w.admission = admission.New(admission.Config{}, admission.Deps{Gate: w.Gate})
	var running sync.WaitGroup
	running.Go(func() { w.Run(t.Context()) })
	t.Cleanup(running.Wait)
	return w
}

// commit changes the state of the root group, but not that of the broker.
func (w *world) commit(c access.Change) {
	c.ExpectVersion = w.committed.Load().Version()
	next, err := w.committed.Load().Apply(c)
	if err != nil {
		w.t.Fatal(err)
	}
	w.committed.Store(&next)
}

func (w *world) apply(c access.Change) {
	w.commit(c)
	w.applied.Store(w.committed.Load())
}

// watchState starts the check of open streams after each announce. It needs a synctest bubble.
func (w *world) watchState() {
	go w.WatchState(w.t.Context(), w.changed)
	synctest.Wait()
}

// announce is apply that also has the open streams checked.
func (w *world) announce(c access.Change) {
	w.apply(c)
	tasks.Notify(w.changed)
}

func keyOf(user string) (string, access.KeyHash) {
	var random [32]byte
	copy(random[:], user)
	key := access.NewKey(random)
	hash, _ := access.HashKey(key)
	return key, hash
}

func user(name string, limits access.Limits, actions ...access.Action) access.Change {
	_, hash := keyOf(name)
	u := &access.User{Name: name, Keys: []access.Key{{Hash: hash}}, Limits: limits}
	for _, a := range actions {
		g, _ := access.ParseGrant(a, map[bool]string{true: "t/g", false: "t"}[a == access.Consume])
		u.Grants = append(u.Grants, g)
	}
	return access.Change{Put: u}
}

func callOf(user, route string) admission.Call {
	call := admission.Call{Route: route, Peer: "192.0.2.1:9", Header: http.Header{}, Limit: storage.Limit{Max: 1 << 31}}
	if key, _ := keyOf(user); user != "" {
		call.Header = http.Header{"Authorization": {"Bearer " + key}}
	}
	call.Stream = route == api.FetchServiceSubscribeProcedure || route == eventsRoute
	return call
}

// begin runs a call up to its handler.
func (w *world) begin(call admission.Call, request any, bytes int) (context.Context, *admission.Ticket, error) {
	ctx, pass, err := w.admission.Admit(w.t.Context(), call)
	if err == nil {
		if err = pass.Arrived(ctx, int64(bytes)); err == nil {
			err = pass.Received(ctx, request)
		}
		if err != nil {
			err = pass.End(ctx, err)
		}
	}
	return ctx, pass, err
}

func (w *world) call(user, route string, request any, bytes int) error {
	ctx, pass, err := w.begin(callOf(user, route), request, bytes)
	if err != nil {
		return err
	}
	return pass.End(ctx, nil)
}

func (w *world) produce(user, topic string, bytes int) error {
	return w.call(user, api.ProduceServiceProduceProcedure, &v1.ProduceRequest{Topic: topic}, bytes)
}

func detailOf(err error) *v1.ErrorDetail {
	if err == nil {
		return nil
	}
	_, _, detail, _ := rpc.Describe(err)
	return detail
}

func (w *world) want(err error, reason v1.Reason) {
	w.t.Helper()
	if detailOf(err).GetReason() != reason {
		w.t.Fatalf("got %v (%v), want %v", detailOf(err).GetReason(), err, reason)
	}
}

func TestStaleStateNeverJustifiesADenial(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t)
		w.commit(user("new", access.Limits{}))
		w.want(w.produce("new", "t", 0), v1.Reason_PERMISSION_DENIED)
		w.commit(user("new", access.Limits{}, access.Write))
		w.want(w.produce("new", "t", 0), 0)

		w.noQuorum.Store(true)
		w.want(w.produce("new", "t", 0), 0)
		w.want(w.produce("new", "other", 0), v1.Reason_UNAVAILABLE)
		w.want(w.produce("unknown", "t", 0), v1.Reason_UNAVAILABLE)
		w.want(w.call("new", "/malachi.v1.AdminService/Unlisted", nil, 0), v1.Reason_UNIMPLEMENTED)
	})
}

func TestNoRecordIsSentAfterARevocation(t *testing.T) {
	inv.Covers(t, "INV-O9")
	for _, route := range []string{
		api.FetchServiceFetchProcedure, api.FetchServiceSubscribeProcedure, api.GroupServicePollProcedure,
	} {
		for want, change := range map[v1.Reason]access.Change{
			v1.Reason_UNAUTHENTICATED: {Delete: "u"}, v1.Reason_PERMISSION_DENIED: user("u", access.Limits{}),
		} {
			synctest.Test(t, func(t *testing.T) {
				w := newWorld(t)
				w.apply(user("u", access.Limits{}, access.Consume))
				ctx, pass, err := w.begin(callOf("u", route), &v1.PollRequest{Topic: "t", Group: "g"}, 0)
				w.want(errors.Join(err, pass.Sending(ctx)), 0)
				w.apply(change)
				w.want(pass.End(ctx, pass.Sending(ctx)), want)
			})
		}
	}
}

func TestAppliedWriteIsNotReportedAsDenied(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t)
		w.apply(user("u", access.Limits{}, access.Write))
		ctx, pass, err := w.begin(callOf("u", api.ProduceServiceProduceProcedure), &v1.ProduceRequest{Topic: "t"}, 0)
		w.apply(access.Change{Delete: "u"})
		w.want(errors.Join(err, pass.End(ctx, pass.Sending(ctx))), 0)
	})
}

func TestIdleStreamsEnd(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t)
		w.watchState()
		w.apply(user("u", access.Limits{}, access.Read))
		w.apply(access.Change{Mode: access.Open})
		_, hash := keyOf("u")
		token, err := access.Token{
			Key:     hash,
			Expires: storage.Time(time.Now().Add(time.Hour).UnixNano()),
			Scope:   access.Grants{{Action: access.Admin}},
		}.Sign(access.Secret{1})
		w.want(err, 0)
		subscribe := func(header http.Header) func(within time.Duration) error {
			call := callOf("", api.FetchServiceSubscribeProcedure)
			call.Header = header
			ctx, pass, err := w.begin(call, &v1.SubscribeRequest{Topic: "t"}, 0)
			w.want(err, 0)
			return func(within time.Duration) error {
				select {
				case <-ctx.Done():
					return pass.End(ctx, ctx.Err())
				case <-time.After(within):
					return nil
				}
			}
		}
		anonymous, browser := subscribe(http.Header{}), subscribe(http.Header{"Authorization": {"bearer " + token}})
		w.want(anonymous(time.Minute), 0)
		w.announce(access.Change{Mode: access.Enforce})
		w.want(anonymous(2*time.Second), v1.Reason_UNAUTHENTICATED)
		w.want(browser(58*time.Minute), 0)
		w.want(browser(time.Minute+time.Second), v1.Reason_TOKEN_EXPIRED)
	})
}

// A caller can hold back its request until after a mode change.
func TestCallThatSpansAModeChangeIsChecked(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t)
		for route, request := range map[string]any{
			api.AdminServiceListTopicsProcedure:  &v1.ListTopicsRequest{},
			api.AdminServiceDeleteTopicProcedure: &v1.DeleteTopicRequest{Name: "t"},
		} {
			w.apply(access.Change{Mode: access.Audit})
			ctx, pass, err := w.admission.Admit(t.Context(), callOf("", route))
			w.want(err, 0)
			w.apply(access.Change{Mode: access.Enforce})
			w.want(pass.End(ctx, pass.Received(ctx, request)), v1.Reason_UNAUTHENTICATED)
		}
	})
}

// An application can use its token route on a development broker, which has no keys.
func TestTokenWithoutAKeyWorksOnlyInTheOpenMode(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t)
		w.cfg.AdminKeys = []access.KeyHash{{}} // a placeholder must not adopt such tokens
		token, err := access.Token{
			Expires: storage.Time(time.Now().Add(time.Hour).UnixNano()), Scope: access.Grants{{Action: access.Admin}},
		}.Sign(w.committed.Load().Secret())
		w.want(err, 0)
		callWithToken := func(route string, request any) error {
			call := callOf("", route)
			call.Header = http.Header{"Authorization": {"Bearer " + token}}
			ctx, pass, err := w.begin(call, request, 0)
			if err != nil {
				return err
			}
			return pass.End(ctx, nil)
		}
		const refused = v1.Reason_UNAUTHENTICATED
		for mode, want := range map[access.Mode]struct{ create, use v1.Reason }{
			access.Open: {}, access.Audit: {create: refused}, access.Enforce: {refused, refused},
		} {
			w.apply(access.Change{Mode: mode})
			request := &v1.CreateTokenRequest{AllGrants: true}
			w.want(w.call("", api.AccessServiceCreateTokenProcedure, request, 0), want.create)
			w.want(w.call("unknown", api.AccessServiceCreateTokenProcedure, request, 0), refused)
			w.want(callWithToken(api.FetchServiceFetchProcedure, &v1.FetchRequest{Topic: "t"}), want.use)
			w.want(callWithToken(api.AccessServicePutUserProcedure, &v1.PutUserRequest{}), refused)
		}
	})
}

// A caller can also hold back its request until after its key has expired. A long poll that was
// requested in time may still finish.
func TestCredentialMustBeValidWhenTheRequestIsComplete(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w, u := newWorld(t), user("u", access.Limits{}, access.Read)
		u.Put.Keys[0].Expires = storage.Time(time.Now().Add(time.Minute).UnixNano())
		w.apply(u)
		call, request := callOf("u", api.FetchServiceFetchProcedure), &v1.FetchRequest{Topic: "t"}
		pollCtx, poll, pollErr := w.begin(call, request, 0)
		ctx, late, err := w.admission.Admit(t.Context(), call)
		w.want(errors.Join(pollErr, err), 0)
		<-time.After(time.Minute)
		w.want(poll.End(pollCtx, poll.Sending(pollCtx)), 0)
		w.want(late.End(ctx, late.Received(ctx, request)), v1.Reason_UNAUTHENTICATED)
	})
}

func TestWriteRateHoldsForAnyRequestSize(t *testing.T) {
	const rate, seconds = 100 << 10, 100
	for _, size := range []int{1, 30 << 10, 1 << 20} {
		synctest.Test(t, func(t *testing.T) {
			w := newWorld(t)
			w.apply(user("u", access.Limits{WriteRate: rate}, access.Write))
			w.apply(user("other", access.Limits{WriteRate: rate}, access.Write))
			charged := 0
			for end := time.Now().Add(seconds * time.Second); time.Now().Before(end); {
				if err := w.produce("u", "t", size); err == nil {
					charged += max(size, admission.MinCharge)
				} else {
					w.want(err, v1.Reason_OVERLOADED)
					<-time.After(detailOf(err).GetRetryDelay().AsDuration())
				}
			}
			if charged < rate*seconds || charged > rate*(seconds+1)+max(size, admission.MinCharge) {
				t.Errorf("requests of %d bytes got %d bytes a second, want %d", size, charged/seconds, rate)
			}
			w.want(w.produce("other", "t", 1<<30), 0)
			w.want(w.produce("other", "t", 1), v1.Reason_OVERLOADED)
			w.apply(user("other", access.Limits{WriteRate: 2 << 30}, access.Write))
			w.want(w.produce("other", "t", 1), 0)
		})
	}
}

func TestStreamsSlowDownAndSessionsAreSpared(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t)
		w.apply(user("u", access.Limits{ReadRate: 1 << 20, OpenCalls: 1}, access.Consume))
		request, began := &v1.PollRequest{Topic: "t", Group: "g"}, time.Now()
		ctx, pass, err := w.begin(callOf("u", api.FetchServiceSubscribeProcedure), request, 0)
		w.want(err, 0)
		for range 4 {
			pass.Sent(ctx, 4<<20)
		}
		if took := time.Since(began).Round(time.Second); took != 15*time.Second {
			t.Errorf("16 MiB took %v at 1 MiB/s", took)
		}
		w.want(w.call("u", api.GroupServiceJoinProcedure, request, 0), v1.Reason_OVERLOADED)
		for _, route := range []string{
			api.GroupServiceHeartbeatProcedure, api.GroupServiceCommitProcedure, api.GroupServiceLeaveProcedure,
		} {
			w.want(w.call("u", route, request, 0), 0)
		}
		w.want(pass.End(ctx, nil), 0)
		w.want(w.call("u", api.GroupServiceJoinProcedure, &v1.JoinRequest{}, 0), v1.Reason_PERMISSION_DENIED)
		w.want(w.call("u", api.GroupServiceJoinProcedure, request, 0), 0)
	})
}

func TestAuditModeSuggestsTheLeastGrant(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t)
		w.apply(access.Change{Mode: access.Audit})
		w.apply(user("u", access.Limits{}))
		for range 3 {
			w.want(w.call("u", api.AdminServiceDescribeTopicProcedure, &v1.DescribeTopicRequest{Name: "t"}, 0), 0)
			w.want(w.produce("u", "t", 0), 0)
		}
		denials, keys := w.Usage()
		if len(denials) != 1 || denials[0].Grant.String() != "write t" || denials[0].Count != 3 || len(keys) != 1 {
			t.Fatalf("got %+v, %+v; want 1 denial, String write t, Count 3 and 1 key", denials, keys)
		}
		first := w.events()
		<-time.After(time.Minute + time.Second)
		if summary := w.events(); len(first) != 2 || len(summary) != 2 || summary[1]["count"] != 2.0 ||
			first[1]["outcome"] != "would be denied" || first[1]["user"] != "u" || first[1]["grant"] != "write t" ||
			first[1]["address"] != "192.0.2.1" {
			t.Fatalf("first %v, then %v", first, summary)
		}
		w.apply(user("u", access.Limits{}, access.Write))
		if denials, _ := w.Usage(); len(denials) != 0 {
			t.Errorf("after the grant: %+v", denials)
		}
	})
}

func TestAuditModeKeepsRefusedCallsApart(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t)
		w.apply(access.Change{Mode: access.Audit})
		w.apply(user("u", access.Limits{}))
		for name, reason := range map[string]v1.Reason{
			"u":       v1.Reason_PERMISSION_DENIED, // the grant admin would allow both calls
			"unknown": v1.Reason_UNAUTHENTICATED,   // both calls have the same cause
		} {
			w.want(w.produce(name, "t", 0), 0)
			w.want(w.call(name, api.AccessServiceSetAccessProcedure, &v1.SetAccessRequest{}, 0), reason)
		}
		denials, _ := w.Usage()
		refused := 0
		for _, d := range denials {
			if IsEnforcedDespite(access.Audit, d.Route) {
				refused++
			}
		}
		if len(denials) != 4 || refused != 2 {
			t.Errorf("%d refused in %+v", refused, denials)
		}
	})
}

func TestDenialsAreBoundedAndAllCounted(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t)
		w.apply(access.Change{Mode: access.Audit})
		const calls = 3 * MaxDenials
		for i := range calls {
			w.want(w.produce("", fmt.Sprint("t", i), 0), 0)
		}
		<-time.After(time.Minute + time.Second)
		events, counted := w.events(), 0.0
		for _, e := range events {
			counted += e["count"].(float64)
		}
		if denials, _ := w.Usage(); len(denials) != MaxDenials || counted != calls ||
			len(events) > maxDenialLines+MaxDenials+1 {
			t.Errorf("%d entries; %d events count %v calls", len(denials), len(events), counted)
		}
	})
}

func TestChangesAreAudited(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t)
		w.apply(user("u", access.Limits{}, access.Manage))
		request := &v1.ResetGroupRequest{Topic: "t", Group: "g", Force: true}
		for outcome, result := range map[string]error{
			"ok": nil, "TOPIC_NOT_FOUND": storage.ErrTopicNotFound, "unknown": storage.ErrOutcomeUnknown,
		} {
			ctx, pass, err := w.begin(callOf("u", api.GroupServiceResetGroupProcedure), request, 0)
			w.want(err, 0)
			_ = pass.End(ctx, result)
			_, hash := keyOf("u")
			if e := w.events(); len(e) != 1 || e[0]["outcome"] != outcome || e[0]["resource"] != "t/g" ||
				e[0]["key_id"] != hash.ID() || strings.Contains(fmt.Sprint(e[0]["change"]), "force") != (result == nil) {
				t.Errorf("%s: got %v, want one event with that outcome, the resource t/g and the key's ID", outcome, e)
			}
		}
	})
}

// BenchmarkAuthorize measures all that the gate does for one Produce call, among 10,000 users.
func BenchmarkAuthorize(b *testing.B) {
	w := newWorld(b)
	for i := range access.MaxUsers - 1 {
		w.apply(user(fmt.Sprint("u", i), access.Limits{}, access.Read, access.Consume, access.Manage, access.Write))
	}
	w.apply(user("limited", access.Limits{WriteRate: 1 << 50, OpenCalls: 10}, access.Write))
	_, hash := keyOf("u1")
	token, err := access.Token{Key: hash, Expires: 1 << 62, Scope: access.Grants{{Action: access.Write, Name: "t"}}}.
		Sign(access.Secret{1})
	w.want(err, 0)
	const route = api.ProduceServiceProduceProcedure
	request := &v1.ProduceRequest{Topic: "t"}
	for name, call := range map[string]admission.Call{
		"key": callOf("u1", route), "limited": callOf("limited", route),
		"token": {Route: route, Header: http.Header{"Authorization": {"Bearer " + token}}, Limit: storage.LimitRequest},
	} {
		b.Run(name, func(b *testing.B) {
			for b.Loop() {
				ctx, pass, err := w.begin(call, request, 0)
				if err != nil || pass.End(ctx, pass.Sending(ctx)) != nil {
					b.Fatal(err)
				}
			}
		})
	}
}

func TestNewRateCancelsTheDebt(t *testing.T) {
	var b bucket
	now := time.Unix(1, 0)
	if before, after := b.charge(61_000, 1000, now), b.charge(0, 2000, now); before != time.Minute || after != 0 {
		t.Errorf("waits %v, and %v with the new rate", before, after)
	}
}

func TestStreamEndsIfItsRecheckPanics(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var isBroken atomic.Bool
		g := New(Config{}, Deps{
			Supervisor: jobs.NewSupervisor(jobs.Config{}, jobs.Deps{Logger: slog.New(slog.DiscardHandler)}),
			Logger:     slog.New(slog.DiscardHandler),
			State: func() *access.State {
				if isBroken.Load() {
					panic("injected")
				}
				return &access.State{}
			},
		})
		call := admission.Call{Route: api.FetchServiceSubscribeProcedure, Header: http.Header{}, Stream: true}
		ctx, _, err := g.Admit(t.Context(), call)
		if err != nil {
			t.Fatal(err)
		}
		isBroken.Store(true)
		g.epoch.Load().end()
		synctest.Wait()
		if ctx.Err() == nil {
			t.Error("the stream continues unchecked")
		}
	})
}
