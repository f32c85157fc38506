package main

import (
	"encoding/json"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"go.opentelemetry.io/collector/otelcol"
)

type node struct {
	API string
	PID int
}

// await fails the test unless done becomes true within three minutes.
func await(t *testing.T, what string, done func() bool) {
	t.Helper()
	tick := time.NewTicker(250 * time.Millisecond)
	defer tick.Stop()
	for deadline := time.Now().Add(3 * time.Minute); !done(); <-tick.C {
		if time.Now().After(deadline) {
			t.Fatalf("timed out waiting for %s", what)
		}
	}
}

// startCluster runs three brokers until the test ends.
func startCluster(t *testing.T, malachi string) []node {
	t.Helper()
	dir := t.TempDir()
	dev := exec.Command(malachi, "dev", "--nodes", "3", "--api", "127.0.0.1:0", "--data", dir+"/data",
		"--ready-file", dir+"/ready")
	dev.Stderr = t.Output()
	if err := dev.Start(); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		_ = dev.Process.Signal(syscall.SIGTERM)
		_ = dev.Wait() // it may report the killed broker
	})
	var ready struct{ Nodes []node }
	await(t, "the cluster", func() bool {
		text, err := os.ReadFile(dir + "/ready")
		return err == nil && json.Unmarshal(text, &ready) == nil
	})
	return ready.Nodes
}

// balance forwards connections to the first broker that accepts them, and returns its address.
func balance(t *testing.T, nodes []node) string {
	t.Helper()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = l.Close() })
	pipe := func(to, from net.Conn) {
		_, _ = io.Copy(to, from)
		_ = to.Close()
	}
	go func() {
		for in, err := l.Accept(); err == nil; in, err = l.Accept() {
			for _, n := range nodes {
				if out, err := net.Dial("tcp", strings.TrimPrefix(n.API, "http://")); err == nil {
					go pipe(in, out)
					go pipe(out, in)
					break
				}
			}
		}
	}()
	return l.Addr().String()
}

// startRecipe runs a Collector with the configuration in docs/data/ingestion.md and both of its
// exporters, each to the topic of its name. It returns the address of the receiver.
func startRecipe(t *testing.T, brokers string) string {
	t.Helper()
	page, err := os.ReadFile("../../docs/data/ingestion.md")
	if err != nil {
		t.Fatal(err)
	}
	receiver, file := free(t), filepath.Join(t.TempDir(), "collector.yaml")
	recipe := strings.NewReplacer("127.0.0.1:4040", brokers, "127.0.0.1:4318", receiver).Replace(
		string(regexp.MustCompile("(?s)receivers:\n.*?\n```").Find(page)))
	if err := os.WriteFile(file, []byte(strings.TrimSuffix(recipe, "```")), 0o600); err != nil {
		t.Fatal(err)
	}
	config := []string{
		file, "yaml:service::pipelines::logs::exporters: [otlp_http, otlp_grpc]",
		"yaml:service::telemetry: {metrics: {level: none}, logs: {level: warn}}",
	}
	for _, name := range []string{"otlp_http", "otlp_grpc"} {
		config = append(config, fmt.Sprintf("yaml:exporters::%s: {headers: {Malachi-Topic: %[1]s}, "+
			"retry_on_failure: {initial_interval: 200ms, max_interval: 1s}}", name))
	}
	c, err := otelcol.NewCollector(settings(config...))
	if err != nil {
		t.Fatal(err)
	}
	over := make(chan error, 1)
	go func() { over <- c.Run(t.Context()) }()
	t.Cleanup(func() { <-over })
	await(t, "the Collector", func() bool {
		if len(over) > 0 {
			err := <-over
			close(over)
			t.Fatal(err)
		}
		return c.GetState() == otelcol.StateRunning
	})
	return receiver
}

// sendLogs sends one log record for each of several services.
func sendLogs(t *testing.T, receiver string, round, services int) {
	t.Helper()
	var resources []string
	for service := range services {
		resources = append(resources, fmt.Sprintf(
			`{"resource":{"attributes":[{"key":"service.name","value":{"stringValue":"s%d"}}]},`+
				`"scopeLogs":[{"logRecords":[{"body":{"stringValue":"r%d"}}]}]}`, service, round))
	}
	res, err := http.Post("http://"+receiver+"/v1/logs", "application/json",
		strings.NewReader(`{"resourceLogs":[`+strings.Join(resources, ",")+"]}"))
	if err != nil {
		t.Fatal(err)
	}
	_ = res.Body.Close()
	if res.StatusCode != http.StatusOK {
		t.Fatalf("got %+v, want status OK", res.Status)
	}
}

// The killed broker is the one that the Collector is connected to.
func TestCollectorLosesNoLogsWhenABrokerIsKilled(t *testing.T) {
	const rounds, services = 120, 16
	malachi := buildMalachi(t)
	nodes := startCluster(t, malachi)
	run := func(args ...string) ([]byte, error) {
		return exec.CommandContext(t.Context(), malachi, append(args, "--server", nodes[1].API)...).Output()
	}
	topics := []string{"otlp_http", "otlp_grpc"}
	for _, topic := range topics {
		await(t, "the topic "+topic, func() bool {
			_, err := run("topic", "create", topic, "--ranges", "4", "--if-not-exists")
			return err == nil
		})
	}
	await(t, "three voters in every Raft group", func() bool {
		var status struct{ Groups []struct{ Voters []string } }
		text, err := run("cluster", "status", "-o", "json")
		return err == nil && json.Unmarshal(text, &status) == nil &&
			!slices.ContainsFunc(status.Groups, func(g struct{ Voters []string }) bool { return len(g.Voters) < 3 })
	})
	record := regexp.MustCompile(`(?m)^(s\d+) \{.*"body":"(r\d+)"`)
	awaitRounds := func(n int) {
		for _, topic := range topics {
			await(t, fmt.Sprintf("%d rounds in %s", n, topic), func() bool {
				text, _ := run("consume", topic, "--exit-at-end", "--format", "%k %v") // it can fail in a failover
				distinct := map[string]bool{}
				for _, m := range record.FindAllStringSubmatch(string(text), -1) {
					distinct[m[1]+m[2]] = true
				}
				return len(distinct) == n*services
			})
		}
	}
	receiver := startRecipe(t, balance(t, nodes))
	for round := range rounds {
		switch round {
		case 1:
			awaitRounds(1)
		case rounds / 2: // the exporters are still working on the previous rounds
			if err := syscall.Kill(nodes[0].PID, syscall.SIGKILL); err != nil {
				t.Fatal(err)
			}
		}
		sendLogs(t, receiver, round, services)
	}
	awaitRounds(rounds)
}
