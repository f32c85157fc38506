package deploy

import (
	"reflect"
	"strings"
	"testing"
)

func TestChartAddsAWriterOfTablesWithoutChangingTheBrokers(t *testing.T) {
	const writer = `tables=[{"name": "lake", "topics": ["shop.*", "!shop.test"], "to": "s3://lake/t?region=r",` +
		`"keySecret": "key", "envFrom": [{"secretRef": {"name": "lake"}}]}]`
	const monitored = "serviceMonitor.enabled=true"
	without, with := renderValues(t, monitored), renderValues(t, monitored, "--set-json", writer)
	if len(with.copiers) != 1 || !reflect.DeepEqual(without.set, with.set) {
		t.Fatalf("%d deployments, or the brokers have changed", len(with.copiers))
	}
	template := with.copiers[0].Spec.Template
	pod, c := template.Spec, template.Spec.Containers[0]
	const want = "malachi-iceberg sync --follow --metrics=:4041 shop.* !shop.test --to=s3://lake/t?region=r"
	if got := strings.Join(append(c.Command, c.Args...), " "); got != want {
		t.Errorf("got %q, want %q", got, want)
	}
	if c.EnvFrom[0].SecretRef.Name != "lake" ||
		findSecretFile(pod, findVariable(pod, "MALACHI_KEY_FILE")) != "key/key" {
		t.Errorf("the writer lacks a secret: %v", c)
	}
	if c.VolumeMounts[0].MountPath != "/tmp" || pod.Volumes[0].EmptyDir == nil || pod.ServiceAccountName != "" {
		t.Errorf("the writer has no temporary directory, or has a service account: %v", pod)
	}
	rules := with.network.Spec.Ingress
	if !matches(rules[len(rules)-1].From[0].PodSelector.MatchLabels, template.Labels) ||
		!matches(with.copierMonitor.Spec.Selector.MatchLabels, template.Labels) {
		t.Error("the writer cannot reach the brokers, or is not scraped")
	}
}

func TestChartRefusesAWriterThatWouldLoseItsTables(t *testing.T) {
	for _, destination := range []string{``, `, "to": "/tmp/lake"`} {
		out, err := render(t, "--set-json", `tables=[{"name": "lake", "topics": ["a"]`+destination+`}]`)
		if err == nil || !strings.Contains(out, "tables") {
			t.Errorf("%q: got %v: %.200s", destination, err, out)
		}
	}
}
