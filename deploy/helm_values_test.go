package deploy

import (
	"fmt"
	"os"
	"os/exec"
	"path"
	"reflect"
	"slices"
	"strings"
	"testing"

	core "k8s.io/api/core/v1"
)

// renderValues returns the objects of a release that needs no certificates.
func renderValues(t *testing.T, values string, args ...string) objects {
	t.Helper()
	out, err := render(t, append([]string{"--set", "config.insecure=true," + values}, args...)...)
	if err != nil {
		t.Fatalf("got %v, want no error:\n%s", err, out)
	}
	return decode(t, out)
}

// expandEnv returns the variables of a pod, without those from secrets. Like a kubelet, it expands
// only references to earlier variables.
func (o *objects) expandEnv(ordinal int) map[string]string {
	fields := map[string]string{
		"metadata.name": fmt.Sprint(o.set.Name, "-", ordinal),
		"status.hostIP": "127.0.0.1",
		"metadata.labels['apps.kubernetes.io/pod-index']": fmt.Sprint(ordinal),
		"metadata.labels['topology.kubernetes.io/zone']":  "a",
	}
	env := map[string]string{}
	references := []string{"$$", "$"}
	for _, e := range o.set.Spec.Template.Spec.Containers[0].Env {
		if e.ValueFrom == nil {
			env[e.Name] = strings.NewReplacer(references...).Replace(e.Value)
		} else if e.ValueFrom.FieldRef != nil {
			env[e.Name] = fields[e.ValueFrom.FieldRef.FieldPath]
		}
		references = append(references, "$("+e.Name+")", env[e.Name])
	}
	return env
}

func (o *objects) findService(t *testing.T, name string) core.Service {
	t.Helper()
	i := slices.IndexFunc(o.services, func(s core.Service) bool { return s.Name == name })
	if i < 0 {
		t.Fatalf("there is no service %s", name)
	}
	return o.services[i]
}

// findSecret returns the secret whose files Kubernetes keeps current in a directory, or "".
func (o *objects) findSecret(dir string) string {
	pod := o.set.Spec.Template.Spec
	for _, m := range pod.Containers[0].VolumeMounts {
		for _, v := range pod.Volumes {
			if m.MountPath == dir && m.SubPath == "" && v.Name == m.Name && v.Secret != nil {
				return v.Secret.SecretName
			}
		}
	}
	return ""
}

func TestChartPassesSettingsLiterally(t *testing.T) {
	o := renderValues(t, "zones=true", "--set-json", `config={"cluster_name": "$(POD_NAME) $$ \"a\": #b",
		"vnodes": 1024, "eager_heads": false, "allowed_hosts": ["a", "b"], "attributes": {"rack": "010"}}`)
	env := o.expandEnv(0)
	for name, want := range map[string]string{
		"CLUSTER_NAME": `$(POD_NAME) $$ "a": #b`, "VNODES": "1024", "EAGER_HEADS": "false", "ALLOWED_HOSTS": "a,b",
		"ATTRIBUTES": "zone=a,rack=010",
	} {
		if got := env["MALACHI_"+name]; got != want {
			t.Errorf("%s is %q, want %q", name, got, want)
		}
	}
}

func TestChartMountsSecretsSoThatTheyRotate(t *testing.T) {
	o := renderValues(t, "", "--set-json", `secrets={"bucket": "s3", "azure": "az", "schemaRegistry": "registry",
		"tls": "certs", "publicTLS": "web", "clientCA": "clients", "gossip": "keys", "trustedCA": "private"}`)
	env := o.expandEnv(0)
	for name, want := range map[string]string{
		"AWS_ACCESS_KEY_ID_FILE":                "s3/AWS_ACCESS_KEY_ID",
		"AWS_SECRET_ACCESS_KEY_FILE":            "s3/AWS_SECRET_ACCESS_KEY",
		"AZURE_STORAGE_KEY_FILE":                "az/AZURE_STORAGE_KEY",
		"MALACHI_SCHEMA_REGISTRY_USER_FILE":     "registry/user",
		"MALACHI_SCHEMA_REGISTRY_PASSWORD_FILE": "registry/password",
		"MALACHI_TLS_CERT":                      "certs/tls.crt",
		"MALACHI_TLS_KEY":                       "certs/tls.key",
		"MALACHI_TLS_CA":                        "certs/ca.crt",
		"MALACHI_TLS_PUBLIC_CERT":               "web/tls.crt",
		"MALACHI_TLS_PUBLIC_KEY":                "web/tls.key",
		"MALACHI_TLS_CLIENT_CA":                 "clients/ca.crt",
		"MALACHI_GOSSIP_KEYS":                   "keys/gossip.keys",
	} {
		if got := o.findSecret(path.Dir(env[name])) + "/" + path.Base(env[name]); got != want {
			t.Errorf("%s names %s, want %s", name, got, want)
		}
	}
	if dir, ok := strings.CutPrefix(env["SSL_CERT_DIR"], "/etc/ssl/certs:"); !ok || o.findSecret(dir) != "private" {
		t.Errorf("SSL_CERT_DIR is %q", env["SSL_CERT_DIR"])
	}
}

