package main

import (
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"go.opentelemetry.io/collector/otelcol"
)

// free returns an unused loopback address.
func free(t *testing.T) string {
	t.Helper()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = l.Close() }()
	return l.Addr().String()
}

// until waits for a file to have the expected content.
func until(t *testing.T, file string, want ...string) {
	t.Helper()
	var b []byte
	tick := time.NewTicker(100 * time.Millisecond)
	defer tick.Stop()
	for range 300 {
		b, _ = os.ReadFile(file) // it may not exist yet
		want = missing(string(b), want)
		if len(want) == 0 {
			return
		}
		<-tick.C
	}
	t.Fatalf("%s never has %q:\n%.20000s", filepath.Base(file), want, b)
}

func missing(text string, want []string) (left []string) {
	for _, w := range want {
		if !strings.Contains(text, w) {
			left = append(left, w)
		}
	}
	return left
}

func buildMalachi(t *testing.T) string {
	t.Helper()
	malachi := filepath.Join(t.TempDir(), "malachi")
	build := exec.CommandContext(t.Context(), "go", "build", "-buildvcs=false", "-trimpath", "-o", malachi,
		"./cmd/malachi")
	build.Dir = "../.."
	if text, err := build.CombinedOutput(); err != nil {
		t.Fatalf("got %v, want no error: %s", err, text)
	}
	return malachi
}

// TestCollector: a collector with the configuration of the compose file gets metrics, traces and
// logs of a broker, by both protocols.
func TestCollector(t *testing.T) {
	malachi := buildMalachi(t)
	grpc, http := free(t), free(t)
	full, short := filepath.Join(t.TempDir(), "full"), filepath.Join(t.TempDir(), "short")
	c, err := otelcol.NewCollector(settings("../compose/observe/collector.yaml",
		"yaml:receivers::otlp::protocols::grpc::endpoint: "+grpc,
		"yaml:receivers::otlp::protocols::http::endpoint: "+http,
		fmt.Sprintf("yaml:exporters::debug: {use_internal_logger: false, output_paths: [%s]}", full),
		fmt.Sprintf("yaml:exporters::debug/short: {verbosity: detailed, sampling_initial: 1000, use_internal_logger: "+
			"false, output_paths: [%s]}", short)))
	if err != nil {
		t.Fatal(err)
	}
	over := make(chan error, 1)
	go func() { over <- c.Run(t.Context()) }()
	defer func() {
		c.Shutdown()
		if err := <-over; err != nil {
			t.Error(err)
		}
	}()
	for protocol, endpoint := range map[string]string{"grpc": grpc, "http/protobuf": http} {
		t.Run(protocol, func(t *testing.T) {
			name := strings.ReplaceAll(protocol, "/", "-")
			api, ready := free(t), filepath.Join(t.TempDir(), "ready")
			broker := exec.Command(malachi, "dev", "--data", t.TempDir(), "--api", api, "--ops", "127.0.0.1:0",
				"--ready-file", ready)
			broker.Env = append(os.Environ(), "OTEL_EXPORTER_OTLP_ENDPOINT=http://"+endpoint,
				"OTEL_EXPORTER_OTLP_PROTOCOL="+protocol, "OTEL_METRIC_EXPORT_INTERVAL=500",
				"OTEL_BSP_SCHEDULE_DELAY=100", "OTEL_RESOURCE_ATTRIBUTES=deployment.environment.name="+name)
			if err := broker.Start(); err != nil {
				t.Fatal(err)
			}
			defer func() {
				_ = broker.Process.Signal(syscall.SIGTERM)
				if err := broker.Wait(); err != nil {
					t.Error(err)
				}
			}()
			until(t, ready, api)
			produce := exec.CommandContext(t.Context(), malachi, "--server", api, "produce", name,
				"--header", "traceparent=00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01")
			create := exec.CommandContext(t.Context(), malachi, "--server", api, "topic", "create", name)
			produce.Stdin = strings.NewReader("hello\n")
			for _, cmd := range []*exec.Cmd{create, produce} {
				if text, err := cmd.CombinedOutput(); err != nil {
					t.Fatalf("got %v, want no error: %s", err, text)
				}
			}
			until(t, full, "deployment.environment.name: Str("+name+")", "produce "+name, "quorum "+name,
				"0af7651916cd43dd8448eb211c80319c", "Body: Str(cluster bootstrapped)")
			until(t, short, "deployment.environment.name: Str("+name+")",
				"malachi.disk.free", "malachi.topic.produce.records")
		})
	}
	if b, err := os.ReadFile(full); err != nil || strings.Contains(string(b), "unhandled") {
		t.Errorf("%v, or a value has no type there:\n%s", err, b)
	}
}
