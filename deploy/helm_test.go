package deploy

import (
	"bytes"
	"cmp"
	"crypto/x509"
	"encoding/json"
	"maps"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	certmanager "github.com/cert-manager/cert-manager/pkg/apis/certmanager/v1"
	prometheus "github.com/prometheus-operator/prometheus-operator/pkg/apis/monitoring/v1"
	apps "k8s.io/api/apps/v1"
	core "k8s.io/api/core/v1"
	networking "k8s.io/api/networking/v1"
	policy "k8s.io/api/policy/v1"
	rbac "k8s.io/api/rbac/v1"
	"k8s.io/apimachinery/pkg/labels"
	"sigs.k8s.io/yaml"
)

// helm returns the path of the Helm binary.
func helm(t *testing.T) string {
	t.Helper()
	path, err := filepath.Abs("../.tools/helm")
	if err != nil {
		t.Fatal(err)
	}
	if _, err := os.Stat(path); err != nil {
		if path, err = exec.LookPath("helm"); err != nil {
			skipOutsideCI(t, "helm is missing: install it with make .tools/helm, which needs micromamba")
		}
	}
	return path
}

func skipOutsideCI(t *testing.T, reason string) {
	t.Helper()
	if os.Getenv("CI") == "true" {
		t.Fatal(reason)
	}
	t.Skip(reason)
}

// render returns the output of `helm template`, including errors.
func render(t *testing.T, args ...string) (string, error) {
	t.Helper()
	cmd := exec.CommandContext(t.Context(), helm(t), append([]string{
		"template", "logs", "helm/malachi", "--namespace", "prod", "--kube-version", "1.35.0",
	}, args...)...)
	cmd.Env = append(os.Environ(), "HOME="+t.TempDir(), "KUBECONFIG="+os.DevNull)
	var said bytes.Buffer
	cmd.Stderr = &said
	out, err := cmd.Output()
	if err != nil {
		return said.String(), err
	}
	return string(out), nil
}

// objects holds the Kubernetes objects of a rendered chart.
type objects struct {
	set      apps.StatefulSet
	config   core.ConfigMap
	services []core.Service
	network  networking.NetworkPolicy
	monitor  prometheus.ServiceMonitor
	cert     certmanager.Certificate
	budget   policy.PodDisruptionBudget
	role     rbac.Role
	binding  rbac.RoleBinding
	kinds    []string

	copiers       []apps.Deployment
	copierNetwork networking.NetworkPolicy
	copierMonitor prometheus.ServiceMonitor
}

// decode reads Kubernetes objects into their types: a field that a type does not have is an error.
func decode(t *testing.T, rendered string) (o objects) {
	t.Helper()
	for _, doc := range regexp.MustCompile(`(?m)^---$`).Split(rendered, -1) {
		var head struct {
			Kind     string
			Metadata struct{ Name string }
		}
		if err := yaml.Unmarshal([]byte(doc), &head); err != nil {
			t.Fatalf("got %v, want no error:\n%s", err, doc)
		}
		if head.Kind == "" {
			continue
		}
		o.kinds = append(o.kinds, head.Kind)
		var service core.Service
		var copier apps.Deployment
		into := map[string]any{
			"StatefulSet": &o.set, "ConfigMap": &o.config, "Service": &service,
			"ServiceAccount": &core.ServiceAccount{}, "PodDisruptionBudget": &o.budget,
			"NetworkPolicy": &o.network, "ServiceMonitor": &o.monitor,
			"Certificate": &o.cert, "Deployment": &copier, "Role": &o.role, "RoleBinding": &o.binding,
		}[head.Kind]
		if head.Metadata.Name == "logs-mirror" || head.Metadata.Name == "logs-iceberg" {
			into = map[string]any{
				"Service": &service, "NetworkPolicy": &o.copierNetwork, "ServiceMonitor": &o.copierMonitor,
			}[head.Kind]
		}
		if into == nil {
			t.Fatalf("an object of kind %s is not expected", head.Kind)
		}
		if err := yaml.UnmarshalStrict([]byte(doc), into); err != nil {
			t.Errorf("%s: got %v, want no error", head.Kind, err)
		}
		if head.Kind == "Service" {
			o.services = append(o.services, service)
		}
		if head.Kind == "Deployment" {
			o.copiers = append(o.copiers, copier)
		}
	}
	return o
}

