//go:build !race

package controlplane

import "time"

const clusterElectionTimeout = 300 * time.Millisecond
