package deploy

import (
	"slices"
	"strings"
	"testing"

	"github.com/compose-spec/compose-go/v2/cli"
	core "k8s.io/api/core/v1"
)

func TestComposeAdvertisesEachKafkaPort(t *testing.T) {
	opts, err := cli.NewProjectOptions(
		[]string{"compose/compose.yaml", "compose/kafka.yaml"},
		cli.WithEnv([]string{key}),
	)
	if err != nil {
		t.Fatal(err)
	}
	p, err := opts.LoadProject(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	malachi, addresses := build(t), map[string]bool{}
	for _, s := range p.Services {
		checkBroker(t, malachi, s)
		if s.Environment["MALACHI_KAFKA_ADVERTISE"] != nil || *s.Environment["MALACHI_ADVERTISE"] != s.Name {
			t.Errorf("%s does not advertise its name to containers", s.Name)
		}
		for _, port := range s.Ports {
			address := port.HostIP + ":" + port.Published
			listener := "host://0.0.0.0:9094?advertise=" + address
			if port.Target == 9094 && *s.Environment["MALACHI_KAFKA_LISTENERS"] == listener {
				addresses[address] = true
			}
		}
	}
	if len(addresses) != 3 {
		t.Errorf("the brokers publish and advertise %v", addresses)
	}
}

func TestChartOpensTheKafkaPortOnlyOnRequest(t *testing.T) {
	if out, err := render(
		t,
		"--set",
		"config.insecure=true",
	); err != nil ||
		strings.Contains(strings.ToLower(out), "kafka") {
		t.Errorf("got %v, want no mention of Kafka:\n%s", err, out)
	}
	malachi := build(t)
	for _, address := range []string{"", "$(POD_NAME).example.net:9094"} {
		out, err := render(t, "--set", "config.insecure=true,config.kafka_auto_create=true,ports.kafka=9092",
			"--set", "kafkaAdvertise="+address)
		if err != nil {
			t.Fatalf("got %v, want no error:\n%s", err, out)
		}
		o := decode(t, out)
		checkPod(t, malachi, o)
		for _, s := range o.services {
			if !slices.ContainsFunc(s.Spec.Ports, func(p core.ServicePort) bool { return p.Port == 9092 }) {
				t.Errorf("service %s lacks the port", s.Name)
			}
		}
		if ports := o.network.Spec.Ingress[1].Ports; ports[len(ports)-1].Port.StrVal != "kafka" {
			t.Errorf("clients may reach %v", ports)
		}
		env := o.set.Spec.Template.Spec.Containers[0].Env
		if slices.Contains(env, core.EnvVar{Name: "MALACHI_KAFKA_ADVERTISE", Value: address}) != (address != "") {
			t.Errorf("%q gives %v", address, env)
		}
	}
	for values, want := range map[string]string{
		"config.kafka=0.0.0.0:9092":                 "set ports.kafka",
		"config.kafka_auto_create=true":             "set ports.kafka",
		"ports.kafka=9092,kafkaAdvertise=same:9092": "each broker needs its own address",
	} {
		if out, err := render(t, "--set", "config.insecure=true,"+values); err == nil || !strings.Contains(out, want) {
			t.Errorf("%s: got %v, want the text %q: %s", values, err, want, out)
		}
	}
}
