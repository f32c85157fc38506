package ops

import (
	"flag"
	"fmt"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/e2e/testcluster"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/testutil/testguide"
	"github.com/malachilog/malachi/internal/testutil/testhost"
	"github.com/malachilog/malachi/internal/testutil/testport"
	"github.com/malachilog/malachi/internal/testutil/testwait"
	"github.com/malachilog/malachi/tiering/objectstore/objecttest"
)

var regionLifetime = flag.Duration("region.lifetime", 0,
	"measure: write to 100 ranges for this long, without a flush, and then destroy the first region")

// region is a MinIO server and three brokers that upload to its bucket "logs".
type region struct {
	*testcluster.Cluster
	t     *testing.T
	store *objecttest.Gateway
	kafka []string
}

func newRegion(t *testing.T) *region {
	r := &region{t: t, store: objecttest.StartMinIO(t), kafka: testport.Reserve(t, 3)}
	r.Cluster = testcluster.NewProcesses(t, 3, testhost.Binary(t))
	for i, b := range r.Brokers {
		b.Kafka, b.Bucket = r.kafka[i], formatBucketURL(r.store.URL, "logs")
		b.Wrap = append([]string{"env"}, r.listCredentials()...)
	}
	return r
}

func (r *region) listCredentials() []string {
	return []string{"AWS_ACCESS_KEY_ID=" + r.store.Access, "AWS_SECRET_ACCESS_KEY=" + r.store.Secret}
}

func formatBucketURL(server, bucket string) string {
	return "minio://" + strings.TrimPrefix(server, "http://") + "/" + bucket + "/malachi?tls=false"
}

// destroy kills the brokers, and makes all requests to the store hang.
func (r *region) destroy() {
	r.store.Pause(r.t)
	for _, b := range r.Brokers {
		b.Kill()
	}
}

// startReadOnlyProxy returns a proxy of the store that fails the test at any other request.
func (r *region) startReadOnlyProxy() *httptest.Server {
	target, err := url.Parse(r.store.URL)
	if err != nil {
		r.t.Fatal(err)
	}
	proxy := httputil.NewSingleHostReverseProxy(target)
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, req *http.Request) {
		if req.Method != http.MethodGet && req.Method != http.MethodHead {
			r.t.Errorf("the replica got %s %s", req.Method, req.URL.Path)
		}
		proxy.ServeHTTP(w, req)
	}))
	r.t.Cleanup(server.Close)
	return server
}

// defineVariables replaces the guide's first block.
func defineVariables(t *testing.T, east, west *region, replica string) testguide.Block {
	tools, err := filepath.Abs("../../.tools/minio-client/bin")
	if err == nil {
		_, err = os.Stat(filepath.Join(tools, "mc"))
	}
	if err != nil {
		report := t.Skipf
		if os.Getenv("CI") == "true" {
			report = t.Fatalf
		}
		report("run `make .tools/minio-client`: %v", err)
	}
	variables := append(west.listCredentials(),
		"PATH="+tools+":$PATH", "MC_CONFIG_DIR="+t.TempDir(), "REPLICA="+replica, "WEST="+west.Brokers[0].API,
		"EAST="+east.Brokers[0].API)
	commands := `export "` + strings.Join(variables, `" "`) + "\"\n"
	for name, r := range map[string]*region{"east": east, "west": west} {
		// Without --api, mc would ask the server, which may be destroyed.
		commands += fmt.Sprintln("mc alias set --api S3v4", name, r.store.URL, r.store.Access, r.store.Secret)
	}
	// runBlocks moves the loopback address, but these servers are already listening.
	file := filepath.Join(t.TempDir(), "variables.sh")
	if err := os.WriteFile(file, []byte(commands), 0o600); err != nil {
		t.Fatal(err)
	}
	return testguide.Block{Code: "source " + file}
}

var completeTime = regexp.MustCompile(`topics are complete until (\S+)\.`)

