package ops

import (
	"errors"
	"flag"
	"fmt"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/internal/testutil/testwait"
)

var programs = flag.String("programs", "", "absolute path of the directory with malachi and collector")

// maxLegends is what a panel may show: eight series and "none".
const maxLegends = 9

// monitor is a Prometheus that gets the metrics on one path.
type monitor struct {
	prometheus
	path       string
	dashboards []dashboard
}

// look returns all dashboards of a cluster, and its alerts. Each title starts with its dashboard.
func (m monitor) look(w *workload, chosen ...string) (screen, error) {
	all := screen{}
	chosen = append([]string{"$cluster", w.name, "$broker", w.nameBroker(0)}, chosen...)
	for _, d := range m.dashboards {
		shown, err := m.draw(d, chosen...)
		if err != nil {
			return nil, err
		}
		for title, legends := range shown {
			all[strings.TrimPrefix(d.UID, "malachi-")+"/"+title] = legends
		}
	}
	firing, err := m.query(fmt.Sprintf("group by (alertname) (ALERTS{malachi_cluster=%q})", w.name))
	for _, s := range firing {
		all["alerts"] = append(all["alerts"], s.Metric["alertname"])
	}
	return all, err
}

// nameBroker returns a broker's name, which has a port only if brokers share a host.
func (w *workload) nameBroker(i int) string {
	if len(w.Brokers) == 1 {
		return w.Brokers[i].Host
	}
	return w.Brokers[i].API
}

func (s screen) has(title, pattern string) error {
	if !slices.ContainsFunc(s[title], regexp.MustCompile("^(?:"+pattern+")$").MatchString) {
		return fmt.Errorf("%s shows %q, want %q", title, s[title], pattern)
	}
	return nil
}

func (s screen) lacks(title, pattern string) error {
	if s.has(title, pattern) == nil {
		return fmt.Errorf("%s shows %q, want no %q", title, s[title], pattern)
	}
	return nil
}

// checkFilled requires that each query has a result, and that each panel is readable.
func (s screen) checkFilled() (err error) {
	for title, legends := range s {
		// The test runs neither a copier nor malachi-iceberg, which must not look like 0.
		isOfTables := strings.HasPrefix(title, "tables/") && title != "tables/$cluster"
		if title == "mirrors/Topics that are not copied" || isOfTables {
			err = errors.Join(err, s.has(title, noData))
			continue
		}
		err = errors.Join(err, s.lacks(title, noData+"|"))
		if len(legends) > maxLegends && title != "alerts" && !strings.Contains(title, "$") {
			err = errors.Join(err, fmt.Errorf("%s has %d lines", title, len(legends)))
		}
	}
	return err
}

// checkNoFallbacks finds the panels that show only "none", as they would with a wrong query.
func (s screen) checkNoFallbacks() (err error) {
	for title, legends := range s {
		if len(legends) == 1 && title != "overview/Slow disks" { // the test slows no disk
			err = errors.Join(err, s.lacks(title, "none(=0)?"))
		}
	}
	return err
}

// checkAlertInputs requires that each rule runs, and that the cluster has all of its metrics.
func (m monitor) checkAlertInputs(t *testing.T, cluster string) {
	for _, a := range alerts(t) {
		if _, err := m.query(a.expr); err != nil {
			t.Errorf("%s: got %s: %v, want no error", m.path, a.where, err)
		}
		for _, metric := range metricIn.FindAllStringSubmatch(a.expr, -1) {
			if metric[1] == clusterLabel || metric[1] == copierMetric || strings.HasPrefix(metric[1], icebergPrefix) {
				continue
			}
			found, err := m.query(fmt.Sprintf("last_over_time(%s{%s=%q}[5m])", metric[1], clusterLabel, cluster))
			if len(found) == 0 {
				t.Errorf("%s: %s lacks %s (error: %v)", m.path, a.where, metric[1], err)
			}
		}
	}
}

const defaultIntervals = "global: {scrape_interval: 15s, evaluation_interval: 15s}\n"

func (s *site) startScraping(clusters ...*workload) prometheus {
	config := defaultIntervals + fmt.Sprintf(`scrape_configs:
- job_name: malachi
  scheme: https
  authorization: {credentials_file: %q}
  static_configs:
`, s.dir+"/admin.key")
	for _, w := range clusters {
		for _, b := range w.Brokers {
			config += fmt.Sprintf("  - {targets: [%q], labels: {%s: %s}}\n", b.Ops, clusterLabel, w.name)
		}
	}
	return startPrometheus(s.t, config)
}

