package kubernetes

import "fmt"

// useChart selects the chart and image of a directory in bin/containers.
func (s *shell) useChart(version string) {
	s.set("CHART", s.run(`ls "$ROOT"/bin/containers/`+version+`/malachi-chart_*.tgz`))
}

// issueCertificates writes a new CA and the brokers' certificate to a directory.
func (s *shell) issueCertificates(dir string, placeholders ...string) {
	s.Helper()
	placeholders = append(placeholders, "NAMESPACE", "$NAMESPACE", "DNS:localhost", "DNS:localhost,IP:$NODE")
	s.run("mkdir -p " + dir + "; cd " + dir + "\n" + s.block("Install", 0, placeholders...))
}

// startMinIO starts MinIO with the bucket "logs", and the users first-key and second-key.
func (s *shell) startMinIO() {
	s.Helper()
	s.run(`kubectl create -f "$TESTDATA/minio.yaml"
		kubectl rollout status statefulset/minio
		kubectl exec minio-0 -- sh -ec 'mc mb minio/logs; for user in first-key second-key; do
			mc admin user add minio $user $user-secret; mc admin policy attach minio readwrite --user $user; done'`)
}

// install installs the release "logs" with testdata/values.yaml and any further flags.
func (s *shell) install(version, flags string) {
	s.Helper()
	s.step("install " + version)
	s.useChart(version)
	s.issueCertificates(".")
	s.run(`cp "$TESTDATA/values.yaml" .
		cat ca.crt >> trusted.crt
		kubectl create secret generic malachi-bucket --from-literal=AWS_ACCESS_KEY_ID=first-key \
			--from-literal=AWS_SECRET_ACCESS_KEY=first-key-secret`)
	s.follow("Install", 1, "malachi-chart_VERSION.tgz", "$CHART", "REGISTRY/malachi", "malachi "+flags)
	s.follow("Run commands", 1)
}

// awaitHealth waits until the rollout is complete, and the cluster reports no problem.
func (s *shell) awaitHealth() {
	s.Helper()
	s.run(`kubectl rollout status statefulset/logs`)
	s.await(`pod 0 cluster status`, `(?m)^HEALTHY`)
}

// processes identifies the brokers' processes in the pods, so that a restart changes the result.
func (s *shell) processes(pods string) string {
	s.Helper()
	return s.run(`kubectl get pods ` + pods + ` -o custom-columns=:.status.containerStatuses[0].containerID`)
}

// crash makes a broker's process exit without draining. Its pod stays.
func (s *shell) crash(pod string) {
	s.Helper()
	// Process 1 does not get a SIGKILL from its own container.
	s.run(fmt.Sprintf(`kubectl debug %[1]s --profile=restricted --target=malachi \
			--image=localhost/malachi-test-tools:1 --image-pull-policy=Never -- kill -ABRT 1
		kubectl wait pod/%[1]s --for=jsonpath='{.status.containerStatuses[0].lastState.terminated}' --timeout=3m`, pod))
}

// wantNoEviction checks that the disruption budget protects a pod.
func (s *shell) wantNoEviction(pod string) {
	s.Helper()
	s.run(`kubectl wait pdb/logs --for=jsonpath='{.status.disruptionsAllowed}'=0 --timeout=3m`)
	s.wantRefusal(fmt.Sprintf(`echo '{"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": "%[1]s"}}' |
		kubectl create --raw /api/v1/namespaces/$NAMESPACE/pods/%[1]s/eviction -f -`, pod), "disruption budget")
}

func (s *shell) brokerID(pod string) string {
	s.Helper()
	return s.run(`pod 0 broker list | awk '/` + pod + `/ { print $1 }'`)
}
