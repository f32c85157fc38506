package main

import (
	"fmt"
	"math/rand/v2"
	"time"
)

// sampleRecords fill several segments of 1 MiB.
const sampleRecords = 50_000

// generateSample returns the page views of a shop. Unlike readHistory, it needs no git repository.
func generateSample() []commit {
	random := rand.New(rand.NewPCG(1, 1)) //nolint:gosec // the data is only a sample
	pages := []string{"/", "/search", "/product", "/cart", "/checkout"}
	began := time.Now().Add(-sampleRecords * time.Second).UTC()
	views := make([]commit, sampleRecords)
	for i := range views {
		user := fmt.Sprintf("user%d", random.IntN(1000))
		views[i] = commit{
			key:  user,
			hash: fmt.Sprintf("%016x%016x", random.Uint64(), random.Uint64()),
			date: began.Add(time.Duration(i) * time.Second).Format(time.RFC3339),
			text: fmt.Sprintf(`{"user":%q,"page":%q,"session":"%016x","load_ms":%d}`,
				user, pages[random.IntN(len(pages))], random.Uint64(), 20+random.IntN(500)),
		}
	}
	return views
}
