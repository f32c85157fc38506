// Package settings parses and formats policy settings such as "7d", "1GiB" and "off". Formatted
// values parse back unchanged. The package is pure.
package settings

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strings"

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

// Setting describes one policy setting. Name is its field name in the API.
type Setting struct {
	Name, Usage string
	// Parse sets the field in s, ignoring surrounding spaces. After an error the field is
	// undefined.
	Parse func(s *v1.PolicySettings, word string) error
	// Text formats the field, which must be set, in the form that Parse accepts.
	Text func(s *v1.PolicySettings) string
}

// IsSet reports whether the field is set in s.
func (f Setting) IsSet(s *v1.PolicySettings) bool { return s.ProtoReflect().Has(f.Field()) }

// Field returns the setting's protobuf descriptor.
func (f Setting) Field() protoreflect.FieldDescriptor {
	return (*v1.PolicySettings)(nil).ProtoReflect().Descriptor().Fields().ByName(protoreflect.Name(f.Name))
}

func countField(name, usage string, at func(*v1.PolicySettings) **int32) Setting {
	return Setting{name, usage, func(s *v1.PolicySettings, word string) error {
		n, err := values.Count[int32](word)
		*at(s) = &n
		return err
	}, func(s *v1.PolicySettings) string { return fmt.Sprint(**at(s)) }}
}

// wordField describes a string setting, where the keyword empty stands for "".
func wordField(name, usage, empty string, at func(*v1.PolicySettings) **string) Setting {
	return Setting{name, usage, func(s *v1.PolicySettings, word string) error {
		switch word = strings.TrimSpace(word); word {
		case "":
			return errors.New("it is empty")
		case empty:
			word = ""
		}
		*at(s) = &word
		return nil
	}, func(s *v1.PolicySettings) string { return cmp.Or(**at(s), empty) }}
}

func sizeField(name, usage string, at func(*v1.PolicySettings) **uint64) Setting {
	return Setting{name, usage, func(s *v1.PolicySettings, word string) error {
		n, err := values.Size(word)
		*at(s) = &n
		return err
	}, func(s *v1.PolicySettings) string { return values.SizeText(**at(s)) }}
}

func durationField(name, usage string, at func(*v1.PolicySettings) **durationpb.Duration) Setting {
	return Setting{name, usage, func(s *v1.PolicySettings, word string) error {
		d, err := values.Duration(word)
		*at(s) = durationpb.New(d)
		return err
	}, func(s *v1.PolicySettings) string { return values.DurationText((*at(s)).AsDuration()) }}
}

func switchField(name, usage string, at func(*v1.PolicySettings) **bool) Setting {
	return Setting{name, usage, func(s *v1.PolicySettings, word string) error {
		word = strings.TrimSpace(word)
		on := word == wordOn
		*at(s) = &on
		if !on && word != wordOff {
			return errors.New("want on or off")
		}
		return nil
	}, func(s *v1.PolicySettings) string {
		if **at(s) {
			return wordOn
		}
		return wordOff
	}}
}

// isOff reports whether word is "off" or a synonym.
func isOff(word string) bool {
	return slices.Contains([]string{wordOff, "never", "none", "unlimited", "forever"},
		strings.ToLower(strings.TrimSpace(word)))
}

func maxAgeField(name, usage string, at func(*v1.PolicySettings) **v1.MaxAge) Setting {
	return Setting{name, usage, func(s *v1.PolicySettings, word string) error {
		if isOff(word) {
			*at(s) = &v1.MaxAge{Bound: &v1.MaxAge_Off{Off: true}}
			return nil
		}
		d, err := values.Duration(word)
		*at(s) = &v1.MaxAge{Bound: &v1.MaxAge_Max{Max: durationpb.New(d)}}
		return err
	}, func(s *v1.PolicySettings) string {
		if (*at(s)).GetOff() {
			return wordOff
		}
		return values.DurationText((*at(s)).GetMax().AsDuration())
	}}
}

func maxBytesField(name, usage string, at func(*v1.PolicySettings) **v1.MaxBytes) Setting {
	return Setting{name, usage, func(s *v1.PolicySettings, word string) error {
		if isOff(word) {
			*at(s) = &v1.MaxBytes{Bound: &v1.MaxBytes_Off{Off: true}}
			return nil
		}
		n, err := values.Size(word)
		*at(s) = &v1.MaxBytes{Bound: &v1.MaxBytes_Max{Max: n}}
		return err
	}, func(s *v1.PolicySettings) string {
		if (*at(s)).GetOff() {
			return wordOff
		}
		return values.SizeText((*at(s)).GetMax())
	}}
}