// checkPod has the broker check the settings that the first pod gets. Secrets are left out:
// there are none here.
func checkPod(t *testing.T, malachi string, o objects) {
	t.Helper()
	dir := t.TempDir()
	file := o.config.Data["server.yaml"]
	path := filepath.Join(dir, "server.yaml")
	if err := os.WriteFile(path, []byte(file), 0o600); err != nil {
		t.Fatal(err)
	}
	cmd := exec.CommandContext(t.Context(), malachi, "server", "--check", "--config", path)
	cmd.Env = []string{
		"MALACHI_INSECURE=true", "AWS_EC2_METADATA_DISABLED=true", "GCE_METADATA_HOST=127.0.0.1:0",
		"AZURE_TOKEN_CREDENTIALS=EnvironmentCredential",
	}
	local := strings.NewReplacer("0.0.0.0", "127.0.0.1", "/data/", dir+"/", "/raft/", dir+"/", "tls=on", "tls=off")
	for name, value := range o.expandEnv(0) {
		if !strings.HasPrefix(value, "/etc/malachi/") && name != "MALACHI_BROKER_NAMES" {
			cmd.Env = append(cmd.Env, name+"="+local.Replace(value))
		}
	}
	if out, err := cmd.CombinedOutput(); err != nil {
		t.Errorf("the broker refuses its settings: %v: %s\n%s", err, out, file)
	}
}

// Each example renders valid Kubernetes objects and broker settings.
func TestChartExamples(t *testing.T) {
	examples, err := filepath.Glob("helm/examples/*.yaml")
	if err != nil || len(examples) != 10 {
		t.Fatalf("got %v, %v; want 10 examples", examples, err)
	}
	malachi := build(t)
	for _, example := range examples {
		t.Run(filepath.Base(example), func(t *testing.T) {
			out, err := render(t, "--values", example)
			if err != nil {
				t.Fatalf("got %v, want no error:\n%s", err, out)
			}
			o := decode(t, out)
			for _, kind := range []string{
				"StatefulSet", "ConfigMap", "Service", "ServiceAccount", "PodDisruptionBudget", "NetworkPolicy",
			} {
				if !slices.Contains(o.kinds, kind) {
					t.Errorf("there is no %s", kind)
				}
			}
			pod := o.set.Spec.Template.Spec
			volumes := []string{}
			for _, v := range pod.Volumes {
				volumes = append(volumes, v.Name)
			}
			for _, c := range o.set.Spec.VolumeClaimTemplates {
				volumes = append(volumes, c.Name)
			}
			for _, m := range pod.Containers[0].VolumeMounts {
				if !slices.Contains(volumes, m.Name) {
					t.Errorf("there is no volume %s", m.Name)
				}
			}
			if !slices.ContainsFunc(o.services, func(s core.Service) bool {
				return s.Name == o.set.Spec.ServiceName && s.Spec.ClusterIP == "None" && s.Spec.PublishNotReadyAddresses
			}) {
				t.Error("no headless service gives the brokers names before they are ready")
			}
			checkPod(t, malachi, o)
			if enforces := o.expandEnv(0)["MALACHI_ADMIN_KEYS"] != ""; enforces ==
				(filepath.Base(example) == "single.yaml") {
				t.Errorf("admin_keys is set: %v", enforces)
			}
		})
	}
}