func TestChartPassesOperatorValues(t *testing.T) {
	o := renderValues(t, "service.type=NodePort,service.nodePort=30040,service.annotations.a=b,"+
		"envFrom[0].secretRef.name=otlp,extraVolumes[0].name=keys,extraVolumes[0].secret.secretName=jwks,"+
		"extraVolumeMounts[0].name=keys,extraVolumeMounts[0].mountPath=/keys")
	s := o.findService(t, "logs")
	if s.Spec.Type != core.ServiceTypeNodePort || s.Spec.Ports[0].NodePort != 30040 || s.Annotations["a"] != "b" {
		t.Errorf("the service is %v", s)
	}
	c := o.set.Spec.Template.Spec.Containers[0]
	if len(c.EnvFrom) != 1 || c.EnvFrom[0].SecretRef.Name != "otlp" || o.findSecret("/keys") != "jwks" {
		t.Errorf("the container is %v", c)
	}
}

// Kubernetes refuses a request above its limit, and takes a missing request from the limit.
func TestChartRequestsResourcesOnlyIfNoneAreGiven(t *testing.T) {
	for values, want := range map[string]int{"": 2, "resources.limits.memory=480Mi": 0} {
		if got := renderValues(t, values).set.Spec.Template.Spec.Containers[0].Resources.Requests; len(got) != want {
			t.Errorf("%q requests %v", values, got)
		}
	}
}

func TestChartRoutesEachExternalKafkaAddressToItsPod(t *testing.T) {
	for _, c := range []struct {
		values, listener string
		port, nodePort   int32
	}{
		{"$(NODE_IP):3009$(POD_INDEX),kafkaExternal.type=NodePort", "127.0.0.1:30092&tls=off", 30092, 30092},
		{"$(POD_NAME).test:443,secrets.tls=a", "logs-2.test:443&tls=on", 443, 0},
		{"k$(POD_INDEX).test:443,secrets.tls=a,kafkaExternal.tls=false", "k2.test:443&tls=off", 443, 0},
	} {
		o := renderValues(t,
			"ports.kafka=9092,kafkaExternal.annotations.name=$(POD_NAME),kafkaExternal.advertise="+c.values)
		env := o.expandEnv(2)
		if env["MALACHI_KAFKA_LISTENERS"] != "external://0.0.0.0:9094?advertise="+c.listener ||
			env["MALACHI_KAFKA_ADVERTISE"] != "" {
			t.Errorf("%s: the variables are %v", c.values, env)
		}
		s := o.findService(t, "logs-2-kafka")
		port := s.Spec.Ports[0]
		if port.Port != c.port || port.NodePort != c.nodePort || s.Annotations["name"] != "logs-2" ||
			s.Spec.Selector["statefulset.kubernetes.io/pod-name"] != "logs-2" || !s.Spec.PublishNotReadyAddresses {
			t.Errorf("%s: the service is %v", c.values, s)
		}
		target := core.ContainerPort{Name: port.TargetPort.StrVal, ContainerPort: 9094}
		open := o.network.Spec.Ingress[1].Ports
		if !slices.Contains(o.set.Spec.Template.Spec.Containers[0].Ports, target) ||
			open[len(open)-1].Port.StrVal != target.Name {
			t.Errorf("%s: clients cannot reach %v", c.values, target)
		}
	}
}

