package ops

import (
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/internal/process"
	"github.com/malachilog/malachi/internal/testport"
)

func prometheusTool(t *testing.T, name string) string {
	t.Helper()
	path, err := exec.LookPath(name)
	if err != nil {
		report := t.Skipf
		if os.Getenv("CI") == "true" && !testing.Short() {
			report = t.Fatalf
		}
		report("ALERTS NOT TESTED: %s is missing; install Debian's prometheus package", name)
	}
	return path
}

// prometheus is a server that evaluates the shipped alert rules without their `for` delays.
type prometheus struct{ address, dir string }

func startPrometheus(t *testing.T, binary string, targets []string) prometheus {
	t.Helper()
	p := prometheus{testport.Reserve(t, 1)[0], t.TempDir()}
	rules, err := os.ReadFile("../../deploy/prometheus/alerts.yaml")
	if err != nil {
		t.Fatal(err)
	}
	p.write(t, "alerts.yaml", regexp.MustCompile(`(?m)^ +for: .*\n`).ReplaceAllString(string(rules), ""))
	p.write(t, "prometheus.yml", `
global: {scrape_interval: 1s, evaluation_interval: 250ms}
rule_files: [alerts.yaml]
scrape_configs: [{job_name: malachi, file_sd_configs: [{files: [targets.yaml]}]}]`)
	p.setTargets(t, targets)
	cmd, log := exec.CommandContext(t.Context(), binary, "--config.file=prometheus.yml", "--storage.tsdb.path=data",
		"--web.listen-address="+p.address), &process.Log{}
	cmd.Dir, cmd.Stderr = p.dir, log
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if err := cmd.Wait(); t.Failed() {
			t.Logf("Prometheus: %v\n%s", err, log)
		}
	})
	return p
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
	Value  [2]any // time and value
}

// query runs an instant query.
func (p prometheus) query(expr string) ([]sample, error) {
	res, err := http.PostForm("http://"+p.address+"/api/v1/query", url.Values{"query": {expr}})
	if err != nil {
		return nil, err
	}
	defer func() { _ = res.Body.Close() }()
	if res.StatusCode != http.StatusOK {
		return nil, fmt.Errorf("%s: %s", expr, res.Status)
	}
	var body struct{ Data struct{ Result []sample } }
	err = json.NewDecoder(res.Body).Decode(&body)
	return body.Data.Result, err
}

// tile is a stat panel.
type tile struct {
	Type, Title string
	Targets     []struct {
		Expr           string
		Instant, Range bool
	}
	FieldConfig struct {
		Defaults struct {
			Mappings []struct {
				Options struct {
					Match  string
					Result struct{ Color string }
				}
			}
			Thresholds struct {
				Steps []struct {
					Color string
					Value float64
				}
			}
		}
	}
}