func TestChartPassesCloudCredentials(t *testing.T) {
	out, err := render(t, "--values", "helm/examples/aks.yaml", "--set", "secrets.gcs=google,secrets.azure=microsoft")
	if err != nil {
		t.Fatalf("got %v, want no error:\n%s", err, out)
	}
	decode(t, out)
	for _, want := range []string{
		`azure.workload.identity/use: "true"`, "azure.workload.identity/client-id: ",
		`name: azure secret: secretName: "microsoft"`,
		"GOOGLE_APPLICATION_CREDENTIALS value: /etc/malachi/gcs/key.json",
		"name: gcs, mountPath: /etc/malachi/gcs", `name: gcs secret: secretName: "google"`,
	} {
		if !strings.Contains(strings.Join(strings.Fields(out), " "), want) {
			t.Errorf("%q is missing", want)
		}
	}
}

// Kubernetes refuses to add a Raft volume to an existing StatefulSet but accepts the ConfigMap, so
// the ConfigMap must not refer to the volume.
func TestChartVolume(t *testing.T) {
	var files []string
	for _, size := range []string{"", "1Gi"} {
		out, err := render(t, "--set", "config.insecure=true", "--set", "raftStorage.size="+size)
		if err != nil {
			t.Fatalf("got %v, want no error:\n%s", err, out)
		}
		o := decode(t, out)
		files = append(files, o.config.Data["server.yaml"])
		c := o.set.Spec.Template.Spec.Containers[0]
		named := slices.ContainsFunc(c.Env, func(e core.EnvVar) bool {
			return e.Name == "MALACHI_RAFT_DIR" && strings.HasPrefix(e.Value, "/raft/")
		})
		mounted := slices.ContainsFunc(c.VolumeMounts, func(m core.VolumeMount) bool { return m.MountPath == "/raft" })
		if want := size != ""; named != want || mounted != want {
			t.Errorf("size %q: the volume is named %v, mounted %v", size, named, mounted)
		}
	}
	if files[0] != files[1] {
		t.Errorf("the file changes with the volume:\n%s\n%s", files[0], files[1])
	}
}

func TestChartChangesTheRepairRateWithoutARestart(t *testing.T) {
	renderPod := func(setting string) core.PodTemplateSpec {
		out, err := render(t, "--set", "config.insecure=true", "--set", setting)
		if err != nil {
			t.Fatalf("got %v, want no error:\n%s", err, out)
		}
		return decode(t, out).set.Spec.Template
	}
	const sum = "checksum/config"
	pod := renderPod("config.repair_rate=1GiB")
	if pod.Annotations[sum] != renderPod("config.repair_rate=50MiB").Annotations[sum] ||
		pod.Annotations[sum] == renderPod("config.memory=1GiB").Annotations[sum] {
		t.Error("want a restart for all settings but repair_rate")
	}
	c := pod.Spec.Containers[0]
	if !slices.ContainsFunc(c.VolumeMounts, func(m core.VolumeMount) bool {
		return m.Name == "config" && m.SubPath == "" && m.MountPath == filepath.Dir(c.Args[2])
	}) {
		t.Errorf("Kubernetes does not update %s", c.Args[2])
	}
}

// Brokers must reach each other on every port, because CLI commands in their pods use the
// operations ports.
func TestChartNetwork(t *testing.T) {
	out, err := render(t, "--values", "helm/examples/cert-manager.yaml")
	if err != nil {
		t.Fatalf("got %v, want no error:\n%s", err, out)
	}
	o := decode(t, out)
	var open []string
	for _, rule := range o.network.Spec.Ingress {
		if slices.ContainsFunc(rule.From, func(p networking.NetworkPolicyPeer) bool {
			return p.PodSelector != nil && maps.Equal(p.PodSelector.MatchLabels, o.set.Spec.Selector.MatchLabels)
		}) {
			for _, p := range rule.Ports {
				open = append(open, p.Port.StrVal)
			}
		}
	}
	for _, p := range o.set.Spec.Template.Spec.Containers[0].Ports {
		if !slices.Contains(open, p.Name) {
			t.Errorf("%s is closed to the other brokers", p.Name)
		}
	}
}

