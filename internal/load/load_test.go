package load

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"
)

// In an open loop a latency begins when the record was due, however late it is sent.
func TestPaceGivesTheIntendedStart(t *testing.T) {
	l := Load{Rate: 100, Duration: time.Second}
	began := time.Now().Add(-500 * time.Millisecond)
	p := l.paces(began, 2)
	for i := range 10 {
		at, ok := p[1].wait(t.Context(), 1)
		if want := began.Add(time.Duration(i)*20*time.Millisecond + 10*time.Millisecond); !ok || !at.Equal(want) {
			t.Fatalf("record %d of the second producer is due at %v, want %v", i, at.Sub(began), want.Sub(began))
		}
	}
	l.Records = 5
	p = l.paces(began, 2)
	n := 0
	for i := 0; i < 20; i++ {
		if _, ok := p[i%2].wait(t.Context(), 1); ok {
			n++
		}
	}
	if n != 5 {
		t.Errorf("%d records were due, want 5", n)
	}
}

// slow buffers records until Flush and acknowledges them after a second.
type slow struct {
	held    []func(error)
	most    int
	refuses bool
}

func (s *slow) Send(_ context.Context, _ int, _ time.Time, done func(error)) {
	s.held = append(s.held, done)
	s.most = max(s.most, len(s.held))
}

func (s *slow) Flush() {
	for _, done := range s.held {
		time.AfterFunc(time.Second, func() {
			if s.refuses {
				done(errors.New("refused"))
			} else {
				done(nil)
			}
		})
	}
	s.held = nil
}

func TestRunRespectsInFlightLimit(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := &slow{}
		began := time.Now()
		took, err := Load{Duration: time.Hour, Records: 200, Batch: 10, InFlight: 5}.Run(t.Context(), p)
		if err != nil || took.Count != 20 || took.Max < 999_000 || took.Max > 1_001_000 {
			t.Errorf("latencies %+v, %v; want 20 of one second", took, err)
		}
		if p.most > 5 || time.Since(began) != 4*time.Second {
			t.Errorf("%d batches were under way, and it took %s; want 5 and 4s", p.most, time.Since(began))
		}
	})
}

func TestRunEndsWithTheFirstFailure(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		for _, l := range []Load{{InFlight: 1}, {InFlight: 9}, {Rate: 10}} {
			l.Duration = time.Minute
			if took, err := l.Run(t.Context(), &slow{refuses: true}, &slow{}); took != nil || err == nil ||
				err.Error() != "refused" {
				t.Errorf("%+v gave %v, %v; want the refusal", l, took, err)
			}
		}
	})
}
