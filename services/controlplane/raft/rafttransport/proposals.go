package rafttransport

import (
	"sync"

	pb "github.com/lni/dragonboat/v4/raftpb"
)

// maxRoutes bounds the memory of a proposalFilter. It is far above what a cluster uses.
const maxRoutes = 1 << 18

// proposalFilter drops the forwarded proposals that their retry can have overtaken. Such a copy
// would apply after its caller got the retry's result, and could undo later commands (INV-M12).
//
// A proposal carries no term, and a former leader would pass it on to the new one. Its term is
// therefore taken from the sender's last response on the same connection. A proposal is delivered
// only on the sender's newest connection, and only if its receiver has heard of no later term. It
// then precedes its retry in the log, or is never committed.
type proposalFilter struct {
	mu     sync.Mutex
	routes map[route]lastHeard
}

// route identifies the messages between two replicas. With from 0, it stands for all senders.
type route struct{ shard, to, from uint64 }

type lastHeard struct{ term, conn uint64 }

// deliver passes a batch to handle without its late proposals. conn numbers the connections in the
// order of their arrival. It returns false if a newer connection has replaced this one.
func (f *proposalFilter) deliver(conn uint64, batch pb.MessageBatch, handle func(pb.MessageBatch)) (current bool) {
	f.mu.Lock() // also while handle queues the batch, or a later term could get ahead of a proposal
	defer f.mu.Unlock()
	if f.routes == nil || len(f.routes) > maxRoutes {
		f.routes = map[route]lastHeard{}
	}
	current = true
	kept := batch.Requests[:0]
	for _, m := range batch.Requests {
		sender, all := route{m.ShardID, m.To, m.From}, route{m.ShardID, m.To, 0}
		last, newestTerm := f.routes[sender], f.routes[all].term
		switch {
		case m.Type == pb.Propose && (last.conn != conn || last.term < newestTerm):
			continue
		case m.Type == pb.HeartbeatResp, m.Type == pb.ReplicateResp:
			if current = current && conn >= last.conn; current {
				f.routes[sender] = lastHeard{m.Term, conn}
			}
		// The receiver can ignore the term of other messages, and would then get no proposals.
		case m.Type == pb.Heartbeat, m.Type == pb.Replicate, m.Type == pb.RequestVoteResp && !m.Reject:
			f.routes[all] = lastHeard{term: max(m.Term, newestTerm)}
		}
		kept = append(kept, m)
	}
	batch.Requests = kept
	handle(batch)
	return current
}
