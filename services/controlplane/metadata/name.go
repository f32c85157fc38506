package metadata

import (
	"fmt"

	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/policy/topicconfig"
)

// ValidTopicName returns storage.ErrInvalid, with the naming rules, for an invalid topic name.
func ValidTopicName(name string) error { return rulesOf(storage.CurrentLevel).validName("topic", name) }

// ValidPolicyName is like ValidTopicName for a policy name.
func ValidPolicyName(name string) error { return ValidPolicyNameAt(storage.CurrentLevel, name) }

// ValidGroupName is like ValidTopicName for the name of a native consumer group.
func ValidGroupName(name string) error { return rulesOf(storage.CurrentLevel).validName("group", name) }

// ValidPolicyNameAt is like ValidPolicyName at a given feature level.
func ValidPolicyNameAt(level storage.Level, name string) error {
	return rulesOf(level).validName("policy", name)
}

func (r *rules) validName(kind, name string) error {
	allowed := "name has 1 to 249 characters of A-Z a-z 0-9 . _ - and begins with a letter or digit"
	underscore := r.leadingUnderscore && kind != "policy"
	if underscore {
		allowed += ", or with _"
	}
	switch {
	case name == "":
		return fmt.Errorf("the %s name is empty: a %s %s: %w", kind, kind, allowed, storage.ErrInvalid)
	case len(name) > r.maxName:
		return fmt.Errorf("the %s name %.20q... has %d characters: a %s %s: %w",
			kind, name, len(name), kind, allowed, storage.ErrInvalid)
	}
	for i := range len(name) {
		c := name[i]
		isDigit := c >= '0' && c <= '9'
		mayBeFirst := isLetter(c) || isDigit || (c == '_' && underscore)
		mayFollow := c == '.' || c == '_' || c == '-'
		if !mayBeFirst && (i == 0 || !mayFollow) {
			return fmt.Errorf("%s name %.40q, character %d: a %s %s: %w",
				kind, name, i+1, kind, allowed, storage.ErrInvalid)
		}
	}
	return nil
}

func isLetter(c byte) bool { return (c >= 'a' && c <= 'z') || (c >= 'A' && c <= 'Z') }

// ValidSettings is topicconfig.Validate at the newest feature level.
func ValidSettings(s topicconfig.Settings) error {
	return topicconfig.Validate(s, rulesOf(storage.CurrentLevel).settingsBounds())
}

// ValidLabels is like ValidSettings for labels alone.
func ValidLabels(labels map[string]string) error {
	return ValidSettings(topicconfig.Settings{Labels: labels})
}

func (r *rules) settingsBounds() topicconfig.Bounds {
	return topicconfig.Bounds{Labels: r.maxLabels, LabelKey: r.maxLabelKey, LabelValue: r.maxLabelValue}
}

// validSettings returns the first problem with a topic's settings, including its policy name.
func (r *rules) validSettings(s topicconfig.Settings) error {
	if err := topicconfig.Validate(s, r.settingsBounds()); err != nil || s.Policy == "" {
		return err
	}
	return r.validName("policy", s.Policy)
}

// ValidInitialRanges returns storage.ErrInvalid unless n is a power of two from 1 to 256.
func ValidInitialRanges(n int) error { return rulesOf(storage.CurrentLevel).validInitialRanges(n) }

// ValidRanges returns storage.ErrInvalid unless n is a power of two from 1 to 2048.
func ValidRanges(n int64) error {
	if n < 1 || n > MaxActiveRanges || n&(n-1) != 0 {
		return fmt.Errorf("%d ranges: want a power of two, 1 to %d: %w", n, MaxActiveRanges, storage.ErrInvalid)
	}
	return nil
}

func (r *rules) validInitialRanges(n int) error {
	if n < 1 || n > r.maxInitialRanges || n&(n-1) != 0 {
		return fmt.Errorf("initial_ranges %d: want a power of two, 1 to %d: %w",
			n, r.maxInitialRanges, storage.ErrInvalid)
	}
	return nil
}
