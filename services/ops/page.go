package ops

import (
	"bytes"
	"cmp"
	_ "embed"
	"fmt"
	"html/template"
	"net/http"
	"slices"
	"strings"

	"github.com/dustin/go-humanize"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/storage"
)

// pageTopics is the number of topics per page.
const pageTopics = 100

//go:embed page.html
var pageText string

var pageTemplate = template.Must(template.New("page").Parse(pageText))

// overview is the data of the status page. ID is empty during startup.
type overview struct {
	Health, Faults       string
	Restricted           bool // the caller may see only Health
	ID, Version, Cluster string
	Level                int
	API                  string
	Written, Read, Disk  string
	Brokers              []pageBroker
	Topics               []pageTopic
	Total                int
	Prefix, Next         string
}

type pageBroker struct{ ID, Ops, State string }

type pageTopic struct {
	Name, Policy     string
	Written, Read    string
	Ranges, Segments int
	Blocked          string
}

// servePage renders the status page from local state only.
func (s *Server) servePage(w http.ResponseWriter, r *http.Request) {
	o := overview{Health: "Ready"}
	if err := s.ReadyForReads(); err != nil {
		o.Health = "Not ready: " + err.Error()
	}
	if o.Restricted = !s.deps.Gate.MayView(r); !o.Restricted && s.deps.Starting() == nil {
		s.fillOverview(&o, r.FormValue("prefix"), r.FormValue("after"))
	}
	var out bytes.Buffer
	if err := pageTemplate.Execute(&out, o); err != nil {
		s.deps.Logger.ErrorContext(r.Context(), "failed to render the status page", "error", err)
		http.Error(w, "failed to render the status page; see the broker's log", http.StatusInternalServerError)
		return
	}
	w.Header().Set("Content-Type", "text/html; charset=utf-8")
	w.Header().Set("Cache-Control", "no-store")
	w.Header().Set("Content-Security-Policy",
		"default-src 'none'; style-src 'unsafe-inline'; form-action 'self'; frame-ancestors 'none'")
	if _, err := w.Write(out.Bytes()); err != nil {
		s.deps.Logger.DebugContext(r.Context(), "failed to send the status page", "error", err)
	}
}

func (s *Server) fillOverview(o *overview, prefix, after string) {
	st := s.broker.ControlPlane.Status()
	o.Faults, o.ID, o.Version, o.Cluster, o.Level = s.describeWarnings(), s.broker.ID.String(), s.broker.Version,
		st.Cluster.String(), int(st.Level)
	o.API = s.broker.API
	o.Written, o.Read = s.formatRates(storage.TopicUID{})
	free, total := s.broker.DiskSpace()
	o.Disk = fmt.Sprintf("%s free of %s", humanize.IBytes(free), humanize.IBytes(total))
	for _, m := range s.broker.ControlPlane.CachedState().Brokers {
		e := pageBroker{ID: m.ID.String(), State: m.State.String()}
		if s.broker.Presence.Absent(m.ID) > 0 {
			e.State += ", offline"
		} else if reason := s.broker.Health.Reason(m.ID); reason != "" {
			e.State += ", degraded: " + reason
		}
		if at := m.Addresses["ops"]; at != "" {
			e.Ops = s.broker.Scheme + "://" + at
		}
		o.Brokers = append(o.Brokers, e)
	}
	topics := s.ListTopics()
	o.Total, o.Prefix = len(topics), prefix
	topics = slices.DeleteFunc(topics, func(t *metadata.Topic) bool {
		return t.Name <= after || !strings.HasPrefix(t.Name, prefix)
	})
	if len(topics) > pageTopics {
		topics = topics[:pageTopics]
		o.Next = topics[pageTopics-1].Name
	}
	for _, t := range topics {
		e := pageTopic{
			Name:     t.Name,
			Policy:   cmp.Or(t.Policy, root.DefaultPolicy),
			Ranges:   len(t.Owners()),
			Segments: t.CountSegments(),
		}
		e.Written, e.Read = s.formatRates(t.UID)
		for _, r := range t.Owners() {
			e.Blocked = cmp.Or(e.Blocked, s.broker.Blocked(r.ID))
		}
		o.Topics = append(o.Topics, e)
	}
}

// formatRates returns a topic's write and read rates on this broker, or "" for an idle direction.
func (s *Server) formatRates(topic storage.TopicUID) (written, read string) {
	words := func(r Rate) string {
		if r.Records < 0.1 {
			return ""
		}
		return fmt.Sprintf("%s records/s, %s/s",
			humanize.CommafWithDigits(r.Records, 1), humanize.IBytes(uint64(r.Bytes)))
	}
	w, r := s.broker.Flow(topic)
	return words(w), words(r)
}

// ListTopics returns all cached topics, sorted by name.
func (s *Server) ListTopics() (out []*metadata.Topic) {
	for _, v := range s.broker.ControlPlane.Vnodes() {
		out = append(out, s.broker.ControlPlane.CachedTopics(v)...)
	}
	slices.SortFunc(out, func(a, b *metadata.Topic) int { return strings.Compare(a.Name, b.Name) })
	return out
}
