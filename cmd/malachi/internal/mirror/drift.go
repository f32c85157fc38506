package mirror

import (
	"context"
	"fmt"
	"maps"
	"math"
	"slices"
	"strings"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/services/kafka/source"
	"github.com/malachilog/malachi/tiering/policy/override"
)

// describeDrift returns notes on a mirror whose settings differ from those of its source, or that
// has deleted records because they did. bounds has an entry for each of the mirror's partitions.
func (c *clusters) describeDrift(
	ctx context.Context, m *v1.Mirror, settings source.Configs, bounds []source.Bounds,
) (notes []string, _ error) {
	current, err := c.describeSettings(ctx, m.GetTopic(), settings)
	if err != nil {
		return nil, err
	}
	differing := listDifferences(settings, current)
	if len(differing) > 0 {
		var here []string
		for _, name := range slices.Sorted(maps.Keys(differing)) {
			value, isSet := current.overrides[name]
			if !isSet {
				value = override.Inherit
			}
			here = append(here, name+"="+value)
		}
		notes = append(notes, fmt.Sprintf("its settings differ from the source's (%s here): to apply the source's, "+
			"run `malachi topic override %s %s`", strings.Join(here, " "), m.GetTopic(), formatSettings(differing)))
	}
	if early := listDeletedEarly(m, settings, bounds); len(early) > 0 {
		notes = append(notes, fmt.Sprintf("it has deleted records that the source keeps, in the partitions %v: "+
			"delete the topic, and run `malachi mirror recopy %s --from FILE`", early, m.GetTopic()))
	}
	return notes, nil
}

// listDifferences returns the overrides that give a mirror its source's settings. They include a
// size limit only if the mirror's is too low.
func listDifferences(settings source.Configs, current mirrorSettings) map[string]string {
	differing := chooseOverrides(settings)
	maps.DeleteFunc(differing, func(name, value string) bool {
		return name == override.NameBytes || isSameValue(value, current.find(name))
	})
	widened := widenKeeping(current.findKeeping(), findKeeping(settings))
	if limit := widened[override.NameBytes]; limit != "" && current.find(override.NameBytes) != "" {
		differing[override.NameBytes] = limit
	}
	return differing
}

// listDeletedEarly returns the partitions that start after a source without a retention time. With
// one, a later start is normal, because the two sides delete whole segments at different times.
func listDeletedEarly(m *v1.Mirror, settings source.Configs, bounds []source.Bounds) (numbers []int) {
	wanted := chooseOverrides(settings)
	if wanted[override.NameMillis] != "-1" && wanted[override.NameCleanup] != "compact" {
		return nil
	}
	for number, listed := range m.GetPartitions() {
		if bounds[number].Err == nil && listed.GetStartOffset() > bounds[number].Start {
			numbers = append(numbers, number)
		}
	}
	return numbers
}

// assessLeftOut names the source's settings that a mirror does not get.
func (t *assessedTopic) assessLeftOut() {
	chosen, unsupported, left := chooseOverrides(t.settings), listUnsupported(t.settings), map[string]string{}
	for _, name := range t.settings.Own {
		if value := t.settings.Values[name]; value != "" && chosen[name] == "" && unsupported[name] == "" {
			left[name] = value
		}
	}
	if len(left) > 0 {
		t.add(kindLeftOut, "the mirror leaves out %s", formatSettings(left))
	}
	if len(unsupported) > 0 {
		t.add(kindSettings, "only TopicNameStrategy is supported, so the mirror leaves out %s",
			formatSettings(unsupported))
	}
	if limit, ok := parseLimit(t.settings.Values[override.NameBytes]); ok && limit != math.MaxInt64 {
		t.add(kindLeftOut, "its size limit is not copied: to set the source's after the promotion, run "+
			"`malachi topic override %s %s=%d`", t.name, override.NameBytes, limit)
	}
}
