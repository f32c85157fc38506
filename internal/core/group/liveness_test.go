package group

import "testing"

func TestOnlyAHeartbeatAfterTheJoinShowsAMemberAlive(t *testing.T) {
	var l Liveness
	owner, idle, job := MemberID{1}, MemberID{2}, MemberID{3}
	observe := func(version, heartbeats uint64, m MemberID) bool {
		return l.Observe(&Group{
			Version: version, Positions: []Position{{Owner: owner}, {Owner: job}},
			Members: []Member{{ID: owner, Heartbeats: heartbeats}, {ID: idle}, {ID: job}},
		}, m)
	}
	if !observe(1, 1, owner) {
		t.Error("the oldest member must wait")
	}
	if observe(5, 2, job) || observe(6, 2, job) || observe(4, 1, job) {
		t.Error("a heartbeat that can precede the join has counted")
	}
	if !observe(7, 3, job) || !observe(8, 3, job) {
		t.Error("a later heartbeat has not counted")
	}
}
