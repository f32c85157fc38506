package sdk

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"slices"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/malachilog/malachi/client"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/pause"
)

// BenchmarkRepair raises the replication factor of b.N segments of 16 KiB from one to three, while
// a client writes to another topic. Use -benchtime 1000x.
func BenchmarkRepair(b *testing.B) {
	c, ctx := startOneVnode(b), b.Context()
	_, err := c.Admin().CreatePolicy(ctx, &v1.CreatePolicyRequest{
		Name: "grow", Settings: &v1.PolicySettings{ReplicationFactor: new(int32(1))},
	})
	if err == nil {
		_, err = c.Admin().CreateTopic(ctx, &v1.CreateTopicRequest{Name: "foreground"})
	}
	if err != nil {
		b.Fatal(err)
	}
	const topics = 50 // a roll takes 200 ms
	var g errgroup.Group
	for i := range min(topics, b.N) {
		g.Go(func() error { return sealSegments(ctx, c, fmt.Sprint("small-", i), (b.N+topics-1-i)/topics) })
	}
	if err := g.Wait(); err != nil {
		b.Fatal(err)
	}
	before := measureWrites(b, c, func() error { return pause.For(ctx, 5*time.Second) })
	began := time.Now()
	during := measureWrites(b, c, func() error {
		_, err := c.Admin().UpdatePolicy(ctx, &v1.UpdatePolicyRequest{
			Name: "grow", Settings: &v1.PolicySettings{ReplicationFactor: new(int32(3))},
		})
		return errors.Join(err, awaitRepair(ctx, c))
	})
	b.ReportMetric(0, "ns/op")
	b.ReportMetric(float64(2*b.N)/time.Since(began).Seconds(), "replicas/s")
	for _, percent := range []int{50, 99} {
		b.ReportMetric(before[len(before)*percent/100].Seconds()*1000, fmt.Sprintf("ms-p%d-before", percent))
		b.ReportMetric(during[len(during)*percent/100].Seconds()*1000, fmt.Sprintf("ms-p%d-during", percent))
	}
}

// sealSegments creates a topic with n sealed segments.
func sealSegments(ctx context.Context, c *client.Client, topic string, n int) error {
	_, err := c.Admin().CreateTopic(ctx, &v1.CreateTopicRequest{Name: topic, Policy: "grow"})
	value := make([]byte, 16<<10)
	_, _ = rand.Read(value) // it never fails
	for ; n > 0 && err == nil; n-- {
		if err = c.Produce(ctx, topic, client.Record{Value: value}); err == nil {
			_, err = c.Admin().RollTopic(ctx, &v1.RollTopicRequest{Topic: topic})
		}
	}
	return err
}

// awaitRepair waits until under-replicated segments have appeared and are gone again.
func awaitRepair(ctx context.Context, c *client.Client) error {
	for seen := false; ; {
		status, err := c.Admin().GetClusterStatus(ctx, &v1.GetClusterStatusRequest{})
		short := status.GetCopies().GetShortSegments() > 0
		if err != nil || (seen && !short) {
			return err
		}
		seen = seen || short
		// Seldom, because the status calls delay writes too.
		_ = pause.For(ctx, 500*time.Millisecond) // the next call fails if ctx is done
	}
}

// measureWrites writes one record at a time while f runs, and returns the sorted latencies.
func measureWrites(b *testing.B, c *client.Client, f func() error) (latencies []time.Duration) {
	running, stop := context.WithCancel(b.Context())
	var g errgroup.Group
	g.Go(func() error { defer stop(); return f() })
	g.Go(func() (err error) {
		for more := true; more && err == nil; more = pause.For(running, 2*time.Millisecond) == nil {
			began := time.Now()
			err = c.Produce(b.Context(), "foreground", client.Record{Value: make([]byte, 1024)})
			latencies = append(latencies, time.Since(began))
		}
		return err
	})
	if err := g.Wait(); err != nil {
		b.Fatal(err)
	}
	slices.Sort(latencies)
	return latencies
}
