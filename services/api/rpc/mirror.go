package rpc

import (
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/partition"
)

// MirrorTo converts the source and state of a mirror. It returns nil for any other topic.
func MirrorTo(m partition.Mirror) *v1.TopicMirror {
	if m == (partition.Mirror{}) {
		return nil
	}
	return &v1.TopicMirror{State: v1.TopicMirror_State(m.State), SourceCluster: m.Cluster, SourceTopicId: m.TopicID}
}
