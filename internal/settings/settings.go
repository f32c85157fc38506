// Package settings parses and formats policy settings such as "7d", "1GiB" and "off". Formatted
// values parse back unchanged. The package is pure.
package settings

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/types/known/durationpb"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/values"
)

// Keywords in setting values.
const (
	wordOff = "off"
	wordOn  = "on"
	wordOwn = "own" // the broker's bucket, the bucket's storage class
)

// Setting describes one policy setting. Name is its field name in the API, and the type of that
// field determines its text form.
type Setting struct {
	Name, Usage string
	empty       string // the keyword that stands for "" in a string setting
}

// IsSet reports whether the field is set in s.
func (f Setting) IsSet(s *v1.PolicySettings) bool { return s.ProtoReflect().Has(f.Field()) }

// Field returns the setting's protobuf descriptor.
func (f Setting) Field() protoreflect.FieldDescriptor {
	return (*v1.PolicySettings)(nil).ProtoReflect().Descriptor().Fields().ByName(protoreflect.Name(f.Name))
}

// Parse sets the field in s, ignoring surrounding spaces. After an error the field is undefined.
func (f Setting) Parse(s *v1.PolicySettings, word string) error {
	v, err := f.parseValue(goValue(s.ProtoReflect().NewField(f.Field())), word)
	if m, ok := v.(proto.Message); ok {
		v = m.ProtoReflect()
	}
	s.ProtoReflect().Set(f.Field(), protoreflect.ValueOf(v))
	return err
}

// parseValue returns a value of the same type as zero.
func (f Setting) parseValue(zero any, word string) (any, error) {
	keyword := strings.TrimSpace(word)
	switch zero.(type) {
	case int32:
		return values.Count[int32](word)
	case uint64:
		return values.Size(word)
	case bool:
		if keyword != wordOn && keyword != wordOff {
			return false, errors.New("want on or off")
		}
		return keyword == wordOn, nil
	case *durationpb.Duration:
		d, err := values.Duration(word)
		return durationpb.New(d), err
	case *v1.MaxAge:
		if isOff(keyword) {
			return &v1.MaxAge{Bound: &v1.MaxAge_Off{Off: true}}, nil
		}
		d, err := values.Duration(word)
		return &v1.MaxAge{Bound: &v1.MaxAge_Max{Max: durationpb.New(d)}}, err
	case *v1.MaxBytes:
		if isOff(keyword) {
			return &v1.MaxBytes{Bound: &v1.MaxBytes_Off{Off: true}}, nil
		}
		n, err := values.Size(word)
		return &v1.MaxBytes{Bound: &v1.MaxBytes_Max{Max: n}}, err
	case *v1.MaxCount:
		if isOff(keyword) {
			return &v1.MaxCount{Bound: &v1.MaxCount_Off{Off: true}}, nil
		}
		n, err := values.Count[uint64](word)
		return &v1.MaxCount{Bound: &v1.MaxCount_Max{Max: n}}, err
	}
	switch keyword {
	case "":
		return "", errors.New("it is empty")
	case f.empty:
		return "", nil
	}
	return keyword, nil
}

// isOff reports whether keyword is "off" or a synonym.
func isOff(keyword string) bool {
	return slices.Contains([]string{wordOff, "never", "none", "unlimited", "forever"}, strings.ToLower(keyword))
}

// Text formats the field, which must be set, in the form that Parse accepts.
func (f Setting) Text(s *v1.PolicySettings) string {
	value := goValue(s.ProtoReflect().Get(f.Field()))
	if limit, ok := value.(interface{ GetOff() bool }); ok && limit.GetOff() {
		return wordOff
	}
	switch v := value.(type) {
	case string:
		return cmp.Or(v, f.empty)
	case bool:
		if v {
			return wordOn
		}
		return wordOff
	case uint64:
		return values.SizeText(v)
	case *durationpb.Duration:
		return values.DurationText(v.AsDuration())
	case *v1.MaxAge:
		return values.DurationText(v.GetMax().AsDuration())
	case *v1.MaxBytes:
		return values.SizeText(v.GetMax())
	case *v1.MaxCount:
		return fmt.Sprint(v.GetMax())
	}
	return fmt.Sprint(value)
}

// goValue returns a field's scalar or generated message.
func goValue(v protoreflect.Value) any {
	if m, ok := v.Interface().(protoreflect.Message); ok {
		return m.Interface()
	}
	return v.Interface()
}

// All lists the settings in display order. The CLI and the Terraform provider follow from it.
var All = []Setting{
	{Name: "replication_factor", Usage: "replicas per segment, 1 to 7"},
	{Name: "min_replicas", Usage: "live replicas required to open a segment, at least the quorum"},
	{Name: "acks", Usage: "replicas that must fsync a write: quorum or all"},
	{Name: "spread_by", Usage: "broker attribute that defines failure domains, or off", empty: wordOff},
	{Name: "min_domains", Usage: "minimum number of failure domains per replica set, 1 to 7"},
	{Name: "placement", Usage: "with too few failure domains, soft continues and hard blocks writes"},
	{Name: "segment_max_bytes", Usage: "seal a segment at this size, such as 256MiB"},
	{Name: "segment_max_age", Usage: "seal a segment at this age, such as 1h"},
	{Name: "retention_max_age", Usage: "delete segments this long after they were sealed, such as 7d, or off"},
	{Name: "retention_max_bytes", Usage: "delete a topic's oldest sealed segments above this total size, or off"},
	{Name: "tiering", Usage: "upload sealed segments if a bucket is configured: on or off"},
	{Name: "tiering_bucket", Usage: "bucket URL, or own for the broker's bucket", empty: wordOwn},
	{Name: "tiering_storage_class", Usage: "storage class of objects, or own for the bucket's default", empty: wordOwn},
	{Name: "tiering_delay", Usage: "time between sealing and uploading a segment"},
	{Name: "local_retention_max_age", Usage: "evict local copies of uploaded segments at this age, or off"},
	{
		Name:  "local_retention_max_bytes",
		Usage: "evict a topic's oldest uploaded segments above this local size, or off",
	},
	{Name: "split_bytes_per_second", Usage: "split a range above this sustained throughput, such as 32MiB, or off"},
	{Name: "split_records_per_second", Usage: "split a range above this sustained record rate, or off"},
	{Name: "max_ranges", Usage: "stop automatic splits at this many ranges, 1 to 2048 (1 disables splits and merges)"},
	{Name: "split_for_consumers", Usage: "split ranges for a group that falls behind with idle members: on or off"},
	{Name: "merge_after", Usage: "merge automatically split ranges that are quiet for this long, such as 1d, or off"},
	{
		Name:  "group_max_idle",
		Usage: "delete a consumer group that has had no members for this long, such as 7d, or off",
	},
	{Name: "key_index", Usage: "index keys, so that reads by key need no scan: on or off"},
	{Name: "compaction", Usage: "delete all but the last record of each key; needs a bucket: on or off"},
	{Name: "tombstone_retention", Usage: "delete compacted tombstones and erase markers after this long, or off"},
	{Name: "validate_keys", Usage: "refuse keys that fit no schema of the subject TOPIC-key: on or off"},
	{Name: "validate_values", Usage: "refuse values that fit no schema of the subject TOPIC-value: on or off"},
	{Name: "record_max_bytes", Usage: "refuse records above this size, 1MiB to 7936KiB"},
}
