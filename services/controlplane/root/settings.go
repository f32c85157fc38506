package root

import (
	"iter"
	"reflect"
	"slices"
	"strconv"
	"time"

	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering"
)

// Settings holds a policy's explicit values. Nil fields inherit from "default", which inherits the
// built-in values. In an update, nil means unchanged. Off, zero and nil are distinct for a limit.
//
// This struct is the table of all settings, in display order. The tags give each setting's name and
// the feature level that introduced it. Merging and conversion follow from the table, and need a
// field of the same name in Policy, intrav1.UpdatePolicy and v1.PolicySettings.
type Settings struct {
	ReplicationFactor      *int                          `name:"replication_factor" level:"1"`
	MinReplicas            *int                          `name:"min_replicas" level:"1"`
	Acks                   *Acks                         `name:"acks" level:"1"`
	SpreadBy               *string                       `name:"spread_by" level:"1"`
	MinDomains             *int                          `name:"min_domains" level:"1"`
	Placement              *Placement                    `name:"placement" level:"1"`
	SegmentMaxBytes        *uint64                       `name:"segment_max_bytes" level:"1"`
	SegmentMaxAge          *time.Duration                `name:"segment_max_age" level:"1"`
	RetentionMaxAge        *tiering.Limit[time.Duration] `name:"retention_max_age" level:"1"`
	RetentionMaxBytes      *tiering.Limit[uint64]        `name:"retention_max_bytes" level:"1"`
	Tiering                *bool                         `name:"tiering" level:"1"`
	TieringBucket          *string                       `name:"tiering_bucket" level:"1"`
	TieringStorageClass    *string                       `name:"tiering_storage_class" level:"1"`
	TieringDelay           *time.Duration                `name:"tiering_delay" level:"1"`
	LocalRetentionMaxAge   *tiering.Limit[time.Duration] `name:"local_retention_max_age" level:"1"`
	LocalRetentionMaxBytes *tiering.Limit[uint64]        `name:"local_retention_max_bytes" level:"1"`
	SplitBytesPerSecond    *tiering.Limit[uint64]        `name:"split_bytes_per_second" level:"3"`
	SplitRecordsPerSecond  *tiering.Limit[uint64]        `name:"split_records_per_second" level:"3"`
	MaxRanges              *int                          `name:"max_ranges" level:"3"`
	SplitForConsumers      *bool                         `name:"split_for_consumers" level:"23"`
	MergeAfter             *tiering.Limit[time.Duration] `name:"merge_after" level:"23"`
	GroupMaxIdle           *tiering.Limit[time.Duration] `name:"group_max_idle" level:"4"`
	KeyIndex               *bool                         `name:"key_index" level:"10"`
	Compaction             *bool                         `name:"compaction" level:"12"`
	TombstoneRetention     *tiering.Limit[time.Duration] `name:"tombstone_retention" level:"12"`
	ValidateKeys           *bool                         `name:"validate_keys" level:"20"`
	ValidateValues         *bool                         `name:"validate_values" level:"20"`
	RecordMaxBytes         *uint64                       `name:"record_max_bytes" level:"21"`

	// Implied is not a setting, but qualifies the two retention limits.
	Implied Implied
}

// setting describes one field of Settings.
type setting struct {
	name               string
	since              storage.Level
	field              string // the Go name
	index, policyIndex int    // of the field in Settings and in Policy
}

var settings = describeSettings()

func describeSettings() (all []setting) {
	for f := range reflect.TypeFor[Settings]().Fields() {
		if f.Type == reflect.TypeFor[Implied]() {
			continue
		}
		level, err := strconv.Atoi(f.Tag.Get("level"))
		inPolicy, ok := reflect.TypeFor[Policy]().FieldByName(f.Name)
		if err != nil || !ok {
			panic("root: the setting " + f.Name + " needs a level and a field in Policy")
		}
		all = append(all, setting{f.Tag.Get("name"), storage.Level(level), f.Name, f.Index[0], inPolicy.Index[0]})
	}
	return all
}

func (f setting) in(s *Settings) reflect.Value { return reflect.ValueOf(s).Elem().Field(f.index) }

func (f setting) inPolicy(p *Policy) reflect.Value {
	return reflect.ValueOf(p).Elem().Field(f.policyIndex)
}

func (f setting) has(s *Settings) bool { return !f.in(s).IsNil() }

func (f setting) isEqual(a, b *Settings) bool {
	return f.has(a) == f.has(b) && (!f.has(a) || f.in(a).Elem().Equal(f.in(b).Elem()))
}

// at returns the field's address, a **T.
func (f setting) at(s *Settings) any { return f.in(s).Addr().Interface() }

// Pair is one setting, for conversion to or from a protobuf message.
type Pair struct {
	Name string
	// Setting and Proto are the addresses of its fields in Settings and in the message.
	Setting, Proto any
}

// CopyFrom copies the fields of a generated message into the settings of the same Go name and type.
// It yields the settings of other types, which the caller must convert.
func (s *Settings) CopyFrom(message any) iter.Seq[Pair] {
	return s.pairWith(message, func(setting, field reflect.Value) { setting.Set(field) })
}

// CopyTo is the reverse of CopyFrom.
func (s *Settings) CopyTo(message any) iter.Seq[Pair] {
	return s.pairWith(message, func(setting, field reflect.Value) { field.Set(setting) })
}

func (s *Settings) pairWith(message any, assign func(setting, field reflect.Value)) iter.Seq[Pair] {
	return func(yield func(Pair) bool) {
		fields := reflect.ValueOf(message).Elem()
		for _, f := range settings {
			setting, field := f.in(s), fields.FieldByName(f.field)
			if setting.Type() == field.Type() {
				assign(setting, field)
			} else if !yield(Pair{f.name, f.at(s), field.Addr().Interface()}) {
				return
			}
		}
	}
}

// SettingNames returns the names of all settings in display order.
func SettingNames() []string {
	out := make([]string, len(settings))
	for i, f := range settings {
		out[i] = f.name
	}
	return out
}

// Sets reports whether the named setting has an explicit value.
func (s Settings) Sets(name string) bool {
	i := settingIndex(name)
	return i >= 0 && settings[i].has(&s)
}

func settingIndex(name string) int {
	return slices.IndexFunc(settings, func(f setting) bool { return f.name == name })
}

// Change returns s with the values of c applied and the settings in unset cleared.
func (s Settings) Change(c Settings, unset []string) Settings {
	for _, f := range settings {
		if slices.Contains(unset, f.name) {
			f.in(&s).SetZero()
		} else if f.has(&c) {
			f.in(&s).Set(f.in(&c))
		}
	}
	for limit := range s.Implied {
		if c.setsLimit(limit) {
			s.Implied[limit] = c.Implied[limit]
		}
		s.Implied[limit] = s.Implied[limit] && s.setsLimit(limit)
	}
	return s
}

// applyTo returns p overridden by the explicit values. The version is unchanged.
func (s Settings) applyTo(p Policy) Policy {
	for _, f := range settings {
		if f.has(&s) {
			f.inPolicy(&p).Set(f.in(&s).Elem())
		}
	}
	return p
}

// Values returns the effective value of every setting.
func (p Policy) Values() (s Settings) {
	p.MinReplicas, p.RecordMaxBytes = p.EffectiveMinReplicas(), uint64(p.RecordLimit())
	for _, f := range settings {
		f.in(&s).Set(f.inPolicy(&p).Addr())
	}
	return s
}
