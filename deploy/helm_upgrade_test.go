package deploy

import (
	"encoding/json"
	"fmt"
	"maps"
	"net/http"
	"net/http/httptest"
	"reflect"
	"strings"
	"testing"
	"time"

	apps "k8s.io/api/apps/v1"
	core "k8s.io/api/core/v1"
	meta "k8s.io/apimachinery/pkg/apis/meta/v1"
)

// liveRelease holds the objects that the chart can look up, by their path in the API.
type liveRelease map[string]any

// newLiveRelease has a pod of the template for each letter of states: Ready, Unready, Terminating
// or Missing.
func newLiveRelease(template core.PodTemplateSpec, states string) liveRelease {
	live := liveRelease{"/apis/apps/v1/namespaces/prod/statefulsets/logs": apps.StatefulSet{
		TypeMeta: meta.TypeMeta{APIVersion: "apps/v1", Kind: "StatefulSet"},
		Spec:     apps.StatefulSetSpec{Replicas: new(int32(len(states)))},
	}}
	for n, state := range states {
		pod := core.Pod{
			TypeMeta: meta.TypeMeta{APIVersion: "v1", Kind: "Pod"}, ObjectMeta: template.ObjectMeta,
			Spec: template.Spec,
		}
		ready := core.PodCondition{Type: core.PodReady, Status: core.ConditionTrue}
		switch state {
		case 'M':
			continue
		case 'U':
			ready.Status = core.ConditionFalse
		case 'T':
			pod.DeletionTimestamp = new(meta.Now())
		}
		pod.Status.Conditions = []core.PodCondition{{Type: core.PodScheduled, Status: core.ConditionTrue}, ready}
		live[fmt.Sprint("/api/v1/namespaces/prod/pods/logs-", n)] = pod
	}
	return live
}

// render renders the chart against a read-only imitation of an API server.
func (live liveRelease) render(t *testing.T, values string) (string, error) {
	t.Helper()
	responses := maps.Clone(live)
	responses["/version"] = map[string]string{"major": "1", "minor": "35", "gitVersion": "v1.35.0"}
	responses["/api"] = meta.APIVersions{Versions: []string{"v1"}}
	var groups meta.APIGroupList
	for group, kinds := range map[string][]string{
		"": {"Pod", "ConfigMap", "Service", "ServiceAccount", "PersistentVolumeClaim"}, "apps": {"StatefulSet"},
		"policy": {"PodDisruptionBudget"}, "networking.k8s.io": {"NetworkPolicy"},
		"rbac.authorization.k8s.io": {"Role", "RoleBinding"},
	} {
		list := meta.APIResourceList{GroupVersion: strings.TrimPrefix(group+"/v1", "/")}
		for _, kind := range kinds {
			list.APIResources = append(list.APIResources,
				meta.APIResource{Name: strings.ToLower(kind) + "s", Kind: kind, Namespaced: true})
		}
		if group == "" {
			responses["/api/v1"] = list
			continue
		}
		responses["/apis/"+list.GroupVersion] = list
		groups.Groups = append(groups.Groups, meta.APIGroup{
			Name: group, Versions: []meta.GroupVersionForDiscovery{{GroupVersion: list.GroupVersion, Version: "v1"}},
		})
	}
	responses["/apis"] = groups
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		object, ok := responses[r.URL.Path]
		if !ok {
			http.NotFound(w, r)
			return
		}
		w.Header().Set("Content-Type", "application/json")
		if err := json.NewEncoder(w).Encode(object); err != nil {
			t.Error(err)
		}
	}))
	defer server.Close()
	return render(t, "--dry-run=server", "--is-upgrade", "--disable-openapi-validation",
		"--kube-apiserver", server.URL, "--set", "config.insecure=true,"+values)
}

