package terminal

import (
	"strings"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

// CauseLine formats a cause with the broker ID that commands take, the error and the runbook.
func CauseLine(c *v1.HealthCause) string {
	var notes []string
	if c.GetBroker() != "" {
		notes = append(notes, "ID "+c.GetBroker())
	}
	if c.GetDetail() != "" {
		notes = append(notes, strings.TrimSuffix(c.GetDetail(), "."))
	}
	if c.GetAlert() != "" {
		notes = append(notes, "runbook "+c.GetAlert())
	}
	if len(notes) == 0 {
		return c.GetText()
	}
	return c.GetText() + " (" + strings.Join(notes, "; ") + ")"
}

// HealthState returns HEALTHY, DEGRADED, DOWN or UNKNOWN.
func HealthState(h *v1.ClusterHealth) string {
	if h.GetState() == v1.ClusterHealth_STATE_UNSPECIFIED {
		return "UNKNOWN"
	}
	return h.GetState().String()
}
