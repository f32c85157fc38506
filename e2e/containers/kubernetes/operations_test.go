package kubernetes

import "testing"

func TestSecretsAlertsAndMaintenance(t *testing.T) {
	t.Parallel()
	s := newShell(t)
	s.startMinIO()
	prepareSecrets(s)
	s.install("current", `--values "$TESTDATA/operations.yaml" `+
		`--set config.schema_registry_url=https://registry.$NAMESPACE.svc:4040`)
	inside, outside := s.startLoad(), s.startOutsideLoad()

	before := s.processes("logs-0 logs-1 logs-2")
	rotateSecrets(s)
	if s.processes("logs-0 logs-1 logs-2") != before {
		t.Error("a broker has restarted during the rotation")
	}
	inside.verify()

	alertOnStoppedBucket(s, inside)
	rollOutDuringMaintenance(s, inside)
	inside.verify()
	outside.verify()
}

func alertOnStoppedBucket(s *shell, clients *load) {
	s.step("start Prometheus")
	// The rules keep their expressions, but do not wait for minutes before they fire.
	s.run(`sed '/^ *for:/d' "$ROOT/deploy/prometheus/alerts.yaml" > alerts.yaml
		pod 0 user create prometheus --cluster view
		pod 0 key create prometheus --out - > metrics.key
		kubectl create secret generic prometheus --from-file={alerts.yaml,metrics.key,trusted.crt}
		sed "s/NAMESPACE/$NAMESPACE/" "$TESTDATA/prometheus.yaml" | kubectl create -f -`)
	query := func(expression string) string {
		return `kubectl exec prometheus -- wget -qO- 127.0.0.1:9090/api/v1/query --post-data 'query=` + expression + `'`
	}
	alerts := query(`ALERTS{alertname="MalachiBucketFails",alertstate="firing"}`)
	s.await(query(`sum(up{job="malachi"})`), `,"3"]`)
	s.await(alerts, `"result":\[]`)

	s.step("stop the bucket")
	s.run(`kubectl scale statefulset/minio --replicas=0; kubectl wait pod/minio-0 --for=delete --timeout=3m`)
	s.await(alerts, `"outcome":"unavailable"`)
	clients.awaitProgress()
	s.run(`kubectl scale statefulset/minio --replicas=1; kubectl delete pod prometheus --wait=false`)
}

// rollOutDuringMaintenance makes Kubernetes stop logs-2 while the broker of logs-1 is down.
func rollOutDuringMaintenance(s *shell, clients *load) {
	s.step("stop a broker for maintenance")
	s.follow("Maintenance mode", 0)
	s.wantNoEviction("logs-2")

	s.step("force a rollout")
	const upgrade = `change --set maintenance=false,podLabels.changed=again`
	s.wantRefusal(upgrade, "forceRevision=3")
	s.run(upgrade + ",forceRevision=3")
	s.await(`kubectl logs logs-2`, "waiting to stop")
	clients.awaitProgress() // needs logs-2

	s.step("end the maintenance")
	s.follow("Maintenance mode", 1)
	s.awaitHealth()
	s.run(`pod 0 tiering flush`)
}
