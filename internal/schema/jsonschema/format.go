package jsonschema

import (
	"regexp"
	"strings"

	library "github.com/santhosh-tekuri/jsonschema/v6"

	"github.com/malachilog/malachi/internal/schema/shape"
)

var isoDuration = regexp.MustCompile(`^-?P(\d+Y)?(\d+M)?(\d+D)?(T(\d+H)?(\d+M)?(\d+(\.\d+)?S)?)?$`)

// hasFormat also accepts the forms of ISO 8601 that pydantic writes for its own schemas: times
// without a zone, and durations with a sign or a fraction.
func hasFormat(format *library.Format, text string) bool {
	if format.Name == "date-time" {
		_, ok := shape.ParseTimestamp(text)
		return ok
	}
	if format.Validate(text) == nil {
		return true
	}
	switch format.Name {
	case "time":
		return format.Validate(text+"Z") == nil
	case "duration":
		return isoDuration.MatchString(text) && !strings.HasSuffix(text, "P") && !strings.HasSuffix(text, "T")
	}
	return false
}
