// Package compose runs the documented commands of deploy/compose and of the release's image on a
// Docker engine. The tests publish the documented ports, so they do not run in parallel.
package compose

import (
	"fmt"
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"
)

const partitions = 6

// kafkaClients defines two commands that run kcat. The container cannot reach the host's loopback
// ports, and the host cannot resolve the brokers' names, so each needs its own listener.
const kafkaClients = `
options=(-q -t orders -X security.protocol=SASL_PLAINTEXT -X sasl.mechanism=PLAIN -X sasl.username=malachi
  -X "sasl.password=$(cat admin.key)")
on_host() { timeout 180 kcat -b 127.0.0.1:9092 "${options[@]}" "$@"; }
in_container() {
  docker run --rm --interactive --init --network "${COMPOSE_PROJECT_NAME}_inner" --entrypoint timeout \
    localhost/malachi-test-tools:1 180 kcat -b broker1:9092 "${options[@]}" "$@"
}`

func TestComposeFollowsItsREADME(t *testing.T) {
	s := newShell(t)
	blocks := readBlocks(t, "deploy/compose/README.md", 3)
	start, monitor, stop := blocks[0], blocks[1], blocks[2]

	// The copy leaves out the user's .env and admin.key, which git ignores.
	s.run(`git -C "$REPOSITORY" -c safe.directory='*' ls-files -z --cached --others --exclude-standard |
		tar -c -C "$REPOSITORY" --null --ignore-failed-read -T - 2>/dev/null | tar -x
		sed -i 's/^# COMPOSE_FILE=/COMPOSE_FILE=/' deploy/compose/.env.example
		docker load --input "$REPOSITORY/bin/containers/tools.tar"`)
	if os.Getenv("TEST_DOCKER_BUILT_IN") == "true" {
		createStandIns(t, s)
	}
	compose := fmt.Sprintf("cd '%s/deploy/compose' && docker compose --profile minio --profile obs", s.Dir)
	s.cleanUp(compose+" logs --tail 40", compose+" down --volumes --rmi local --timeout 0")

	s.run(start)
	s.Prelude = "cd deploy/compose\n" + regexp.MustCompile(`(?m)^malachi\(\).*`).FindString(start) + kafkaClients
	s.run(monitor)

	s.run(fmt.Sprintf("malachi topic create orders --kafka-partitions %d", partitions))
	written := writeOrders(s, "first")
	checkOrders(s, written)
	s.await("Prometheus scrapes every broker",
		`curl -fsS 'http://127.0.0.1:9090/api/v1/query?query=sum(up)' | grep -F '"3"'`)

	s.run("docker compose kill broker2")
	s.run("echo again | malachi produce greetings")
	checkRecords(s, consumeOrders, written)
	s.run("docker compose up --detach --wait")
	written = append(written, writeOrders(s, "second")...)

	s.run(stop)
	if left := s.run(`docker ps --all --filter "name=$COMPOSE_PROJECT_NAME" --format '{{.Names}}'`); left != "" {
		t.Errorf("these containers remain:\n%s", left)
	}
	s.run("docker compose up --detach --wait")
	checkOrders(s, written)
	checkRecords(s, "malachi consume greetings --exit-at-end", []string{"hello", "again"})
}

// writeOrders writes to each partition with each Kafka client, and returns "PARTITION:VALUE" of
// every record.
func writeOrders(s *shell, round string) (written []string) {
	s.t.Helper()
	for _, client := range []string{"on_host", "in_container"} {
		var script strings.Builder
		for partition := range partitions {
			value := round + "-" + client
			fmt.Fprintf(&script, "echo %s | %s -P -p %d -X enable.idempotence=true\n", value, client, partition)
			written = append(written, fmt.Sprintf("%d:%s", partition, value))
		}
		s.run(script.String())
	}
	return written
}

const consumeOrders = "malachi consume orders --exit-at-end --format %p:%v"

func checkOrders(s *shell, want []string) {
	s.t.Helper()
	checkRecords(s, `on_host -C -e -f '%p:%s\n'`, want)
	checkRecords(s, `in_container -C -e -f '%p:%s\n'`, want)
	checkRecords(s, consumeOrders, want)
}

// checkRecords compares the lines on a consumer's standard output with want, in any order.
func checkRecords(s *shell, consumer string, want []string) {
	s.t.Helper()
	s.run(consumer + " >records")
	out, err := s.Run("cat records")
	got := slices.Sorted(strings.FieldsSeq(out))
	want = slices.Sorted(slices.Values(want))
	if err != nil || !slices.Equal(got, want) {
		s.t.Errorf("%s: got %q, %v; want %q", consumer, got, err, want)
	}
}
