package broker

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
	"github.com/malachilog/malachi/services/telemetry"
	"github.com/malachilog/malachi/storage"
)

// pageTopics is how many topics the page shows at once.
const pageTopics = 100

//go:embed page.html
var pageText string

var pageTemplate = template.Must(template.New("page").Parse(pageText))

// overview is what the page shows. Without an ID the broker starts, and there is no more to show.
type overview struct {
	Health, Faults       string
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

// page shows a person what this broker knows. It asks nobody, so it comes also where the others are gone.
func (b *Broker) page(w http.ResponseWriter, r *http.Request) {
	o := overview{Health: "Ready"}
	if err := b.serves(); err != nil {
		o.Health = "Not ready: " + err.Error()
	}
	if b.front.opened.Load() {
		b.show(&o, r.FormValue("prefix"), r.FormValue("after"))
	}
	var out bytes.Buffer
	if err := pageTemplate.Execute(&out, o); err != nil {
		b.log.ErrorContext(r.Context(), "the page cannot be made", "error", err)
		http.Error(w, "the page cannot be made; the broker's log says why", http.StatusInternalServerError)
		return
	}
	w.Header().Set("Content-Type", "text/html; charset=utf-8")
	w.Header().Set("Cache-Control", "no-store")
	w.Header().Set("Content-Security-Policy", "default-src 'none'; style-src 'unsafe-inline'; form-action 'self'; frame-ancestors 'none'")
	if _, err := w.Write(out.Bytes()); err != nil {
		b.log.DebugContext(r.Context(), "page not sent", "error", err)
	}
}

func (b *Broker) show(o *overview, prefix, after string) {
	st := b.cp.Status()
	o.Faults, o.ID, o.Version, o.Cluster, o.Level = b.faults(), b.self.String(), b.cfg.Version, st.Cluster.String(), int(st.Level)
	o.API, _ = b.URLs()
	o.Written, o.Read = b.flow(storage.TopicUID{})
	free, total := b.disk()
	o.Disk = fmt.Sprintf("%s free of %s", humanize.IBytes(free), humanize.IBytes(total))
	for _, m := range b.cp.CachedState().Brokers {
		e := pageBroker{ID: m.ID.String(), State: m.State.String()}
		if b.absent(m.ID) > 0 {
			e.State += ", away"
		} else if reason := b.health.Reason(m.ID); reason != "" {
			e.State += ", degraded: " + reason
		}
		if at := m.Addresses["ops"]; at != "" {
			e.Ops = b.net.scheme() + "://" + at
		}
		o.Brokers = append(o.Brokers, e)
	}
	topics := b.allTopics()
	o.Total, o.Prefix = len(topics), prefix
	topics = slices.DeleteFunc(topics, func(t *metadata.Topic) bool { return t.Name <= after || !strings.HasPrefix(t.Name, prefix) })
	if len(topics) > pageTopics {
		topics = topics[:pageTopics]
		o.Next = topics[pageTopics-1].Name
	}
	for _, t := range topics {
		e := pageTopic{Name: t.Name, Policy: cmp.Or(t.Policy, root.DefaultPolicy), Ranges: len(t.Owners()), Segments: t.Segments()}
		e.Written, e.Read = b.flow(t.UID)
		for _, r := range t.Owners() {
			e.Blocked = cmp.Or(e.Blocked, b.coord.Blocked(r.ID))
		}
		o.Topics = append(o.Topics, e)
	}
}

// flow words how much is written to a topic and read from it here; nothing where there is none.
func (b *Broker) flow(topic storage.TopicUID) (written, read string) {
	words := func(r telemetry.Rate) string {
		if r.Records < 0.1 {
			return ""
		}
		return fmt.Sprintf("%s records/s, %s/s", humanize.CommafWithDigits(r.Records, 1), humanize.IBytes(uint64(r.Bytes)))
	}
	w, r := b.telemetry.Flow(topic)
	return words(w), words(r)
}

// allTopics are the topics that this broker knows of, by name.
func (b *Broker) allTopics() (out []*metadata.Topic) {
	for _, v := range b.cp.Vnodes() {
		out = append(out, b.cp.CachedTopics(v)...)
	}
	slices.SortFunc(out, func(a, b *metadata.Topic) int { return strings.Compare(a.Name, b.Name) })
	return out
}

// TopicNames are the names of all topics that this broker knows of, in order.
func (b *Broker) TopicNames() (out []string) {
	for _, t := range b.allTopics() {
		out = append(out, t.Name)
	}
	return out
}
