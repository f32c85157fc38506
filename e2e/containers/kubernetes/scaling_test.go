package kubernetes

import (
	"fmt"
	"strings"
	"testing"
)

// awaitBrokers waits until exactly n pods exist, and are the cluster's members.
func (s *shell) awaitBrokers(n int) {
	s.Helper()
	s.run(fmt.Sprintf(`kubectl wait statefulset/logs --for=jsonpath='{.status.replicas}'=%d --timeout=4m`, n))
	s.awaitHealth()
	s.await(`pod 0 broker list | grep -c logs-`, fmt.Sprintf("^%d$", n))
}

func TestScalingWithKubectl(t *testing.T) {
	t.Parallel()
	const section = "Scale with kubectl or an autoscaler"
	s := newShell(t)
	s.startMinIO()
	s.install("current", "--set scaling.enabled=true")
	clients := s.startLoad()
	founders := s.processes("logs-0 logs-1 logs-2")

	s.step("scale from 3 to 5")
	s.follow(section, 0)
	s.awaitBrokers(5)
	s.run(`pod 0 tiering flush`) // the next segments can have replicas on the new brokers
	clients.awaitProgress()

	s.step("upgrade, and restart the last pod")
	former := s.brokerID("logs-4")
	s.run(`change --set config.repair_rate=50MiB --wait
		kubectl delete pod logs-4
		kubectl wait pod/logs-4 --for=create
		kubectl wait pod/logs-4 --for=condition=Ready --timeout=3m`)
	s.awaitBrokers(5)
	if got := s.brokerID("logs-4"); got != former {
		s.Errorf("got broker %s after a restart, want %s", got, former)
	}

	s.step("scale from 5 to 3")
	s.run(`kubectl scale statefulset/logs --replicas=3`)
	s.awaitBrokers(3)
	s.run(`kubectl get pvc/data-logs-3 pvc/data-logs-4`)
	clients.verify()

	s.step("scale from 3 to 4, onto a used volume")
	s.run(`kubectl scale statefulset/logs --replicas=4`)
	s.awaitBrokers(4)
	if log := s.run(`kubectl logs logs-3`); !strings.Contains(log, "was decommissioned; joining as a new broker") {
		s.Errorf("logs-3 has not cleared its volume:\n%s", log)
	}
	clients.verify()
	if s.processes("logs-0 logs-1 logs-2") != founders {
		s.Error("scaling has restarted a broker")
	}
}
