package deploy

import (
	"path"
	"reflect"
	"slices"
	"strings"
	"testing"

	core "k8s.io/api/core/v1"
	networking "k8s.io/api/networking/v1"
	"k8s.io/apimachinery/pkg/labels"
)

const oneCopier = "copiers[0].name=east,copiers[0].topics={orders*},copiers[0].sourceSecret=kafka"

func matches(selector, of map[string]string) bool {
	return labels.SelectorFromSet(selector).Matches(labels.Set(of))
}

func findVariable(pod core.PodSpec, name string) string {
	for _, e := range pod.Containers[0].Env {
		if e.Name == name {
			return e.Value
		}
	}
	return ""
}

// findSecretFile returns a file of a pod as SECRET/KEY, or "" if no secret provides it.
func findSecretFile(pod core.PodSpec, file string) string {
	for _, m := range pod.Containers[0].VolumeMounts {
		for _, v := range pod.Volumes {
			if m.MountPath == path.Dir(file) && v.Name == m.Name && v.Secret != nil {
				return v.Secret.SecretName + "/" + path.Base(file)
			}
		}
	}
	return ""
}

func TestChartAddsCopiersWithoutChangingTheBrokers(t *testing.T) {
	without, with := renderValues(t, ""), renderValues(t, oneCopier)
	if len(without.copiers) != 0 || len(with.copiers) != 1 {
		t.Fatalf("%d copiers by default, and %d with one in the values", len(without.copiers), len(with.copiers))
	}
	if !reflect.DeepEqual(without.set, with.set) {
		t.Error("adding a copier restarts the brokers")
	}
	broker, copier := with.set.Spec.Template.Spec, with.copiers[0].Spec.Template.Spec
	broker.SecurityContext.FSGroupChangePolicy = nil // a copier has no persistent volume
	if !reflect.DeepEqual(broker.SecurityContext, copier.SecurityContext) ||
		!reflect.DeepEqual(broker.Containers[0].SecurityContext, copier.Containers[0].SecurityContext) {
		t.Errorf("the copier is confined differently: %v", copier)
	}
	if copier.ServiceAccountName == broker.ServiceAccountName {
		t.Error("the copier has the brokers' access to the bucket")
	}
	c := copier.Containers[0]
	if c.Resources.Limits.Memory().String() != "256Mi" || c.LivenessProbe.HTTPGet.Path != "/livez" {
		t.Errorf("the container is %v", c)
	}
}

func TestChartGivesACopierOnlyTheOTLPVariables(t *testing.T) {
	o := renderValues(t, oneCopier+",otlp.endpoint=http://collector:4318,env.OTEL_METRIC_EXPORT_INTERVAL=5000,"+
		"env.AWS_PROFILE=bucket")
	for name, want := range map[string]string{
		"OTEL_EXPORTER_OTLP_ENDPOINT": "http://collector:4318",
		"OTEL_RESOURCE_ATTRIBUTES":    "malachi.cluster=prod/logs",
		"OTEL_METRIC_EXPORT_INTERVAL": "5000",
		"AWS_PROFILE":                 "",
	} {
		if got := findVariable(o.copiers[0].Spec.Template.Spec, name); got != want {
			t.Errorf("%s is %q, want %q", name, got, want)
		}
	}
}

func TestChartPassesCopierFlags(t *testing.T) {
	for values, want := range map[string]string{
		``:                                   "",
		`, "groups": null`:                   "",
		`, "groups": []`:                     " --groups=",
		`, "groups": ["a*", "$(B)"]`:         " --groups=a*,$$(B)",
		`, "policy": "week", "rate": "5MiB"`: " --policy=week --rate=5MiB",
		`, "extraArgs": ["--skip", "a/0@7"]`: " --skip a/0@7",
	} {
		o := renderValues(t, "", "--set-json",
			`copiers=[{"name": "east", "topics": ["a", "b*"], "sourceSecret": "kafka"`+values+`}]`)
		want = "mirror run --from=/etc/malachi/source/source.properties --metrics=:4041 --topics=a,b*" + want
		if got := strings.Join(o.copiers[0].Spec.Template.Spec.Containers[0].Args, " "); got != want {
			t.Errorf("%s: got %q, want %q", values, got, want)
		}
	}
}

