// Package topicconfig defines the settings that belong to one topic, as opposed to those of its
// policy, and converts them to and from their stored forms. The package is pure.
package topicconfig

import (
	"maps"
	"slices"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/tiering/keep"
	"github.com/malachilog/malachi/tiering/override"
)

// Settings are a topic's own settings. Commands, the metadata and manifests embed the struct, and
// copy it whole. The zero value of a field must be its default, because older data lacks the field.
// CONTRIBUTING.md lists the steps to add one.
type Settings struct {
	Labels             map[string]string // shared between copies, so never modified
	DeletionProtection bool
	Policy             string       // name of the topic's policy; empty means "default"
	Overrides          override.Set // root.State.PolicyOf applies them
	Hold               keep.Hold    // set by the control plane; root.State.KeepingOf applies it
}

// Message is a stored message that has a field for each setting.
type Message interface {
	*intrav1.CreateTopic | *intrav1.TopicRecord | *intrav1.TopicManifest
}

// fields points to the settings in a Message.
type fields struct {
	labels             *[]*intrav1.Label
	deletionProtection *bool
	policy             *string
	overrides          **intrav1.TopicOverrides
	hold               **intrav1.TopicHold
}

// fieldsOf uses literals without keys, so that it does not compile if a message lacks a field.
func fieldsOf[M Message](m M) (f fields) {
	switch p := any(m).(type) {
	case *intrav1.CreateTopic:
		f = fields{&p.Labels, &p.DeletionProtection, &p.Policy, &p.Overrides, &p.Hold}
	case *intrav1.TopicRecord:
		f = fields{&p.Labels, &p.DeletionProtection, &p.Policy, &p.Overrides, &p.Hold}
	case *intrav1.TopicManifest:
		f = fields{&p.Labels, &p.DeletionProtection, &p.Policy, &p.Overrides, &p.Hold}
	}
	return f
}

// ToProto stores s in m.
func ToProto[M Message](s Settings, m M) {
	f := fieldsOf(m)
	*f.labels = LabelsToProto(s.Labels)
	*f.deletionProtection = s.DeletionProtection
	*f.policy = s.Policy
	*f.overrides = s.Overrides.ToProto()
	*f.hold = s.Hold.ToProto()
}

// FromProto reverses ToProto. It reports false if m is malformed, and checks no limits.
func FromProto[M Message](m M) (Settings, bool) {
	f := fieldsOf(m)
	labels, ok := LabelsFromProto(*f.labels)
	return Settings{
		Labels:             labels,
		DeletionProtection: *f.deletionProtection,
		Policy:             *f.policy,
		Overrides:          override.FromProto(*f.overrides),
		Hold:               keep.HoldFromProto(*f.hold),
	}, ok
}

// LabelsToProto returns the stored form of labels, which is sorted by key.
func LabelsToProto(labels map[string]string) (out []*intrav1.Label) {
	for _, k := range slices.Sorted(maps.Keys(labels)) {
		out = append(out, &intrav1.Label{Key: k, Value: labels[k]})
	}
	return out
}

// LabelsFromProto reverses LabelsToProto. It reports false unless the keys are strictly ascending.
func LabelsFromProto(stored []*intrav1.Label) (map[string]string, bool) {
	if len(stored) == 0 {
		return nil, true
	}
	labels := map[string]string{}
	for i, l := range stored {
		if i > 0 && stored[i-1].GetKey() >= l.GetKey() {
			return nil, false
		}
		labels[l.GetKey()] = l.GetValue()
	}
	return labels, true
}
