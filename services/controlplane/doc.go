// Package controlplane stores the cluster's metadata: brokers, policies, topics, ranges, segments
// and consumer groups. It runs a root Raft group and one Raft group per metadata shard (a vnode of
// the hash ring). Their state machines are the pure packages root and metadata.
//
// Core routes, proposes and reads. Topics, Segments, Policies and the other clients build typed
// operations on it. Reconciler maintains Raft membership, Splitter splits shards, and
// package recovery handles a lost quorum.
//
// Every broker has a replica of every group. Three are voters and the others are non-voting, so
// reads are local and Raft forwards proposals to the leader. Methods named Read… are linearizable.
// Methods named Cached… use an immutable, lock-free view that may be arbitrarily stale.
//
// The Raft library's goroutines run from Open to Close, and Run owns all others. No mutex is held
// during I/O.
//
// An acknowledged command is fsynced in the Raft logs of a quorum. An unacknowledged one may still
// be applied, and every command is safe to retry. A disk error in the Raft log terminates the
// process.
package controlplane