// The Prometheus operator names a job after the service, unless jobLabel selects one of its labels.
func TestChartJobMatchesAlerts(t *testing.T) {
	out, err := render(t, "--values", "helm/examples/cert-manager.yaml")
	if err != nil {
		t.Fatalf("got %v, want no error:\n%s", err, out)
	}
	o := decode(t, out)
	var jobs []string
	for _, s := range o.services {
		if labels.SelectorFromSet(o.monitor.Spec.Selector.MatchLabels).Matches(labels.Set(s.Labels)) {
			jobs = append(jobs, cmp.Or(s.Labels[o.monitor.Spec.JobLabel], s.Name))
		}
	}
	if want := `targetLabel: malachi_cluster, replacement: "prod/logs"`; !strings.Contains(out, want) {
		t.Errorf("the service monitor lacks %s", want)
	}
	text, err := os.ReadFile("prometheus/alerts.yaml")
	matchers := regexp.MustCompile(`job="([\w-]+)`).FindAllStringSubmatch(string(text), -1)
	if err != nil || matchers == nil {
		t.Fatalf("the alerts select no job: %v", err)
	}
	for _, m := range matchers {
		if !slices.Equal(jobs, m[1:]) {
			t.Errorf("the alerts select the job %s, but the chart creates %v", m[1], jobs)
		}
	}
}

func TestChartNamesTheClusterOverOTLP(t *testing.T) {
	for values, attributes := range map[string]string{
		"":                                     "malachi.cluster=prod/logs",
		",env.OTEL_RESOURCE_ATTRIBUTES=team=a": "malachi.cluster=prod/logs,team=a",
	} {
		out, err := render(t, "--set", "config.insecure=true,otlp.endpoint=http://collector:4318"+values)
		if err != nil {
			t.Fatalf("got %v, want no error:\n%s", err, out)
		}
		var got []string
		for _, e := range decode(t, out).set.Spec.Template.Spec.Containers[0].Env {
			if strings.HasPrefix(e.Name, "OTEL_") {
				got = append(got, e.Name+"="+e.Value)
			}
		}
		want := []string{"OTEL_EXPORTER_OTLP_ENDPOINT=http://collector:4318", "OTEL_RESOURCE_ATTRIBUTES=" + attributes}
		if !slices.Equal(got, want) {
			t.Errorf("got %q, want %q", got, want)
		}
	}
}

// Values that predate access control must render none of it.
func TestChartSendsAKeyOnlyIfToldTo(t *testing.T) {
	const base = "config.insecure=true,serviceMonitor.enabled=true"
	out, err := render(t, "--set", base, "--set", "secrets.metrics=null")
	if err != nil || regexp.MustCompile("(?i)admin_keys|authorization|PLAINTEXT").MatchString(out) {
		t.Errorf("got %v, want no setting for access control:\n%s", err, out)
	}
	out, err = render(t, "--set", base, "--set", "secrets.metrics=scraper",
		"--set", "config.admin_keys={sha256:"+strings.Repeat("ab", 32)+"}")
	if err != nil {
		t.Fatalf("got %v, want no error:\n%s", err, out)
	}
	o := decode(t, out)
	if auth := o.monitor.Spec.Endpoints[0].Authorization; auth == nil || auth.Credentials.Name != "scraper" ||
		auth.Credentials.Key != "key" {
		t.Errorf("the service monitor sends %v", auth)
	}
	if !slices.Contains(o.set.Spec.Template.Spec.Containers[0].Env,
		core.EnvVar{Name: "MALACHI_ALLOW_PLAINTEXT", Value: "true"}) {
		t.Error("commands in the pod cannot send a key without TLS")
	}
}

