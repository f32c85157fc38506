package pause

import (
	"testing"
	"time"
)

func TestLimiterBoundsRepeatsAndSubjectsOfEachMessage(t *testing.T) {
	l := Limiter{MaxSubjects: 2}
	for i, c := range []struct {
		message, subject string
		second           int64
		suppressed       int
		due              bool
	}{
		{"m", "a", 0, 0, true},
		{"m", "a", 9, 0, false},
		{"m", "b", 9, 0, true},
		{"m", "c", 9, 0, false},
		{"other", "c", 9, 0, true},
		{"m", "a", 10, 1, true},
		{"m", "c", 19, 0, true},
	} {
		suppressed, due := l.Count(c.message, c.subject, 10*time.Second, time.Unix(c.second, 0))
		if suppressed != c.suppressed || due != c.due || l.messages["m"].Len() > 2 {
			t.Errorf("call %d: %d suppressed, due %v, %d subjects", i, suppressed, due, l.messages["m"].Len())
		}
	}
}
