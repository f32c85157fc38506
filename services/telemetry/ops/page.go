package ops

import (
	"bytes"
	_ "embed"
	"fmt"
	"html/template"
	"net/http"
	"strings"
)

//go:embed page.html
var pageText string

var pageTemplate = template.Must(template.New("page").Parse(pageText))

// health is the data of the health page. Anyone can see it, so it names no topic or group.
type health struct {
	Summary  string
	Problems []string
	Console  string
}

// servePage renders the health page from local state only.
func (s *Server) servePage(w http.ResponseWriter, r *http.Request) {
	h := health{Summary: "Healthy"}
	if s.deps.Starting() == nil {
		h.Problems, h.Console = s.listProblems(), s.deps.Broker().Console
	}
	if err := s.ReadyForReads(); err != nil {
		h.Summary = "Not ready: " + err.Error()
	} else if len(h.Problems) > 0 {
		h.Summary = "Degraded"
	}
	var out bytes.Buffer
	if err := pageTemplate.Execute(&out, h); err != nil {
		s.deps.Logger.ErrorContext(r.Context(), "failed to render the health page", "error", err)
		http.Error(w, "failed to render the health page; see the broker's log", http.StatusInternalServerError)
		return
	}
	w.Header().Set("Content-Type", "text/html; charset=utf-8")
	w.Header().Set("Cache-Control", "no-store")
	w.Header().Set("Content-Security-Policy", "default-src 'none'; style-src 'unsafe-inline'; frame-ancestors 'none'")
	if _, err := w.Write(out.Bytes()); err != nil {
		s.deps.Logger.DebugContext(r.Context(), "failed to send the health page", "error", err)
	}
}

// listProblems describes what is wrong with the cluster, as far as this broker knows.
func (s *Server) listProblems() (problems []string) {
	broker := s.deps.Broker()
	brokers := broker.ControlPlane.CachedState().Brokers
	var offline, degraded int
	for _, b := range brokers {
		if broker.Presence.Absent(b.ID) > 0 {
			offline++
		} else if broker.Health.Reason(b.ID) != "" {
			degraded++
		}
	}
	add := func(n int, format string, args ...any) {
		if n > 0 {
			problems = append(problems, fmt.Sprintf(format, append([]any{n}, args...)...))
		}
	}
	add(offline, "Offline brokers: %d of %d", len(brokers))
	add(degraded, "Degraded brokers: %d of %d", len(brokers))
	add(broker.UnderReplicated(), "Under-replicated segments: %d")
	add(broker.Survey().Improvable().Total(), "Raft groups and segments that are regaining their redundancy: %d")
	if !broker.Health.DiskHung() { // the warnings touch the disk
		problems = append(problems, strings.FieldsFunc(s.describeWarnings(), func(c rune) bool { return c == '\n' })...)
	}
	return problems
}
