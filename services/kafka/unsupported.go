package kafka

import (
	"context"
	"fmt"
	"math"
	"reflect"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"
)

// maxRefusedBytes is lower than other limits, because kmsg has larger structures for some of the
// calls between Kafka's brokers.
const maxRefusedBytes = maxFieldBytes / 2

// RefuseCoordinator returns the error for a kind of coordinator that does not exist.
func (c *Call) RefuseCoordinator(ctx context.Context) error {
	const text = "Malachi does not support this kind of Kafka group: use a consumer group"
	c.Warn(ctx, text)
	return Fail(kerr.GroupAuthorizationFailed, text)
}

// findAPI returns how a request is served or refused, or nil if kmsg does not know it.
func (s *Server) findAPI(key kmsg.Key, version int16) *API {
	api := s.apis[key]
	if api != nil && version >= api.Min && (version <= api.Max || key == kmsg.ApiVersions) {
		return api
	}
	if known := key.Request(); known == nil || version < 0 || version > known.MaxVersion() {
		return nil
	}
	refusal := &API{Max: math.MaxInt16, MaxBytes: maxRefusedBytes, route: "kafka/Unsupported", serve: refuseCall}
	if api != nil {
		refusal.Max = api.Max // a later version is not decoded
	}
	return refusal
}

// refuseCall responds with UNSUPPORTED_VERSION wherever the response has an error code.
func refuseCall(ctx context.Context, c *Call, req kmsg.Request, res kmsg.Response) error {
	key := kmsg.Key(req.Key())
	text := fmt.Sprintf("Malachi does not support the Kafka call %s in version %d", key.Name(), req.GetVersion())
	c.Warn(ctx, "refused an unsupported Kafka call", "error", text)
	c.failure = kerr.UnsupportedVersion
	c.noteFailure("", kerr.UnsupportedVersion)
	fillRefusal(reflect.ValueOf(req).Elem(), reflect.ValueOf(res).Elem(), &text)
	return nil
}

// fillRefusal gives a response an entry with the error for each entry of its request. It relies on
// kmsg, which gives the fields that identify an entry the same names in both.
func fillRefusal(request, out reflect.Value, text *string) {
	for field, value := range out.Fields() {
		var source reflect.Value
		if request.Kind() == reflect.Struct {
			source = request.FieldByName(field.Name)
		} else if field.Name != "ErrorCode" && field.Type == request.Type() { // a number or a name in a list
			source = request
		}
		switch isList := value.Kind() == reflect.Slice && field.Type.Elem().Kind() == reflect.Struct; {
		case field.Name == "ErrorCode":
			value.SetInt(int64(kerr.UnsupportedVersion.Code))
		case field.Name == "ErrorMessage" && field.Type == reflect.TypeOf(text):
			value.Set(reflect.ValueOf(text))
		case isList:
			if !source.IsValid() && request.Kind() == reflect.Struct && !out.FieldByName("ErrorCode").IsValid() {
				source = findList(request) // such as Creations for Results
			}
			if source.Kind() == reflect.Slice {
				value.Set(reflect.MakeSlice(field.Type, source.Len(), source.Len()))
				for i := range source.Len() {
					fillRefusal(source.Index(i), value.Index(i), text)
				}
			}
		case source.IsValid() && source.Type() == field.Type && field.Name != "UnknownTags":
			value.Set(source)
		}
	}
}

func findList(request reflect.Value) reflect.Value {
	for _, value := range request.Fields() {
		if value.Kind() == reflect.Slice {
			return value
		}
	}
	return reflect.Value{}
}
