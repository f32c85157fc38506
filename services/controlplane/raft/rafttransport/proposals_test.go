package rafttransport

import (
	"slices"
	"testing"

	pb "github.com/lni/dragonboat/v4/raftpb"

	"github.com/malachilog/malachi/e2e/inv"
)

func TestOvertakenProposalsAreDropped(t *testing.T) {
	inv.Covers(t, "INV-M12")
	type sent struct {
		conn uint64
		pb.Message
	}
	response := func(conn, term uint64) sent {
		return sent{conn, pb.Message{Type: pb.HeartbeatResp, From: 2, Term: term}}
	}
	other := func(m pb.Message) sent {
		m.From, m.Term = 3, 6
		return sent{9, m}
	}
	heartbeat := other(pb.Message{Type: pb.Heartbeat})
	for name, c := range map[string]struct {
		before          []sent
		passes, closing bool
	}{
		"in the same term":         {before: []sent{response(1, 5)}, passes: true},
		"before any response":      {},
		"to a former leader":       {before: []sent{response(1, 5), heartbeat}},
		"behind an old response":   {before: []sent{heartbeat, response(1, 5)}},
		"to a re-elected leader":   {before: []sent{response(1, 5), other(pb.Message{Type: pb.RequestVoteResp})}},
		"in the new term":          {before: []sent{heartbeat, response(1, 7)}, passes: true},
		"on a replaced connection": {before: []sent{response(2, 5), response(1, 5)}, closing: true},
		"after an ignorable term": {
			before: []sent{response(1, 5), other(pb.Message{Type: pb.RequestPreVote})}, passes: true,
		},
		"after another group's term": {
			before: []sent{response(1, 5), other(pb.Message{Type: pb.Heartbeat, ShardID: 8})}, passes: true,
		},
	} {
		var f proposalFilter
		var got []pb.MessageType
		closing := false
		for _, s := range append(c.before, sent{1, pb.Message{Type: pb.Propose, From: 2}}) {
			closing = !f.deliver(s.conn, pb.MessageBatch{Requests: []pb.Message{s.Message}}, func(b pb.MessageBatch) {
				for _, m := range b.Requests {
					got = append(got, m.Type)
				}
			}) || closing
		}
		if slices.Contains(got, pb.Propose) != c.passes || len(got) < len(c.before) || closing != c.closing {
			t.Errorf("a proposal %s: delivered %v, closing: %v", name, got, closing)
		}
	}
}