func TestChartGivesACopierItsSecretsButNoBrokerKey(t *testing.T) {
	out, err := render(t, "--values", "helm/examples/mirror.yaml")
	if err != nil {
		t.Fatalf("got %v, want no error:\n%s", err, out)
	}
	pod := decode(t, out).copiers[0].Spec.Template.Spec
	for file, want := range map[string]string{
		"/etc/malachi/source/source.properties": "kafka-east/source.properties",
		"/etc/kafka-ca/ca.crt":                  "kafka-east-ca/ca.crt",
		findVariable(pod, "MALACHI_KEY_FILE"):   "malachi-copier/key",
		findVariable(pod, "MALACHI_TLS_CA"):     "malachi-certificates/ca.crt",
	} {
		if got := findSecretFile(pod, file); got != want {
			t.Errorf("%s is %q, want %s", file, got, want)
		}
	}
	onlyCA := []core.KeyToPath{{Key: "ca.crt", Path: "ca.crt"}}
	for _, v := range pod.Volumes {
		if v.Secret.SecretName == "malachi-certificates" && !slices.Equal(v.Secret.Items, onlyCA) {
			t.Errorf("the copier can read the brokers' private key: %v", v)
		}
	}
	if findVariable(pod, "MALACHI_SERVER") != "https://logs.prod.svc:4040" ||
		findVariable(pod, "MALACHI_ALLOW_PLAINTEXT") != "" {
		t.Errorf("with TLS, the variables are %v", pod.Containers[0].Env)
	}
	pod = renderValues(t, oneCopier+",copiers[0].keySecret=key").copiers[0].Spec.Template.Spec
	if findVariable(pod, "MALACHI_SERVER") != "http://logs.prod.svc:4040" ||
		findVariable(pod, "MALACHI_ALLOW_PLAINTEXT") != "true" {
		t.Errorf("without TLS, the variables are %v", pod.Containers[0].Env)
	}
}

func TestChartSelectsCopiersApartFromBrokers(t *testing.T) {
	o := renderValues(t, oneCopier+",copiers[1].name=west,copiers[1].topics={b},copiers[1].sourceSecret=b,"+
		"serviceMonitor.enabled=true,networkPolicy.clients[0].podSelector.matchLabels.role=client,"+
		"networkPolicy.monitoring[0].podSelector.matchLabels.role=prometheus")
	pod, scraped := o.copiers[0].Spec.Template.Labels, o.findService(t, "logs-mirror")
	for name, selector := range map[string]map[string]string{
		"StatefulSet":       o.set.Spec.Selector.MatchLabels,
		"client service":    o.findService(t, "logs").Spec.Selector,
		"headless service":  o.findService(t, "logs-brokers").Spec.Selector,
		"disruption budget": o.budget.Spec.Selector.MatchLabels,
		"brokers' policy":   o.network.Spec.PodSelector.MatchLabels,
		"brokers' own rule": o.network.Spec.Ingress[0].From[0].PodSelector.MatchLabels,
		"other copier":      o.copiers[1].Spec.Selector.MatchLabels,
	} {
		if matches(selector, pod) {
			t.Errorf("the %s selects the copier", name)
		}
	}
	admitsCopier := func(rule networking.NetworkPolicyIngressRule) bool {
		return matches(rule.From[0].PodSelector.MatchLabels, pod) &&
			len(rule.Ports) == 1 && rule.Ports[0].Port.StrVal == "api"
	}
	if !slices.ContainsFunc(o.network.Spec.Ingress, admitsCopier) {
		t.Error("the copier cannot reach the API")
	}
	own := o.copierNetwork.Spec
	if !matches(own.PodSelector.MatchLabels, pod) ||
		own.Ingress[0].From[0].PodSelector.MatchLabels["role"] != "prometheus" {
		t.Errorf("the copiers' network policy is %v", own)
	}
	monitor := o.copierMonitor.Spec
	if !matches(scraped.Spec.Selector, pod) || !matches(monitor.Selector.MatchLabels, scraped.Labels) {
		t.Error("the copier is not scraped")
	}
	if scraped.Labels[monitor.JobLabel] == "malachi" || matches(o.monitor.Spec.Selector.MatchLabels, scraped.Labels) {
		t.Error("the alerts count the copier as a broker")
	}
}

func TestChartRejectsInvalidCopiers(t *testing.T) {
	for values, want := range map[string]string{
		"copiers[0].name=East":           "at '/copiers/0/name'",
		"copiers[0].topic=a":             "additional properties 'topic' not allowed",
		"copiers[1].name=west":           "missing properties 'topics', 'sourceSecret'",
		"copiers[0].keySecret=ml_hidden": "copiers[0].keySecret: not a valid secret name",

		"config.admin_keys={sha256:" + strings.Repeat("ab", 32) + "}": "the copier needs an API key",
		strings.ReplaceAll(oneCopier, "[0]", "[1]"):                   "another copier has this name",
	} {
		out, err := render(t, "--set", "config.insecure=true,"+oneCopier, "--set", values)
		if err == nil || !strings.Contains(out, want) || strings.Contains(out, "hidden") {
			t.Errorf("%s: want %q, got %v: %.300s", values, want, err, out)
		}
	}
}
