// Package deploy tests the deployment files without a container engine.
package deploy

import (
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"reflect"
	"slices"
	"strings"
	"testing"

	"github.com/compose-spec/compose-go/v2/cli"
	"github.com/compose-spec/compose-go/v2/types"
)

const key = "S3_SECRET_KEY=not-a-secret"

// load reads the compose file as `docker compose` does.
func load(t *testing.T, env ...string) (*types.Project, error) {
	t.Helper()
	opts, err := cli.NewProjectOptions([]string{"compose/compose.yaml"}, cli.WithEnv(env), cli.WithDefaultProfiles())
	if err != nil {
		t.Fatal(err)
	}
	return opts.LoadProject(t.Context())
}

// build makes the broker's binary as `make build` does, so that it is in the build cache.
func build(t *testing.T) string {
	t.Helper()
	out := filepath.Join(t.TempDir(), "malachi")
	cmd := exec.CommandContext(t.Context(), "go", "build", "-buildvcs=false", "-trimpath", "-o", out, "./cmd/malachi")
	cmd.Dir = ".."
	if text, err := cmd.CombinedOutput(); err != nil {
		t.Fatalf("got %v, want no error: %s", err, text)
	}
	return out
}

func TestCompose(t *testing.T) {
	malachi := build(t)
	for _, profile := range []string{"minio", "versitygw"} {
		env := []string{key, "COMPOSE_PROFILES=" + profile}
		var adminKeys *string // an older .env has none
		if profile == "minio" {
			adminKeys = new("sha256:" + strings.Repeat("ab", 32))
			env = append(env, "MALACHI_ADMIN_KEYS="+*adminKeys)
		}
		p, err := load(t, env...)
		if err != nil {
			t.Fatalf("%s: got %v, want no error", profile, err)
		}
		var brokers, stores []string
		for name, s := range p.Services {
			if s.Build != nil {
				brokers = append(brokers, name)
				checkBroker(t, malachi, s)
				if got := s.Environment["MALACHI_ADMIN_KEYS"]; !reflect.DeepEqual(got, adminKeys) {
					t.Errorf("%s: %s has the admin keys %v", profile, name, got)
				}
			} else if n := s.Networks["inner"]; n != nil && slices.Contains(n.Aliases, "s3") {
				stores = append(stores, name)
			}
			for _, port := range s.Ports {
				if port.HostIP != "127.0.0.1" {
					t.Errorf("%s: port %s is open to others", name, port.Published)
				}
			}
		}
		if len(brokers) != 3 || !slices.Equal(stores, []string{profile}) || len(p.Services) != 5 {
			t.Errorf("%s: brokers %v, stores %v of %v", profile, brokers, stores, p.ServiceNames())
		}
	}
}

// MinIO's own repositories refuse anonymous pulls, and builds that share a tag can collide.
func TestComposeImages(t *testing.T) {
	p, err := load(t, key, "COMPOSE_PROFILES=minio,versitygw,obs")
	if err != nil {
		t.Fatal(err)
	}
	for name, s := range p.Services {
		repository, tag, _ := strings.Cut(s.Image, ":")
		switch {
		case s.Build != nil:
			if s.Image != "" {
				t.Errorf("%s: leave out the image name %s, so that each build has its own", name, s.Image)
			}
		case strings.Contains("/"+repository, "/minio/"):
			t.Errorf("%s: %s was withdrawn", name, s.Image)
		case tag == "" || tag == "latest":
			t.Errorf("%s: %s is not pinned", name, s.Image)
		}
	}
	example, err := os.ReadFile("compose/.env.example")
	for _, name := range []string{"minio", "versitygw"} {
		if image := p.Services[name].Image; err != nil || !strings.Contains(string(example), "="+image+"\n") {
			t.Errorf(".env.example does not show %s: %v", image, err)
		}
	}
}

// All mounted files must exist too.
func TestComposeScrapesEveryBroker(t *testing.T) {
	p, err := load(t, key, "COMPOSE_PROFILES=minio,obs", "METRICS_KEY=mlk_1")
	if err != nil {
		t.Fatal(err)
	}
	mounted := 0
	for _, name := range []string{"prometheus", "grafana", "collector"} {
		for _, v := range p.Services[name].Volumes {
			if v.Type != types.VolumeTypeBind {
				continue
			}
			mounted++
			if _, err := os.Stat(v.Source); err != nil {
				t.Errorf("%s: got %v, want no error", name, err)
			}
		}
	}
	if mounted != 6 {
		t.Errorf("%d files and directories are mounted, want 6", mounted)
	}
	scraped, err := os.ReadFile("compose/observe/prometheus.yaml")
	if err != nil {
		t.Fatal(err)
	}
	if file := p.Services["prometheus"].Configs[0]; p.Configs[file.Source].Content != "mlk_1" ||
		!strings.Contains(string(scraped), "credentials_file: "+file.Target+"}") {
		t.Errorf("Prometheus does not send the key of %v", file)
	}
	for name, s := range p.Services {
		if s.Build != nil && !strings.Contains(string(scraped), `"`+name+`:4041"`) {
			t.Errorf("Prometheus does not scrape %s", name)
		}
	}
}

