// Package top implements the top command. It derives throughput, consumer lag and the upload
// backlog from successive scrapes of all brokers.
package top

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/spf13/cobra"
	"golang.org/x/sync/errgroup"

	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/flags"
	"github.com/malachilog/malachi/cmd/malachi/internal/session"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

const clearScreen = "\x1b[H\x1b[2J"

// New returns the top command.
func New(std terminal.Streams) *cobra.Command {
	interval := time.Duration(0)
	rounds := 0
	rows := 0
	cmd := &cobra.Command{
		Use: "top", Short: "Show live throughput and consumer lag",
		Long: `Show the throughput of brokers and topics, consumer lag, and the upload backlog.
The command needs access to the brokers' operations ports.`,
		Example: "  malachi top\n  malachi top -n 1 -o json",
		Args:    flags.NoArgs,
	}
	cmd.Flags().Var(flags.Duration(&interval, 2*time.Second), "interval", "time between samples")
	cmd.Flags().VarP(flags.Count(&rounds, 0),
		"count", "n", "number of samples (default: until Ctrl-C on a terminal, otherwise 1)")
	cmd.Flags().Var(flags.Count(&rows, 15), "rows", "maximum number of topics and groups to show")
	out := flags.MessageOutput(cmd)
	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		if interval < 100*time.Millisecond {
			return exit.Usage("--interval %v: want at least 100ms", interval)
		}
		return session.With(cmd, func(s *session.Session) error {
			live := terminal.Is(std.Out) && out.Value == "table"
			if rounds == 0 && !live {
				rounds = 1
			}
			before, err := takeSample(cmd.Context(), s, 0)
			for n := 0; err == nil && (rounds == 0 || n < rounds); n++ {
				select {
				case <-cmd.Context().Done():
					return exit.ErrInterrupted
				case <-time.After(interval):
				}
				now, failure := takeSample(cmd.Context(), s, len(before.brokers)-1)
				switch {
				case failure == nil:
					err = printView(std, out.Value, live, now.ratesSince(before, rows))
					before = now
				case n+1 == rounds || cmd.Context().Err() != nil:
					err = failure
				default:
					terminal.Say(std.Err, "malachi: no sample at %s: %s",
						time.Now().Format(time.TimeOnly), exit.Message(failure))
				}
			}
			if cmd.Context().Err() != nil {
				return exit.ErrInterrupted
			}
			return err
		})
	}
	return cmd
}

// Flow is a throughput per second.
type Flow struct {
	Records float64 `json:"recordsPerSecond"`
	Bytes   float64 `json:"bytesPerSecond"`
}

func (f Flow) String() string {
	if f.Records == 0 && f.Bytes == 0 {
		return ""
	}
	return fmt.Sprintf("%.0f/s %s/s", f.Records, terminal.Size(uint64(f.Bytes)))
}

// View is the output for one sample.
type View struct {
	Brokers []Broker `json:"brokers"`
	Topics  []Topic  `json:"topics"`
	Groups  []Group  `json:"groups"`
	// ToBucketBytes and ToBucketSeconds are the size and age of the upload backlog.
	ToBucketBytes   float64 `json:"toBucketBytes"`
	ToBucketSeconds float64 `json:"toBucketSeconds"`
	// Health is HEALTHY, DEGRADED, DOWN or UNKNOWN, and Summary says whether writes work.
	Health  string `json:"health,omitempty"`
	Summary string `json:"summary,omitempty"`
	// Problems say what is wrong with the cluster, and which figures are therefore incomplete.
	Problems []string `json:"problems,omitempty"`
}

// Broker holds a broker's figures, or in Missing the reason why there are none.
type Broker struct {
	ID        string  `json:"id"`
	Name      string  `json:"name"`
	State     string  `json:"state"`
	DiskFree  float64 `json:"diskFreeBytes"`
	Written   Flow    `json:"written"`
	Read      Flow    `json:"read"`
	Primaries float64 `json:"primaries"`
	Missing   string  `json:"missing,omitempty"`
}

// Topic holds the throughput of an active topic.
type Topic struct {
	Name    string `json:"name"`
	Written Flow   `json:"written"`
	Read    Flow   `json:"read"`
}

