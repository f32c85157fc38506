package ops

import (
	"context"
	"crypto/tls"
	"encoding/json"
	"fmt"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/sasl/plain"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/testcluster"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/internal/testutil/testport"
	"github.com/malachilog/malachi/internal/testutil/testwait"
	"github.com/malachilog/malachi/tiering/objectstore/objecttest"
)

// site has what the monitored clusters share.
type site struct {
	t                   *testing.T
	dir, otlp           string
	adminKey, adminHash string
	store               *objecttest.Gateway
}

func newSite(t *testing.T, prometheusAddress string) *site {
	ports := testport.Reserve(t, 2)
	s := &site{t: t, dir: t.TempDir(), otlp: "http://" + ports[0], store: objecttest.StartMinIO(t)}
	startProgram(t, *programs+"/collector", "--config=../../deploy/compose/observe/collector.yaml",
		"--config=../../deploy/compose/observe/collector-metrics.yaml",
		"--config=yaml:receivers::otlp::protocols::http::endpoint: "+ports[0],
		"--config=yaml:receivers::otlp::protocols::grpc::endpoint: "+ports[1],
		"--config=yaml:exporters::prometheus_remote_write::http::endpoint: http://"+prometheusAddress+"/api/v1/write")
	s.shell(`openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 3650 -subj /CN=ca \
			-keyout ca.key -out ca.pem
		openssl ecparam -genkey -name prime256v1 -noout -out broker.key`)
	t.Setenv("SSL_CERT_FILE", s.dir+"/ca.pem")
	s.adminHash = s.shell("malachi key new admin.key")
	s.adminKey = s.shell("cat admin.key")
	return s
}

// shell runs a script, and returns its output.
func (s *site) shell(script string) string {
	s.t.Helper()
	var stderr strings.Builder
	cmd := exec.CommandContext(s.t.Context(), "bash", "-ec", fmt.Sprintf("PATH=%q:$PATH\n%s", *programs, script))
	cmd.Dir = s.dir
	cmd.Stderr = &stderr
	out, err := cmd.Output()
	if err != nil {
		s.t.Fatalf("%s: got %v, want no error\n%s", script, err, &stderr)
	}
	return strings.TrimSpace(string(out))
}

func (s *site) issueCertificate(b *testcluster.Broker, days int) {
	s.shell(fmt.Sprintf(`openssl req -x509 -key broker.key -CA ca.pem -CAkey ca.key -days %d -subj /CN=broker \
		-addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:false -out %[2]q.new
		mv %[2]q.new %[2]q`, days, b.TLS.Cert))
}

// workload is a cluster with clients that use each monitored feature. They call its first broker.
// They ignore errors, which the dashboards are to show.
type workload struct {
	*site
	*testcluster.Cluster
	name         string
	kafka        *kgo.Client
	groups       map[string]*groupMember
	deniesBucket atomic.Bool
	clients      sync.WaitGroup
}

type groupMember struct{ isDead, isSlow atomic.Bool }

func (s *site) startCluster(name string, brokers int) *workload {
	w := &workload{
		site: s, name: name, groups: map[string]*groupMember{},
		Cluster: testcluster.NewProcesses(s.t, brokers, *programs+"/malachi"),
	}
	bucket := formatBucketURL(w.startBucketProxy(), s.store.Bucket(s.t))
	for i, b := range w.Brokers {
		b.ClusterName = name
		b.Bucket = bucket
		b.SegmentMaxAge = 30 * time.Second
		b.Kafka = testport.Reserve(s.t, 1)[0]
		b.Attributes = map[string]string{"zone": string(rune('a' + i))}
		b.TLS.Cert = filepath.Join(b.Dir, "broker.pem")
		b.TLS.Key = filepath.Join(s.dir, "broker.key")
		b.Wrap = []string{
			"env", "MALACHI_OTLP_ENDPOINT=" + s.otlp, "MALACHI_ADMIN_KEYS=" + s.adminHash,
			"AWS_ACCESS_KEY_ID=" + s.store.Access, "AWS_SECRET_ACCESS_KEY=" + s.store.Secret,
		}
		s.issueCertificate(b, 90)
	}
	w.ClientConfig.Credential = client.StaticCredential(s.adminKey)
	w.Start()
	s.t.Cleanup(w.clients.Wait)
	return w
}

// startBucketProxy returns the URL of a proxy that can make the store see an unknown access key.
func (w *workload) startBucketProxy() string {
	store, err := url.Parse(w.store.URL)
	if err != nil {
		w.t.Fatal(err)
	}
	proxy := httputil.NewSingleHostReverseProxy(store)
	server := httptest.NewServer(http.HandlerFunc(func(res http.ResponseWriter, req *http.Request) {
		if w.deniesBucket.Load() {
			signature := req.Header.Get("Authorization")
			req.Header.Set("Authorization", strings.Replace(signature, w.store.Access, "revoked", 1))
		}
		proxy.ServeHTTP(res, req)
	}))
	w.t.Cleanup(server.Close)
	return server.URL
}

// admin runs a command of the CLI.
func (w *workload) admin(command string) string {
	w.t.Helper()
	return w.shell("MALACHI_KEY_FILE=admin.key malachi --server " + w.Brokers[0].URL() + " " + command)
}