// Two clusters report to one Prometheus through the Collector, and another Prometheus scrapes both.
// All intervals have their defaults, so the test takes minutes.
func TestDashboards(t *testing.T) {
	if *programs == "" {
		t.Skip("make stack-test runs it")
	}
	pushed := startPrometheus(t, defaultIntervals)
	s := newSite(t, pushed.address)
	east, west := s.startCluster("east", 3), s.startCluster("west", 1)
	monitors := []monitor{
		{pushed, "OTLP", readDashboards(t)},
		{s.startScraping(east, west), "scraping", readDashboards(t)},
	}
	await := func(what string, w *workload, check func(screen) error, chosen ...string) {
		t.Helper()
		for _, m := range monitors {
			testwait.NoError(t, m.path+": "+what, func() error {
				shown, err := m.look(w, chosen...)
				if err == nil {
					err = check(shown)
				}
				if err != nil {
					_ = pause.For(t.Context(), 5*time.Second) // each look runs hundreds of queries
				}
				return err
			})
		}
		t.Log(what)
	}
	east.startClients()
	east.createMirrors(maxLegends + 1) // more than a graph may show
	await("every panel has data", east, screen.checkFilled)

	const refused = "overview/Who was refused in the last 5 minutes"
	for range 3 {
		east.call(s.adminKey, "ProduceService/Produce", formatWrite("misspelled"))
	}
	east.admin("user revoke shop --write orders")
	east.admin("user limit web --write-rate 2kB")
	east.kafka.AddConsumeTopics("orders") // an elastic topic
	east.groups["reports"].isDead.Store(true)
	east.groups["routing"].isSlow.Store(true)
	east.groups["tally"].isSlow.Store(true)
	east.deniesBucket.Store(true)
	s.issueCertificate(east.Brokers[1], 3)
	east.Brokers[2].Kill()
	await("a first burst counts in full", east, func(s screen) error {
		return s.has("topics/Who was refused in the last 5 minutes", "TOPIC_NOT_FOUND .*Produce .*=3")
	}, "$topic", "_missing")
	expiring := "MalachiCertificateEnds " + east.nameBroker(1) + "=1"
	await("the faults are named", east, func(s screen) error {
		return errors.Join(s.checkFilled(), s.checkNoFallbacks(),
			s.has(refused, "PERMISSION_DENIED .*user shop .*topic orders=.*"),
			s.has(refused, "OVERLOADED write_bytes_per_second .*user web.*"),
			s.has("overview/Stopped groups: behind, without members", "reports .*clicks=.*"),
			s.has("overview/Slow groups: behind, with members", "routing .*parcels=.*"),
			s.lacks("overview/Slow groups: behind, with members", "tally .*"),
			s.has("overview/Stuck groups: behind on one range", `tally .*votes · range \d=.*`),
			s.has("overview/Hot keys: one range has too many writes", `votes · range \d=100`),
			s.has("topics/Stored bytes", "votes"),
			s.has("overview/Failed bucket requests", ".* denied"),
			s.has("overview/Failing checks", expiring),
			s.has("overview/Unreachable brokers", east.nameBroker(2)+"=1"),
			s.has("overview/Ready brokers", "=2"),
			s.has("alerts", "MalachiBrokerDown"), s.has("alerts", "MalachiBucketFails"),
			s.has("alerts", "MalachiCertificateEnds"), s.lacks("alerts", "MalachiBrokerMissing|MalachiClusterDown"))
	})
	await("the selectors filter", east, func(s screen) error {
		return errors.Join(s.has("groups/$group", "routing"), s.lacks("groups/$group", "billing"),
			s.has("groups/Lag (time)", "routing parcels"), s.lacks("groups/Lag (time)", "reports.*"),
			s.has("topics/Records written", "parcels"), s.lacks("topics/Records written", "orders"))
	}, "$topic", "parcels|clicks", "$group", "routing")
	await("the other cluster shows zero", west, func(s screen) error {
		return errors.Join(
			s.has("overview/$cluster", "west"),
			s.has("overview/Ready brokers", "=1"),
			s.has("overview/Refused calls in 5 minutes", "=0"),
			s.has("overview/Failed batches", "none"),
			s.lacks("overview/Failed bucket requests", ".* denied"),
			s.has("overview/Unreachable brokers", "none=0"),
			s.lacks("alerts", "Malachi(BrokerDown|BucketFails|CertificateEnds|ClusterDown)"),
		)
	})
	for _, m := range monitors {
		m.checkAlertInputs(t, east.name)
	}

	// These waits end before the five minutes for which Prometheus repeats the last sample.
	s.issueCertificate(east.Brokers[1], 90)
	west.Brokers[0].Kill()
	await("a silent cluster is not healthy", west, func(s screen) error {
		return errors.Join(s.has("overview/Ready brokers", "=0"), s.has("overview/Failing checks", noData),
			s.has("alerts", "MalachiClusterDown"))
	})
	await("a check that passes again disappears", east, func(s screen) error {
		return s.lacks("overview/Failing checks", expiring+"|"+noData)
	})
}