func TestChartCertificateCoversClientNames(t *testing.T) {
	for values, names := range map[string][]string{
		`{}`: {"localhost"},
		`{"dnsNames": ["*.example.net"], "ipAddresses": ["192.0.2.1", "::1"]}`: {"logs.example.net", "192.0.2.1", "::1"},
	} {
		out, err := render(t, "--set-json", "certManager="+values, "--set", "certManager.issuer=a,secrets.gossip=b")
		if err != nil {
			t.Fatalf("got %v, want no error:\n%s", err, out)
		}
		spec := decode(t, out).cert.Spec
		cert := x509.Certificate{DNSNames: spec.DNSNames}
		for _, ip := range spec.IPAddresses {
			cert.IPAddresses = append(cert.IPAddresses, net.ParseIP(ip))
		}
		for _, name := range append(names,
			"logs", "logs.prod", "logs.prod.svc", "logs.prod.svc.cluster.local", "logs-2.logs-brokers.prod.svc") {
			if err := cert.VerifyHostname(name); err != nil {
				t.Errorf("%s: got %s: %v, want no error", values, name, err)
			}
		}
	}
}

// Extra environment variables reach the broker.
func TestChartEnvironment(t *testing.T) {
	out, err := render(t, "--set", "config.insecure=true", "--set-json",
		`env={"OTEL_EXPORTER_OTLP_ENDPOINT": "http://collector:4318", "OTEL_METRIC_EXPORT_INTERVAL": 15000000}`)
	if err != nil {
		t.Fatalf("got %v, want no error:\n%s", err, out)
	}
	got := map[string]string{}
	for _, e := range decode(t, out).set.Spec.Template.Spec.Containers[0].Env {
		got[e.Name] = e.Value
	}
	if got["OTEL_EXPORTER_OTLP_ENDPOINT"] != "http://collector:4318" ||
		got["OTEL_METRIC_EXPORT_INTERVAL"] != "15000000" {
		t.Errorf("got %v, want the collector's endpoint and the export interval", got)
	}
}

func TestChartSetsTheSlotWithAnyImage(t *testing.T) {
	for values, want := range map[string]bool{
		"replicas=3": true, "slots=null": true, "image.tag=0.9.0-acme": true, "slots=false": false,
	} {
		out, err := render(t, "--set", "config.insecure=true", "--set", values)
		if err != nil {
			t.Fatalf("got %v, want no error:\n%s", err, out)
		}
		env := decode(t, out).set.Spec.Template.Spec.Containers[0].Env
		if slices.Contains(env, core.EnvVar{Name: "MALACHI_SLOT", Value: "$(POD_NAME)"}) != want {
			t.Errorf("%s: want a slot: %v, got %v", values, want, env)
		}
	}
}

// Kubernetes refuses minDomains on a constraint that is only a preference. A default would leave
// the pods of an existing release in two zones unschedulable.
func TestChartRequiresZonesOnlyWithMinZones(t *testing.T) {
	for values, want := range map[string]int32{
		"zones=false": 0, "minZones=3": 0, "zones=true": 0, "zones=true,minZones=null": 0, "zones=true,minZones=3": 3,
	} {
		out, err := render(t, "--set", "config.insecure=true", "--set", values)
		if err != nil {
			t.Fatalf("got %v, want no error:\n%s", err, out)
		}
		spread := decode(t, out).set.Spec.Template.Spec.TopologySpreadConstraints[0]
		if got := *cmp.Or(spread.MinDomains, new(int32)); got != want ||
			(spread.WhenUnsatisfiable == core.DoNotSchedule) != strings.Contains(values, "zones=true") {
			t.Errorf("%s: minDomains %d with %s, want %d", values, got, spread.WhenUnsatisfiable, want)
		}
	}
}

// Helm passes a subchart's condition as a value.
func TestChartWorksAsSubchart(t *testing.T) {
	if out, err := render(t, "--set", "config.insecure=true", "--set", "enabled=true"); err != nil {
		t.Errorf("got %v, want no error:\n%s", err, out)
	}
}

