package ops

import (
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/malachilog/malachi/e2e/testcluster"
	"github.com/malachilog/malachi/internal/process"
	"github.com/malachilog/malachi/internal/testutil/testhost"
	"github.com/malachilog/malachi/internal/testutil/testport"
	"github.com/malachilog/malachi/internal/testutil/testwait"
)

func prometheusTool(t *testing.T, name string) string {
	t.Helper()
	if testing.Short() {
		t.Skip("make test ALL=1 runs it")
	}
	path, err := exec.LookPath(name)
	if err != nil {
		report := t.Skipf
		if os.Getenv("CI") == "true" {
			report = t.Fatalf
		}
		report("ALERTS NOT TESTED: %s is missing; install Debian's prometheus package", name)
	}
	return path
}

// prometheus is a server that evaluates the shipped alert rules without their `for` delays.
type prometheus struct{ address, dir string }

// startPrometheus also applies the given replacements to the rules.
func startPrometheus(t *testing.T, config string, replacements ...string) prometheus {
	t.Helper()
	p := prometheus{testport.Reserve(t, 1)[0], t.TempDir()}
	rules := strings.NewReplacer(replacements...).Replace(readFile(t, "deploy/prometheus/alerts.yaml"))
	p.write(t, "alerts.yaml", regexp.MustCompile(`(?m)^ +for: .*\n`).ReplaceAllString(rules, ""))
	p.write(t, "prometheus.yml", "rule_files: [alerts.yaml]\n"+config)
	startProgram(t, prometheusTool(t, "prometheus"), "--config.file="+p.dir+"/prometheus.yml",
		"--storage.tsdb.path="+p.dir+"/data", "--web.listen-address="+p.address, "--web.enable-remote-write-receiver")
	return p
}

// startProgram runs a program until the test ends.
func startProgram(t *testing.T, binary string, args ...string) {
	t.Helper()
	cmd, log := exec.CommandContext(t.Context(), binary, args...), &process.Log{}
	cmd.Stderr = log
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if err := cmd.Wait(); t.Failed() {
			text := log.String()
			t.Logf("%s: %v\n%s", binary, err, text[max(0, len(text)-4000):])
		}
	})
}

func (p prometheus) write(t *testing.T, name, text string) {
	t.Helper()
	path := filepath.Join(p.dir, name)
	if err := os.WriteFile(path+".tmp", []byte(text), 0o600); err != nil {
		t.Fatal(err)
	}
	if err := os.Rename(path+".tmp", path); err != nil {
		t.Fatal(err)
	}
}

func (p prometheus) setTargets(t *testing.T, targets []string) {
	t.Helper()
	list, err := json.Marshal(targets)
	if err != nil {
		t.Fatal(err)
	}
	p.write(t, "targets.yaml", fmt.Sprintf("[{targets: %s}]", list))
}

type sample struct {
	Metric map[string]string
	Value  [2]any   // time and value
	Values [][2]any // of a range query
}

// query runs an instant query.
func (p prometheus) query(expr string) ([]sample, error) {
	var data struct{ Result []sample }
	err := p.call("query", url.Values{"query": {expr}}, &data)
	return data.Result, err
}

func (p prometheus) call(path string, form url.Values, data any) error {
	res, err := http.Get("http://" + p.address + "/api/v1/" + path + "?" + form.Encode())
	if err != nil {
		return err
	}
	defer func() { _ = res.Body.Close() }()
	if res.StatusCode != http.StatusOK {
		reason, _ := io.ReadAll(res.Body)
		return fmt.Errorf("%v: %s: %s", form, res.Status, reason)
	}
	return json.NewDecoder(res.Body).Decode(&struct{ Data any }{data})
}

// readTiles returns the stat panels.
func readTiles(t *testing.T) (tiles []panel) {
	t.Helper()
	for _, d := range readDashboards(t) {
		tiles = append(tiles, slices.DeleteFunc(d.Panels, func(p panel) bool { return p.Type != "stat" })...)
	}
	return tiles
}

// A range query would show the last value from before an outage.
func TestTilesShowCurrentValues(t *testing.T) {
	t.Parallel()
	for _, p := range readTiles(t) {
		if len(p.Targets) != 1 || !p.Targets[0].Instant || p.Targets[0].Range {
			t.Errorf("%s: want one instant query", p.Title)
		}
	}
}

