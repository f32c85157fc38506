// Package target runs the systems under test, each as three processes on loopback.
package target

import (
	"context"
	"fmt"
	"net"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/malachilog/malachi/internal/pause"
)

// replicas is the number of nodes, each of which stores every record.
const replicas = 3

// TopicPrefix starts the name of every topic.
const TopicPrefix = "bench-"

// Cluster is a system that accepts writes.
type Cluster interface {
	// Start returns when the cluster serves. Its files go under dir. Call Stop even if it fails.
	Start(ctx context.Context, dir string) error
	// Stop kills all processes.
	Stop()
	// Nodes returns the servers whose resource usage is measured.
	Nodes() []*Process
	// CreateTopic creates a topic of one partition.
	CreateTopic(ctx context.Context, topic string) error
	// NewProducer returns a producer with its own connections, which prefers the topic's leader.
	NewProducer(ctx context.Context, topic string) (Producer, error)
}

// Store is a cluster from which records can be read. All but the bare loop are stores.
type Store interface {
	Cluster
	// CheckCount returns an error unless the topic holds exactly that many records.
	CheckCount(ctx context.Context, topic string, records int64) error
	// Consume calls f with each record from the oldest on, until f returns false.
	Consume(ctx context.Context, topic string, f func(value []byte) bool) error
	// Leader returns the node that accepts the topic's writes.
	Leader(ctx context.Context, topic string) (*Process, error)
}

// Partitioned is a cluster that Kafka clients can use with many partitions.
type Partitioned interface {
	Cluster
	// CreatePartitioned creates a topic. Its partitions may not accept writes at once.
	CreatePartitioned(ctx context.Context, topic string, partitions int32) error
	// Connect returns a client whose producer is like that of NewProducer.
	Connect(options ...kgo.Opt) (*kgo.Client, error)
}

// Reusable is a cluster that is expensive to start, and is kept between runs.
type Reusable interface {
	Cluster
	// Clear deletes all topics, and returns when their disk space is free.
	Clear(ctx context.Context) error
}

// Producer writes records. Its methods are called by one goroutine.
type Producer interface {
	// Send calls done when the record is acknowledged or has failed. The caller does not modify the
	// value afterwards.
	Send(topic string, value []byte, done func(error))
	// Flush starts to send buffered records, and does not wait.
	Flush()
	Close()
}

// Retry calls try until it succeeds. After a minute it returns the last error.
func Retry(ctx context.Context, try func(context.Context) error) error {
	limited, cancel := context.WithTimeout(ctx, time.Minute)
	defer cancel()
	for {
		err := try(limited)
		if err == nil {
			return nil
		}
		if pause.For(limited, 50*time.Millisecond) != nil {
			if ctx.Err() != nil {
				return context.Cause(ctx)
			}
			return err
		}
	}
}

func loopback(port int) string { return fmt.Sprintf("127.0.0.1:%d", port) }

// acceptsConnections returns a readiness check.
func acceptsConnections(address string) func(context.Context) error {
	return func(ctx context.Context) error {
		conn, err := new(net.Dialer).DialContext(ctx, "tcp", address)
		if err != nil {
			return err
		}
		return conn.Close()
	}
}

// compareCount allows for up to internal entries that are not records.
func compareCount(topic string, acknowledged, stored, internal int64) error {
	if stored < acknowledged || stored > acknowledged+internal {
		return fmt.Errorf("topic %s holds %d records, but %d were acknowledged", topic, stored, acknowledged)
	}
	return nil
}