func maxCountField(name, usage string, at func(*v1.PolicySettings) **v1.MaxCount) Setting {
	return Setting{name, usage, func(s *v1.PolicySettings, word string) error {
		if isOff(word) {
			*at(s) = &v1.MaxCount{Bound: &v1.MaxCount_Off{Off: true}}
			return nil
		}
		n, err := values.Count[uint64](word)
		*at(s) = &v1.MaxCount{Bound: &v1.MaxCount_Max{Max: n}}
		return err
	}, func(s *v1.PolicySettings) string {
		if (*at(s)).GetOff() {
			return wordOff
		}
		return fmt.Sprint((*at(s)).GetMax())
	}}
}

// All lists the settings in display order.
var All = []Setting{
	countField("replication_factor", "replicas per segment, 1 to 7", func(s *v1.PolicySettings) **int32 {
		return &s.ReplicationFactor
	}),
	countField("min_replicas", "live replicas required to open a segment, at least the quorum",
		func(s *v1.PolicySettings) **int32 { return &s.MinReplicas }),
	wordField("acks", "replicas that must fsync a write: quorum or all",
		"", func(s *v1.PolicySettings) **string { return &s.Acks }),
	wordField("spread_by", "broker attribute that defines failure domains, or off",
		wordOff, func(s *v1.PolicySettings) **string { return &s.SpreadBy }),
	countField("min_domains", "minimum number of failure domains per replica set, 1 to 7",
		func(s *v1.PolicySettings) **int32 { return &s.MinDomains }),
	wordField("placement", "with too few failure domains, soft continues and hard blocks writes",
		"", func(s *v1.PolicySettings) **string { return &s.Placement }),
	sizeField("segment_max_bytes", "seal a segment at this size, such as 256MiB", func(s *v1.PolicySettings) **uint64 {
		return &s.SegmentMaxBytes
	}),
	durationField("segment_max_age", "seal a segment at this age, such as 1h",
		func(s *v1.PolicySettings) **durationpb.Duration { return &s.SegmentMaxAge }),
	maxAgeField("retention_max_age", "delete segments this long after they were sealed, such as 7d, or off",
		func(s *v1.PolicySettings) **v1.MaxAge { return &s.RetentionMaxAge }),
	maxBytesField("retention_max_bytes", "delete a topic's oldest sealed segments above this total size, or off",
		func(s *v1.PolicySettings) **v1.MaxBytes { return &s.RetentionMaxBytes }),
	switchField("tiering", "upload sealed segments if a bucket is configured: on or off",
		func(s *v1.PolicySettings) **bool { return &s.Tiering }),
	wordField("tiering_bucket", "bucket URL, or own for the broker's bucket",
		wordOwn, func(s *v1.PolicySettings) **string { return &s.TieringBucket }),
	wordField("tiering_storage_class", "storage class of objects, or own for the bucket's default",
		wordOwn, func(s *v1.PolicySettings) **string { return &s.TieringStorageClass }),
	durationField("tiering_delay", "time between sealing and uploading a segment",
		func(s *v1.PolicySettings) **durationpb.Duration { return &s.TieringDelay }),
	maxAgeField("local_retention_max_age", "evict local copies of uploaded segments at this age, or off",
		func(s *v1.PolicySettings) **v1.MaxAge { return &s.LocalRetentionMaxAge }),
	maxBytesField("local_retention_max_bytes", "evict a topic's oldest uploaded segments above this local size, or off",
		func(s *v1.PolicySettings) **v1.MaxBytes { return &s.LocalRetentionMaxBytes }),
	maxBytesField("split_bytes_per_second", "split a range above this sustained throughput, such as 32MiB, or off",
		func(s *v1.PolicySettings) **v1.MaxBytes { return &s.SplitBytesPerSecond }),
	maxCountField("split_records_per_second", "split a range above this sustained record rate, or off",
		func(s *v1.PolicySettings) **v1.MaxCount { return &s.SplitRecordsPerSecond }),
	countField("max_ranges", "stop automatic splits at this many ranges, 1 to 2048 (1 disables them)",
		func(s *v1.PolicySettings) **int32 { return &s.MaxRanges }),
	maxAgeField("group_max_idle", "delete a consumer group that has had no members for this long, such as 7d, or off",
		func(s *v1.PolicySettings) **v1.MaxAge { return &s.GroupMaxIdle }),
}

// KeepNothing reports whether s has a retention of 0, which deletes every segment when it is
// sealed.
func KeepNothing(s *v1.PolicySettings) bool {
	age, bytes := s.GetRetentionMaxAge(), s.GetRetentionMaxBytes()
	return age.GetMax() != nil && age.GetMax().AsDuration() == 0 ||
		bytes.GetBound() != nil && !bytes.GetOff() && bytes.GetMax() == 0
}
