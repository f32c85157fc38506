package oidc

import (
	"crypto/rand"
	"encoding/json"
	"errors"
	"io"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"golang.org/x/oauth2"

	"github.com/malachilog/malachi/internal/process"
	"github.com/malachilog/malachi/internal/testutil/testport"
	"github.com/malachilog/malachi/services/api/oidc"
)

// TestKeycloak follows the recipe in docs/reference/issuers.md.
func TestKeycloak(t *testing.T) {
	home := os.Getenv("KEYCLOAK_HOME")
	if home == "" {
		t.Skip("it takes minutes: run make keycloak-test")
	}
	s := &site{T: t, dir: t.TempDir(), program: prepare(t)}
	server, realm := s.startKeycloak(home), rand.Text()
	s.issuer = server + "/realms/" + realm
	s.tokenURL = s.issuer + "/protocol/openid-connect/token"
	text, err := os.ReadFile("testdata/keycloak-realm.json")
	s.check(err)
	s.administer(server, "", strings.ReplaceAll(string(text), "REALM", realm))
	s.startBroker("", oidc.Config{ClientID: "malachi"})
	s.run(0, "user create ops --oidc realm_access.roles=sre --cluster operate"+asAdmin)

	// By default, only the ID token is for the client, and only the access token has the roles.
	s.login("ann")
	s.run(0, "whoami", "No user has a condition", "email=ann@example.net", "the login uses the ID token")

	var fixture struct {
		Clients []struct{ ProtocolMappers []json.RawMessage }
	}
	s.check(json.Unmarshal(text, &fixture))
	s.administer(server, "/"+realm+"/clients/"+realm+"-cli/protocol-mappers/models",
		string(fixture.Clients[1].ProtocolMappers[0]))
	s.editLogin("refresh_at", "expires")
	s.run(0, "whoami", "ops", "cluster operate")
	s.run(0, "cluster status")

	path, last := s.editLogin("refresh_at")
	s.run(0, "logout")
	s.writeLogin(path, last)
	s.run(4, "whoami", "the issuer refused")

	robot := s.saveToken("robot", "robot")
	s.run(0, "user create robots --write t --oidc 'azp == robot && scope == profile'"+asAdmin)
	s.run(0, "whoami"+robot, "robots", "write t")
}

// startKeycloak returns the URL of a Keycloak on loopback. Its database stays in home, because
// creating it is slow.
func (s *site) startKeycloak(home string) string {
	s.Helper()
	address := testport.Reserve(s.T, 1)[0]
	host, port, err := net.SplitHostPort(address)
	s.check(err)
	cmd := exec.CommandContext(s.Context(), filepath.Join(home, "bin", "kc.sh"), "start", "--optimized",
		"--cache=local", "--http-enabled=true", "--http-host="+host, "--http-port="+port, "--hostname=http://"+address,
		"--server-async-bootstrap=false")
	cmd.Env = append(os.Environ(), "KC_BOOTSTRAP_ADMIN_USERNAME=admin", "KC_BOOTSTRAP_ADMIN_PASSWORD=not-a-secret",
		"JAVA_OPTS_APPEND=-XX:TieredStopAtLevel=1")
	var log process.Log
	cmd.Stderr, cmd.SysProcAttr = &log, process.Apart(syscall.SIGKILL)
	cmd.Cancel = func() error { return cmd.Process.Signal(syscall.SIGTERM) } // the database must be closed
	out, err := cmd.StdoutPipe()
	s.check(errors.Join(err, cmd.Start()))
	s.Cleanup(func() { _ = cmd.Wait() })
	if awaitLine(io.TeeReader(out, &log), "Listening on: ") == "" {
		s.Fatalf("Keycloak did not start: %s", log.String())
	}
	go func() { _, _ = io.Copy(io.Discard, out) }()
	return "http://" + address
}

// administer creates a resource with Keycloak's admin API.
func (s *site) administer(server, path, body string) {
	s.Helper()
	cfg := oauth2.Config{
		ClientID: "admin-cli",
		Endpoint: oauth2.Endpoint{TokenURL: server + "/realms/master/protocol/openid-connect/token"},
	}
	token, err := cfg.PasswordCredentialsToken(s.Context(), "admin", "not-a-secret")
	s.check(err)
	req, err := http.NewRequestWithContext(s.Context(), http.MethodPost, server+"/admin/realms"+path,
		strings.NewReader(body))
	s.check(err)
	req.Header.Set("Content-Type", "application/json")
	res, err := cfg.Client(s.Context(), token).Do(req)
	s.check(err)
	reply, err := io.ReadAll(res.Body)
	s.check(errors.Join(err, res.Body.Close()))
	if res.StatusCode != http.StatusCreated {
		s.Fatalf("POST %s: %s: %s", req.URL, res.Status, reply)
	}
}
