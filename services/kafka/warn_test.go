package kafka

import (
	"bytes"
	"fmt"
	"log/slog"
	"strings"
	"testing"
	"testing/synctest"
	"time"
)

func TestWarningsAreLimitedByMessageAndTopic(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var log bytes.Buffer
		s := New(Config{}, Deps{Logger: slog.New(slog.NewTextHandler(&log, nil))})
		for range 2 {
			for i := range 100 {
				s.warn(t.Context(), "elastic", "topic", fmt.Sprint(i/2))
				s.warn(t.Context(), "closed", "peer", fmt.Sprint(i))
			}
			<-time.After(time.Minute)
		}
		for text, want := range map[string]int{"elastic": 2 * maxWarnedTopics, "topic=1\n": 2, "closed": 2} {
			if got := strings.Count(log.String(), text); got != want {
				t.Errorf("%q was logged %d times, want %d", text, got, want)
			}
		}
	})
}
