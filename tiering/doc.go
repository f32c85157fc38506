// Package tiering plans tiered storage and retention: which sealed segments to upload, which local
// replicas to evict, and how far to advance each range's start offset. NewPlan is a pure function
// of the segments, the policy and the time. Callers propose its actions as commands, which the
// metadata validates again. The package has no I/O, clock, randomness, goroutines or state.
package tiering
