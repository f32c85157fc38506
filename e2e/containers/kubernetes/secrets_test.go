package kubernetes

import "fmt"

// prepareSecrets creates the secrets of testdata/operations.yaml, and their successors. The schema
// registry is a second release, whose certificate has a private CA.
func prepareSecrets(s *shell) {
	s.issueCertificates("next", "/CN=ca", "/CN=next-ca")
	s.issueCertificates("first-client", "/CN=logs", "/CN=client")
	s.issueCertificates("second-client", "/CN=logs", "/CN=client")
	s.issueCertificates("registry", "logs", "registry")
	s.useChart("current")
	s.run(`cp next/ca.crt trusted.crt
		kubectl create secret generic client-ca --from-file=first-client/ca.crt
		kubectl create secret generic trusted-ca --from-file=registry/ca.crt
		kubectl create secret generic registry-certificates --from-file=registry/{tls.crt,tls.key,ca.crt}
		hash=$(malachi key new registry/admin.key)
		kubectl create secret generic registry-admin --from-literal=MALACHI_KEY=$(cat registry/admin.key)
		helm install registry "$CHART" --values "$TESTDATA/registry.yaml" --set "config.admin_keys={$hash}"
		for key in first second; do malachi key new registry/$key.key > registry/$key.hash; done
		kubectl create secret generic registry-user --from-literal=user=brokers --from-file=password=registry/first.key
		kubectl create secret generic variables --from-literal=MALACHI_KEY_FILE=/operator/key
		malachi key new operator.key > operator.hash
		kubectl create secret generic operator --from-file=key=operator.key`)
}

// rotateSecrets replaces the brokers' CA and certificate, the gossip key, the clients' CA, and the
// credentials for the bucket and the registry. Then it revokes the old ones.
func rotateSecrets(s *shell) {
	s.step("rotate the secrets")
	s.run(`pod 0 user create operator --cluster admin --certificate CN=client
		pod 0 key create operator --hash $(cat operator.hash)
		pod 0 topic create encoded
		kubectl rollout status statefulset/registry
		registry() { kubectl exec -i registry-0 -- malachi "$@"; }
		registry user create brokers --cluster admin
		for key in first second; do
			registry key create brokers --hash $(cat registry/$key.hash)
			echo '"long"' | registry schema register $key - --type avro
		done
		kubectl get secret/malachi-gossip -o jsonpath='{.data.gossip\.keys}' | base64 -d | xargs > old.gossip
		openssl rand -base64 32 > new.gossip`)
	useCredentials(s, "first")

	s.functions += s.block("Rotating secrets", 0)
	s.follow("Rotating secrets", 1, "NEW_ID", "second-key", "NEW_SECRET", "second-key-secret")
	s.run(`rotate registry-user --from-literal=user=brokers --from-file=password=registry/second.key`)
	for i, step := range []struct{ gossipKeys, authorities, certificate string }{
		{"old.gossip new.gossip", "ca.crt next/ca.crt", "."},
		{"new.gossip old.gossip", "ca.crt next/ca.crt", "next"},
		{"new.gossip", "next/ca.crt", "next"},
	} {
		s.run(fmt.Sprintf(`cat %s > gossip.keys; cat %s > authorities
			rotate malachi-gossip --from-file=gossip.keys
			rotate malachi-certificates --from-file=ca.crt=authorities --from-file=%s/tls.{crt,key}`,
			step.gossipKeys, step.authorities, step.certificate))
		for n := range 3 {
			for _, message := range []string{"gossip keys reloaded", "TLS files reloaded"} {
				s.await(fmt.Sprint("kubectl logs logs-", n), fmt.Sprintf("(?s)(%s.*){%d}", message, i+1))
			}
		}
	}
	s.run(`rotate client-ca --from-file=second-client/ca.crt`)
	for n := range 3 {
		s.await(fmt.Sprint("kubectl logs logs-", n), "(?s)(TLS files reloaded.*){4}")
	}

	s.step("revoke the old secrets")
	s.run(`cp next/ca.crt ca.crt
		kubectl exec minio-0 -- mc admin user remove minio first-key
		kubectl exec registry-0 -- malachi key revoke brokers $(cat registry/first.hash)`)
	useCredentials(s, "second")
	// A broker remembers a verified certificate for up to a minute.
	s.await("("+signIn("first")+") 2>&1 || true", "error: 401")
	s.awaitHealth()
	s.run(`helm uninstall registry`)
}

// useCredentials makes the brokers call the bucket and the registry, and check a certificate.
func useCredentials(s *shell, generation string) {
	s.Helper()
	s.run(`pod 0 tiering flush`)
	s.run(signIn(generation))
	// These commands find their key through envFrom and extraVolumes.
	s.run(`for n in 0 1 2; do
		echo 7 | kubectl exec -i logs-$n -- malachi produce encoded --no-discovery --schema ` + generation + `; done`)
}

// signIn returns a script that makes a call with a client certificate.
func signIn(generation string) string {
	return `port=$(kubectl get service/logs -o jsonpath='{.spec.ports[0].nodePort}')
		cd ` + generation + `-client
		curl -fsS --cacert ../ca.crt --cert tls.crt --key tls.key --json '{}' \
			https://$NODE:$port/malachi.v1.AccessService/WhoAmI | grep operator`
}
