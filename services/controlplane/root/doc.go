// Package root is the state machine of the root Raft group. It holds the cluster ID, the feature
// level, the ring, and all brokers, policies and buckets.
//
// Like package metadata, it is deterministic. Each Apply produces an immutable State that can be
// read without locks.
//
// Each command is declared with its methods in the file of its subject: see Command.
package root
