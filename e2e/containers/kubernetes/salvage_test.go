package kubernetes

import (
	"slices"
	"testing"
)

// forwardPort lets the rest of a script reach the cluster with a local CLI.
const forwardPort = `: > forward.log
	kubectl port-forward pod/logs-3 :4040 >> forward.log 2>&1 &
	trap "kill $! || true" EXIT
	until port=$(grep -oPm 1 '127.0.0.1:\K\d+' forward.log); do kill -0 $!; sleep 1; done
	export MALACHI_SERVER=https://localhost:$port MALACHI_TLS_CA=ca.crt MALACHI_KEY_FILE=admin.key
`

// The cluster is recovered on logs-0, which has missed a topic that the other survivor has.
func TestSalvage(t *testing.T) {
	t.Parallel()
	s := newShell(t)
	s.startMinIO()
	s.install("current", "--set config.vnodes=1")
	s.run(`change --set replicas=4 --wait`)
	s.awaitHealth()
	lost := s.brokerID("logs-1") + "," + s.brokerID("logs-2")

	s.step("write without logs-0")
	s.follow("Maintenance mode", 0, "logs-1", "logs-0", "pod 1", "pod 0")
	// With four replicas, a write needs all three running brokers. Without the delay, the last
	// broker to stop can upload the segment that the first one has sealed, which leaves nothing to
	// salvage.
	s.run(`pod 1 policy update default --replication-factor 4 --tiering-delay 1h; pod 1 topic create late`)
	s.run(forwardPort + `seq 3 | malachi produce late`)

	s.step("recover on logs-0")
	s.follow("Lost quorum", 0, "logs-2", "logs-2 logs-3", "=3", "=4",
		"recover", "recover --without-comparing --lost "+lost)
	s.loseTwoVolumes()
	s.follow("Maintenance mode", 1)

	s.step("salvage")
	s.await(`pod 3 cluster salvage /data/broker/salvage --plan`, "3 records of topic late")
	s.run(forwardPort + s.block("Salvage", 0, "in 0 1", "in 3", "salvage0 salvage1", "salvage3"))
	if got := s.consume("late-salvaged"); !slices.Equal(got, []int{1, 2, 3}) {
		t.Errorf("salvaged %v", got)
	}
	s.run(`pod 3 maintenance delete /data/broker/salvage --yes`)
	s.awaitHealth()
}
