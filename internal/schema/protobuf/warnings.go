package protobuf

import (
	"fmt"

	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/malachilog/malachi/internal/schema"
)

// ListWarnings implements schema.Warner.
func (f *file) ListWarnings() []string { return f.warnings }

// warnOfIndexes names the messages that follow the entry of a map. Serializers disagree on whether
// the entry counts when they number the messages.
func (f *file) warnOfIndexes(messages protoreflect.MessageDescriptors) {
	followsMap := false
	for i := range messages.Len() {
		m := messages.Get(i)
		if followsMap && !m.IsMapEntry() && len(f.warnings) < schema.MaxWarnings {
			f.warnings = append(f.warnings, fmt.Sprintf("message %s follows a map field, so serializers number it "+
				"differently: if it is a record of its own, declare it before the map", m.FullName()))
		}
		followsMap = followsMap || m.IsMapEntry()
		f.warnOfIndexes(m.Messages())
	}
}
