package target

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"
)

const (
	natsPort      = 14222
	natsRoutePort = 15222
)

// NATS runs JetStream with file storage.
type NATS struct {
	// Binary is the path of nats-server.
	Binary string
	// Fsync sets `sync_interval: always`. The default is every two minutes.
	Fsync bool

	servers
	conn *nats.Conn
	js   jetstream.JetStream
}

// Start implements Cluster.
func (n *NATS) Start(ctx context.Context, dir string) (err error) {
	var routes []string
	for i := range replicas {
		routes = append(routes, "nats://"+loopback(natsRoutePort+i))
	}
	interval := "2m"
	if n.Fsync {
		interval = "always"
	}
	for i := range replicas {
		data := filepath.Join(dir, fmt.Sprint(i))
		config := fmt.Sprintf(`server_name: n%d
listen: %s
jetstream { store_dir: %q, sync_interval: %s }
cluster { name: bench, listen: %s, routes: [%s] }
`, i, loopback(natsPort+i), data, interval, loopback(natsRoutePort+i), strings.Join(routes, ","))
		if err := os.WriteFile(data+".conf", []byte(config), 0o600); err != nil {
			return err
		}
		n.servers = append(n.servers, &Process{
			Dir:   data,
			args:  []string{n.Binary, "-c", data + ".conf"},
			ready: acceptsConnections(loopback(natsPort + i)),
		})
	}
	if err := StartAll(ctx, n.servers...); err != nil {
		return err
	}
	if n.conn, err = connectNATS(0); err != nil {
		return err
	}
	if n.js, err = jetstream.New(n.conn); err != nil {
		return err
	}
	return retryNATS(ctx, 250*time.Millisecond, func(ctx context.Context) error {
		_, err := n.js.AccountInfo(ctx)
		return err
	})
}

// retryNATS limits each attempt, because JetStream drops requests while it has no leader.
func retryNATS(ctx context.Context, attempt time.Duration, try func(context.Context) error) error {
	return Retry(ctx, func(ctx context.Context) error {
		ctx, cancel := context.WithTimeout(ctx, attempt)
		defer cancel()
		return try(ctx)
	})
}

// connectNATS connects to the given node, and fails over to the others.
func connectNATS(first int) (*nats.Conn, error) {
	var urls []string
	for i := range replicas {
		urls = append(urls, "nats://"+loopback(natsPort+(first+i)%replicas))
	}
	return nats.Connect(strings.Join(urls, ","), nats.DontRandomize(), nats.MaxReconnects(-1),
		nats.ReconnectWait(20*time.Millisecond), nats.ReconnectJitter(time.Millisecond, time.Millisecond))
}

// Stop implements Cluster.
func (n *NATS) Stop() {
	if n.conn != nil {
		n.conn.Close()
	}
	n.servers.Stop()
}

// CreateTopic implements Cluster.
func (n *NATS) CreateTopic(ctx context.Context, topic string) error {
	return n.createStream(ctx, jetstream.StreamConfig{Name: topic, Subjects: []string{topic}})
}

func (n *NATS) createStream(ctx context.Context, cfg jetstream.StreamConfig) error {
	cfg.Replicas, cfg.Storage = replicas, jetstream.FileStorage
	return retryNATS(ctx, 5*time.Second, func(ctx context.Context) error {
		_, err := n.js.CreateStream(ctx, cfg)
		return err
	})
}

// describe waits until the stream has a leader.
func (n *NATS) describe(ctx context.Context, topic string) (info *jetstream.StreamInfo, leader int, err error) {
	err = retryNATS(ctx, 2*time.Second, func(ctx context.Context) error {
		stream, err := n.js.Stream(ctx, topic)
		if err != nil {
			return err
		}
		if info = stream.CachedInfo(); info.Cluster == nil || info.Cluster.Leader == "" {
			return fmt.Errorf("stream %s has no leader", topic)
		}
		leader, err = strconv.Atoi(info.Cluster.Leader[1:])
		return err
	})
	return info, leader, err
}

// CheckCount implements Store.
func (n *NATS) CheckCount(ctx context.Context, topic string, records int64) error {
	info, _, err := n.describe(ctx, topic)
	if err != nil {
		return err
	}
	return compareCount(topic, records, int64(info.State.Msgs), 0)
}

// Leader implements Store.
func (n *NATS) Leader(ctx context.Context, topic string) (*Process, error) {
	_, leader, err := n.describe(ctx, topic)
	return n.servers[leader], err
}

func (n *NATS) connectToLeader(ctx context.Context, topic string) (*nats.Conn, error) {
	_, leader, err := n.describe(ctx, topic)
	if err != nil {
		return nil, err
	}
	return connectNATS(leader)
}

// Consume implements Store.
func (n *NATS) Consume(ctx context.Context, topic string, f func([]byte) bool) error {
	conn, err := n.connectToLeader(ctx, topic)
	if err != nil {
		return err
	}
	defer conn.Close()
	js, err := jetstream.New(conn)
	if err != nil {
		return err
	}
	var consumer jetstream.Consumer
	if err := retryNATS(ctx, 2*time.Second, func(ctx context.Context) (err error) {
		consumer, err = js.OrderedConsumer(ctx, topic, jetstream.OrderedConsumerConfig{})
		return err
	}); err != nil {
		return err
	}
	messages, err := consumer.Messages(jetstream.PullMaxMessages(10000), jetstream.PullThresholdMessages(5000))
	if err != nil {
		return err
	}
	defer messages.Stop()
	defer context.AfterFunc(ctx, messages.Stop)()
	for {
		m, err := messages.Next()
		if err != nil || !f(m.Data()) {
			return err
		}
	}
}

// natsProducer matches acknowledgements by reply subject, which costs less than the library's
// future per message.
type natsProducer struct {
	conn  *nats.Conn
	inbox string
	next  uint64

	mu      sync.Mutex
	waiting map[string]func(error)
}

// NewProducer implements Cluster.
func (n *NATS) NewProducer(ctx context.Context, topic string) (Producer, error) {
	conn, err := n.connectToLeader(ctx, topic)
	if err != nil {
		return nil, err
	}
	p := &natsProducer{conn: conn, inbox: nats.NewInbox() + ".", waiting: map[string]func(error){}}
	if _, err = conn.Subscribe(p.inbox+"*", p.receiveAck); err == nil {
		err = conn.Flush()
	}
	if err != nil {
		conn.Close()
	}
	return p, err
}

func (p *natsProducer) finish(reply string, err error) {
	p.mu.Lock()
	done := p.waiting[reply]
	delete(p.waiting, reply)
	p.mu.Unlock()
	if done != nil {
		done(err)
	}
}

func (p *natsProducer) receiveAck(m *nats.Msg) {
	var err error
	if len(m.Data) == 0 {
		err = nats.ErrNoResponders
	} else if bytes.Contains(m.Data, []byte(`"error"`)) {
		err = errors.New(string(m.Data))
	}
	p.finish(m.Subject, err)
}

func (p *natsProducer) Send(topic string, value []byte, done func(error)) {
	p.next++
	reply := p.inbox + strconv.FormatUint(p.next, 36)
	p.mu.Lock()
	p.waiting[reply] = done
	p.mu.Unlock()
	if err := p.conn.PublishRequest(topic, reply, value); err != nil {
		p.finish(reply, err)
	}
}

func (*natsProducer) Flush()   {}
func (p *natsProducer) Close() { p.conn.Close() }
