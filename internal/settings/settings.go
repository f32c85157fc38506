// Package settings reads and writes the settings of a policy as people do: "7d", "1GiB", "off". What is written is read again as the same. It is pure.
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

// Words that stand for what is no value.
const (
	wordOff = "off"
	wordOn  = "on"
	wordOwn = "own" // the broker's bucket, the bucket's storage class
)

// Setting is one setting of a policy. Its name is that of the API.
type Setting struct {
	Name, Usage string
	// Parse sets it to what a word says, which may have blanks around it. After an error its value means nothing.
	Parse func(s *v1.PolicySettings, word string) error
	// Text is its value as Parse reads it. It must be set.
	Text func(s *v1.PolicySettings) string
}

// IsSet reports whether s sets it, to whatever value.
func (f Setting) IsSet(s *v1.PolicySettings) bool { return s.ProtoReflect().Has(f.Field()) }

// Field describes it in the API's message.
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

// wordField takes a word, of which one may stand for the empty text.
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

// isOff takes what people say for no bound.
func isOff(word string) bool {
	return slices.Contains([]string{wordOff, "never", "none", "unlimited", "forever"}, strings.ToLower(strings.TrimSpace(word)))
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

// All are all settings, in the order in which people see them.
var All = []Setting{
	countField("replication_factor", "copies of every record, 1 to 7", func(s *v1.PolicySettings) **int32 { return &s.ReplicationFactor }),
	countField("min_replicas", "open no segment with fewer live replicas; not below the quorum", func(s *v1.PolicySettings) **int32 { return &s.MinReplicas }),
	wordField("acks", "who has a record before it is acknowledged: quorum or all", "", func(s *v1.PolicySettings) **string { return &s.Acks }),
	wordField("spread_by", "attribute of brokers to spread copies over, or off", wordOff, func(s *v1.PolicySettings) **string { return &s.SpreadBy }),
	countField("min_domains", "values of it that a set of copies should reach, 1 to 7", func(s *v1.PolicySettings) **int32 { return &s.MinDomains }),
	wordField("placement", "soft or hard: place a set that reaches fewer all the same, or refuse", "", func(s *v1.PolicySettings) **string { return &s.Placement }),
	sizeField("segment_max_bytes", "close a segment at this size, such as 256MiB", func(s *v1.PolicySettings) **uint64 { return &s.SegmentMaxBytes }),
	durationField("segment_max_age", "close a segment at this age, such as 1h", func(s *v1.PolicySettings) **durationpb.Duration { return &s.SegmentMaxAge }),
	maxAgeField("retention_max_age", "delete segments this long after they were closed, such as 7d, or off", func(s *v1.PolicySettings) **v1.MaxAge { return &s.RetentionMaxAge }),
	maxBytesField("retention_max_bytes", "delete the oldest closed segments of a topic beyond this size, or off", func(s *v1.PolicySettings) **v1.MaxBytes { return &s.RetentionMaxBytes }),
	switchField("tiering", "upload closed segments, where there is a bucket: on or off", func(s *v1.PolicySettings) **bool { return &s.Tiering }),
	wordField("tiering_bucket", "URL of the bucket, or own for that of the broker's configuration", wordOwn, func(s *v1.PolicySettings) **string { return &s.TieringBucket }),
	wordField("tiering_storage_class", "storage class of objects, or own for that of the bucket", wordOwn, func(s *v1.PolicySettings) **string { return &s.TieringStorageClass }),
	durationField("tiering_delay", "upload a segment this long after it was closed", func(s *v1.PolicySettings) **durationpb.Duration { return &s.TieringDelay }),
	maxAgeField("local_retention_max_age", "keep no local copy of an uploaded segment beyond this age, or off", func(s *v1.PolicySettings) **v1.MaxAge { return &s.LocalRetentionMaxAge }),
	maxBytesField("local_retention_max_bytes", "keep no more local copies of a topic's uploaded segments than this, or off", func(s *v1.PolicySettings) **v1.MaxBytes { return &s.LocalRetentionMaxBytes }),
	maxBytesField("split_bytes_per_second", "split a range that gets more than this each second, for a minute, such as 32MiB, or off", func(s *v1.PolicySettings) **v1.MaxBytes { return &s.SplitBytesPerSecond }),
	maxCountField("split_records_per_second", "split a range that gets more records than this each second, for a minute, or off", func(s *v1.PolicySettings) **v1.MaxCount { return &s.SplitRecordsPerSecond }),
	countField("max_ranges", "ranges that a topic has at most because of such splits, 1 to 2048; 1 for no such splits", func(s *v1.PolicySettings) **int32 { return &s.MaxRanges }),
	maxAgeField("group_max_idle", "delete a consumer group that has had no members for this long, such as 7d, or off",
		func(s *v1.PolicySettings) **v1.MaxAge { return &s.GroupMaxIdle }),
}

// KeepNothing tells whether settings delete every segment as soon as it is closed.
func KeepNothing(s *v1.PolicySettings) bool {
	age, bytes := s.GetRetentionMaxAge(), s.GetRetentionMaxBytes()
	return age.GetMax() != nil && age.GetMax().AsDuration() == 0 || bytes.GetBound() != nil && !bytes.GetOff() && bytes.GetMax() == 0
}
