// Package raft wraps the dragonboat library. A Host runs this broker's replicas of all metadata
// groups in one directory and on one port. Packages rafttransport and diskreserve supply the
// library's network and file system, and package logstore checks its files. No package outside this
// directory imports the library.
//
// The directory belongs to one broker ID. It may move to another machine, hostname or address, but
// must never be cloned, because two processes with one ID could vote twice. Recovery works on a
// copy that then replaces the original.
//
// A Host is safe for concurrent use. An acknowledged proposal is in the synced log of a quorum; an
// unacknowledged one may still be applied.
package raft