func TestSecondRegionGuideSkipsNoInput(t *testing.T) {
	inv.Covers(t, "INV-B1", "INV-B2", "INV-B3")
	page := blocksOf(readWalkthrough(t, "../../docs/recover/second-region.md"))
	if len(page) != 6 {
		t.Fatalf("the guide has %d blocks", len(page))
	}
	replicate, rehearse, plan, restore, adopt := page[1], page[2], page[3], page[4], page[5]
	east, west := newRegion(t), newRegion(t)
	proxy := west.startReadOnlyProxy()
	replica := formatBucketURL(proxy.URL, "logs-replica")
	for _, b := range west.Brokers {
		b.AllowedBuckets = []string{replica}
	}
	variables := defineVariables(t, east, west, replica)
	runBlocks(t, testguide.Blocks{variables, {Code: "mc mb east/logs west/logs"}, replicate})
	// flush also waits until the replica has the objects.
	flush := func(topic string) {
		runBlocks(t, testguide.Blocks{variables, {Code: "malachi --server $EAST tiering flush " + topic + `
			until missing=$(mc diff east/logs west/logs-replica) && [[ $missing != *'< '* ]]; do sleep 0.2; done`}})
	}

	east.Start()
	shop := east.startShop(*regionLifetime > 0)
	if *regionLifetime > 0 {
		time.Sleep(*regionLifetime) //nolint:forbidigo // only a measurement waits
	} else {
		shop.awaitProgress()
		testwait.Until(t, "a flush has written a watermark", func() bool {
			flush("")
			listed := runBlocks(t, testguide.Blocks{variables, {Code: "mc find east/logs --path '*/w1/*'"}})
			return listed[1] != ""
		})
		flush("") // its uploads reach that watermark
		requireShownOutput(t, testguide.Blocks{variables, rehearse})
		shop.awaitProgress()
		flush("debits") // tears transactions
		shop.awaitProgress()
		flush("orders") // puts the groups ahead of their output
	}
	shop.expectFailures()
	east.destroy()
	destroyed := time.Now()
	acked := shop.stop()

	began := time.Now()
	logStep := func(what string) { t.Logf("%s after %v", what, time.Since(began).Round(100*time.Millisecond)) }
	west.Start()
	logStep("the new cluster is ready")
	report := requireShownOutput(t, testguide.Blocks{variables, plan, restore})[2]
	logStep("the topics are restored")
	orders := west.countValues("orders")
	checkLoss(t, report, acked, orders, destroyed)
	west.checkTornTransactions(report, orders)

	resumed := west.startPipelines()
	resumed.awaitOutput(orders)
	logStep("each restored order has its output")
	runBlocks(t, testguide.Blocks{variables, adopt})
	logStep("the topics are adopted")
	testwait.Until(t, "no segment is read from the replica", func() bool {
		status := testcluster.Call(t, west.Client().Admin().GetTieringStatus, &v1.GetTieringStatusRequest{})
		return status.GetForeignSegments() == 0
	})
	resumed.stop()
}

// checkLoss requires every order that was acknowledged before the time in the report.
func checkLoss(t *testing.T, report string, acked map[string]time.Time, restored map[string]int, destroyed time.Time) {
	complete, err := time.Parse(time.RFC3339, completeTime.FindStringSubmatch(report)[1])
	if err != nil {
		t.Fatal(err)
	}
	lost, oldest := 0, time.Duration(0)
	for order, at := range acked {
		if restored[order] > 0 {
			continue
		}
		lost, oldest = lost+1, max(oldest, destroyed.Sub(at))
		if at.Before(complete) {
			t.Fatalf("order %s of %v is lost, but the report is:\n%s", order, at, report)
		}
	}
	t.Logf("%d of %d orders are lost; the oldest was %v old, and the reported time %v", lost, len(acked),
		oldest.Round(time.Second), destroyed.Sub(complete).Round(time.Second))
}

// checkTornTransactions requires that the report names the topics with half of a transfer.
func (r *region) checkTornTransactions(report string, orders map[string]int) {
	debits, credits := r.countValues("debits"), r.countValues("credits")
	torn := map[string]int{"debits": countMissing(debits, credits), "credits": countMissing(credits, debits)}
	for topic, n := range torn {
		if n > 0 && !strings.Contains(report, "topic "+topic+": transactions may be torn") {
			r.t.Errorf("%d %s are torn, but the report is:\n%s", n, topic, report)
		}
	}
	unbilled := countMissing(orders, r.countValues("invoices"))
	r.t.Logf("torn: %v; orders without an invoice: %d", torn, unbilled)
	if *regionLifetime == 0 && (torn["debits"] == 0 || unbilled == 0) {
		r.t.Error("the fault did not happen")
	}
}
