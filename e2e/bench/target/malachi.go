package target

import (
	"context"
	"fmt"
	"iter"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"time"

	"github.com/malachilog/malachi/client"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

// Broker i listens on five ports from malachiPort + 100*i on: API, operations, RPC, Raft, gossip.
const malachiPort = 15040

// Malachi runs brokers with default settings, except for their memory. Ranges do not split.
type Malachi struct {
	// Binary is the path of the program.
	Binary string
	// Secure enables TLS on all connections and access control. Producers are not admins.
	Secure bool
	// Bucket, if not nil, receives the segments, whose local copies are then evicted.
	Bucket *Bucket
	// TraceHeaders gives each record a traceparent header.
	TraceHeaders bool
	// Collector, if not nil, receives the brokers' metrics, traces and logs.
	Collector *Collector

	servers
	admin  *client.Client
	user   client.Config
	policy string
	kafka  bool // the Kafka listener is on
}

// Start implements Cluster.
func (m *Malachi) Start(ctx context.Context, dir string) (err error) {
	address := func(broker, port int) string { return loopback(malachiPort + 100*broker + port) }
	m.user = client.Config{Compression: client.CompressionNone}
	// The brokers share a host, so each gets a memory of 4 GiB. Earlier versions lack that setting.
	env := []string{"GOMEMLIMIT=3GiB"}
	var founders []string
	for i := range replicas {
		m.user.Servers = append(m.user.Servers, address(i, 0))
		founders = append(founders, address(i, 2))
	}
	shared := fmt.Sprintf("bootstrap_expect: %d\nfounders: [%s]\njoin: [%[2]s]\nsplit_after: 24h\n",
		replicas, strings.Join(founders, ", "))
	admin, scheme := m.user, "http"
	var keys *credentials
	if m.Secure {
		if keys, err = createCredentials(dir); err != nil {
			return err
		}
		shared, scheme = shared+keys.settings, "https"
		admin.TLS, admin.Credential = keys.tls, client.StaticCredential(keys.adminKey)
		m.user.TLS, m.user.Credential = keys.tls, client.StaticCredential(keys.userKey)
	}
	if m.Bucket != nil {
		if err := m.Bucket.start(ctx); err != nil {
			return err
		}
		shared, env = shared+fmt.Sprintf("bucket: %q\n", bucketURL()), append(env, bucketEnv()...)
	}
	if m.Collector != nil {
		env = append(env, "OTEL_EXPORTER_OTLP_ENDPOINT="+m.Collector.start())
	}
	probe := &http.Client{Transport: &http.Transport{TLSClientConfig: admin.TLS.Clone(), DisableKeepAlives: true}}
	for i := range replicas {
		data := filepath.Join(dir, fmt.Sprint(i))
		config := shared + fmt.Sprintf("data: %q\napi: %s\nops: %s\nrpc: %s\nraft: %s\ngossip: %s\n",
			data, address(i, 0), address(i, 1), address(i, 2), address(i, 3), address(i, 4))
		if m.kafka {
			config += "kafka: " + loopback(listenerPort+i) + "\n"
		}
		if err := os.WriteFile(data+".yaml", []byte(config), 0o600); err != nil {
			return err
		}
		m.servers = append(m.servers, &Process{
			Dir: data, args: []string{m.Binary, "server", "--config", data + ".yaml"}, env: env,
			ready: respondsOK(probe, scheme+"://"+address(i, 1)+"/readyz"),
		})
	}
	if err := StartAll(ctx, m.servers...); err != nil {
		return err
	}
	if m.admin, err = client.New(admin); err != nil {
		return err
	}
	if m.Secure {
		err = m.addUser(ctx, keys.userHash)
	}
	if err == nil && m.Bucket != nil {
		err = m.createEvictingPolicy(ctx)
	}
	return err
}

func respondsOK(c *http.Client, url string) func(context.Context) error {
	return func(ctx context.Context) error {
		request, err := http.NewRequestWithContext(ctx, http.MethodGet, url, nil)
		if err != nil {
			return err
		}
		response, err := c.Do(request)
		if err != nil {
			return err
		}
		defer func() { _ = response.Body.Close() }()
		if response.StatusCode != http.StatusOK {
			return fmt.Errorf("%s: %s", url, response.Status)
		}
		return nil
	}
}

// Stop implements Cluster.
func (m *Malachi) Stop() {
	if m.admin != nil {
		closeClient(m.admin)
	}
	m.servers.Stop()
	if m.Collector != nil {
		m.Collector.stop()
	}
	if m.Bucket != nil {
		m.Bucket.stop()
	}
}

func closeClient(c *client.Client) {
	ctx, cancel := context.WithTimeout(context.Background(), time.Second)
	defer cancel()
	_ = c.Close(ctx) // failed records are reported to their callbacks
}

// CreateTopic implements Cluster.
func (m *Malachi) CreateTopic(ctx context.Context, topic string) error {
	return m.CreatePartitioned(ctx, topic, 0)
}

// CreatePartitioned implements EventStore and Partitioned.
func (m *Malachi) CreatePartitioned(ctx context.Context, topic string, partitions int32) error {
	request := &v1.CreateTopicRequest{Name: topic, Policy: m.policy, KafkaPartitions: partitions}
	_, err := m.admin.Admin().CreateTopic(ctx, request)
	return err
}

// NewProducer implements Cluster.
func (m *Malachi) NewProducer(context.Context, string) (Producer, error) {
	c, err := client.New(m.user)
	return malachiProducer{client: c, isTraced: m.TraceHeaders}, err
}

type malachiProducer struct {
	client   *client.Client
	isTraced bool
}

func (p malachiProducer) Send(topic string, value []byte, done func(error)) {
	record := client.Record{Value: value}
	if p.isTraced {
		record.Headers = newTraceHeaders()
	}
	err := p.client.ProduceAsync(context.Background(), topic, record, func(r client.Result) { done(r.Err) })
	if err != nil {
		done(err)
	}
}

func (malachiProducer) Flush()   {}
func (p malachiProducer) Close() { closeClient(p.client) }

// Consume implements Store.
func (m *Malachi) Consume(ctx context.Context, topic string, f func([]byte) bool) error {
	c, err := client.New(m.user)
	if err != nil {
		return err
	}
	defer closeClient(c)
	consumer, err := c.Consume(topic, client.ConsumeConfig{})
	if err != nil {
		return err
	}
	return passRecords(ctx, consumer.Records(ctx), func(r client.Record) bool { return f(r.Value) })
}

func passRecords(ctx context.Context, records iter.Seq2[client.Record, error], f func(client.Record) bool) error {
	for r, err := range records {
		if err != nil || !f(r) {
			return err
		}
	}
	return context.Cause(ctx)
}

func (m *Malachi) listSegments(ctx context.Context, topic string) (all []*v1.Segment, _ error) {
	for page := (&v1.PageRequest{PageSize: 1000}); ; {
		list, err := m.admin.Admin().ListSegments(ctx, &v1.ListSegmentsRequest{Topic: topic, Page: page})
		if err != nil {
			return nil, err
		}
		all = append(all, list.Segments...)
		if page.PageToken = list.NextPageToken; page.PageToken == "" {
			return all, nil
		}
	}
}

// CheckCount implements Store. It also checks that every segment has all of its replicas.
func (m *Malachi) CheckCount(ctx context.Context, topic string, records int64) error {
	var segments []*v1.Segment
	err := Retry(ctx, func(ctx context.Context) (err error) {
		segments, err = m.listSegments(ctx, topic)
		for _, s := range segments {
			if s.State == v1.Segment_OPEN && s.End == nil {
				return fmt.Errorf("the end of segment %s is unknown", s.Id)
			}
		}
		return err
	})
	if err != nil {
		return err
	}
	if m.Collector != nil {
		if err := Retry(ctx, m.Collector.requireSpans); err != nil {
			return err
		}
	}
	return checkSegments(topic, segments, records)
}

// checkSegments compares offsets, some of which control batches use.
func checkSegments(topic string, segments []*v1.Segment, records int64) error {
	var offsets, internal int64
	for _, s := range segments {
		if s.GetEnd() > s.Base {
			if len(s.Replicas) < replicas && s.Object == nil {
				return fmt.Errorf("segment %s of topic %s has only %d replicas", s.Id, topic, len(s.Replicas))
			}
			offsets += int64(s.GetEnd() - s.Base)
			internal += 2 // producer tables: at its start, and after 256 MiB
		}
	}
	return compareCount(topic, records, offsets, internal)
}

// Leader implements Store. It returns the primary of the open segment.
func (m *Malachi) Leader(ctx context.Context, topic string) (*Process, error) {
	segments, err := m.listSegments(ctx, topic)
	if err != nil {
		return nil, err
	}
	for _, s := range segments {
		if s.State != v1.Segment_OPEN || len(s.Replicas) == 0 {
			continue
		}
		for _, p := range m.servers {
			identity, err := os.ReadFile(filepath.Join(p.Dir, "MALACHI"))
			if err == nil && strings.Contains(string(identity), s.Replicas[0]) {
				return p, nil
			}
		}
	}
	return nil, fmt.Errorf("topic %s has no primary", topic)
}