// Group holds the lag of a consumer group.
type Group struct {
	Topic   string  `json:"topic"`
	Name    string  `json:"name"`
	Records float64 `json:"lagRecords"`
	Seconds float64 `json:"lagSeconds"`
}

// sample holds one scrape of all brokers.
type sample struct {
	brokers  []*v1.Broker
	byBroker map[string]scrape
	missing  map[string]string
	health   *v1.ClusterHealth
}

// scrape holds one broker's metrics. Each has its own timestamp, so that a slow broker does not
// skew the rates of the others.
type scrape struct {
	at time.Time
	series
}

const (
	maxConcurrentScrapes = 16
	scrapeTimeout        = 5 * time.Second
)

func takeSample(ctx context.Context, s *session.Session, retries int) (*sample, error) {
	readStatus := func() (*v1.GetClusterStatusResponse, error) {
		return session.Call(ctx, s, "top", s.Admin().GetClusterStatus,
			&v1.GetClusterStatusRequest{IncludeHealth: true})
	}
	st, err := readStatus()
	for ; err != nil && retries > 0 && ctx.Err() == nil; retries-- { // the client moves on to the next broker
		st, err = readStatus()
	}
	if err != nil {
		return nil, err
	}
	now := scrapeBrokers(ctx, st.GetBrokers(), func(ctx context.Context, b *v1.Broker) ([]byte, error) {
		return s.GetOpsPage(ctx, b.GetAddresses()["ops"], "/metrics", 64<<20)
	})
	now.health = st.GetHealth()
	return now, nil
}

// scrapeBrokers reads the metrics of all live brokers concurrently.
func scrapeBrokers(
	ctx context.Context, brokers []*v1.Broker, metrics func(context.Context, *v1.Broker) ([]byte, error),
) *sample {
	now := &sample{brokers: brokers, byBroker: map[string]scrape{}, missing: map[string]string{}}
	var group errgroup.Group
	group.SetLimit(maxConcurrentScrapes)
	var mu sync.Mutex
	for _, b := range brokers {
		if !b.GetAlive() {
			mu.Lock()
			now.missing[b.GetId()] = "offline"
			mu.Unlock()
			continue
		}
		group.Go(func() error {
			ctx, cancel := context.WithTimeout(ctx, scrapeTimeout)
			defer cancel()
			text, err := metrics(ctx, b)
			got := scrape{at: time.Now()}
			if err == nil {
				got.series, err = parseMetrics(bytes.NewReader(text))
			}
			mu.Lock()
			defer mu.Unlock()
			if err != nil {
				now.missing[b.GetId()] = fmt.Sprintf("its metrics cannot be read: %v", err)
				return nil
			}
			now.byBroker[b.GetId()] = got
			return nil
		})
	}
	_ = group.Wait()
	return now
}

