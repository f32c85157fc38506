// Package scale checks how simulated clusters split ranges, balance their load, grow and shrink.
// It has only tests. README.md describes the rig that they share.
package scale
