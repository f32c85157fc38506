package bench

import (
	"context"
	"errors"
	"fmt"
	"io"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/malachilog/malachi/client"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/load"
	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/objectstore/bucketurl"
)

const (
	coldBytes    = 1 << 30
	backlogBytes = 2 << 30
	settleWithin = time.Minute
)

// enableEviction sets the default policy's segment size, and a local retention of 0.
func enableEviction(ctx context.Context, c *client.Client, segmentBytes uint64) error {
	_, err := c.Admin().UpdatePolicy(ctx, &v1.UpdatePolicyRequest{Name: "default", Settings: &v1.PolicySettings{
		SegmentMaxBytes: &segmentBytes, LocalRetentionMaxAge: &v1.MaxAge{Bound: &v1.MaxAge_Max{Max: durationpb.New(0)}},
	}})
	return err
}

// fillTopic writes 1 KiB records to a new topic up to the given size, and returns its name.
func fillTopic(ctx context.Context, n *Node, bytes int64) (string, error) {
	b, err := New(Config{Server: n.API, Keys: 64, Records: bytes >> 10, Duration: 5 * time.Minute, Keep: true})
	if err != nil {
		return "", err
	}
	r, err := b.Run(ctx)
	if err == nil && !r.OK() {
		err = fmt.Errorf("%w: %v", errFailed, r.Failures)
	}
	return b.topics[0], err
}

// awaitEviction waits until all but the newest sealed segment are evicted, and returns the topic's
// objects.
func awaitEviction(ctx context.Context, c *client.Client, topic string) (out []*v1.StoredObject, err error) {
	ctx, cancel := context.WithTimeout(ctx, settleWithin)
	defer cancel()
	if _, err := c.Admin().FlushTopic(ctx, &v1.FlushTopicRequest{Topic: topic}); err != nil {
		return nil, err
	}
	tick := time.NewTicker(200 * time.Millisecond)
	defer tick.Stop()
	for {
		all, err := c.Admin().ListSegments(ctx, &v1.ListSegmentsRequest{
			Topic: topic, Page: &v1.PageRequest{PageSize: 1000},
		})
		if err != nil {
			return nil, err
		}
		local := 0
		out = nil
		for _, g := range all.GetSegments() {
			if g.GetState() == v1.Segment_SEALED && len(g.GetReplicas()) > 0 {
				local++
			}
			if g.GetObject() != nil {
				out = append(out, g.GetObject())
			}
		}
		if local <= 1 {
			return out, nil
		}
		select {
		case <-tick.C:
		case <-ctx.Done():
			return nil, fmt.Errorf("%d sealed segments are still on the broker: %w", local, ctx.Err())
		}
	}
}

// measureBucketRead returns the throughput of reading the objects directly and sequentially.
func measureBucketRead(ctx context.Context, all []*v1.StoredObject) (mbps float64, err error) {
	b, err := bucketurl.Open(ctx, all[0].GetBucket())
	if err != nil {
		return 0, err
	}
	defer func() { err = errors.Join(err, b.Close()) }()
	began, bytes := time.Now(), int64(0)
	buf := make([]byte, 1<<20)
	for _, o := range all {
		body, _, err := b.Get(ctx, o.GetKey(), objectstore.Whole)
		if err != nil {
			return 0, err
		}
		n, err := io.CopyBuffer(struct{ io.Writer }{io.Discard}, body, buf)
		if err = errors.Join(err, body.Close()); err != nil {
			return 0, err
		}
		bytes += n
	}
	return float64(bytes) / 1e6 / time.Since(began).Seconds(), nil
}

