package client

import (
	"context"
	"fmt"

	"connectrpc.com/connect/v2"

	malachiv1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/storage"
)

// hasLevel reports whether a broker has reported that the cluster has reached a feature level.
func (c *Client) hasLevel(level storage.Level) bool { return storage.Level(c.level.Load()) >= level }

// requireLevel fails unless the cluster has reached a feature level. It asks again before it fails,
// because the cluster may have been upgraded.
func (c *Client) requireLevel(ctx context.Context, topic string, level storage.Level, feature string) error {
	if c.hasLevel(level) {
		return nil
	}
	if _, err := c.fetchRoutes(ctx, topic); err != nil || c.hasLevel(level) {
		return err
	}
	return &Error{
		Op: "produce", Code: connect.CodeFailedPrecondition, Reason: malachiv1.Reason_CONFLICT,
		Message: fmt.Sprintf("%s need feature level %d: upgrade the brokers, and run malachi cluster level %[2]d",
			feature, level),
	}
}

// requireFeatures fails unless the cluster can store a record.
func (c *Client) requireFeatures(ctx context.Context, topic string, r *Record) error {
	switch {
	case r.ToPartition != nil:
		return c.requireLevel(ctx, topic, storage.LevelPartitioners, "named partitions")
	case r.Tombstone && r.Key == nil:
		return c.requireLevel(ctx, topic, storage.LevelNulls, "tombstones without a key")
	case r.Tombstone:
		return c.requireLevel(ctx, topic, storage.LevelBatchV2, "tombstones")
	}
	return nil
}

// noteLevel records the level that a broker has reported. That of the cluster never falls.
func (c *Client) noteLevel(level uint32) {
	for known := c.level.Load(); known < level && !c.level.CompareAndSwap(known, level); {
		known = c.level.Load()
	}
}
