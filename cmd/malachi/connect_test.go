package main

import (
	"bytes"
	"context"
	"io"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync/atomic"
	"testing"

	"connectrpc.com/grpchealth"

	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
	"github.com/malachilog/malachi/services/api/rpc"
)

// refusing fails every call.
func refusing(metadata map[string]string, text string) http.Handler {
	return rpc.Handler(rpc.Services{
		Produce: malachiv1connect.UnimplementedProduceServiceHandler{},
		Fetch:   malachiv1connect.UnimplementedFetchServiceHandler{},
		Admin:   malachiv1connect.UnimplementedAdminServiceHandler{},
	}, rpc.Deps{Logger: slog.New(slog.DiscardHandler), Health: grpchealth.NewStaticChecker(), Refuse: func() error {
		return rpc.Fail(v1.Reason_UNAVAILABLE, metadata, "%s", text)
	}})
}

// Commands wait for a starting broker, but not for one that needs an operator.
func TestCommandsWaitForABrokerThatStarts(t *testing.T) {
	for name, c := range map[string]struct {
		first  http.Handler
		calls  int64
		answer string
	}{
		"starting":       {refusing(map[string]string{rpc.Starting: "true"}, "not serving yet"), 3, "it serves"},
		"needs somebody": {refusing(nil, "not serving yet"), 1, "not serving yet"},
	} {
		t.Run(name, func(t *testing.T) {
			var calls atomic.Int64
			serving := refusing(nil, "it serves")
			server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
				if calls.Add(1) < 3 {
					c.first.ServeHTTP(w, r)
					return
				}
				serving.ServeHTTP(w, r)
			}))
			defer server.Close()
			var errOut bytes.Buffer
			run(t.Context(), []string{"--server", server.URL, "cluster", "status"}, terminal.Streams{
				In: strings.NewReader(""), Out: io.Discard, Err: &errOut,
			})
			if calls.Load() != c.calls || !strings.Contains(errOut.String(), c.answer) {
				t.Errorf("%d calls, and then: %s", calls.Load(), errOut.String())
			}
		})
	}
}

// leaving has one broker whose state is another at each look; empty: it is gone.
type leaving struct {
	malachiv1connect.UnimplementedAdminServiceHandler
	states []string
	looks  int
}

const leaver = "00000000000000ab"

func (*leaving) SetBrokerState(context.Context, *v1.SetBrokerStateRequest) (*v1.SetBrokerStateResponse, error) {
	return &v1.SetBrokerStateResponse{Broker: &v1.Broker{Id: leaver}}, nil
}

func (l *leaving) GetClusterStatus(context.Context, *v1.GetClusterStatusRequest) (*v1.GetClusterStatusResponse, error) {
	state := l.states[l.looks]
	l.looks++
	resp := &v1.GetClusterStatusResponse{Brokers: []*v1.Broker{{Id: "00000000000000cd"}}}
	if state != "" {
		resp.Brokers = append(resp.Brokers, &v1.Broker{
			Id: leaver, AdministrativeState: state, Waits: []string{"its last copy"},
		})
	}
	return resp, nil
}

func TestDecommissionWaitsUntilRemovedOrCancelled(t *testing.T) {
	for name, c := range map[string]struct {
		states   []string
		code     int
		reported string
	}{
		"leaves":     {[]string{"decommissioning", "decommissioning", ""}, exit.OK, "has left the cluster"},
		"taken back": {[]string{"decommissioning", "active"}, exit.Conflict, "is active again"},
	} {
		t.Run(name, func(t *testing.T) {
			admin := &leaving{states: c.states}
			server := httptest.NewServer(rpc.Handler(rpc.Services{
				Produce: malachiv1connect.UnimplementedProduceServiceHandler{},
				Fetch:   malachiv1connect.UnimplementedFetchServiceHandler{}, Admin: admin,
			}, rpc.Deps{Logger: slog.New(slog.DiscardHandler), Health: grpchealth.NewStaticChecker()}))
			defer server.Close()
			var errOut bytes.Buffer
			code := run(t.Context(), []string{"--server", server.URL, "broker", "decommission", "--wait", leaver},
				terminal.Streams{In: strings.NewReader(""), Out: io.Discard, Err: &errOut})
			if code != c.code || admin.looks != len(c.states) || strings.Count(errOut.String(), "its last copy") != 1 ||
				!strings.Contains(errOut.String(), c.reported) {
				t.Errorf("exit code %d after %d looks: %s", code, admin.looks, errOut.String())
			}
		})
	}
}
