package deploy

import (
	"fmt"
	"reflect"
	"slices"
	"strings"
	"testing"

	rbac "k8s.io/api/rbac/v1"
)

const (
	withScaling       = "scaling.enabled=true"
	withExternalKafka = "ports.kafka=9092,kafkaExternal.advertise=$(POD_NAME).example.net:9094"
)

func TestChartLetsPodsReadOnlyTheirScale(t *testing.T) {
	for values, isOn := range map[string]bool{"": false, withScaling: true} {
		o := renderValues(t, values)
		pod := o.set.Spec.Template.Spec
		if *pod.AutomountServiceAccountToken != isOn || slices.Contains(o.kinds, "Role") != isOn ||
			(o.expandEnv(0)["MALACHI_STATEFULSET"] == "logs") != isOn {
			t.Errorf("%q: got the kinds %v and the variables %v, want scaling %v",
				values, o.kinds, o.expandEnv(0), isOn)
		}
		if policy := o.set.Spec.PersistentVolumeClaimRetentionPolicy; policy != nil {
			t.Errorf("%q: got the retention policy %v, want Kubernetes to keep all claims", values, policy)
		}
	}
	o := renderValues(t, withScaling)
	rules := []rbac.PolicyRule{{
		APIGroups: []string{"apps"}, Resources: []string{"statefulsets"}, ResourceNames: []string{o.set.Name},
		Verbs: []string{"get"},
	}}
	subjects := []rbac.Subject{
		{Kind: "ServiceAccount", Name: o.set.Spec.Template.Spec.ServiceAccountName, Namespace: "prod"},
	}
	if !reflect.DeepEqual(o.role.Rules, rules) || !slices.Equal(o.binding.Subjects, subjects) ||
		o.binding.RoleRef.Name != o.role.Name {
		t.Errorf("got %v and %v, want the rules %v for %v", o.role, o.binding, rules, subjects)
	}
}

func TestChartKeepsTheLiveScaleInAnUpgrade(t *testing.T) {
	const values = withScaling + "," + withExternalKafka + ",scaling.maxReplicas=6,replicas=4"
	installed := renderValues(t, values)
	if got := *installed.set.Spec.Replicas; got != 4 {
		t.Errorf("an installation has %d replicas, want 4", got)
	}
	for _, c := range []struct {
		pods               string
		isOrphaned         bool
		replicas, services int
	}{
		{"RRRRR", false, 5, 6},
		{"RRR", false, 3, 6},
		{"", false, 0, 6},
		{"RRRRRRRR", false, 8, 8},
		{"RRRRRT", true, 5, 6},
	} {
		live := newLiveRelease(installed.set.Spec.Template, c.pods)
		if c.isOrphaned {
			delete(live, "/apis/apps/v1/namespaces/prod/statefulsets/logs")
		}
		out, err := live.render(t, values)
		if err != nil {
			t.Fatalf("pods %q: got %v, want no error:\n%s", c.pods, err, out)
		}
		o := decode(t, out)
		if got := int(*o.set.Spec.Replicas); got != c.replicas || len(o.services) != 2+c.services {
			t.Errorf("pods %q: got %d replicas and %d Kafka Services, want %d and %d",
				c.pods, got, len(o.services)-2, c.replicas, c.services)
		}
		o.findService(t, fmt.Sprintf("logs-%d-kafka", c.services-1))
		if !reflect.DeepEqual(o.set.Spec.Template, installed.set.Spec.Template) {
			t.Errorf("pods %q: the upgrade restarts the pods, although no value has changed", c.pods)
		}
	}
}

func TestChartRejectsScalingThatCannotWork(t *testing.T) {
	for values, refusal := range map[string]string{
		"stopWait=0":              "time for its decommission",
		"replicas=1":              "set replicas: 3 or more",
		"replicas=2":              "set replicas: 3 or more",
		"slots=false":             "needs its slot",
		"config.statefulset=logs": "set scaling.enabled instead",
		withExternalKafka:         "scaling.maxReplicas",
		"ports.kafka=9092,kafkaExternal.type=NodePort,kafkaExternal.advertise=$(NODE_IP):3007$(POD_INDEX)," +
			"scaling.maxReplicas=11": "pod 10",
	} {
		out, err := render(t, "--set", "config.insecure=true,"+withScaling+","+values)
		if err == nil || !strings.Contains(out, refusal) {
			t.Errorf("%s: got %v, want the refusal %q: %.300s", values, err, refusal, out)
		}
	}
}
