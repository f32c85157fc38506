package mirror

import (
	"fmt"
	"strings"
)

// effect is what a finding does to a promotion. All but a note are obstacles: they keep the source
// from being turned off.
type effect uint8

const (
	isNote effect = iota
	remains
	needsConsent
	delays
	prevents
)

// kind is a class of findings.
type kind struct {
	name   string // in the JSON output
	effect effect
	// failsComparison means that records are missing or unreadable here, and waiting does not help.
	failsComparison bool
	// isProblem also lists it in the JSON output of its topic.
	isProblem bool
}

var (
	kindSourceLost   = kind{name: "SOURCE_LOST", effect: prevents, isProblem: true}
	kindStopped      = kind{name: "STOPPED", effect: prevents, failsComparison: true}
	kindPartitions   = kind{name: "PARTITIONS", effect: delays, isProblem: true}
	kindBehind       = kind{name: "BEHIND", effect: delays}
	kindNotCopied    = kind{name: "NOT_COPIED", effect: needsConsent, failsComparison: true}
	kindUnselected   = kind{name: "NOT_COPIED", effect: remains}
	kindSchemas      = kind{name: "SCHEMAS", effect: needsConsent, failsComparison: true}
	kindSettings     = kind{name: "SETTINGS", effect: needsConsent, isProblem: true}
	kindHiddenGroup  = kind{name: "HIDDEN_GROUP", effect: needsConsent, isProblem: true}
	kindUnverifiable = kind{name: "UNVERIFIABLE", effect: needsConsent, isProblem: true}
	kindTimestamps   = kind{name: "TIMESTAMPS", effect: needsConsent, isProblem: true}
	kindGroupDiffers = kind{name: "GROUP_DIFFERS", effect: needsConsent}
	kindRunningGroup = kind{name: "RUNNING_GROUP", effect: remains}
	kindLateGroup    = kind{name: "LATE_GROUP", effect: remains}
	kindLateRecords  = kind{name: "LATE_RECORDS", effect: remains, isProblem: true}
	kindFailed       = kind{name: "CHECK_FAILED", effect: remains}
	kindStaleGroup   = kind{name: "STALE_GROUP", isProblem: true}
	kindUnchecked    = kind{name: "UNCHECKED", isProblem: true}
	kindLeftOut      = kind{name: "LEFT_OUT"}
)

// finding is one result of an assessment, and a part of the JSON output.
type finding struct {
	kind       kind
	Kind       string `json:"kind"`
	Topic      string `json:"topic,omitempty"`
	IsObstacle bool   `json:"obstacle"`
	Text       string `json:"text"`
}

func (f finding) String() string {
	if f.Topic == "" {
		return f.Text
	}
	return "topic " + f.Topic + ": " + f.Text
}

// findings are about one topic, or about the whole source if the name is empty.
type findings struct {
	name string
	list []finding
}

func (f *findings) add(k kind, format string, args ...any) {
	f.addEach(k, []string{fmt.Sprintf(format, args...)})
}

func (f *findings) addEach(k kind, texts []string) {
	for _, text := range texts {
		f.list = append(f.list, finding{k, k.name, f.name, k.effect != isNote, text})
	}
}

func countObstacles(all []finding) (n int) {
	for _, f := range all {
		if f.IsObstacle {
			n++
		}
	}
	return n
}

// formatFindings returns the notes, and then the obstacles.
func formatFindings(all []finding) []string {
	var notes, obstacles []string
	for _, f := range all {
		if f.IsObstacle {
			obstacles = append(obstacles, "obstacle: "+f.String())
		} else {
			notes = append(notes, "note: "+f.String())
		}
	}
	return append(notes, obstacles...)
}

// maxShownItems limits the partitions or schemas that one line names.
const maxShownItems = 32

func joinSome(items []string) string {
	if len(items) <= maxShownItems {
		return strings.Join(items, ", ")
	}
	return fmt.Sprintf("%s, and %d more", strings.Join(items[:maxShownItems], ", "), len(items)-maxShownItems)
}
