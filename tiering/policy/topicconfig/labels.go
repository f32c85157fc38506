package topicconfig

import (
	"fmt"
	"maps"
	"slices"
	"unicode/utf8"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/storage"
)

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

// exceeded reports a limit with the bound that it has at a feature level.
func exceeded(limit storage.Limit, bound, actual int) error {
	limit.Max = bound
	return limit.Exceeded(actual)
}

func (b Bounds) validLabels(labels map[string]string) error {
	if len(labels) > b.Labels {
		return exceeded(LimitLabels, b.Labels, len(labels))
	}
	for k, v := range labels {
		switch {
		case k == "":
			return fmt.Errorf("a label key is empty: %w", storage.ErrInvalid)
		case len(k) > b.LabelKey:
			return fmt.Errorf("%.20q...: %w", k, exceeded(LimitLabelKey, b.LabelKey, len(k)))
		case len(v) > b.LabelValue:
			return fmt.Errorf("label %.40q: %w", k, exceeded(LimitLabelValue, b.LabelValue, len(v)))
		}
		if !utf8.ValidString(k) || !utf8.ValidString(v) {
			return fmt.Errorf("label %.40q is not UTF-8: %w", k, storage.ErrInvalid)
		}
	}
	return nil
}

// labelsToProto returns the stored form of labels, which is sorted by key.
func labelsToProto(labels map[string]string) (out []*intrav1.Label) {
	for _, k := range slices.Sorted(maps.Keys(labels)) {
		out = append(out, &intrav1.Label{Key: k, Value: labels[k]})
	}
	return out
}

// labelsFromProto reverses labelsToProto. It reports false unless the keys are strictly ascending.
func labelsFromProto(stored []*intrav1.Label) (map[string]string, bool) {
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