// ratesSince computes the view for the interval since an earlier sample.
func (s *sample) ratesSince(before *sample, rows int) View {
	out := View{Health: terminal.HealthState(s.health), Summary: s.health.GetSummary(), Problems: s.listProblems()}
	topics, groups := map[string]*Topic{}, map[[2]string]*Group{}
	for _, b := range s.brokers {
		now, was := s.byBroker[b.GetId()].series, before.byBroker[b.GetId()].series
		seconds := s.byBroker[b.GetId()].at.Sub(before.byBroker[b.GetId()].at).Seconds()
		rate := func(name string, labels ...string) float64 {
			key := seriesID(name, labels...)
			if old, known := was[key]; known && now[key].value >= old.value { // otherwise the broker has restarted
				return (now[key].value - old.value) / seconds
			}
			return 0
		}
		flow := func(what string, labels ...string) Flow {
			return Flow{rate(what+"_records_total", labels...), rate(what+"_bytes_total", labels...)}
		}
		out.Brokers = append(out.Brokers, Broker{
			ID:        b.GetId(),
			Name:      cmp.Or(b.GetName(), b.GetId()),
			State:     s.stateOf(b),
			DiskFree:  now[seriesID("malachi_disk_free_bytes")].value,
			Written:   flow("malachi_produce", "outcome", "ok"),
			Read:      flow("malachi_fetch"),
			Primaries: now[seriesID("malachi_segments_serving")].value,
			Missing:   s.missing[b.GetId()],
		})
		// Each broker reports the cluster's total.
		out.ToBucketBytes = max(out.ToBucketBytes, now[seriesID("malachi_tier_waiting_bytes")].value)
		out.ToBucketSeconds = max(out.ToBucketSeconds, now[seriesID("malachi_tier_oldest_waiting_seconds")].value)
		for _, m := range now {
			switch m.name {
			case "malachi_topic_produce_records_total":
				name := m.labels["topic"]
				if topics[name] == nil {
					topics[name] = &Topic{Name: name}
				}
				topics[name].Written.add(flow("malachi_topic_produce", "topic", name))
				topics[name].Read.add(flow("malachi_topic_fetch", "topic", name))
			case "malachi_group_lag_records":
				key := [2]string{m.labels["topic"], m.labels["group"]}
				if groups[key] == nil {
					groups[key] = &Group{Topic: key[0], Name: key[1]}
				}
				groups[key].Records += m.value
				groups[key].Seconds = max(groups[key].Seconds,
					now[seriesID("malachi_group_lag_seconds", "topic", key[0], "group", key[1])].value)
			}
		}
	}
	out.Topics = topByWeight(topics, rows, func(t *Topic) float64 { return t.Written.Bytes + t.Read.Bytes })
	out.Groups = topByWeight(groups, rows, func(g *Group) float64 { return g.Records })
	return out
}

func (f *Flow) add(g Flow) { f.Records, f.Bytes = f.Records+g.Records, f.Bytes+g.Bytes }

// topByWeight returns up to rows entries with a positive weight, heaviest first.
func topByWeight[K comparable, V any](entries map[K]*V, rows int, weight func(*V) float64) []V {
	list := slices.DeleteFunc(slices.Collect(maps.Values(entries)), func(v *V) bool { return weight(v) <= 0 })
	slices.SortFunc(list, func(a, b *V) int {
		return cmp.Or(cmp.Compare(weight(b), weight(a)), cmp.Compare(fmt.Sprint(*a), fmt.Sprint(*b)))
	})
	out := []V{}
	for _, v := range list[:min(rows, len(list))] {
		out = append(out, *v)
	}
	return out
}

func printView(std terminal.Streams, format string, live bool, v View) error {
	if format != "table" {
		b, err := json.Marshal(v)
		if err != nil {
			return fmt.Errorf("encode rates: %w", err)
		}
		return terminal.ShowJSON(std.Out, format, b)
	}
	if live {
		terminal.Say(std.Out, clearScreen+"%s", time.Now().Format(time.TimeOnly))
	}
	return terminal.ShowTable(std.Out, func(row func(...any)) {
		row(v.Health + ": " + v.Summary)
		row(" ")
		row("BROKER", "STATE", "WRITTEN", "READ", "PRIMARIES", "DISK FREE")
		for _, b := range v.Brokers {
			if b.Missing != "" {
				row(b.Name, b.State, "", "", "", "")
				continue
			}
			row(b.Name, b.State, b.Written, b.Read, b.Primaries, terminal.Size(uint64(b.DiskFree)))
		}
		if len(v.Problems) > 0 {
			row(" ")
		}
		for _, problem := range v.Problems {
			row("PROBLEM: " + problem)
		}
		if len(v.Topics) > 0 {
			row(" ")
			row("TOPIC", " ", "WRITTEN", "READ")
		}
		for _, t := range v.Topics {
			row(t.Name, " ", t.Written, t.Read)
		}
		if len(v.Groups) > 0 {
			row(" ")
			row("GROUP", "TOPIC", "LAG", "LAG TIME")
		}
		for _, g := range v.Groups {
			row(g.Name, g.Topic, g.Records, (time.Duration(g.Seconds) * time.Second).String())
		}
		if v.ToBucketBytes > 0 {
			row(" ")
			row("UPLOAD BACKLOG", terminal.Size(uint64(v.ToBucketBytes)),
				"oldest", (time.Duration(v.ToBucketSeconds) * time.Second).String())
		}
	})
}