// display returns a tile's color and value. Without data Grafana uses the mapping for null, or else
// the first threshold.
func (p panel) display(result []sample) string {
	config := p.FieldConfig.Defaults
	color := config.Thresholds.Steps[0].Color
	if len(result) == 0 {
		for _, m := range config.Mappings {
			if m.Options.Match == "null" {
				color = m.Options.Result.Color
			}
		}
		return color + " no data"
	}
	text := fmt.Sprint(result[0].Value[1])
	for _, step := range config.Thresholds.Steps[1:] {
		if value, err := strconv.ParseFloat(text, 64); err == nil && value >= step.Value {
			color = step.Color
		}
	}
	return color + " " + text
}

// view returns each tile's display by title, and the firing critical alerts under "alerts".
func (p prometheus) view(tiles []panel, broker string) (map[string]string, error) {
	firing, err := p.query(`count by (alertname) (ALERTS{alertstate="firing", severity="critical"})`)
	if err != nil {
		return nil, err
	}
	var names []string
	for _, s := range firing {
		names = append(names, s.Metric["alertname"])
	}
	slices.Sort(names)
	view := map[string]string{"alerts": strings.Join(names, " ")}
	// The targets have no cluster label, and are scraped every second.
	variables := strings.NewReplacer("$cluster", "", "$stale_after", "5s",
		"$broker", broker, "$topic", ".*", "$group", ".*")
	for _, tile := range tiles {
		result, err := p.query(variables.Replace(tile.Targets[0].Expr))
		if err != nil {
			return nil, err
		}
		view[tile.Title] = tile.display(result)
	}
	return view, nil
}

func TestMonitoringShowsOutages(t *testing.T) {
	if testing.Short() {
		t.Skip("make test ALL=1 runs it")
	}
	t.Parallel()
	tiles := readTiles(t)
	p := startPrometheus(t, `
global: {scrape_interval: 1s, evaluation_interval: 250ms}
scrape_configs: [{job_name: malachi, file_sd_configs: [{files: [targets.yaml]}]}]`, "[90s]", "[5s]")
	cluster := testcluster.NewProcesses(t, 3, testhost.Binary(t))
	cluster.Start()
	brokers := cluster.Brokers
	ops := []string{brokers[0].Ops, brokers[1].Ops, brokers[2].Ops}
	p.setTargets(t, ops)
	// await waits until the view matches the patterns. Tiles without one must match others.
	await := func(state, others string, want map[string]string) {
		t.Helper()
		for _, tile := range tiles {
			if _, ok := want[tile.Title]; !ok {
				want[tile.Title] = others
			}
		}
		testwait.NoError(t, "the dashboard shows: "+state, func() error {
			view, err := p.view(tiles, brokers[0].API)
			for key, pattern := range want {
				if !regexp.MustCompile("^(" + pattern + ")$").MatchString(view[key]) {
					err = errors.Join(err, fmt.Errorf("%s: %q, want %q", key, view[key], pattern))
				}
			}
			return err
		})
	}
	const anyValue = `\w+ [\d.]+` // other tests fill the disk too
	await("healthy", `green \d+`, map[string]string{
		"alerts": "", "Ready brokers": "blue 3", "Unreachable brokers": "green 0",
		"Time until a disk is full": anyValue, "Time until disk is full": anyValue,
		"Failing checks": anyValue, "Cluster health": anyValue, "Slow disks": anyValue,
		// A broker refuses calls while it starts.
		"Refused calls in 5 minutes": anyValue, "Who was refused in the last 5 minutes": anyValue,
	})
	brokers[0].Kill()
	await("one broker is dead", `\w+ [\d.]+|red no data`, map[string]string{
		"alerts": "MalachiBrokerDown", "Ready brokers": "blue 2", "Unreachable brokers": "red 1", "Ready": "red 0",
	})
	p.setTargets(t, ops[1:]) // as with a pod that cannot be scheduled
	await("the dead broker has no target", `\w+ [\d.]+|red no data`, map[string]string{
		"alerts": "MalachiBrokerMissing", "Unreachable brokers": "red 1",
	})
	p.setTargets(t, ops)
	brokers[1].Kill()
	brokers[2].Kill()
	await("all brokers are dead", "red no data", map[string]string{
		"alerts": "MalachiBrokerDown MalachiClusterDown", "Ready brokers": "red 0", "Ready": "red 0",
	})
	p.setTargets(t, []string{})
	await("there are no targets", "red no data", map[string]string{
		"alerts": "MalachiClusterDown", "Ready brokers": "red 0", "Ready": "red 0",
	})
}
