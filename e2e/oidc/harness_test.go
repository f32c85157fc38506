// Package oidc tests brokers and the CLI against a real OpenID provider, which issuer.js runs.
package oidc

import (
	"bufio"
	"cmp"
	"errors"
	"html"
	"io"
	"net/http"
	"net/http/cookiejar"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"golang.org/x/oauth2/clientcredentials"

	"github.com/malachilog/malachi/e2e/testcluster"
	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/internal/process"
	"github.com/malachilog/malachi/internal/testutil/testhost"
	"github.com/malachilog/malachi/internal/testutil/testport"
	"github.com/malachilog/malachi/services/api/oidc"
)

// site is an issuer, and a directory in which the CLI runs.
type site struct {
	*testing.T
	issuer, tokenURL, dir, program string
}

// prepare installs the issuer's packages, and returns the path of the malachi binary.
func prepare(t *testing.T) string {
	t.Helper()
	if testing.Short() {
		t.Skip("it needs Node.js and takes seconds")
	}
	if _, err := exec.LookPath("npm"); err != nil {
		if os.Getenv("CI") == "true" {
			t.Fatal(err)
		}
		t.Skip("install Node.js and npm to run it")
	}
	if _, err := os.Stat("node_modules/oidc-provider"); err != nil {
		install := exec.CommandContext(t.Context(), "npm", "ci", "--ignore-scripts", "--no-audit", "--no-fund")
		if out, err := install.CombinedOutput(); err != nil {
			t.Fatalf("npm ci: %v\n%s", err, out)
		}
	}
	testhost.DependOn(t, "issuer.js", "package.json", "package-lock.json", "testdata")
	return testhost.Binary(t)
}

func newSite(t *testing.T, program string) *site {
	t.Helper()
	var log process.Log
	node := exec.CommandContext(t.Context(), "node", "issuer.js")
	node.Stderr = &log
	_, noStdin := node.StdinPipe() // the issuer exits when it closes
	out, noStdout := node.StdoutPipe()
	if err := errors.Join(noStdin, noStdout, node.Start()); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = node.Wait() })
	address := awaitLine(out, "issuer ")
	if address == "" {
		t.Fatalf("the issuer did not start: %s", log.String())
	}
	go func() { _, _ = io.Copy(io.Discard, out) }()
	return &site{t, address, address + "/token", t.TempDir(), program}
}

// awaitLine returns the rest of the first line that has a marker, or "" at the end of the output.
func awaitLine(r io.Reader, marker string) string {
	for lines := bufio.NewScanner(r); lines.Scan(); {
		if _, rest, ok := strings.Cut(lines.Text(), marker); ok {
			return rest
		}
	}
	return ""
}

func (s *site) check(err error) {
	s.Helper()
	if err != nil {
		s.Fatal(err)
	}
}

func (s *site) control(action string) {
	s.Helper()
	s.submit(http.DefaultClient, s.issuer+"/control/"+action, url.Values{})
}

// submit sends a GET, or a POST if there is a form, and returns the page.
func (s *site) submit(browser *http.Client, address string, form url.Values) string {
	s.Helper()
	method := http.MethodPost
	if form == nil {
		method = http.MethodGet
	}
	req, err := http.NewRequestWithContext(s.Context(), method, address, strings.NewReader(form.Encode()))
	s.check(err)
	req.Header.Set("Content-Type", "application/x-www-form-urlencoded")
	res, err := browser.Do(req)
	s.check(err)
	page, err := io.ReadAll(res.Body)
	s.check(errors.Join(err, res.Body.Close()))
	if res.StatusCode != http.StatusOK {
		s.Fatalf("%s: got %s, want status OK\n%s", address, res.Status, page)
	}
	return string(page)
}

// saveToken gets a token with the client credentials grant, and returns the flag that sends it.
func (s *site) saveToken(client, file string) string {
	s.Helper()
	cfg := clientcredentials.Config{ClientID: client, ClientSecret: "not-a-secret", TokenURL: s.tokenURL}
	token, err := cfg.Token(s.Context())
	s.check(err)
	s.check(os.WriteFile(filepath.Join(s.dir, file), []byte(token.AccessToken), 0o600))
	return " --key-file " + file
}

