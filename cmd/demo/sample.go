package main

import (
	"context"
	"fmt"
	"math/rand/v2"
	"time"

	"github.com/malachilog/malachi/client"
)

const (
	sampleTopic = "history"
	// sampleRecords fill several segments of 1 MiB.
	sampleRecords = 50_000
)

// produceSample writes the page views of a shop.
func produceSample(ctx context.Context, c *client.Client) error {
	random := rand.New(rand.NewPCG(1, 1)) //nolint:gosec // the data is only a sample
	pages := []string{"/", "/search", "/product", "/cart", "/checkout"}
	began := time.Now().Add(-sampleRecords * time.Second).UTC()
	views := make([]client.Record, sampleRecords)
	for i := range views {
		user := fmt.Sprintf("user%d", random.IntN(1000))
		views[i] = client.Record{
			Key: []byte(user),
			Value: fmt.Appendf(nil, `{"user":%q,"page":%q,"session":"%016x","load_ms":%d}`,
				user, pages[random.IntN(len(pages))], random.Uint64(), 20+random.IntN(500)),
			Headers: []client.Header{
				{Key: "hash", Value: fmt.Appendf(nil, "%016x%016x", random.Uint64(), random.Uint64())},
				{Key: "date", Value: began.Add(time.Duration(i)*time.Second).AppendFormat(nil, time.RFC3339)},
			},
		}
	}
	return c.Produce(ctx, sampleTopic, views...)
}