func TestChartRefusesUpgradesThatCanBlockWrites(t *testing.T) {
	const change = "config.log_level=debug"
	template := renderValues(t, "").set.Spec.Template
	for _, c := range []struct{ name, pods, values, refusal string }{
		{"healthy", "RRR", change, ""},
		{"takeover", "URR", change, "restart logs-2 while logs-0 is not ready"},
		{"missing pod", "RMR", "image.tag=next", "restart logs-2 while logs-1"},
		{"evicted pod", "TRR", "podAnnotations.a=b", "restart logs-2 while logs-0"},
		{"two unready pods", "URU", change, "restart logs-1 while logs-0"},
		{"fix of a failed upgrade", "RRU", change, ""},
		{"fix of a failed installation", "UUU", change, ""},
		{"no restart", "URR", "replicas=4,config.repair_rate=50MiB", ""},
		{"maintenance", "UUR", "maintenance=true", ""},
		{"forced", "URR", change + ",forceRevision=1", ""},
		{"forced for another revision", "URR", change + ",forceRevision=7", "--set forceRevision=1"},
		{"removal of a member", "RRRR", "replicas=3", "remove logs-3, which still runs"},
		{"removal of a pod that was never created", "RRRM", "replicas=3", ""},
	} {
		out, err := newLiveRelease(template, c.pods).render(t, c.values)
		if (err != nil) != (c.refusal != "") || !strings.Contains(out, c.refusal) {
			t.Errorf("%s: want the refusal %q, got %v: %.300s", c.name, c.refusal, err, out)
		}
	}
}

func TestChartProtectsPodsWithoutAStatefulSet(t *testing.T) {
	live := newLiveRelease(renderValues(t, "").set.Spec.Template, "RRRRR")
	delete(live, "/apis/apps/v1/namespaces/prod/statefulsets/logs")
	if out, err := live.render(t, "replicas=5,storage.size=1Ti"); err != nil {
		t.Errorf("got %v, want no error:\n%s", err, out)
	}
	if out, err := live.render(t, "replicas=3"); err == nil || !strings.Contains(out, "remove logs-4") {
		t.Errorf("got %v, want the text %q: %.300s", err, "remove logs-4", out)
	}
}

func TestChartRemovesAnUnreadyPodOnlyIfItIsNoMember(t *testing.T) {
	const podPath = "/api/v1/namespaces/prod/pods/logs-3"
	template := renderValues(t, "").set.Spec.Template
	if template.Spec.Containers[0].TerminationMessagePolicy != core.TerminationMessageFallbackToLogsOnError {
		t.Error("a pod's status lacks the reason for an exit")
	}
	type state struct {
		pod   core.Pod
		claim core.PersistentVolumeClaim
	}
	exit := func(code int32, message string) core.ContainerState {
		return core.ContainerState{Terminated: &core.ContainerStateTerminated{ExitCode: code, Message: message}}
	}
	for name, c := range map[string]struct {
		now, last   core.ContainerState
		change      func(*state)
		isRemovable bool
	}{
		"decommissioned": {now: exit(0, ""), last: exit(137, ""), isRemovable: true},
		"first restart":  {last: exit(0, ""), isRemovable: true},
		"later restart":  {last: exit(78, "broker a was removed from the cluster"), isRemovable: true},
		"unready":        {},
		"crashed":        {now: exit(137, ""), last: exit(0, "")},
		"damaged":        {last: exit(78, "damaged")},

		"back after SIGTERM": {last: exit(0, ""), change: func(s *state) {
			s.pod.Status.ContainerStatuses[0].Started = new(true)
		}},
		"in maintenance": {last: exit(0, ""), change: func(s *state) {
			s.pod.Labels = map[string]string{"malachi/maintenance": "logs"}
		}},
		"evicted":   {now: exit(0, ""), change: func(s *state) { s.pod.DeletionTimestamp = new(meta.Now()) }},
		"lost node": {change: func(s *state) { s.pod.Status.Phase = core.PodPending }},
		"never scheduled": {isRemovable: true, change: func(s *state) {
			s.pod.Status.Phase = core.PodPending
			s.pod.CreationTimestamp = s.claim.CreationTimestamp
		}},
		"no volume": {isRemovable: true, change: func(s *state) {
			s.pod.Status.Phase = core.PodPending
			s.claim.Status.Phase = core.ClaimPending
		}},
	} {
		var s state
		s.pod.TypeMeta = meta.TypeMeta{APIVersion: "v1", Kind: "Pod"}
		s.pod.CreationTimestamp = meta.Now()
		s.pod.Status = core.PodStatus{Phase: core.PodRunning, ContainerStatuses: []core.ContainerStatus{
			{Name: "malachi", State: c.now, LastTerminationState: c.last}, {Name: "sidecar", State: exit(0, "")},
		}}
		s.claim.TypeMeta = meta.TypeMeta{APIVersion: "v1", Kind: "PersistentVolumeClaim"}
		s.claim.CreationTimestamp = meta.NewTime(s.pod.CreationTimestamp.Add(-time.Hour))
		s.claim.Status.Phase = core.ClaimBound
		if c.change != nil {
			c.change(&s)
		}
		live := newLiveRelease(template, "RRRM")
		live[podPath] = s.pod
		live["/api/v1/namespaces/prod/persistentvolumeclaims/data-logs-3"] = s.claim
		out, err := live.render(t, "replicas=3")
		if (err == nil) != c.isRemovable || strings.Contains(out, "may still be a member") == c.isRemovable {
			t.Errorf("%s: got %v, want the removal allowed: %t: %.300s", name, err, c.isRemovable, out)
		}
	}
}