// startBroker bootstraps an enforcing cluster with these settings, and makes it the CLI's default.
func (s *site) startBroker(api string, settings oidc.Config) *testcluster.Broker {
	s.Helper()
	if _, err := os.Stat(filepath.Join(s.dir, "admin.key")); err != nil {
		s.run(0, "key new admin.key")
	}
	hash, err := access.ParseKeyHash(strings.TrimSpace(s.run(0, "key hash admin.key")))
	s.check(err)
	broker := testcluster.NewProcesses(s.T, 1, s.program).Brokers[0]
	settings.Issuer = s.issuer
	broker.Dir, broker.API, broker.Vnodes = s.dir, cmp.Or(api, broker.API), 1
	broker.OIDC, broker.AdminKeys = settings, []access.KeyHash{hash}
	broker.Kafka = testport.Reserve(s.T, 1)[0]
	broker.Start()
	s.run(0, "profile set here --server "+broker.URL())
	s.run(0, "profile use here")
	return broker
}

// argument matches a word, or text in single quotes.
var argument = regexp.MustCompile(`'[^']*'|\S+`)

func (s *site) command(line string) *exec.Cmd {
	args := argument.FindAllString(line, -1)
	for i := range args {
		args[i] = strings.Trim(args[i], "'")
	}
	cmd := exec.CommandContext(s.Context(), s.program, args...)
	cmd.Dir, cmd.Env = s.dir, []string{"HOME=" + s.dir, "XDG_CONFIG_HOME=" + s.dir, "AWS_EC2_METADATA_DISABLED=true"}
	return cmd
}

// run runs the CLI, checks its exit code and that it prints the texts, and returns its output.
func (s *site) run(code int, line string, texts ...string) string {
	s.Helper()
	cmd := s.command(line)
	out, err := cmd.CombinedOutput()
	if cmd.ProcessState.ExitCode() != code {
		s.Fatalf("malachi %s: %v, want exit code %d:\n%s", line, err, code, out)
	}
	for _, text := range texts {
		if !strings.Contains(string(out), text) {
			s.Errorf("malachi %s does not print %q:\n%s", line, text, out)
		}
	}
	return string(out)
}

var (
	formAction  = regexp.MustCompile(`<form [^>]*action="([^"]+)"`)
	hiddenInput = regexp.MustCompile(`<input type="hidden" name="([^"]+)" value="([^"]*)"`)
)

// login runs `malachi login`, and submits the issuer's forms as a person would in a browser.
func (s *site) login(person string) {
	s.Helper()
	cmd := s.command("login")
	messages, err := cmd.StderrPipe()
	s.check(errors.Join(err, cmd.Start()))
	jar, err := cookiejar.New(nil)
	s.check(err)
	browser := &http.Client{Jar: jar}
	var said strings.Builder
	address := awaitLine(io.TeeReader(messages, &said), "  ")
	if address == "" {
		s.Fatalf("login printed no page: %s", said.String())
	}
	base, err := url.Parse(address)
	s.check(err)
	page := s.submit(browser, address, nil)
	for forms := 0; formAction.MatchString(page); forms++ {
		if forms == 10 {
			s.Fatalf("the issuer does not accept its forms:\n%s", page)
		}
		form := url.Values{"login": {person}, "username": {person}, "password": {"any"}}
		for _, input := range hiddenInput.FindAllStringSubmatch(page, -1) {
			form.Set(input[1], html.UnescapeString(input[2]))
		}
		action, err := base.Parse(html.UnescapeString(formAction.FindStringSubmatch(page)[1]))
		s.check(err)
		page = s.submit(browser, action.String(), form)
	}
	rest, err := io.ReadAll(messages)
	if err = errors.Join(err, cmd.Wait()); err != nil {
		s.Fatalf("login: %v: %s", err, rest)
	}
}
