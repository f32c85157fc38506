package sim

import (
	"context"
	"errors"
	"math/rand/v2"
	"net/http"
	"slices"
	"strings"
	"time"

	"connectrpc.com/connect/v2"
	"connectrpc.com/connect/v2/connecthttp"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/sim/model"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
	"github.com/malachilog/malachi/internal/codec"
)

// feedKeys is the key or the key prefix that a feed follows.
type feedKeys struct {
	key      string
	isPrefix bool
}

func (k feedKeys) selects(key string) bool {
	return key == k.key || (k.isPrefix && strings.HasPrefix(key, k.key))
}

func (k feedKeys) toFilter() *v1.Filter {
	key := &v1.Payload{Form: &v1.Payload_Text{Text: k.key}}
	if k.isPrefix {
		return &v1.Filter{KeyPrefix: key}
	}
	return &v1.Filter{Key: key}
}

func (r *run) pickFeedKeys() feedKeys {
	if r.isOneIn(2) {
		return feedKeys{key: pick(r.rng, []string{"k", "k", "k0"}), isPrefix: true}
	}
	return feedKeys{key: pick(r.rng, keys)}
}

// withHeaders adds headers to each request.
type withHeaders struct {
	next    http.RoundTripper
	headers map[string]string
}

func (h withHeaders) RoundTrip(req *http.Request) (*http.Response, error) {
	req = req.Clone(req.Context())
	for name, value := range h.headers {
		req.Header.Set(name, value)
	}
	return h.next.RoundTrip(req)
}

type feedAPI struct {
	malachiv1connect.FetchServiceClient
	malachiv1connect.FeedServiceClient
}

// newFeedDialer returns a function that connects to the next broker each time, as a load balancer
// does. One goroutine at a time may call it.
func (r *run) newFeedDialer() func() feedAPI {
	headers := map[string]string{codec.ZoneHeader: r.pickZone()}
	if r.hasUsers() {
		headers["Authorization"] = "Bearer " + keyOf(adminUser)
	}
	httpClient := &http.Client{Transport: withHeaders{r.world.HTTPClient().Transport, headers}}
	cluster, turn := r.cluster, r.rng.IntN(60)
	return func() feedAPI {
		brokers := cluster.Brokers()
		turn++
		url := brokers[turn%len(brokers)].URL()
		transport := connecthttp.NewTransport(httpClient, url, connecthttp.WithReadMaxBytes(32<<20))
		c := connect.NewClient(transport)
		return feedAPI{malachiv1connect.NewFetchServiceClient(c), malachiv1connect.NewFeedServiceClient(c)}
	}
}

func fromPage(page *v1.FetchResponse) (seen []model.Seen) {
	for _, m := range page.GetRecords() {
		record := client.Record{
			Key: m.GetKey().GetData(), Value: m.GetValue().GetData(), Tombstone: m.GetTombstone(), NullHeaders: true,
			ID: m.GetId(), Time: m.GetTime().AsTime(), AppendTime: m.GetAppendTime().AsTime(),
			EraseMarker: m.GetEraseMarker(),
		}
		for _, h := range m.GetHeaders() {
			header := client.Header{Key: h.GetKey()}
			if !h.GetNull() {
				header.Value = append([]byte{}, h.GetValue().GetData()...)
			}
			record.Headers = append(record.Headers, header)
		}
		seen = append(seen, toSeen(record))
	}
	return seen
}

// followAsFeed alternates between streams and long polls, and resumes each at another broker.
func (r *run) followAsFeed(f *follower) (read func() model.Read) {
	followed, dial, rng := r.pickFeedKeys(), r.newFeedDialer(), rand.New(rand.NewPCG(r.rng.Uint64(), 0))
	req := &v1.FetchRequest{
		Topic: f.topic, Filter: followed.toFilter(), MaxRecords: int32(r.limits["page-records"]), WaitMs: 4000,
		KeyCursor: !followed.isPrefix && r.isOneIn(2),
	}
	accept := func(page *v1.FetchResponse) {
		f.receive(false, fromPage(page)...)
		req.Cursor = page.GetCursor()
	}
	r.keepStreaming(f, rng, func(ctx context.Context) error {
		if rng.IntN(2) == 0 {
			return streamPages(ctx, dial(), req, accept)
		}
		return pollPages(ctx, dial(), req, accept)
	})
	return func() model.Read {
		return model.Read{Reader: model.Follower, Records: f.listSeen(), Selects: followed.selects}
	}
}

