package provider

import (
	"fmt"

	"github.com/hashicorp/terraform-plugin-framework/diag"
	"github.com/hashicorp/terraform-plugin-framework/path"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

// mirrorObject describes the field `mirror` of a topic in a data source.
var mirrorObject = list{
	message: &v1.TopicMirror{},
	fields:  map[string]string{"state": "", "source_cluster": "", "source_topic_id": ""},
}

// isMirror reports whether a topic is a mirror that has not been promoted.
func isMirror(t *v1.Topic) bool {
	return t.GetMirror() != nil && t.GetMirror().GetState() != v1.TopicMirror_PROMOTED
}

// refuseResizingMirror fails a plan whose apply the broker would refuse.
func refuseResizingMirror(at path.Path, t *v1.Topic, diags *diag.Diagnostics) {
	diags.AddAttributeError(at, fmt.Sprintf("topic %s is a read-only mirror, whose partitions follow its source: "+
		"leave %s unset until you have run malachi mirror promote", t.GetName(), at), "")
}

// omitMirroredSettings unsets the attributes that a mirror takes from its source, unless they were
// set before the refresh. A generated configuration would otherwise undo what the copier changes.
func (m *topicModel) omitMirroredSettings(before topicModel) {
	if before.KafkaPartitions.IsNull() {
		m.KafkaPartitions = before.KafkaPartitions
	}
	if before.Overrides.IsNull() {
		m.Overrides = before.Overrides
	}
}
