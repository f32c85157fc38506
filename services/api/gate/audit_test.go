package gate

import (
	"testing"

	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/services/api/admission"
)

func TestAuditEventsNameAnOIDCCaller(t *testing.T) {
	w := newWorld(t)
	proof := &access.Proof{Kind: access.ByOIDC, Subject: "7f3a", SubjectName: "ann@example.net", Issuer: "https://a"}
	w.audit.logChange(t.Context(), access.Caller{Proof: proof}, admission.Call{}, nil, nil)
	events := w.events()
	if len(events) != 1 || events[0]["subject"] != "7f3a" || events[0]["subject_name"] != "ann@example.net" ||
		events[0]["issuer"] != "https://a" {
		t.Errorf("events: %v", events)
	}
}
