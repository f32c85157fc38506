//go:build race

package controlplane

import "time"

// Under the race detector, the ticks and heartbeats of parallel clusters would saturate two cores
// with a shorter timeout, and no leader would last.
const clusterElectionTimeout = time.Second
