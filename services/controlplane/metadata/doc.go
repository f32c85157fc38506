// Package metadata is the state machine of one metadata shard (vnode). It holds the topics whose
// names hash into the shard's arcs, with their ranges, segments and consumer groups.
//
// The machine is deterministic. Times, UIDs and nonces come from the command, so replicas that
// apply the same log produce byte-identical snapshots.
//
// A proposal that timed out may be applied in addition to its retry. Every command therefore
// carries a nonce or is a compare-and-set, and a duplicate returns the recorded result. Tombstones
// keep a deleted topic's nonces for at least a month, so a delayed create cannot revive it and a
// delayed delete cannot hit a new topic of the same name.
//
// Each command is declared with its methods in the file of its subject: see Command.
//
// State consists of immutable values in copy-on-write trees. A Machine has one writer. A View is
// taken in constant time and can be read without locks.
package metadata
