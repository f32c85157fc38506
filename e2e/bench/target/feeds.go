package target

import (
	"bufio"
	"bytes"
	"context"
	"fmt"
	"net/http"
	"net/url"
	"time"

	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"

	"github.com/malachilog/malachi/client"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

const (
	// feedHeartbeat is the interval of Malachi's server-sent events.
	feedHeartbeat = 25 * time.Second
	// maxConsumers replaces JetStream's default limit for a stream.
	maxConsumers = 20_000
)

// Feed is one page's subscription to the new records of its key.
type Feed struct {
	Topic, Key string
	// QuietKeys are followed too, and never written. Only Malachi supports them.
	QuietKeys []string
	// Node is the index of the server to which it connects.
	Node int
	// OnRecords is called with the number of records in each delivery.
	OnRecords func(count int)

	cursor string // from which Malachi resumes the feed
}

// FeedServer is a cluster that delivers the records of single keys.
type FeedServer interface {
	Store
	// CreateKeyed creates a topic for WriteKeys. JetStream has no ranges.
	CreateKeyed(ctx context.Context, topic string, ranges int32) error
	// WriteKeys writes a record for each key, and returns when all are acknowledged.
	WriteKeys(ctx context.Context, topic string, keys []string, value []byte) error
	// Follow opens a feed on a connection of its own, and returns once the server has accepted it.
	Follow(ctx context.Context, f *Feed) (stop func(), _ error)
}

// CreateKeyed implements FeedServer.
func (m *Malachi) CreateKeyed(ctx context.Context, topic string, ranges int32) error {
	_, err := m.admin.Admin().CreateTopic(ctx, &v1.CreateTopicRequest{Name: topic, InitialRanges: ranges})
	return err
}

// WriteKeys implements FeedServer.
func (m *Malachi) WriteKeys(ctx context.Context, topic string, keys []string, value []byte) error {
	records := make([]client.Record, len(keys))
	for i, key := range keys {
		records[i] = client.Record{Key: []byte(key), Value: value}
	}
	return m.admin.Produce(ctx, topic, records...)
}

// Follow implements FeedServer with server-sent events. A stopped feed resumes from its last event.
func (m *Malachi) Follow(ctx context.Context, f *Feed) (stop func(), _ error) {
	ctx, cancel := context.WithCancel(ctx)
	accepted, ended := make(chan struct{}, 1), make(chan error, 1)
	go func() { ended <- m.readEvents(ctx, f, accepted) }()
	select {
	case <-accepted:
		return func() {
			cancel()
			<-ended //nolint:errcheck // it is the cancellation
		}, nil
	case err := <-ended:
		cancel()
		return nil, err
	}
}

// readEvents always returns an error.
func (m *Malachi) readEvents(ctx context.Context, f *Feed, accepted chan<- struct{}) error {
	query := url.Values{"key": append([]string{f.Key}, f.QuietKeys...), "start": {"latest"}, "cursor": {f.cursor}}
	address := fmt.Sprintf("http://%s/v1/topics/%s/events?%s", m.user.Servers[f.Node], f.Topic, query.Encode())
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, address, nil)
	if err != nil {
		return err
	}
	response, err := http.DefaultClient.Do(request)
	if err != nil {
		return err
	}
	defer func() { _ = response.Body.Close() }()
	var refusal string
	for lines := bufio.NewScanner(response.Body); lines.Scan(); {
		field, value, _ := bytes.Cut(lines.Bytes(), []byte(": "))
		switch {
		case string(field) == "id":
			f.cursor = string(value)
		case bytes.Contains(lines.Bytes(), []byte(`"reason"`)):
			refusal = lines.Text()
		case string(field) == "data":
			f.OnRecords(bytes.Count(value, []byte(`"value"`)))
			select {
			case accepted <- struct{}{}:
			default:
			}
		}
	}
	return fmt.Errorf("the feed of key %s has ended: %s %s", f.Key, response.Status, refusal)
}

// CreateKeyed implements FeedServer. Each key is a subject.
func (n *NATS) CreateKeyed(ctx context.Context, topic string, _ int32) error {
	return n.createStream(ctx, jetstream.StreamConfig{
		Name: topic, Subjects: []string{topic + ".*"}, MaxConsumers: maxConsumers,
	})
}

// WriteKeys implements FeedServer.
func (n *NATS) WriteKeys(ctx context.Context, topic string, keys []string, value []byte) (err error) {
	acks := make([]jetstream.PubAckFuture, len(keys))
	for i, key := range keys {
		if acks[i], err = n.js.PublishAsync(topic+"."+key, value); err != nil {
			return err
		}
	}
	for _, ack := range acks {
		select {
		case <-ack.Ok():
		case err := <-ack.Err():
			return err
		case <-ctx.Done():
			return context.Cause(ctx)
		}
	}
	return nil
}

// Follow implements FeedServer with the cheapest kind of consumer: it pushes, is not replicated,
// lives in memory and needs no acknowledgements.
func (*NATS) Follow(_ context.Context, f *Feed) (stop func(), _ error) {
	conn, err := connectNATS(f.Node)
	if err != nil {
		return nil, err
	}
	js, err := conn.JetStream()
	if err == nil {
		_, err = js.Subscribe(f.Topic+"."+f.Key, func(*nats.Msg) { f.OnRecords(1) },
			nats.BindStream(f.Topic), nats.DeliverNew(), nats.AckNone(), nats.ConsumerReplicas(1),
			nats.ConsumerMemoryStorage(), nats.IdleHeartbeat(feedHeartbeat))
	}
	if err != nil {
		conn.Close()
		return nil, err
	}
	return conn.Close, nil
}
