package fetch

import (
	"testing"
	"time"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/services/internal/slots"
	"github.com/malachilog/malachi/storage"
)

func TestOnlyStreamsQueueBehindOtherCatchUps(t *testing.T) {
	withLiveLog(t, 1, func(t *testing.T, l *liveLog) { // the window keeps no record
		l.write("a=1")
		l.s.catchUpSlots = slots.New(2, storage.ErrOverloaded)
		release, err := l.s.catchUpSlots.Acquire(t.Context(), "web")
		if err != nil {
			t.Fatal(err)
		}
		ctx, ticket, err := admission.New(admission.Config{}, admission.Deps{Gate: &indebtedToken{}}).
			Admit(t.Context(), admission.Call{Limit: storage.LimitRequest, ResponseCost: 1, Stream: true})
		if err != nil {
			t.Fatal(err)
		}
		for _, wait := range []int32{0, 1000} {
			page, err := l.s.Fetch(ctx, &v1.FetchRequest{Topic: "t", Filter: filterKey("a"), WaitMs: wait})
			if got := joinValues(page); got != "1" {
				t.Errorf("a Fetch with wait_ms %d got %q, %v", wait, got, err)
			}
		}

		began, req := time.Now(), &v1.SubscribeRequest{Topic: "t", Filter: filterKey("a")}
		time.AfterFunc(time.Minute, release)
		var waited time.Duration
		err = l.s.stream(ctx, req, 0, func(page *v1.FetchResponse) error {
			ticket.Sent(ctx, 0)
			if joinValues(page) == "" {
				return nil
			}
			waited = time.Since(began)
			return storage.ErrUnavailable // ends the stream
		})
		if waited < time.Minute {
			t.Errorf("the stream waited %v for its turn: %v", waited, err)
		}
	})
}
