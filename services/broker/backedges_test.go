package broker

import (
	"context"
	"reflect"
	"testing"
	"time"
)

// Some back edges are used rarely, so a missing Bind could go unnoticed for long.
func TestOpenBindsEveryBackEdge(t *testing.T) {
	const anyPort = "127.0.0.1:0"
	b, err := Open(t.Context(), Config{
		Data: t.TempDir(), API: anyPort, Ops: anyPort, RPC: anyPort, Raft: anyPort, Gossip: anyPort, Kafka: anyPort,
		Bootstrap: true, Vnodes: 1, ElectionTimeout: 200 * time.Millisecond, DiskReserve: 1 << 20,
		JournalFileBytes: 16 << 20, JournalMaxBytes: 64 << 20,
	}, Deps{UnderTest: true})
	if err != nil {
		t.Fatal(err)
	}
	edges := reflect.ValueOf(&b.backEdges).Elem()
	for i := range edges.NumField() {
		if edges.Field(i).IsZero() {
			t.Errorf("the back edge %s is not bound", edges.Type().Field(i).Name)
		}
	}
	// Only Run closes an open broker.
	stopped, stop := context.WithCancel(t.Context())
	stop()
	if err := b.Run(stopped); err != nil {
		t.Error(err)
	}
}
