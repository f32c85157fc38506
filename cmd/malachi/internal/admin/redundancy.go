package admin

import (
	"strings"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

// redundancyTable shows which broker or zone can fail now, and what the others would stop.
func redundancyTable(r *v1.Redundancy, row func(...any)) {
	if r == nil { // an older version
		return
	}
	canFail := describeTolerated("broker", r.GetBrokers())
	if len(r.GetZones()) > 0 {
		canFail += "; " + describeTolerated("zone", r.GetZones())
	}
	if r.GetLaggingSegments() > 0 {
		canFail += "; after a failure, writes would pause while followers catch up"
	}
	row("Can fail now: " + canFail + ".")
	header := []any{"REDUNDANCY", "RAFT GROUPS", "RANGES", "SEALED SEGMENTS"}
	add := func(label string, c *v1.RedundancyCounts) {
		if c.GetRaftGroups()+c.GetRanges()+c.GetSealedSegments() == 0 {
			return
		}
		if header != nil {
			row(header...)
			header = nil
		}
		row(label, c.GetRaftGroups(), c.GetRanges(), c.GetSealedSegments())
	}
	add("to be restored", r.GetImprovable())
	for _, f := range r.GetZones() {
		add("would stop without zone "+f.GetName(), f.GetStops())
	}
	for _, f := range r.GetBrokers() {
		add("would stop without broker "+f.GetName(), f.GetStops())
	}
	row()
}

// describeTolerated names the brokers or zones of which any one can fail.
func describeTolerated(noun string, failures []*v1.FailureImpact) string {
	var names []string
	for _, f := range failures {
		if f.GetCanFail() {
			names = append(names, f.GetName())
		}
	}
	switch len(names) {
	case 0:
		return "no " + noun
	case len(failures):
		return "any one " + noun
	}
	return "only " + noun + " " + strings.Join(names, " or ")
}
