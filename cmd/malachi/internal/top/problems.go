package top

import (
	"cmp"
	"fmt"

	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

// stateOf returns a broker's state, or "not_ready" if its storage is healthy but /readyz fails.
func (s *sample) stateOf(b *v1.Broker) string {
	ready, known := s.byBroker[b.GetId()].series[seriesID("malachi_ready_ratio")]
	if known && ready.value == 0 && b.GetState() == "serving" {
		return "not_ready"
	}
	return cmp.Or(b.GetState(), "away")
}

const lagIncomplete = "the lag of consumer groups that are not listed is unknown"

// listProblems returns the causes that the broker found, and says which figures are incomplete.
func (s *sample) listProblems() (problems []string) {
	if s.health == nil {
		return s.inferProblems()
	}
	for _, c := range s.health.GetCauses() {
		problems = append(problems, terminal.CauseLine(c))
	}
	incomplete := len(s.missing) > 0
	for _, b := range s.brokers {
		if why := s.missing[b.GetId()]; why != "" && b.GetState() != "" {
			problems = append(problems, fmt.Sprintf("broker %s: %s", b.GetId(), why))
		}
		incomplete = incomplete || s.byBroker[b.GetId()].series[seriesID("malachi_metadata_leaderless")].value > 0
	}
	if incomplete {
		problems = append(problems, lagIncomplete)
	}
	return problems
}

// inferProblems describes what is wrong in a sample from a broker that does not assess health.
func (s *sample) inferProblems() (problems []string) {
	add := func(format string, args ...any) { problems = append(problems, fmt.Sprintf(format, args...)) }
	blocked := 0
	incomplete := len(s.missing) > 0
	for _, b := range s.brokers {
		metrics := s.byBroker[b.GetId()].series
		if why := s.missing[b.GetId()]; why != "" {
			add("broker %s: %s", b.GetId(), why)
		}
		for _, why := range b.GetWaits() {
			add("broker %s: %s", b.GetId(), why)
		}
		if n := int(metrics[seriesID("malachi_metadata_leaderless")].value); n > 0 {
			add("broker %s reaches no leader of %s", b.GetId(), terminal.Count(n, "metadata shard"))
			incomplete = true
		}
		blocked += int(metrics[seriesID("malachi_ranges_blocked")].value)
	}
	if blocked > 0 {
		add("%s blocked: see malachi range list --blocked", terminal.Count(blocked, "range"))
	}
	if sealed, open := s.replicas.GetShortSegments(), s.replicas.GetShortOpen(); sealed+open > 0 {
		add("%d sealed and %d open segments are under-replicated", sealed, open)
	}
	if c := s.improvable; c.GetRaftGroups()+c.GetRanges()+c.GetSealedSegments() > 0 {
		add("redundancy is being restored: see malachi cluster status")
	}
	if incomplete {
		add(lagIncomplete)
	}
	return problems
}