// page has the fields that the clients need from the responses of Fetch and Poll.
type page struct {
	Member, Cursor string
	Page           struct{ Cursor string }
}

func (w *workload) call(key, method, body string) (out page, isOK bool) {
	ctx, cancel := context.WithTimeout(w.t.Context(), testwait.Limit)
	defer cancel()
	address := w.Brokers[0].URL() + "/malachi.v1." + method
	req, err := http.NewRequestWithContext(ctx, http.MethodPost, address, strings.NewReader(body))
	if err != nil {
		return out, false
	}
	req.Header = http.Header{"Content-Type": {"application/json"}, "Authorization": {"Bearer " + key}}
	res, err := http.DefaultClient.Do(req)
	if err != nil {
		return out, false
	}
	defer func() { _ = res.Body.Close() }()
	err = json.NewDecoder(res.Body).Decode(&out)
	return out, err == nil && res.StatusCode == http.StatusOK
}

// repeat runs a step of a client until the test ends.
func (w *workload) repeat(interval time.Duration, step func()) {
	w.clients.Go(func() {
		for pause.For(w.t.Context(), interval) == nil {
			step()
		}
	})
}

// formatWrite returns a write of 20 records of 500 bytes.
func formatWrite(topic string) string {
	record := fmt.Sprintf(`{"key":{"text":"k"},"value":{"text":"%0500d"}}`, 0)
	return fmt.Sprintf(`{"topic":%q,"records":[%s]}`, topic, strings.Repeat(record+",", 19)+record)
}

func (w *workload) startClients() {
	w.startApplication("shop", "orders", "billing", 1)
	w.startApplication("web", "clicks", "reports", 1)
	w.startApplication("depot", "parcels", "routing", 1)
	w.startApplication("poll", "votes", "tally", 4)
	w.repeat(200*time.Millisecond, func() { w.call(w.adminKey, "ProduceService/Produce", formatWrite("votes")) })

	w.admin("topic create prices --kafka-partitions 1 --override cleanup.policy=compact")
	var err error
	w.kafka, err = kgo.NewClient(kgo.SeedBrokers(w.Brokers[0].Kafka), kgo.DialTLSConfig(&tls.Config{}),
		kgo.SASL(plain.Auth{User: "admin", Pass: w.adminKey}.AsMechanism()),
		kgo.ConsumeTopics("prices"), kgo.DisableClientMetrics())
	if err != nil {
		w.t.Fatal(err)
	}
	w.t.Cleanup(w.kafka.Close)
	w.repeat(2*time.Second, func() {
		w.kafka.Produce(w.t.Context(), &kgo.Record{Topic: "prices", Key: []byte("tea"), Value: []byte("1")}, nil)
		w.kafka.PollFetches(w.t.Context())
	})
	w.repeat(10*time.Second, func() {
		w.call(w.adminKey, "TransactionService/Transact", `{"writes":[`+formatWrite("prices")+`]}`)
	})
	w.admin("topic create logs")
	w.shell(`curl -fsS --cacert ca.pem -H "Authorization: Bearer $(cat admin.key)" -H 'Malachi-Topic: logs' \
		-H 'Content-Type: application/json' \
		-d '{"resourceLogs":[{"scopeLogs":[{"logRecords":[{"body":{"stringValue":"started"}}]}]}]}' ` +
		w.Brokers[0].URL() + "/v1/logs")
	var feed page
	w.repeat(100*time.Millisecond, func() {
		feed, _ = w.call(w.adminKey, "FetchService/Fetch",
			fmt.Sprintf(`{"topic":"prices","filter":{"key":{"text":"k"}},"waitMs":20000,"cursor":%q}`, feed.Cursor))
	})
}

func (w *workload) createMirrors(n int) {
	mirrors := w.Client().Mirrors()
	for i := range n {
		topic := fmt.Sprint("copied-", i)
		testcluster.Call(w.t, mirrors.CreateMirror, &v1.CreateMirrorRequest{
			Topic: topic, SourceCluster: "old", StartOffsets: []int64{0}, Nonce: topic,
		})
	}
}

// startApplication starts a producer and a member of a group. All records have one key.
func (w *workload) startApplication(user, topic, group string, ranges int) {
	w.admin(fmt.Sprintf("topic create %s --ranges %d", topic, ranges))
	// Without any write grant, a call would be refused before its topic is read.
	w.admin(fmt.Sprintf("user create %s --write %s --write drafts --consume %[2]s/%s", user, topic, group))
	key := w.admin("key create " + user + " --out -")
	w.repeat(time.Second, func() { w.call(key, "ProduceService/Produce", formatWrite(topic)) })

	member := &groupMember{}
	w.groups[group] = member
	var last page
	w.repeat(2*time.Second, func() {
		if member.isDead.Load() {
			return
		}
		records := 1000
		if member.isSlow.Load() {
			records = 5
		}
		last, _ = w.call(key, "GroupService/Poll", fmt.Sprintf(
			`{"topic":%q,"group":%q,"member":%q,"cursor":%q,"maxRecords":%d}`,
			topic, group, last.Member, last.Page.Cursor, records))
	})
}
