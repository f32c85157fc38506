package ingest

import (
	"context"
	"errors"
	"log/slog"
	"strconv"
	"strings"
	"testing"
	"testing/synctest"

	"connectrpc.com/connect/v2"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/services/api/rpc"
)

// lastRefusal is a Metrics that keeps the cause of the last refused request.
type lastRefusal struct{ cause string }

func (*lastRefusal) IngestRejected(string, int) {}

func (m *lastRefusal) IngestRefused(cause string) { m.cause = cause }

func TestWarningsAreLimitedPerTopic(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var log strings.Builder
		r := NewReporter(slog.New(slog.NewTextHandler(&log, nil)), &lastRefusal{})
		for _, topic := range []string{"noisy", "noisy", "rare", "noisy"} {
			r.refused(t.Context(), topic, invalid("bad"))
		}
		if text := log.String(); strings.Count(text, "topic=noisy") != 1 || !strings.Contains(text, "topic=rare") {
			t.Errorf("logged %s", text)
		}
		for round := range 2 {
			synctest.Sleep(logInterval)
			log.Reset()
			for i := range 3 * maxLoggedTopics {
				r.refused(t.Context(), strconv.Itoa(1000*round+i), invalid("bad"))
			}
			r.rejected(t.Context(), "rare", rejections{invalid: 1})
			if text := log.String(); strings.Count(text, "\n") != maxLoggedTopics+1 ||
				!strings.Contains(text, "=rare") {
				t.Errorf("logged %d lines", strings.Count(text, "\n"))
			}
		}
	})
}

func TestCausesOfRefusals(t *testing.T) {
	metrics := &lastRefusal{}
	r := NewReporter(slog.New(slog.DiscardHandler), metrics)
	for _, c := range []struct {
		err  error
		want string
	}{
		{invalid("bad"), causeInvalid},
		{errors.New("a bug"), causeInternal},
		{&rpc.Error{Reason: v1.Reason_INTERNAL}, causeInternal},
		{&rpc.Error{Reason: v1.Reason_WRONG_CLUSTER}, causeTemporary},
		{context.Canceled, causeTemporary},
		{connect.NewError(connect.CodeInvalidArgument, "bad"), causeInvalid},
		{connect.NewError(connect.CodeCanceled, "canceled"), causeTemporary},
		{connect.NewError(connect.CodeDeadlineExceeded, "late"), causeTemporary},
		{connect.NewError(connect.CodeResourceExhausted, "large"), causeTooLarge},
	} {
		r.refused(t.Context(), "t", c.err)
		if metrics.cause != c.want {
			t.Errorf("%v: got %s, want %s", c.err, metrics.cause, c.want)
		}
	}
}
