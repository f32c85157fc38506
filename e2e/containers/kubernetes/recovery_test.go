package kubernetes

import (
	"fmt"
	"slices"
	"strings"
	"testing"
)

func TestLostVolumes(t *testing.T) {
	t.Parallel()
	s := newShell(t)
	s.startMinIO()
	s.install("current", "")
	clients := s.startLoad()

	s.step("replace one volume")
	s.follow("Replace a disk", 0)
	s.awaitHealth()
	clients.verify()

	restore(s, recoverQuorum(s, clients))
}

// recoverQuorum loses two volumes. It returns the acknowledged records that remain, by topic.
func recoverQuorum(s *shell, clients *load) map[string][]int {
	s.step("lose two volumes")
	uploaded := clients.history()
	s.run(`pod 0 tiering flush`)
	clients.awaitProgress()
	s.loseTwoVolumes()
	s.run(`kubectl wait pod/logs-0 --for=condition=Ready=false --timeout=3m`)

	s.step("recover the quorum")
	plan := s.follow("Lost quorum", 0)
	beforeRecovery := clients.history()
	s.await(`pod 1 maintenance list /data`, "broker/")
	s.run(`pod 1 maintenance move /data/broker /data/broker.lost
		pod 1 maintenance archive /data/broker.lost | tar -t | grep LOCK
		pod 1 maintenance delete /data/broker.lost --yes`)
	s.follow("Maintenance mode", 1)
	s.awaitHealth()

	kept := clients.awaitProgress().acknowledged
	for topic, acknowledged := range kept {
		stored := clients.read(topic)
		// Only records in open segments can be lost, and only if the plan names the topic.
		var lost []int
		if strings.Contains(plan, "topic "+topic+", segment") {
			lost = subtract(beforeRecovery.acknowledged[topic], slices.Concat(uploaded.acknowledged[topic], stored))
		}
		if !strings.HasSuffix(topic, "transactions") { // a recovery can resume a later transaction
			wantLossOnlyAtEnd(s, lost, subtract(beforeRecovery.acknowledged[topic], lost))
		}
		kept[topic] = subtract(acknowledged, lost)
		if err := compare(kept[topic], stored); err != nil {
			s.Errorf("topic %s: %v. The plan was:\n%s", topic, err, plan)
		}
		s.step(fmt.Sprintf("topic %s lost %d of %d records", topic, len(lost), len(acknowledged)))
	}
	clients.awaitConsumers(kept)
	return kept
}

// loseTwoVolumes kills logs-1 and logs-2, and waits until both have new claims.
func (s *shell) loseTwoVolumes() {
	s.Helper()
	s.run(`kubectl delete pvc/data-logs-{1,2} pod/logs-{1,2} --now --wait=false`)
	s.await(`kubectl get pvc/data-logs-{1,2} pod/logs-{1,2} -o jsonpath='{.items[*].metadata.deletionTimestamp}'`, "^$")
}

// wantLossOnlyAtEnd checks that no surviving record follows a lost one of the same key.
func wantLossOnlyAtEnd(s *shell, lost, surviving []int) {
	s.Helper()
	for _, n := range lost {
		if slices.ContainsFunc(surviving, func(later int) bool { return later > n && later%keys == n%keys }) {
			s.Errorf("record %d is lost, but a later one of its key is not", n)
		}
	}
}

// restore replaces the whole cluster with one in another namespace.
func restore(old *shell, records map[string][]int) {
	old.step("lose all volumes")
	old.run(`kubectl delete pod load --now; pod 0 tiering flush; helm uninstall logs`)
	bucket := func(prefix string) string {
		return "s3://logs/" + prefix + "?region=us-east-1&path_style=true&endpoint=http://minio." + old.namespace + ":9000"
	}
	s := newShell(old.T)
	s.install("current", "--set 'ports.kafka=null,config.bucket="+bucket("b")+"'")
	s.follow("Restore from a bucket", 0, "s3://my-logs/malachi?region=eu-central-1", bucket("a"))
	for topic, acknowledged := range records {
		if err := compare(acknowledged, s.consume(topic)); err != nil {
			s.Errorf("restored topic %s: %v", topic, err)
		}
	}
}