func TestComposeSendsOTLPInsteadOfScraping(t *testing.T) {
	opts, err := cli.NewProjectOptions([]string{"compose/compose.yaml", "compose/otlp.yaml"},
		cli.WithEnv([]string{key, "COMPOSE_PROFILES=minio,obs"}), cli.WithDefaultProfiles())
	if err != nil {
		t.Fatal(err)
	}
	p, err := opts.LoadProject(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	for name, s := range p.Services {
		if s.Build != nil && *s.Environment["OTEL_EXPORTER_OTLP_ENDPOINT"] != "http://collector:4318" {
			t.Errorf("%s does not export to the collector", name)
		}
	}
	// readConfig returns the command of a service, and the mounted files that it names.
	readConfig := func(name string) string {
		command := strings.Join(p.Services[name].Command, " ")
		config := command
		for _, v := range p.Services[name].Volumes {
			if v.Type == types.VolumeTypeBind && strings.Contains(command, "="+v.Target) {
				text, err := os.ReadFile(v.Source)
				if err != nil {
					t.Fatal(err)
				}
				config += "\n" + string(text)
			}
		}
		return config
	}
	if config := readConfig("collector"); !strings.Contains(config, "http://prometheus:9090/api/v1/write") {
		t.Errorf("the collector does not write to Prometheus: %s", config)
	}
	config := readConfig("prometheus")
	if strings.Contains(config, "scrape_configs") || !strings.Contains(config, "--web.enable-remote-write-receiver") {
		t.Errorf("Prometheus scrapes, or accepts no writes: %s", config)
	}
}

// checkBroker has the broker itself check its settings, and compares those that name other
// services.
func checkBroker(t *testing.T, malachi string, s types.ServiceConfig) {
	t.Helper()
	cmd := exec.CommandContext(t.Context(), malachi, "server", "--check")
	cmd.Env = []string{"AWS_EC2_METADATA_DISABLED=true"}
	env := map[string]string{}
	for k, v := range s.Environment {
		if v == nil { // Compose leaves it unset
			continue
		}
		env[k] = *v
		cmd.Env = append(cmd.Env, k+"="+*v)
	}
	if text, err := cmd.CombinedOutput(); err != nil {
		t.Errorf("%s: got %v, want no error: %s", s.Name, err, text)
	}
	if env["MALACHI_ADVERTISE"] != s.Name || !strings.Contains(env["MALACHI_FOUNDERS"]+",", s.Name+":4042,") ||
		s.Volumes[0].Source != s.Name {
		t.Errorf("%s has the settings of another one: %v", s.Name, env)
	}
	u, err := url.Parse(env["MALACHI_BUCKET"])
	if err != nil || u.Host != "malachi" || u.Query().Get("endpoint") != "http://s3:9000" {
		t.Errorf("%s: bucket %v, %v", s.Name, u, err)
	}
}

// Without a key, Compose explains how to set one. The example must not contain a key.
func TestComposeNeedsAKey(t *testing.T) {
	if _, err := load(t, "COMPOSE_PROFILES=minio"); err == nil || !strings.Contains(err.Error(), ".env.example") {
		t.Errorf("got %v, want the text %q", err, ".env.example")
	}
	b, err := os.ReadFile("compose/.env.example")
	if err != nil || !strings.Contains(string(b), "\nS3_SECRET_KEY=\n") {
		t.Errorf("got %v, want the text %q: %s", err, "\nS3_SECRET_KEY=\n", b)
	}
}

// TestDockerfile: it builds with the Go version of the Makefile, from every tree that the binary
// needs, and no package needs cgo.
func TestDockerfile(t *testing.T) {
	read := func(name string) string {
		b, err := os.ReadFile(name)
		if err != nil {
			t.Fatal(err)
		}
		return string(b)
	}
	_, version, _ := strings.Cut(read("../Makefile"), "GOTOOLCHAIN := go")
	version, _, _ = strings.Cut(version, "\n")
	if version == "" || !strings.Contains(read("compose/Dockerfile"), "FROM golang:"+version+"-") {
		t.Errorf("the Makefile has Go %q", version)
	}
	cmd := exec.CommandContext(t.Context(),
		"go", "list", "-deps", "-f", "{{if .Module}}{{if .Module.Main}}{{.ImportPath}}{{end}}{{end}}", "./cmd/malachi")
	cmd.Dir, cmd.Env = "..", append(os.Environ(), "CGO_ENABLED=0")
	out, err := cmd.Output()
	if err != nil {
		t.Fatal(err)
	}
	sent := strings.Split(read("compose/Dockerfile.dockerignore"), "\n")
	for _, pkg := range strings.Fields(string(out)) {
		tree := strings.TrimPrefix(pkg, "github.com/malachilog/malachi/")
		if !slices.ContainsFunc(sent, func(l string) bool {
			return l != "" && strings.HasPrefix(tree+"/", strings.TrimPrefix(l, "!")+"/")
		}) {
			t.Errorf("%s is not in the build's context", tree)
		}
	}
}
