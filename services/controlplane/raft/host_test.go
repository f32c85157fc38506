package raft

import "testing"

// Dragonboat refuses proposals while the memtables take 95% of all write buffers. During a flush
// there are two, and a third must fit if the flush is slow.
func TestMemtableFlushDoesNotRefuseProposals(t *testing.T) {
	c := logDBConfig()
	if limit := c.KVWriteBufferSize * c.KVMaxWriteBufferNumber * 19 / 20; 3*c.KVWriteBufferSize >= limit {
		t.Errorf("%d write buffers are too few", c.KVMaxWriteBufferNumber)
	}
}
