package telemetry

import (
	"errors"
	"io"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	colpb "go.opentelemetry.io/proto/otlp/collector/logs/v1"
	"google.golang.org/protobuf/proto"

	"github.com/malachilog/malachi/storage"
)

func TestLogsAreExported(t *testing.T) {
	got := make(chan *colpb.ExportLogsServiceRequest, 10)
	s := httptest.NewServer(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
		var m colpb.ExportLogsServiceRequest
		if b, err := io.ReadAll(r.Body); err != nil || proto.Unmarshal(b, &m) != nil {
			t.Errorf("not what OTLP sends: %v", err)
		}
		got <- &m
	}))
	defer s.Close()
	t.Setenv("OTEL_EXPORTER_OTLP_LOGS_ENDPOINT", s.URL+"/v1/logs")
	t.Setenv("OTEL_BLRP_SCHEDULE_DELAY", "10")
	var terminal strings.Builder
	lines := NewLog(slog.NewTextHandler(&terminal, &slog.HandlerOptions{Level: slog.LevelInfo}))
	log := slog.New(lines).With("part", "x").WithGroup("g")
	log.Info("before")
	m, err := New(Config{Instance: "here:1", Log: lines}, slog.New(lines))
	if err != nil {
		t.Fatal(err)
	}
	log.Debug("too fine")
	log.Warn("said", "broker", storage.BrokerID(7), "took", 1500*time.Millisecond, "error", errors.New("it broke"),
		"n", 3)
	sent := <-got
	if err := m.Close(t.Context()); err != nil {
		t.Error(err)
	}
	log.Info("after")
	records := sent.GetResourceLogs()[0].GetScopeLogs()[0].GetLogRecords()
	if len(records) != 1 || len(got) > 0 ||
		!strings.Contains(sent.GetResourceLogs()[0].GetResource().String(), "here:1") {
		t.Errorf("%v and %d more requests", sent, len(got))
	}
	text := records[0].String()
	for _, want := range []string{
		`"said"`, `"WARN"`, `"0000000000000007"`, `"1.5s"`, `"it broke"`, "int_value:3", `"part"`, `"g"`,
	} {
		if !strings.Contains(strings.ReplaceAll(text, "  ", " "), want) {
			t.Errorf("%s is missing in %s", want, text)
		}
	}
	if n := strings.Count(terminal.String(), "\n"); n != 3 {
		t.Errorf("the terminal has %d lines, want 3:\n%s", n, &terminal)
	}
}
