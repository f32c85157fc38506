package oidc

import (
	"encoding/json"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"

	"github.com/malachilog/malachi/internal/testutil/testport"
	"github.com/malachilog/malachi/internal/testutil/testwait"
	"github.com/malachilog/malachi/services/api/oidc"
)

const asAdmin = " --key-file admin.key"

func TestRealIssuer(t *testing.T) {
	program := prepare(t)
	for name, test := range map[string]func(*site){
		"client credentials": testClientCredentials, "device login": testDeviceLogin, "ID token": testIDToken,
		"extra issuer": testExtraIssuer,
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			test(newSite(t, program))
		})
	}
}

// eventually repeats a command until it exits with the code.
func (s *site) eventually(code int, line string) {
	s.Helper()
	testwait.Until(s, fmt.Sprintf("malachi %s exits with %d", line, code), func() bool {
		cmd := s.command(line)
		_ = cmd.Run()
		return cmd.ProcessState.ExitCode() == code
	})
}

func testClientCredentials(s *site) {
	first := s.saveToken("robot", "first")
	s.control("hang")
	s.startBroker("", oidc.Config{Audience: "malachi"})
	s.run(0, "user create robots --oidc groups=robots --write t"+asAdmin)
	s.run(0, "topic create t"+asAdmin)
	s.run(0, "access status"+asAdmin, "has never fetched a signing key of "+s.issuer)

	s.control("up")
	s.eventually(0, "whoami"+first) // the broker's hung fetch must time out
	s.run(0, "whoami"+first, "robots", "OIDC", "write t")
	s.run(0, "topic describe t"+first)
	if out := s.run(0, "access status"+asAdmin); strings.Contains(out, "never fetched") {
		s.Errorf("got %q, want the issuer's keys to be fetched", out)
	}
	s.run(4, "consume t"+first, "lacks the grant `read t`")
	s.run(4, "whoami"+s.saveToken("stranger", "stranger"), "audience")
	brief := s.saveToken("brief", "brief")
	s.eventually(4, "whoami"+brief)
	s.run(4, "whoami"+brief, "TOKEN_EXPIRED")

	s.control("rotate")
	second := s.saveToken("robot", "second")
	s.run(0, "whoami"+second)
	s.run(0, "whoami"+first)

	unused := s.saveToken("robot", "unused") // the broker cannot have cached it
	s.control("rotate")
	third := s.saveToken("robot", "third")
	s.control("down")
	s.run(6, "whoami"+third, "the issuer does not respond")
	s.run(0, "whoami"+unused)
	s.run(0, "whoami"+asAdmin)
	s.control("up")
	s.run(0, "whoami"+third)
}

// The extra issuer is down, so its keys can only come from the file.
func testExtraIssuer(s *site) {
	other := newSite(s.T, s.program)
	other.dir = s.dir
	own, foreign := s.saveToken("robot", "own"), other.saveToken("robot", "foreign")
	keys := other.submit(http.DefaultClient, other.issuer+"/jwks", nil)
	s.check(os.WriteFile(filepath.Join(s.dir, "keys.json"), []byte(keys), 0o600))
	other.control("down")
	s.startBroker("", oidc.Config{
		Audience: "malachi", ExtraIssuers: []string{other.issuer + "?audience=malachi&keys_file=keys.json"},
	})
	s.run(0, "user create robots --oidc groups=robots"+asAdmin)
	s.run(0, "whoami"+foreign, "No user has a condition", "`iss == "+other.issuer+" && ")
	s.run(2, "user create typo --oidc 'sub=robot && groups=robots'"+asAdmin, "would match nobody")
	s.run(2, "user grant robots --oidc 'sub=robot || sub=ann'"+asAdmin, "would match nobody")
	s.run(0, "user create ci --read t --oidc 'iss == "+other.issuer+" && groups == robots'"+asAdmin)

	export := s.run(0, "user list -o json"+asAdmin)
	s.check(os.WriteFile(filepath.Join(s.dir, "users.json"), []byte(export), 0o600))
	s.run(0, "user delete ci -y"+asAdmin)
	s.run(0, "user import users.json"+asAdmin)
	s.run(0, "whoami"+foreign, "\nci ", "read t")
	s.run(0, "whoami"+own, "\nrobots ")
}

