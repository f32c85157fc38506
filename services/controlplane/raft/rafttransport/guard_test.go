package rafttransport

import (
	"bytes"
	"testing"

	pb "github.com/lni/dragonboat/v4/raftpb"
)

// holdingGuard holds the messages of shard 1, and responds to a call in upper case.
type holdingGuard struct{ held chan func() }

func (g holdingGuard) Admit(m *pb.Message, _ string, deliver func(pb.Message)) bool {
	if kept := *m; m.ShardID == 1 {
		g.held <- func() { deliver(kept) }
	}
	return m.ShardID != 1
}

func (holdingGuard) ObserveSent(*pb.Message)       {}
func (holdingGuard) Respond(request []byte) []byte { return bytes.ToUpper(request) }

func TestGuardHoldsOneMessageOfABatch(t *testing.T) {
	p, guard := listen(t, nil), holdingGuard{make(chan func(), 1)}
	p.Guard = guard
	tr, messages, _ := serve(t, p)
	c, err := tr.GetConnection(t.Context(), p.address())
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()
	sent := pb.MessageBatch{DeploymentId: 3, Requests: []pb.Message{{ShardID: 1}, {ShardID: 2}}}
	if err := c.SendMessageBatch(sent); err != nil {
		t.Fatal(err)
	}
	expect := func(shard uint64) {
		if got := <-messages; got.DeploymentId != 3 || len(got.Requests) != 1 || got.Requests[0].ShardID != shard {
			t.Fatalf("got %v, want the message of shard %d", got, shard)
		}
	}
	expect(2)
	(<-guard.held)()
	expect(1)
}

func TestCallReachesOnlyAGuard(t *testing.T) {
	files := newAuthority(t)
	files.issue(1)
	for name, security := range map[string]Security{"plain": nil, "tls": files.source()} {
		guarded, unguarded := listen(t, security), listen(t, security)
		guarded.Guard = holdingGuard{}
		serve(t, guarded)
		serve(t, unguarded)
		if got, err := unguarded.Call(t.Context(), guarded.address(), []byte("a")); err != nil || string(got) != "A" {
			t.Errorf("%s: got %q: %v", name, got, err)
		}
		if got, err := guarded.Call(t.Context(), unguarded.address(), []byte("a")); err == nil {
			t.Errorf("%s: got %q without a guard", name, got)
		}
	}
}
