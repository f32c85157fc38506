package ops

import (
	"cmp"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"

	colpb "go.opentelemetry.io/proto/otlp/collector/metrics/v1"
	"google.golang.org/protobuf/proto"

	"github.com/malachilog/malachi/e2e/testcluster"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/testutil/testhost"
	"github.com/malachilog/malachi/internal/testutil/testport"
	"github.com/malachilog/malachi/internal/testutil/testwait"
)

// findCopierCluster returns the cluster attribute of copierMetric in an export, or "".
func findCopierCluster(export *colpb.ExportMetricsServiceRequest) string {
	for _, scoped := range export.GetResourceMetrics()[0].GetScopeMetrics() {
		for _, m := range scoped.GetMetrics() {
			if strings.ReplaceAll(m.GetName(), ".", "_") != copierMetric {
				continue
			}
			for _, attr := range m.GetGauge().GetDataPoints()[0].GetAttributes() {
				if attr.GetKey() == "malachi.cluster" {
					return attr.GetValue().GetStringValue()
				}
			}
		}
	}
	return ""
}

// The source is unreachable, because a copier reports while it waits.
func TestCopierPushesItsMetricsWithTheBrokersClusterLabel(t *testing.T) {
	t.Parallel()
	for _, name := range []string{"staging", ""} {
		t.Run(cmp.Or(name, "unnamed"), func(t *testing.T) {
			var label atomic.Value
			collector := httptest.NewServer(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
				var export colpb.ExportMetricsServiceRequest
				if body, err := io.ReadAll(r.Body); err == nil && proto.Unmarshal(body, &export) == nil {
					label.Store(findCopierCluster(&export))
				}
			}))
			t.Cleanup(collector.Close)
			binary, cluster := testhost.Binary(t), testcluster.New(t, 1)
			cluster.Brokers[0].ClusterName = name
			cluster.Start()
			status := testcluster.Call(t, cluster.Client().Admin().GetClusterStatus, &v1.GetClusterStatusRequest{})

			dir := t.TempDir()
			from := filepath.Join(dir, "source.properties")
			if err := os.WriteFile(from, []byte("bootstrap.servers="+testport.Reserve(t, 1)[0]), 0o600); err != nil {
				t.Fatal(err)
			}
			copier := exec.CommandContext(t.Context(), binary, "mirror", "run", "--from", from, "--topics", "*")
			copier.Env = []string{
				"HOME=" + dir, "MALACHI_SERVER=" + cluster.Brokers[0].URL(),
				"OTEL_EXPORTER_OTLP_ENDPOINT=" + collector.URL, "OTEL_METRIC_EXPORT_INTERVAL=50",
			}
			if err := copier.Start(); err != nil {
				t.Fatal(err)
			}
			t.Cleanup(func() { _ = copier.Wait() }) // the end of the test has killed it
			testwait.NoError(t, "the copier's metrics name the cluster", func() error {
				if got, want := label.Load(), cmp.Or(name, status.GetClusterId()); got != want {
					return fmt.Errorf("got the cluster %v, want %s", got, want)
				}
				return nil
			})
		})
	}
}