// editLogin sets fields of the stored login to the past, and returns its path and content.
func (s *site) editLogin(fields ...string) (string, map[string]string) {
	s.Helper()
	paths, err := filepath.Glob(filepath.Join(s.dir, "malachi", "logins", "*.json"))
	if err != nil || len(paths) != 1 {
		s.Fatalf("stored logins: %v, %v", paths, err)
	}
	text, err := os.ReadFile(paths[0])
	s.check(err)
	var login map[string]string
	s.check(json.Unmarshal(text, &login))
	for _, field := range fields {
		login[field] = "2001-01-01T00:00:00Z"
	}
	s.writeLogin(paths[0], login)
	return paths[0], login
}

func (s *site) writeLogin(path string, login map[string]string) {
	s.Helper()
	text, err := json.Marshal(login)
	s.check(err)
	s.check(os.WriteFile(path, text, 0o600))
}

func testDeviceLogin(s *site) {
	s.startBroker("", oidc.Config{Audience: "malachi", ClientID: "cli"})
	s.run(0, "user create ops --oidc groups=sre --cluster operate"+asAdmin)
	s.run(4, "cluster status")
	s.login("ann")
	s.run(0, "whoami", "ops", "ann", "cluster operate")
	s.run(0, "cluster status")
	s.run(4, "user list", "cluster admin")

	// The issuer ends the session if a refresh token is used twice.
	_, before := s.editLogin("refresh_at", "expires")
	var commands sync.WaitGroup
	for range 4 {
		commands.Go(func() {
			if out, err := s.command("cluster status").CombinedOutput(); err != nil {
				s.Errorf("during a concurrent refresh: %v: %s", err, out)
			}
		})
	}
	commands.Wait()
	path, after := s.editLogin("refresh_at")
	info, err := os.Stat(path)
	s.check(err)
	if after["token"] == before["token"] || after["refresh_token"] == before["refresh_token"] ||
		info.Mode().Perm() != 0o600 {
		s.Errorf("the tokens were not refreshed, or the file has the mode %v", info.Mode())
	}

	s.control("down")
	s.run(0, "whoami", "ops")
	s.editLogin("expires")
	s.run(6, "whoami", "cannot reach the issuer")
	_, unreachable := s.editLogin()
	endpoint := unreachable["token_url"]
	unreachable["token_url"] = "http://" + testport.Reserve(s.T, 1)[0]
	s.writeLogin(path, unreachable)
	s.run(6, "whoami", "cannot reach the issuer")
	unreachable["token_url"] = endpoint
	s.writeLogin(path, unreachable)
	s.control("up")
	s.run(0, "whoami", "ops")

	_, last := s.editLogin()
	s.run(0, "logout")
	s.run(0, "whoami", "anonymous")
	s.writeLogin(path, last)
	s.run(4, "whoami", "the token has signed out")
	s.editLogin("refresh_at")
	s.run(4, "whoami", "the issuer refused", "run malachi login")
	s.run(0, "logout")

	// An outage of the issuer does not spare the token.
	s.login("ann")
	_, last = s.editLogin()
	s.control("down")
	s.run(7, "logout", "the login is deleted", "the issuer did not revoke")
	s.run(0, "whoami", "anonymous")
	s.writeLogin(path, last)
	s.run(4, "whoami", "the token has signed out")

	s.writeLogin(path, nil)
	s.run(7, "logout", "unreadable")
	s.run(0, "logout", "there is no login")
}

func testIDToken(s *site) {
	api := testport.Reserve(s.T, 1)[0]
	first := s.startBroker(api, oidc.Config{ClientID: "web", PublicClientSecret: "not-a-secret"})
	s.login("ann")
	s.run(0, "whoami", "No user has a condition", "  sub=ann", "the login uses the ID token")
	s.run(0, "user create ops --oidc sub=ann --oidc sub=bob --cluster view"+asAdmin, "any of: sub=ann, sub=bob")
	s.editLogin("refresh_at")
	s.run(0, "whoami", "ops")

	// Another cluster at the same address would accept the token, but must not get it.
	first.Kill()
	s.startBroker(api, oidc.Config{ClientID: "web"})
	s.run(6, "whoami", "another cluster", "malachi logout")
	if out := s.run(7, "logout", "another cluster"); strings.Contains(out, "did not revoke") {
		s.Errorf("got %q, want the issuer to have revoked the refresh token", out)
	}
	s.run(0, "whoami", "anonymous")
}
