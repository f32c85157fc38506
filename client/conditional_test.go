package client

import (
	"context"
	"errors"
	"net/http"
	"testing"
	"testing/synctest"
	"time"

	"connectrpc.com/connect/v2"
	"connectrpc.com/connect/v2/connecthttp"

	malachiv1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
	"github.com/malachilog/malachi/internal/codec"
)

// conditionalFunc is a ConditionalService for requests with one record.
type conditionalFunc func(*malachiv1.ProduceIfRequest) error

func (f conditionalFunc) ProduceIf(
	_ context.Context, r *malachiv1.ProduceIfRequest,
) (*malachiv1.ProduceIfResponse, error) {
	return &malachiv1.ProduceIfResponse{Ids: []string{"new"}}, f(r)
}

// openConditional returns a client whose ProduceIf calls go to handle, without a network.
func openConditional(t *testing.T, handle conditionalFunc) *Client {
	g, s := &fakeGroup{fake: newFake(0)}, connect.NewServer()
	malachiv1connect.RegisterProduceServiceHandler(s, g)
	malachiv1connect.RegisterConditionalServiceHandler(s, handle)
	connecthttp.Mount(&g.mux, s, connecthttp.WithCodecs(codec.New()))
	return open(t, "http://fake", func(cfg *Config) {
		cfg.HTTPClient = &http.Client{Transport: g}
		cfg.DeliveryTimeout, cfg.MinBackoff, cfg.MaxBackoff = 2*time.Hour, time.Minute, time.Minute
	})
}

func createKey(ctx context.Context, c *Client) error {
	_, err := c.ProduceIf(ctx, "t", IfAbsent(), Record{Key: []byte("k")})
	return err
}

func TestCloseEndsAConditionalAppend(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := openConditional(t, func(*malachiv1.ProduceIfRequest) error {
			return connect.NewError(connect.CodeAborted, "no detail")
		})
		time.AfterFunc(time.Second, func() { c.Close(t.Context()) })
		if err := createKey(t.Context(), c); !errors.Is(err, ErrClosed) || !errors.Is(err, ErrOutcomeUnknown) {
			t.Error(err)
		}
	})
}

func TestOnlyATimelyRefusalSettlesAnUnknownOutcome(t *testing.T) {
	for _, c := range []struct {
		outage  time.Duration
		reason  malachiv1.Reason
		refused bool
	}{
		{time.Minute, malachiv1.Reason_CONDITION_FAILED, true},
		{time.Hour, malachiv1.Reason_CONDITION_FAILED, false},
		{time.Minute, malachiv1.Reason_CONFLICT, false},
	} {
		synctest.Test(t, func(t *testing.T) {
			began := time.Now()
			err := createKey(t.Context(), openConditional(t, func(*malachiv1.ProduceIfRequest) error {
				if time.Since(began) < c.outage {
					return connect.NewError(connect.CodeAborted, "no detail")
				}
				return detailed(connect.CodeFailedPrecondition, c.reason)
			}))
			if errors.Is(err, ErrConditionFailed) != c.refused || errors.Is(err, ErrOutcomeUnknown) == c.refused {
				t.Errorf("%+v: got %v, want a failed condition if it is refused, and otherwise an unknown outcome",
					c, err)
			}
		})
	}
}

func TestCanceledConditionalAppendIsUnknownAndUsesUpItsSequence(t *testing.T) {
	ctx, cancel := context.WithCancelCause(t.Context())
	defer cancel(nil)
	sent := make(chan *malachiv1.ProduceIfRequest, 2)
	c := openConditional(t, func(r *malachiv1.ProduceIfRequest) error {
		sent <- r
		if ctx.Err() != nil {
			return nil
		}
		cancel(&ConditionError{}) // as an errgroup does after the refusal of another call
		return ctx.Err()
	})
	if err := createKey(ctx, c); !errors.Is(err, ErrOutcomeUnknown) || errors.Is(err, ErrConditionFailed) {
		t.Errorf("the canceled call: %v", err)
	}
	if err := createKey(t.Context(), c); err != nil {
		t.Fatal(err)
	}
	if first, second := <-sent, <-sent; first.Producer != second.Producer || first.Sequence >= second.Sequence {
		t.Errorf("sent %v, and then %v", first, second)
	}
}

func TestInvalidTombstonesAndPartitionsAreNotSent(t *testing.T) {
	f := newFake(0)
	c := open(t, f.serve(t), nil)
	key := []byte("k")
	for _, bad := range []Record{{Key: key, Value: key, Tombstone: true}, {ToPartition: new(int32(-1))}} {
		if err := c.Produce(t.Context(), "t", bad); !errors.Is(err, ErrInvalid) || len(f.sent()) > 0 {
			t.Errorf("%+v: got %v, want ErrInvalid before it is sent", bad, err)
		}
	}
}