// A value changes either the pod or the file that all revisions share, never both.
func TestChartKeepsSettingsInTheirRevision(t *testing.T) {
	before := renderValues(t, "")
	for values, isShared := range map[string]bool{
		"config.bucket=s3://logs?pathstyle=true": false, "secrets.tls=a,secrets.gossip=b": false,
		"ports.kafka=9092": false, "replicas=4": true, "config.repair_rate=50MiB": true,
	} {
		after := renderValues(t, values)
		samePod := reflect.DeepEqual(before.set.Spec.Template, after.set.Spec.Template)
		sameFile := maps.Equal(before.config.Data, after.config.Data)
		if samePod != isShared || sameFile == isShared {
			t.Errorf("%s: same pod %v, same file %v", values, samePod, sameFile)
		}
	}
}

func TestChartMaintenanceKeepsThePodButStartsNoBroker(t *testing.T) {
	const values = "raftStorage.size=1Gi,secrets.bucket=a,secrets.tls=b"
	set := renderValues(t, values+",maintenance=true").set
	want := renderValues(t, values).set.Spec.Template.Spec
	want.Containers[0].Args = []string{"maintenance", "wait"}
	want.Containers[0].StartupProbe = nil
	want.Containers[0].LivenessProbe = nil
	if !reflect.DeepEqual(set.Spec.Template.Spec, want) {
		t.Errorf("got %v\nwant %v", set.Spec.Template.Spec, want)
	}
	if set.Spec.UpdateStrategy.Type != apps.OnDeleteStatefulSetStrategyType ||
		set.Spec.Template.Labels["malachi/maintenance"] != "logs" {
		t.Errorf("strategy %s, labels %v", set.Spec.UpdateStrategy.Type, set.Spec.Template.Labels)
	}
}

// With --reuse-values, Helm omits the defaults that a newer chart adds.
func TestChartNeedsNoDefaultsOfItsNewerValues(t *testing.T) {
	got := renderValues(t, "service=null,kafkaExternal=null,maintenance=null,forceRevision=null,envFrom=null,"+
		"extraVolumes=null,extraVolumeMounts=null,secrets.trustedCA=null,stopWait=null,nodePortRange=null,"+
		"copiers=null,slots=null")
	if !reflect.DeepEqual(got, renderValues(t, "")) {
		t.Errorf("the objects differ: %v", got)
	}
}

func TestChartLetsABrokerWaitToStopUnlessAProbeFails(t *testing.T) {
	const short = 75
	for values, want := range map[string]struct {
		setting string
		grace   int64
	}{
		"":                            {"3600s", short + 3600},
		"replicas=1":                  {"3600s", short + 3600},
		"stopWait=0":                  {"", short},
		"image.tag=other":             {"3600s", short + 3600},
		"image.tag=other,stopWait=60": {"60s", short + 60},
	} {
		o := renderValues(t, values)
		pod, setting := o.set.Spec.Template.Spec, o.expandEnv(0)["MALACHI_STOP_WAIT"]
		if grace := *pod.TerminationGracePeriodSeconds; setting != want.setting || grace != want.grace {
			t.Errorf("%q: stop_wait is %q and the grace period %d, want %v", values, setting, grace, want)
		}
		for _, probe := range []*core.Probe{pod.Containers[0].StartupProbe, pod.Containers[0].LivenessProbe} {
			if grace := probe.TerminationGracePeriodSeconds; grace == nil || *grace != short {
				t.Errorf("%q: a probe is %v", values, probe)
			}
		}
	}
}
