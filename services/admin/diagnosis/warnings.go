package diagnosis

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/storage"
)

// TopicWarning is a warning from a topic's description.
type TopicWarning struct{ Topic, Text string }

// addWarnings leaves the state as it is. Every rolling change of a setting passes through a
// difference, and would never end if it waited for a healthy cluster.
func (a *assessment) addWarnings(out *v1.ClusterHealth) {
	out.Warnings = slices.Concat(a.compareSettings(), a.warnOfMisplacedKeys(), a.warnOfPatterns())
	if a.UnsealedUsers != "" {
		text := "The backup of the users is missing or old, because " + a.UnsealedUsers + "."
		out.Warnings = append(out.Warnings, &v1.HealthCause{Setting: "admin_keys", Text: text})
	}
	for _, w := range out.Warnings {
		out.Summary += " " + w.GetText()
	}
}

// compareSettings returns a warning for each shared setting that differs. It leaves out the brokers
// that have not reported the setting.
func (a *assessment) compareSettings() (warnings []*v1.HealthCause) {
	brokers := map[string]map[string][]string{} // by setting and value
	for _, b := range a.Status.GetBrokers() {
		for setting, value := range a.Reports[b.GetId()].GetSharedSettings() {
			if brokers[setting] == nil {
				brokers[setting] = map[string][]string{}
			}
			brokers[setting][value] = append(brokers[setting][value], a.nameBroker(b))
		}
	}
	for _, setting := range slices.Sorted(maps.Keys(brokers)) {
		var parts []string
		for _, value := range slices.Sorted(maps.Keys(brokers[setting])) {
			parts = append(parts, cmp.Or(value, "unset")+" on "+strings.Join(brokers[setting][value], ", "))
		}
		if len(parts) > 1 {
			text := fmt.Sprintf("The setting %s should be the same on all brokers, but is %s.",
				setting, strings.Join(parts, "; "))
			warnings = append(warnings, &v1.HealthCause{Setting: setting, Text: text})
		}
	}
	return warnings
}

// warnOfPatterns names the Kafka groups that the raise to storage.LevelElasticPatterns can stop.
func (a *assessment) warnOfPatterns() []*v1.HealthCause {
	const maxNames = 50
	topics := map[string]string{} // by group
	for _, report := range a.Reports {
		for group, topic := range report.GetPatternGroups() {
			topics[group] = max(topics[group], topic)
		}
	}
	if len(topics) == 0 {
		return nil
	}
	var certain, possible []string
	for _, group := range slices.Sorted(maps.Keys(topics)) {
		if topic := topics[group]; topic != "" {
			certain = append(certain, fmt.Sprintf("%q (topic %s)", group, topic))
		} else {
			possible = append(possible, fmt.Sprintf("%q", group))
		}
	}
	join := func(names []string) string {
		if len(names) > maxNames {
			names = append(names[:maxNames], fmt.Sprint("and ", len(names)-maxNames, " more"))
		}
		return strings.Join(names, ", ")
	}
	text := fmt.Sprintf("From feature level %d, a Kafka consumer fails if its pattern matches an elastic topic: "+
		"convert the topic, or narrow the pattern.", storage.LevelElasticPatterns)
	if len(certain) > 0 {
		text += " These groups have such a pattern: " + join(certain) + "."
	}
	if len(possible) > 0 {
		text += " These groups list all topics, so they may have such a pattern: " + join(possible) + "."
	}
	return []*v1.HealthCause{{Text: text}}
}

func (a *assessment) warnOfMisplacedKeys() []*v1.HealthCause {
	if len(a.Misplaced) == 0 {
		return nil
	}
	first := slices.MinFunc(a.Misplaced, func(a, b TopicWarning) int { return cmp.Compare(a.Topic, b.Topic) })
	text := fmt.Sprintf("Keys are misplaced in %s; %s.", count(len(a.Misplaced), "topic"), first.Text)
	return []*v1.HealthCause{{Topic: first.Topic, Text: text}}
}