func TestChartRejectsUnreachableKafkaAddresses(t *testing.T) {
	const valid = "config.insecure=true,ports.kafka=9092,kafkaExternal.advertise=$(POD_NAME):30090"
	for values, want := range map[string]string{
		"kafkaExternal.advertise=same:9094": "its own address",
		"kafkaExternal.type=NodePort":       "its own node port",
		"kafkaExternal.port=9092":           "ports.kafka already uses",
		"kafkaExternal.tls=true":            "requires certificates",
		"config.kafka_listeners={a}":        "set kafkaExternal instead",

		"replicas=11,kafkaExternal.advertise=node:3009$(POD_INDEX)": "invalid port 300910",
	} {
		if out, err := render(t, "--set", valid, "--set", values); err == nil || !strings.Contains(out, want) {
			t.Errorf("%s: want %q, got %v: %.300s", values, want, err, out)
		}
	}
}

func TestChartChecksNodePorts(t *testing.T) {
	const base = "config.insecure=true,ports.kafka=9092,service.type=NodePort,kafkaExternal.type=NodePort,"
	for values, want := range map[string]string{
		"service.nodePort=32767":                        "",
		"service.nodePort=32768":                        "32768 is outside 30000-32767",
		"service.nodePort=4040,nodePortRange=4040-5000": "",
		"kafkaExternal.advertise=a:909$(POD_INDEX)":     "9090 is outside",

		"kafkaExternal.advertise=a:3009$(POD_INDEX),service.nodePort=30091": "already uses this port",
	} {
		if out, err := render(t, "--set", base+values); (err == nil) != (want == "") || !strings.Contains(out, want) {
			t.Errorf("%s: want %q, got %v: %.300s", values, want, err, out)
		}
	}
}

func TestChartChecksFieldsAgainstTheServiceType(t *testing.T) {
	const base = "config.insecure=true,ports.kafka=9092,kafkaExternal.advertise=a:3007$(POD_INDEX),"
	for _, c := range []struct{ values, refusal string }{
		{"service.externalTrafficPolicy=Local", "service.type to NodePort or LoadBalancer"},
		{"service.externalTrafficPolicy=Local,service.type=NodePort,kafkaExternal.loadBalancerClass=a", ""},
		{"kafkaExternal.loadBalancerSourceRanges={192.0.2.0/24},kafkaExternal.type=NodePort", "to LoadBalancer"},
	} {
		out, err := render(t, "--set", base+c.values)
		if (err != nil) != (c.refusal != "") || !strings.Contains(out, c.refusal) {
			t.Errorf("%s: want the refusal %q, got %v: %.300s", c.values, c.refusal, err, out)
		}
	}
}

func TestChartTreatsNullAsUnset(t *testing.T) {
	got := renderValues(t, "ports.kafka=null,config.bucket=null,config.log_level=null,config.admin_keys=null,"+
		"config.attributes.rack=null,env.A=null,podLabels.a=null,service.annotations.a=null,resources.limits=null")
	if !reflect.DeepEqual(got, renderValues(t, "")) {
		t.Errorf("the objects differ: %v", got)
	}
}

func TestChartWarnsOfExposedPorts(t *testing.T) {
	const service, kafka, internal = "service.type exposes", "kafkaExternal exposes", "resolve only in pods"
	for values, want := range map[string][]string{
		"service=null,kafkaExternal=null":          nil,
		"service.type=LoadBalancer":                {service, internal},
		"kafkaExternal.advertise=$(POD_NAME):9094": {kafka},

		"service.type=NodePort,config.admin_keys={sha256:" + strings.Repeat("ab", 32) + "}": {internal},
	} {
		// `helm template` omits the notes.
		cmd := exec.CommandContext(t.Context(), helm(t), "install", "logs", "helm/malachi", "--dry-run=client",
			"--set", "config.insecure=true,ports.kafka=9092,"+values)
		cmd.Env = append(os.Environ(), "HOME="+t.TempDir(), "KUBECONFIG="+os.DevNull)
		out, err := cmd.CombinedOutput()
		if err != nil {
			t.Fatalf("got %v, want no error: %s", err, out)
		}
		for _, note := range []string{service, kafka, internal} {
			if got := strings.Contains(string(out), note); got != slices.Contains(want, note) {
				t.Errorf("%s: the notes contain %q: %v", values, note, got)
			}
		}
	}
}
