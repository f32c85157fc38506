package kubernetes

import (
	"fmt"
	"testing"

	"github.com/malachilog/malachi/storage"
)

func TestUpgradeRollbackAndScaling(t *testing.T) {
	t.Parallel()
	s := newShell(t)
	s.startMinIO()
	s.install("0.8.0", "")
	clients := s.startLoad()

	s.step("upgrade from 0.8.0")
	s.useChart("current")
	s.follow("Upgrade or reconfigure", 0)
	s.run(fmt.Sprint("pod 0 cluster level ", storage.CurrentLevel)) // refused if a broker is old
	clients.verify()

	scaleUpAndDown(s, clients)
	clients.verify()

	failAndRollBack(s, clients)
	clients.verify()

	s.step("uninstall")
	s.run(`helm uninstall logs
		kubectl wait pods -l app.kubernetes.io/instance=logs --for=delete --timeout=3m`)
}

func scaleUpAndDown(s *shell, clients *load) {
	s.step("scale from 3 to 4")
	before := s.processes("logs-0 logs-1 logs-2")
	s.run(`change --set replicas=4 --wait`)
	s.run(`pod 0 tiering flush`) // the next segments can have replicas on the new broker
	clients.awaitProgress()

	s.step("scale from 4 to 3")
	s.wantRefusal(`change --set replicas=3`, "decommission")
	s.follow("Add and remove brokers", 0, "--wait ID", "--wait "+s.brokerID("logs-3"))
	s.awaitHealth()
	if s.processes("logs-0 logs-1 logs-2") != before {
		s.Error("scaling has restarted a broker")
	}
}

func failAndRollBack(s *shell, clients *load) {
	s.step("upgrade with a mistyped setting")
	before := s.processes("logs-1")
	s.run(`change --set 'config.bucket=s3://logs/a?region=us-east-1&pathstyle=true&endpoint=http://minio:9000'`)
	s.await(`kubectl logs logs-2`, "pathstyle")
	s.wantNoEviction("logs-1")
	clients.verify()

	s.step("crash a broker that the upgrade has not reached")
	s.crash("logs-0")
	clients.awaitQuorum() // needs logs-0, because logs-2 is down

	s.step("roll back")
	s.run(`helm rollback logs --wait`)
	s.awaitHealth()
	if s.processes("logs-1") != before {
		s.Error("the failed upgrade has restarted logs-1")
	}
}