// settings are boundary values that both the chart and the broker must accept.
var settings = []string{
	`{"attributes": {"rack": "r7"}, "eager_heads": false, "cluster_name": "staging", "disable_console": true, "profiling": true, "vnodes": 1, "election_timeout": "100ms", "replace_after": "1s", "split_after": "100ms",
	  "segment_max_bytes": "64KiB", "segment_max_age": "1s", "journal_file_bytes": "16MiB", "journal_max_bytes": "64MiB", "disk_reserve": "1MiB", "repair_rate": "16MiB",
	  "bucket": "s3://logs/a?region=eu-central-1", "allowed_buckets": ["s3://logs"], "allowed_origins": ["https://app.example.net"], "allowed_hosts": ["logs.example.net"],
	  "producer_expiry": "1s", "delete_grace": "1s", "drain_grace": "1s", "log_level": "debug", "otlp_endpoint": "https://collector:4317/x",
	  "transaction_max_timeout": "1s", "transaction_max_bytes": "1MiB", "schema_registry_url": "https://registry:8081/ccompat",
	  "otlp_protocol": "grpc", "fold_segments": 2, "fold_after": "1s", "memory": "480MiB", "profile_contention": true, "kafka_session_timeout": "1s", "insecure": true}`,
	`{"vnodes": 1024, "election_timeout": "1m", "replace_after": "9999d", "split_after": "9999d", "segment_max_bytes": "1TiB", "segment_max_age": "366d",
	  "kafka_session_timeout": "30m", "transaction_max_timeout": "99h", "transaction_max_bytes": "9999GiB", "memory": "9999GiB",
	  "journal_file_bytes": "1GiB", "journal_max_bytes": "9999GiB", "disk_reserve": "99GiB", "repair_rate": "999GiB", "bucket": "minio://host:9000/bucket?tls=false",
	  "fold_segments": 2048, "fold_after": "9999d", "admin_keys": ["sha256:` + strings.Repeat(
		"aB",
		32,
	) + `"],
	  "oidc_issuer": "https://login.invalid/a", "oidc_audience": "a", "oidc_client_id": "b", "oidc_scopes": ["openid"],
	  "oidc_extra_audiences": ["c"], "oidc_allow_no_audience": true, "oidc_public_client_secret": "d", "oidc_prompt": "consent",
	  "oidc_extra_issuers": ["https://ci.invalid?audience=a&audience=b"],
	  "producer_expiry": "9999d", "delete_grace": "9999d", "drain_grace": "999m", "log_level": "error", "insecure": true}`,
}

// The chart supports every broker setting, and accepts no value that the broker refuses.
func TestChartSettings(t *testing.T) {
	example, err := os.ReadFile("server.example.yaml")
	if err != nil {
		t.Fatal(err)
	}
	var want []string
	for _, m := range regexp.MustCompile(`(?m)^(?:# )?([a-z_]+): \S`).FindAllSubmatch(example, -1) {
		want = append(want, string(m[1]))
	}
	b, err := os.ReadFile("helm/malachi/values.schema.json")
	if err != nil {
		t.Fatal(err)
	}
	var schema struct {
		Properties struct {
			Config struct{ Properties map[string]any }
		}
	}
	if err := json.Unmarshal(b, &schema); err != nil {
		t.Fatal(err)
	}
	var got []string
	for key := range schema.Properties.Config.Properties {
		got = append(got, key)
	}
	slices.Sort(want)
	slices.Sort(got)
	if want = slices.Compact(want); !slices.Equal(got, want) {
		t.Errorf("the chart has %v\nthe broker  %v", got, want)
	}
	malachi := build(t)
	for _, values := range settings {
		out, err := render(t, "--set-json", "config="+values)
		if err != nil {
			t.Fatalf("got %v, want no error:\n%s", err, out)
		}
		checkPod(t, malachi, decode(t, out))
	}
}

