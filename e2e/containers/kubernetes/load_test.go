package kubernetes

import (
	"fmt"
	"slices"
	"strconv"
	"strings"
	"testing"
)

// keys is the number of keys in ../load.
const keys = 8

// load is a running ../load.
type load struct {
	*shell
	prefix string // of its topics
	output string // a script that prints its output
	// excusedRejoins is how many of the first rejoins a lost quorum explains.
	excusedRejoins int
}

func (l *load) topics() []string {
	return []string{
		l.prefix + "native", l.prefix + "native-transactions", l.prefix + "kafka", l.prefix + "kafka-transactions",
	}
}

func (l *load) createTopics() {
	l.Helper()
	for _, topic := range l.topics() {
		if strings.HasSuffix(topic, "native") {
			l.run("pod 0 topic create --ranges 4 " + topic)
		} else {
			l.run("pod 0 topic create --kafka-partitions 3 " + topic)
		}
	}
}

// startLoad starts clients in a pod.
func (s *shell) startLoad() *load {
	s.Helper()
	l := &load{shell: s, output: "kubectl logs load -c load"}
	l.createTopics()
	s.run(`kubectl create secret generic client --from-file=admin.key --from-file=trusted.crt
		sed "s/NAMESPACE/$NAMESPACE/" "$TESTDATA/load.yaml" | kubectl create -f -
		kubectl wait pod/load --for=condition=Ready --timeout=3m`)
	l.awaitProgress()
	return l
}

// startOutsideLoad starts clients that reach the brokers only through node ports.
func (s *shell) startOutsideLoad() *load {
	s.Helper()
	l := &load{shell: s, prefix: "outside-", output: "cat outside.log"}
	l.createTopics()
	s.run(`touch outside.log`)
	s.start(`port=$(kubectl get service/logs -o jsonpath='{.spec.ports[0].nodePort}')
		exec "$ROOT/bin/containers/load" -api https://$NODE:$port -kafka $NODE:30070 -prefix outside- \
			-key-file admin.key -tls-ca trusted.crt >> outside.log 2>&1`)
	l.awaitProgress()
	return l
}

// history is what the clients have reported. The maps hold the records' numbers by topic.
type history struct {
	acknowledged, consumed map[string][]int
	rejoins, failures      []string
}

func (l *load) history() history {
	l.Helper()
	h := history{acknowledged: map[string][]int{}, consumed: map[string][]int{}}
	for line := range strings.Lines(l.run(l.output)) {
		var event, topic string
		var number int
		fmt.Sscan(line, &event, &topic, &number)
		switch event {
		case "acknowledged":
			h.acknowledged[topic] = append(h.acknowledged[topic], number)
		case "consumed":
			h.consumed[topic] = append(h.consumed[topic], number)
		case "rejoining":
			h.rejoins = append(h.rejoins, line)
		case "failed":
			h.failures = append(h.failures, line)
		}
	}
	return h
}

// awaitProgress waits until every writer has written every key again.
func (l *load) awaitProgress() (now history) {
	l.Helper()
	before := l.history()
	l.poll("every writer makes progress", func() error {
		now = l.history()
		for _, topic := range l.topics() {
			if len(now.acknowledged[topic]) < len(before.acknowledged[topic])+keys {
				return fmt.Errorf("%s is blocked; failures: %q", topic, now.failures)
			}
		}
		return nil
	})
	return now
}

// read returns a topic's records. For Kafka's topics it uses kcat, which shares no code with the
// writers or the brokers.
func (l *load) read(topic string) []int {
	l.Helper()
	if !strings.Contains(topic, "kafka") {
		return l.consume(topic)
	}
	return l.numbers(`kubectl exec load -c tools -- kcat -C -e -q -b logs.$NAMESPACE.svc:9092 \
		-X security.protocol=SASL_SSL -X ssl.ca.location=/client/trusted.crt \
		-X sasl.mechanism=PLAIN -X sasl.username=load -X sasl.password=$(cat admin.key) -t ` + topic)
}

func (s *shell) consume(topic string) []int {
	s.Helper()
	return s.numbers("pod 0 consume --exit-at-end " + topic)
}

func (s *shell) numbers(script string) (out []int) {
	s.Helper()
	for word := range strings.FieldsSeq(s.run(script)) {
		n, err := strconv.Atoi(word)
		if err != nil {
			s.Fatalf("%s: got %v, want no error", script, err)
		}
		out = append(out, n)
	}
	return out
}

// verify checks that the clients still work and have seen no error, and that every acknowledged
// record is stored and has reached its consumer group.
func (l *load) verify() {
	l.Helper()
	h, total := l.awaitProgress(), 0
	for _, topic := range l.topics() {
		if err := compare(h.acknowledged[topic], l.read(topic)); err != nil {
			l.Errorf("topic %s: %v", topic, err)
		}
		total += len(h.acknowledged[topic])
	}
	later := l.awaitConsumers(h.acknowledged)
	if seen := slices.Concat(later.failures, later.rejoins[l.excusedRejoins:]); len(seen) > 0 {
		l.Errorf("clients saw errors:\n%s", strings.Join(seen, ""))
	}
	l.step(fmt.Sprintf("compared %d acknowledged records", total))
}

// awaitQuorum waits until all clients have resumed after a loss of the quorum, and excuses the
// rejoins so far. Call verify before the loss, so that this excuses no earlier ones.
//
// Without a quorum, a group has no coordinator. If franz-go asks a stopped broker for the
// coordinator and its next attempt fails too, it reports the refused connection and rejoins.
func (l *load) awaitQuorum() {
	l.Helper()
	resumed := l.awaitConsumers(l.awaitProgress().acknowledged)
	l.excusedRejoins = len(resumed.rejoins)
}

// awaitConsumers waits until the consumer groups have received their topics' records.
func (l *load) awaitConsumers(records map[string][]int) (now history) {
	l.Helper()
	l.poll("the consumer groups get every record", func() error {
		now = l.history()
		for _, topic := range []string{l.prefix + "native", l.prefix + "kafka"} {
			if missing := subtract(records[topic], now.consumed[topic]); len(missing) > 0 {
				return fmt.Errorf("%s lacks %v", topic, missing)
			}
		}
		return nil
	})
	return now
}

// compare checks that each acknowledged record is stored once, and in the order of its key.
// acknowledged is sorted.
func compare(acknowledged, stored []int) error {
	if missing := subtract(acknowledged, stored); len(missing) > 0 {
		return fmt.Errorf("%d of %d acknowledged records are missing: %v", len(missing), len(acknowledged), missing)
	}
	var last [keys]int
	for _, n := range stored {
		if _, found := slices.BinarySearch(acknowledged, n); !found {
			continue // a write that has failed can be stored at any later time
		}
		if n <= last[n%keys] {
			return fmt.Errorf("record %d follows record %d of the same key", n, last[n%keys])
		}
		last[n%keys] = n
	}
	return nil
}

// subtract returns the numbers of a that are not in b.
func subtract(a, b []int) []int {
	b = slices.Sorted(slices.Values(b))
	return slices.DeleteFunc(slices.Clone(a), func(n int) bool {
		_, found := slices.BinarySearch(b, n)
		return found
	})
}

func TestComparisonFindsLossDuplicatesAndReordering(t *testing.T) {
	acknowledged := []int{1, 2, 9}
	if err := compare(acknowledged, []int{2, 1, 17, 9}); err != nil {
		t.Error(err)
	}
	for _, stored := range [][]int{{1, 2}, {1, 2, 9, 2}, {9, 2, 1}} {
		if compare(acknowledged, stored) == nil {
			t.Errorf("%v passes", stored)
		}
	}
}
