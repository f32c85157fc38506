package kafka

import (
	"fmt"
	"math"
	"reflect"

	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/malachilog/malachi/storage"
)

// maxStringBytes is the protocol's limit for a string. kmsg decodes longer ones, but does not
// encode them.
const maxStringBytes = math.MaxInt16

// errLongString closes the connection of a request or a response that exceeds maxStringBytes.
var errLongString = fmt.Errorf("a string is longer than the protocol's limit of 32,767 bytes: %w", storage.ErrInvalid)

// checkStrings refuses a request with an overlong string, as Kafka does. If the string were stored,
// as a member's topics are, no client could get a response that contains it. fieldBytes is the size
// of the request without its opaque bytes.
func checkStrings(request kmsg.Request, fieldBytes int) error {
	switch request.(type) {
	case *kmsg.ProduceRequest, *kmsg.FetchRequest:
		return nil // these are large and frequent, and no other client sees their strings
	}
	if fieldBytes > maxStringBytes && hasLongString(reflect.ValueOf(request)) {
		return errLongString
	}
	return nil
}

func hasLongString(v reflect.Value) bool {
	switch v.Kind() {
	case reflect.String:
		return v.Len() > maxStringBytes
	case reflect.Pointer:
		return hasLongString(v.Elem())
	case reflect.Struct:
		for i := range v.NumField() {
			if hasLongString(v.Field(i)) {
				return true
			}
		}
	case reflect.Slice:
		if v.Type().Elem().Kind() == reflect.Uint8 {
			return false
		}
		for i := range v.Len() {
			if hasLongString(v.Index(i)) {
				return true
			}
		}
	default:
	}
	return false
}
