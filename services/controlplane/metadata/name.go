package metadata

import (
	"fmt"

	"github.com/malachilog/malachi/storage"
)

// ValidTopicName returns storage.ErrInvalid, with the naming rules, for an invalid topic name.
func ValidTopicName(name string) error { return rulesOf(storage.CurrentLevel).validName("topic", name) }

// ValidPolicyName is like ValidTopicName for a policy name.
func ValidPolicyName(name string) error { return ValidPolicyNameAt(storage.CurrentLevel, name) }

// ValidGroupName is like ValidTopicName for a consumer group name.
func ValidGroupName(name string) error { return rulesOf(storage.CurrentLevel).validName("group", name) }

// ValidPolicyNameAt is like ValidPolicyName at a given feature level.
func ValidPolicyNameAt(level storage.Level, name string) error {
	return rulesOf(level).validName("policy", name)
}

// validBinding validates a topic's policy name, which may be empty.
func (r *rules) validBinding(policy string) error {
	if policy == "" {
		return nil
	}
	return r.validName("policy", policy)
}

func (r *rules) validName(of, name string) error {
	allowed := "name has 1 to 249 characters of A-Z a-z 0-9 . _ - and begins with a letter or digit"
	underscore := r.leadingUnderscore && of != "policy"
	if underscore {
		allowed += ", or with _"
	}
	switch {
	case name == "":
		return fmt.Errorf("the %s name is empty: a %s %s: %w", of, of, allowed, storage.ErrInvalid)
	case len(name) > r.maxName:
		return fmt.Errorf("the %s name %.20q... has %d characters: a %s %s: %w",
			of, name, len(name), of, allowed, storage.ErrInvalid)
	}
	for i := range len(name) {
		c := name[i]
		alnum := c >= 'a' && c <= 'z' || c >= 'A' && c <= 'Z' || c >= '0' && c <= '9' || c == '_' && underscore
		if !alnum && (i == 0 || c != '.' && c != '_' && c != '-') {
			return fmt.Errorf("%s name %.40q, character %d: a %s %s: %w",
				of, name, i+1, of, allowed, storage.ErrInvalid)
		}
	}
	return nil
}

// Limits on a topic's labels.
const (
	MaxLabels     = 64
	MaxLabelKey   = 128
	MaxLabelValue = 1024
)

// The same limits, as errors name them.
var (
	LimitLabels     = storage.Limit{Name: "labels", Subject: "label set", Unit: "labels", Max: MaxLabels}
	LimitLabelKey   = storage.Limit{Name: "label_key_bytes", Subject: "label key", Unit: "bytes", Max: MaxLabelKey}
	LimitLabelValue = storage.Limit{
		Name: "label_value_bytes", Subject: "label value", Unit: "bytes", Max: MaxLabelValue,
	}
)

// exceeded reports a limit with the bound that it has at the machine's feature level.
func exceeded(limit storage.Limit, bound, actual int) error {
	limit.Max = bound
	return limit.Exceeded(actual)
}

// ValidLabels returns storage.ErrInvalid or storage.ErrTooLarge for invalid labels.
func ValidLabels(labels map[string]string) error {
	return rulesOf(storage.CurrentLevel).validLabels(labels)
}

func (r *rules) validLabels(labels map[string]string) error {
	if len(labels) > r.maxLabels {
		return exceeded(LimitLabels, r.maxLabels, len(labels))
	}
	for k, v := range labels {
		switch {
		case k == "":
			return fmt.Errorf("a label key is empty: %w", storage.ErrInvalid)
		case len(k) > r.maxLabelKey:
			return fmt.Errorf("%.20q...: %w", k, exceeded(LimitLabelKey, r.maxLabelKey, len(k)))
		case len(v) > r.maxLabelValue:
			return fmt.Errorf("label %.40q: %w", k, exceeded(LimitLabelValue, r.maxLabelValue, len(v)))
		}
		if !validUTF8(k) || !validUTF8(v) {
			return fmt.Errorf("label %.40q is not UTF-8: %w", k, storage.ErrInvalid)
		}
	}
	return nil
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