func readTiles(t *testing.T) (tiles []tile) {
	t.Helper()
	files, err := filepath.Glob("../../deploy/grafana/*.json")
	if err != nil {
		t.Fatal(err)
	}
	for _, file := range files {
		raw, err := os.ReadFile(file)
		if err != nil {
			t.Fatal(err)
		}
		var board struct{ Panels []tile }
		if err := json.Unmarshal(raw, &board); err != nil {
			t.Fatal(err)
		}
		tiles = append(tiles, slices.DeleteFunc(board.Panels, func(p tile) bool { return p.Type != "stat" })...)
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
func (p tile) display(result []sample) string {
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
func (p prometheus) view(tiles []tile, instance string) (map[string]string, error) {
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
	variables := strings.NewReplacer("$instance", instance, "$cluster", "") // the targets have no cluster label
	for _, tile := range tiles {
		result, err := p.query(variables.Replace(tile.Targets[0].Expr))
		if err != nil {
			return nil, err
		}
		view[tile.Title] = tile.display(result)
	}
	return view, nil
}

// startBrokerProcesses starts a cluster of three and returns their operations addresses.
func startBrokerProcesses(t *testing.T) (brokers []*process.Broker, ops []string) {
	t.Helper()
	dir := t.TempDir()
	if out, err := exec.CommandContext(t.Context(),
		"go", "build", "-o", dir, "../../cmd/malachi").CombinedOutput(); err != nil {
		t.Fatalf("build: %v\n%s", err, out)
	}
	ports := testport.Reserve(t, 15)
	founders := strings.Join([]string{ports[2], ports[7], ports[12]}, ",")
	for p := range slices.Chunk(ports, 5) {
		data, log := filepath.Join(dir, fmt.Sprint("node", len(brokers))), &process.Log{}
		cmd := exec.Command(filepath.Join(dir, "malachi"), "server")
		cmd.Stderr, cmd.SysProcAttr = log, process.Apart(syscall.SIGKILL)
		cmd.Env = []string{"AWS_EC2_METADATA_DISABLED=true"}
		for _, setting := range []string{
			"DATA=" + data, "API=" + p[0], "OPS=" + p[1], "RPC=" + p[2], "RAFT=" + p[3], "GOSSIP=" + p[4],
			"BOOTSTRAP_EXPECT=3", "FOUNDERS=" + founders, "JOIN=" + founders, "VNODES=2", "DISK_RESERVE=64MiB",
			"JOURNAL_FILE_BYTES=16MiB", "JOURNAL_MAX_BYTES=64MiB",
		} {
			cmd.Env = append(cmd.Env, "MALACHI_"+setting)
		}
		b, err := process.Start(cmd, data+".json")
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() {
			if b.Kill(); t.Failed() {
				t.Log(log)
			}
		})
		brokers, ops = append(brokers, b), append(ops, p[1])
	}
	return brokers, ops
}

func TestMonitoringShowsOutages(t *testing.T) {
	if testing.Short() {
		t.Skip("make test ALL=1 runs it")
	}
	t.Parallel()
	binary, tiles := prometheusTool(t, "prometheus"), readTiles(t)
	brokers, ops := startBrokerProcesses(t)
	p := startPrometheus(t, binary, ops)
	// await waits until the view matches the patterns. Tiles without one must match others.
	await := func(state, others string, want map[string]string) {
		t.Helper()
		ctx, cancel := context.WithTimeout(t.Context(), 2*time.Minute)
		defer cancel()
		for _, tile := range tiles {
			if _, ok := want[tile.Title]; !ok {
				want[tile.Title] = others
			}
		}
		for {
			view, err := p.view(tiles, ops[0])
			var wrong []string
			for key, pattern := range want {
				if !regexp.MustCompile("^(" + pattern + ")$").MatchString(view[key]) {
					wrong = append(wrong, fmt.Sprintf("%s: %q, want %q", key, view[key], pattern))
				}
			}
			if err == nil && wrong == nil {
				return
			}
			if pause.For(ctx, 200*time.Millisecond) != nil {
				t.Fatalf("%s: %v\n%s", state, err, strings.Join(wrong, "\n"))
			}
		}
	}
	const anyValue = `\w+ \d+` // other tests fill the disk too
	await("healthy", `green \d+`, map[string]string{
		"alerts": "", "Ready brokers": "green 3", "Unreachable brokers": "green 0",
		"Time until a disk is full": anyValue, "Time until disk is full": anyValue,
	})
	brokers[0].Kill()
	await("one broker is dead", `\w+ \d+|red no data`, map[string]string{
		"alerts": "MalachiBrokerDown", "Ready brokers": "green 2", "Unreachable brokers": "red 1", "Ready": "red 0",
	})
	p.setTargets(t, ops[1:]) // as with a pod that cannot be scheduled
	await("the dead broker has no target", `\w+ \d+|red no data`, map[string]string{
		"alerts": "MalachiBrokerMissing", "Unreachable brokers": "red 1",
	})
	p.setTargets(t, ops)
	brokers[1].Kill()
	brokers[2].Kill()
	await("all brokers are dead", "red no data", map[string]string{
		"alerts": "MalachiBrokerDown MalachiClusterDown", "Ready brokers": "red 0", "Unreachable brokers": "red 3",
		"Ready": "red 0",
	})
	p.setTargets(t, []string{})
	await("there are no targets", "red no data", map[string]string{
		"alerts": "MalachiClusterDown", "Ready brokers": "red 0", "Ready": "red 0",
	})
}
