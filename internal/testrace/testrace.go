// Package testrace adapts tests to the race detector, which slows them down about tenfold.
package testrace

import "time"

// ElectionTimeout returns the Raft election timeout for test clusters. Under the race detector,
// parallel clusters would saturate two cores with a short one, and no leader would last.
func ElectionTimeout() time.Duration {
	if Enabled {
		return time.Second
	}
	return 300 * time.Millisecond
}
