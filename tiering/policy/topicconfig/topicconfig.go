// Package topicconfig defines the settings that belong to one topic, as opposed to those of its
// policy: their limits, feature levels, updates and stored forms. The package is pure.
package topicconfig

import (
	"cmp"
	"encoding/binary"
	"maps"
	"slices"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/tiering/policy/override"
	"github.com/malachilog/malachi/tiering/policy/retainrules"
)

// Settings are a topic's own settings. Commands, the metadata and manifests embed the struct, and
// copy it whole. The zero value of a field must be its default, because older data lacks the field.
// CONTRIBUTING.md lists the steps to add one.
type Settings struct {
	Labels             map[string]string // shared between copies, so never modified
	DeletionProtection bool
	Policy             string           // name of the topic's policy; empty means "default"
	Overrides          override.Set     // root.State.PolicyOf applies them
	Hold               retainrules.Hold // set by the control plane; root.State.KeepingOf applies it
	Transactions       Roles            // set by the first transaction that needs them
}

// Roles says how transactions have used a topic. A role is never removed. The values are stored.
type Roles uint32

const (
	// Output means that transactions write to the topic. Its ranges then never forget their lanes,
	// and making it elastic needs a lock.
	Output Roles = 1 << iota
	// Input means that transactions commit positions of its consumer groups. The next owner of a
	// position then waits for those.
	Input
)

// Has reports whether r includes a role.
func (r Roles) Has(role Roles) bool { return r&role == role }

// Update is a change of Settings. A nil field leaves its setting as it is.
type Update struct {
	Labels             *map[string]string // replaces all labels
	DeletionProtection *bool
	Policy             *string
	Overrides          *override.Set
	Hold               retainrules.Hold // if not zero, replaces the hold
	Transactions       Roles            // are added
}

// Apply returns s with the fields that u sets.
func Apply(s Settings, u Update) Settings {
	if u.Labels != nil {
		s.Labels = maps.Clone(*u.Labels)
	}
	s.DeletionProtection = *cmp.Or(u.DeletionProtection, &s.DeletionProtection)
	s.Policy = *cmp.Or(u.Policy, &s.Policy)
	s.Overrides = *cmp.Or(u.Overrides, &s.Overrides)
	s.Hold = cmp.Or(u.Hold, s.Hold)
	s.Transactions |= u.Transactions
	return s
}

// Trim returns u without the fields that need a feature level and would not change s, so that a
// client can repeat the current values in a cluster at a lower level.
func Trim(s Settings, u Update) Update {
	u.Overrides = ifChanged(u.Overrides, s.Overrides)
	return u
}

func ifChanged[T comparable](next *T, current T) *T {
	if next != nil && *next == current {
		return nil
	}
	return next
}

// Bounds are the limits that the metadata defines for each feature level.
type Bounds struct{ Labels, LabelKey, LabelValue int }

// Validate returns storage.ErrInvalid or storage.ErrTooLarge for the first invalid setting. Zero
// values are valid. The metadata checks the policy name, because it has the rules for names.
//
// Replicas call Validate when they apply a command, so its result for the settings of a released
// feature level must never change.
func Validate(s Settings, b Bounds) error {
	return b.validLabels(s.Labels)
}

// AppendFingerprint appends the settings that a retried creation must repeat. A hash of the result
// is stored, so a new setting may add to it only if it is not zero.
func AppendFingerprint(b []byte, s Settings) []byte {
	le := binary.LittleEndian
	if s.DeletionProtection {
		b = le.AppendUint32(b, 1)
	} else {
		b = le.AppendUint32(b, 0)
	}
	for _, k := range slices.Sorted(maps.Keys(s.Labels)) {
		b = append(le.AppendUint32(b, uint32(len(k))), k...)
		b = append(le.AppendUint32(b, uint32(len(s.Labels[k]))), s.Labels[k]...)
	}
	b = append(b, s.Policy...)
	overrides := s.Overrides.Texts()
	for _, name := range slices.Sorted(maps.Keys(overrides)) {
		b = append(b, " "+name+"="+overrides[name]...)
	}
	return b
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
	transactions       *uint32
}

// fieldsOf uses literals without keys, so that it does not compile if a message lacks a field.
func fieldsOf[M Message](m M) (f fields) {
	switch p := any(m).(type) {
	case *intrav1.CreateTopic:
		f = fields{&p.Labels, &p.DeletionProtection, &p.Policy, &p.Overrides, &p.Hold, &p.Transactions}
	case *intrav1.TopicRecord:
		f = fields{&p.Labels, &p.DeletionProtection, &p.Policy, &p.Overrides, &p.Hold, &p.Transactions}
	case *intrav1.TopicManifest:
		f = fields{&p.Labels, &p.DeletionProtection, &p.Policy, &p.Overrides, &p.Hold, &p.Transactions}
	}
	return f
}

// ToProto stores s in m.
func ToProto[M Message](s Settings, m M) {
	f := fieldsOf(m)
	*f.labels = labelsToProto(s.Labels)
	*f.deletionProtection = s.DeletionProtection
	*f.policy = s.Policy
	*f.overrides = s.Overrides.ToProto()
	*f.hold = s.Hold.ToProto()
	*f.transactions = uint32(s.Transactions)
}

// FromProto reverses ToProto. It reports false if m is malformed, and checks no limits.
func FromProto[M Message](m M) (Settings, bool) {
	f := fieldsOf(m)
	labels, ok := labelsFromProto(*f.labels)
	return Settings{
		Labels:             labels,
		DeletionProtection: *f.deletionProtection,
		Policy:             *f.policy,
		Overrides:          override.FromProto(*f.overrides),
		Hold:               retainrules.HoldFromProto(*f.hold),
		Transactions:       Roles(*f.transactions),
	}, ok
}

// UpdateToProto stores u in m.
func UpdateToProto(u Update, m *intrav1.UpdateTopic) {
	if u.Labels != nil {
		m.SetLabels, m.Labels = true, labelsToProto(*u.Labels)
	}
	m.DeletionProtection = u.DeletionProtection
	m.Policy = u.Policy
	if u.Overrides != nil {
		m.Overrides = cmp.Or(u.Overrides.ToProto(), &intrav1.TopicOverrides{})
	}
	m.Hold = u.Hold.ToProto()
	m.Transactions = uint32(u.Transactions)
}

// UpdateFromProto reverses UpdateToProto. It reports false if m is malformed, and checks no limits.
func UpdateFromProto(m *intrav1.UpdateTopic) (u Update, ok bool) {
	ok = true
	if m.SetLabels {
		u.Labels = new(map[string]string)
		*u.Labels, ok = labelsFromProto(m.Labels)
	}
	u.DeletionProtection = m.DeletionProtection
	u.Policy = m.Policy
	if m.Overrides != nil {
		u.Overrides = new(override.FromProto(m.Overrides))
	}
	u.Hold = retainrules.HoldFromProto(m.Hold)
	u.Transactions = Roles(m.Transactions)
	return u, ok
}