// followSeveralKeys follows some keys throughout. Each stream also has other keys, which come and
// go.
func (r *run) followSeveralKeys(f *follower) (read func() model.Read) {
	dial, rng := r.newFeedDialer(), rand.New(rand.NewPCG(r.rng.Uint64(), 0))
	lasting := slices.DeleteFunc(slices.Clone(keys), func(string) bool { return r.isOneIn(2) })
	isLasting := func(key string) bool { return slices.Contains(lasting, key) }
	req := &v1.FollowRequest{Topic: f.topic, MaxRecords: int32(r.limits["page-records"])}
	receive := func(ctx context.Context) error {
		req.Keys = []*v1.Payload{{Form: &v1.Payload_Text{Text: "unwritten"}}}
		for _, i := range rng.Perm(len(keys)) {
			if isLasting(keys[i]) || rng.IntN(3) == 0 {
				req.Keys = append(req.Keys, feedKeys{key: keys[i]}.toFilter().GetKey())
			}
		}
		stream, err := dial().Follow(ctx, req)
		for err == nil {
			var m *v1.FollowResponse
			if m, err = stream.Receive(); err == nil {
				f.receive(
					false,
					slices.DeleteFunc(fromPage(m.GetPage()), func(s model.Seen) bool { return !isLasting(s.Key) })...)
				req.Cursor = m.GetPage().GetCursor()
			}
		}
		return err
	}
	r.keepStreaming(f, rng, receive)
	return func() model.Read {
		return model.Read{Reader: model.Follower, Records: f.listSeen(), Selects: isLasting}
	}
}

// keepStreaming calls receive again whenever it has failed, or has been cut after a random time.
func (r *run) keepStreaming(f *follower, rng *rand.Rand, receive func(context.Context) error) {
	f.members.Go(func() {
		for f.ctx.Err() == nil {
			ctx, cancel := context.WithTimeout(f.ctx, time.Duration(1+rng.IntN(20))*time.Second)
			if err := receive(ctx); ctx.Err() == nil && isRefusal(err) {
				r.violate("failed", "a feed of %s has ended: %v", f.topic, err)
			}
			cancel()
			r.world.Sleep(100 * time.Millisecond)
		}
	})
}

// isRefusal reports whether a broker has sent a final error. A broken connection has no reason.
func isRefusal(err error) bool {
	return client.AsError("", err).Reason != v1.Reason_REASON_UNSPECIFIED && !isTemporary(err)
}

func pollPages(
	ctx context.Context, api malachiv1connect.FetchServiceClient, req *v1.FetchRequest, accept func(*v1.FetchResponse),
) error {
	for {
		page, err := api.Fetch(ctx, req)
		if err != nil {
			return err
		}
		accept(page)
	}
}

func streamPages(
	ctx context.Context, api malachiv1connect.FetchServiceClient, req *v1.FetchRequest, accept func(*v1.FetchResponse),
) error {
	stream, err := api.Subscribe(ctx, &v1.SubscribeRequest{
		Topic: req.Topic, Cursor: req.Cursor, Filter: req.Filter, MaxRecords: req.MaxRecords, KeyCursor: req.KeyCursor,
	})
	for err == nil {
		var message *v1.SubscribeResponse
		if message, err = stream.Receive(); err == nil {
			accept(message.GetPage())
		}
	}
	return err
}

// readFeed long-polls from a cursor up to the tail, and returns a check against a later scan from
// the same cursor. The windows that it opens stay for a minute, and so meet the next steps.
func (r *run) readFeed(t *model.Topic, reader model.Reader, cursor string) (compare func(scan model.Read)) {
	if t.Name == "busy" { // it has no tail
		return func(model.Read) {}
	}
	if cursor != "" { // only the SDK accepts a cursor within a page
		consumer, err := r.client.Consume(t.Name, client.ConsumeConfig{From: client.Cursor(cursor)})
		r.must(err)
		cursor, err = consumer.PortableCursor(r.newContext())
		r.must(err)
	}
	followed, dial := r.pickFeedKeys(), r.newFeedDialer()
	feed := model.Read{Reader: reader, Selects: followed.selects}
	req := &v1.FetchRequest{Topic: t.Name, Cursor: cursor, Filter: followed.toFilter(), WaitMs: 1, WantAtTail: true}
	r.must(r.retry("a feed of "+t.Name, deliveryTimeout, func(ctx context.Context) error {
		ctx, cancel := context.WithTimeout(ctx, requestTimeout)
		defer cancel()
		for api := dial(); ; {
			page, err := api.Fetch(ctx, req)
			if err != nil && isRefusal(err) {
				return err
			}
			if err != nil {
				return errors.Join(errNotYet, err)
			}
			req.Cursor, feed.Records = page.GetCursor(), append(feed.Records, fromPage(page)...)
			for _, gap := range page.GetGaps() {
				feed.Gap, feed.Loss = true, feed.Loss || gap.GetKind() == v1.Gap_LOST
			}
			if page.GetAtTail() {
				return nil
			}
		}
	}))
	r.must(t.CheckFeed(feed))
	r.checked["feed"] += len(feed.Records)
	return func(scan model.Read) {
		if t.MayShrink() && r.faulty { // a broker that is cut off can have what the others have removed
			return
		}
		r.must(t.CheckAgreement([]model.Read{feed}, scan))
		if followed.isPrefix && scan.Loss && !feed.Gap { // a key's feed does not read all ranges
			r.violate("gap", "a feed of %s passes lost records without a gap", t.Name)
		}
	}
}
