package telemetry

import (
	"log/slog"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"time"
)

func TestCopierKeepsTheNamesOfItsMetrics(t *testing.T) {
	c, err := NewClient(t.Context(), Config{}, slog.New(slog.DiscardHandler), ForCopier(func() CopierTotals {
		return CopierTotals{
			Records: 1, Bytes: 2, ClampedTimestamps: 3, LagOffsets: 4, Lag: 5500 * time.Millisecond,
			Topics: 6, SkippedTopics: 7, StoppedPartitions: 8,
		}
	}))
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close(t.Context())
	page := httptest.NewRecorder()
	c.Handler().ServeHTTP(page, httptest.NewRequestWithContext(t.Context(), http.MethodGet, "/metrics", nil))
	for _, sample := range []string{
		"records_total 1", "bytes_total 2", "clamped_timestamps_total 3", "lag_offsets 4", "lag_seconds 5.5",
		"topics 6", "skipped_topics 7", "stopped_partitions 8",
	} {
		if want := "\nmalachi_copier_" + sample + "\n"; !strings.Contains(page.Body.String(), want) {
			t.Errorf("got:\n%s\nwant it with %q", page.Body, want)
		}
	}
}