// coldTarget compares consuming evicted segments with local reads and raw bucket reads.
func coldTarget(ctx context.Context, s *Suite) (rows []Row, err error) {
	err = s.withBrokers(ctx, Tiered, func(n *Node) error {
		c, err := client.New(client.Config{Servers: []string{n.API}})
		if err != nil {
			return err
		}
		defer func() { err = errors.Join(err, c.Close(ctx)) }()
		topic, err := fillTopic(ctx, n, coldBytes)
		if err != nil {
			return err
		}
		var local, reads, streams []float64
		for range repeats {
			read, err := readAll(ctx, c, topic)
			if err != nil {
				return err
			}
			local = append(local, read)
		}
		if err := enableEviction(ctx, c, 64<<20); err != nil {
			return err
		}
		all, err := awaitEviction(ctx, c, topic)
		if err != nil {
			return err
		}
		for range repeats {
			rate, err := measureBucketRead(ctx, all)
			if err != nil {
				return err
			}
			read, err := readAll(ctx, c, topic)
			if err != nil {
				return err
			}
			streams, reads = append(streams, rate), append(reads, read)
		}
		r := newRow("cold read", load.Median(reads), "MB/s", min(load.Median(local), load.Median(streams)), 0.8, false)
		r.Runs = repeats
		r.Note = fmt.Sprintf("1 SDK consumer, %d objects; against the smaller of the same from local copies, "+
			"%.0f MB/s, and of a bare stream of the objects, %.0f MB/s",
			len(all), load.Median(local), load.Median(streams))
		rows = []Row{r}
		return nil
	})
	return rows, err
}

func readAll(ctx context.Context, c *client.Client, topic string) (mbps float64, err error) {
	r, err := c.Consume(topic, client.ConsumeConfig{ExitAtEnd: true})
	if err != nil {
		return 0, err
	}
	began, bytes := time.Now(), 0
	for rec, err := range r.Records(ctx) {
		if err != nil {
			return 0, err
		}
		bytes += len(rec.Key) + len(rec.Value)
	}
	return float64(bytes) / 1e6 / time.Since(began).Seconds(), nil
}

// uploadTarget compares write latency at 1,000 records/s with and without concurrent uploads.
func uploadTarget(ctx context.Context, s *Suite) (rows []Row, err error) {
	err = s.withBrokers(ctx, Tiered, func(n *Node) error {
		c, err := client.New(client.Config{Servers: []string{n.API}})
		if err != nil {
			return err
		}
		defer func() { err = errors.Join(err, c.Close(ctx)) }()
		pause := func(paused bool) error {
			_, err := c.Admin().SetTieringPaused(ctx, &v1.SetTieringPausedRequest{Paused: paused})
			return err
		}
		if err := errors.Join(enableEviction(ctx, c, 32<<20), pause(true)); err != nil {
			return err
		}
		if _, err := fillTopic(ctx, n, backlogBytes); err != nil {
			return err
		}
		var quiet, busy []float64
		for range repeats {
			q, err := s.runBench(ctx, n, Config{Rate: 1000, Duration: 5 * time.Second})
			if err != nil {
				return err
			}
			if err := pause(false); err != nil {
				return err
			}
			// Long enough for whole segments.
			u, err := s.runBench(ctx, n, Config{Rate: 1000, Duration: 12 * time.Second})
			if err != nil {
				return err
			}
			quiet, busy = append(quiet, float64(q.Latency.P99)), append(busy, float64(u.Latency.P99))
			if err := errors.Join(pause(true), awaitUploadsIdle(ctx, c)); err != nil {
				return err
			}
		}
		st, err := c.Admin().GetTieringStatus(ctx, &v1.GetTieringStatusRequest{})
		if err != nil {
			return err
		}
		r := newRow("produce p99 during uploads", load.Median(busy), "us", load.Median(quiet), 1.3, true)
		r.Runs = repeats
		r.Note = fmt.Sprintf("1,000 records/s; %d MB were uploaded meanwhile, %d MB were left",
			st.GetStoredBytes()/1e6, st.GetWaitingBytes()/1e6)
		rows = []Row{r}
		return nil
	})
	return rows, err
}

// awaitUploadsIdle waits for the uploads that were in flight when tiering was paused.
func awaitUploadsIdle(ctx context.Context, c *client.Client) error {
	tick := time.NewTicker(2 * time.Second)
	defer tick.Stop()
	for last := uint64(0); ; {
		st, err := c.Admin().GetTieringStatus(ctx, &v1.GetTieringStatusRequest{})
		if err != nil || st.GetStoredBytes() == last {
			return err
		}
		last = st.GetStoredBytes()
		select {
		case <-tick.C:
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}
