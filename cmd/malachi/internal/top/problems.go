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