// Each error is one line that names the value.
func TestChartRejectsInvalidValues(t *testing.T) {
	for want, args := range map[string][]string{
		"at '': additional properties 'replica' not allowed":           {"replica=3"},
		"at '/config': additional properties 'log_levle' not allowed":  {"config.log_levle=info"},
		"at '/replicas': got string, want integer":                     {"replicas=three"},
		"at '/config/election_timeout': '5m' does not match pattern":   {"config.election_timeout=5m"},
		"config.founders: the chart sets this itself":                  {"config.founders=a"},
		"config.slot: the chart sets this itself":                      {"config.slot=a"},
		"config.tls_client_ca: the chart sets this itself":             {"config.tls_client_ca=a"},
		"ports.ops 4040: ports.api already uses this port: choose":     {"ports.ops=4040"},
		"secrets.gossip: not a valid secret name":                      {"secrets.gossip=c2VjcmV0IHNlY3JldCBzZWNyZXQ="},
		"URLs must not contain credentials":                            {"config.bucket=s3://AKIA:hidden@logs"},
		"secrets.tls: the brokers have no certificates: set this":      {"config.insecure=false"},
		"secrets.gossip: the brokers have no gossip keys":              {"config.insecure=false", "secrets.tls=a"},
		"want at least four files of 1GiB (config.journal_file_bytes)": {"config.journal_file_bytes=1GiB"},
		"config.attributes.zone: with zones: true":                     {"zones=true", "config.attributes.zone=a"},
		"certManager.issuer b already provides the certificates":       {"secrets.tls=a", "certManager.issuer=b"},
		"env.AZURE_STORAGE_KEY: the value would be visible":            {"env.AZURE_STORAGE_KEY=hidden"},
		"secrets.gcs or secrets.azure":                                 {"config.bucket=az://logs?sv=1&sig=hidden"},
		"env.AWS_SECRET_ACCESS_KEY: the value would be visible":        {"env.AWS_SECRET_ACCESS_KEY=hidden"},
		"at '': invalid propertyName 'MALACHI_DATA'":                   {"env.MALACHI_DATA=/srv"},
		`certManager.dnsNames "logs:4040": want a host name`:           {"certManager.dnsNames={logs:4040}"},
		`certManager.dnsNames "192.0.2.1": want a host name`:           {"certManager.dnsNames={192.0.2.1}"},
		`certManager.ipAddresses "logs": want an IP address`:           {"certManager.ipAddresses={logs}"},
		"config.admin_keys: want the hash":                             {"config.admin_keys={mlk_hidden}"},
		"config.oidc_issuer: OIDC needs this setting":                  {"config.oidc_client_id=cli"},
		"config.broker_names: requires certificates":                   {"config.broker_names={a}"},
		"secrets.publicTLS: requires certificates":                     {"secrets.publicTLS=web"},
		"secrets.clientCA: requires certificates":                      {"secrets.clientCA=clients"},
		"env.SSL_CERT_DIR: secrets.trustedCA sets":                     {"secrets.trustedCA=a", "env.SSL_CERT_DIR=/b"},
	} {
		words := []string{"--set", "config.insecure=true"}
		for _, a := range args {
			words = append(words, "--set", a)
		}
		said, err := render(t, words...)
		if err == nil {
			t.Errorf("%v is taken", args)
			continue
		}
		lines := slices.DeleteFunc(strings.Split(said, "\n"), func(l string) bool { return !strings.Contains(l, want) })
		if len(lines) != 1 || strings.Contains(said, "hidden") || strings.Contains(said, "c2Vj") {
			t.Errorf("%v: want %q, got\n%s", args, want, said)
		}
	}
	if said, err := render(t, "--set", "config.insecure=true", "--set", "zones=true", "--kube-version",
		"1.34.0"); err == nil || !strings.Contains(said, "set zones: false") {
		t.Errorf("zones without Kubernetes 1.35: %v: %s", err, said)
	}
}
