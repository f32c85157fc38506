package main

import (
	"bytes"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/sha256"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/json"
	"encoding/pem"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"log/slog"
	"math/big"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"testing"
	"time"
	_ "time/tzdata" // for scripts that set TZ

	"github.com/rogpeppe/go-internal/testscript"

	"github.com/malachilog/malachi/client/clienttest"
	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	"github.com/malachilog/malachi/internal/process"
	"github.com/malachilog/malachi/internal/testutil/testhost"
	"github.com/malachilog/malachi/internal/testutil/testport"
	"github.com/malachilog/malachi/internal/testutil/testwait"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/datadir"
)

func TestMain(m *testing.M) {
	testscript.Main(m, map[string]func(){"malachi": main})
}

// TestScripts runs the real program. Scripts have a broker at $MALACHI_SERVER, shared: each has
// topics of its own. Those that stop or kill a broker start one.
func TestScripts(t *testing.T) {
	shared := clienttest.Start(t)
	testscript.Run(t, testscript.Params{
		Dir:                 "testdata",
		RequireExplicitExec: true,
		RequireUniqueNames:  true,
		Setup: func(e *testscript.Env) error {
			text, err := os.ReadFile(filepath.Join("testdata", filepath.Base(e.T().(testing.TB).Name())+".txt"))
			if err != nil {
				return err
			}
			if bytes.Contains(text, []byte("exec malachi dev --nodes")) {
				testhost.TakeSlot(e.T().(testing.TB))
			}
			e.Setenv("MALACHI_SERVER", shared.URL())
			e.Setenv("OPS", shared.OpsURL())
			e.Setenv("SHARED", strings.TrimPrefix(shared.URL(), "http://"))
			e.Setenv("SHARED_OPS", shared.OpsURL()) // ready sets the other two
			e.Setenv("RPC", testport.Reserve(t, 1)[0])
			e.Setenv("LEVEL", strconv.Itoa(int(storage.CurrentLevel)))
			e.Setenv("GORACE", os.Getenv("GORACE"))
			e.Setenv("HOME", e.WorkDir)
			return nil
		},
		Cmds: map[string]func(*testscript.TestScript, bool, []string){
			"code": cmdCode, "ready": cmdReady, "grab": cmdGrab, "newer": cmdNewer, "busy": cmdBusy, "cert": cmdCert,
			"eventually": cmdEventually, "transact": cmdTransact, "begin": cmdBegin,
			"ports": func(ts *testscript.TestScript, _ bool, args []string) { cmdPorts(t, ts, args) },
		},
	})
}

// cmdPorts is `ports N`: reserve N consecutive ports, and set API_AT and OPS_AT to the first two
// addresses. A broker that is restarted needs them, because other tests take released free ports.
func cmdPorts(t *testing.T, ts *testscript.TestScript, args []string) {
	n, err := strconv.Atoi(args[0])
	ts.Check(err)
	addresses := testport.Reserve(t, n)
	ts.Setenv("API_AT", addresses[0])
	ts.Setenv("OPS_AT", addresses[1])
}

// cmdCode is `code N word...`: run malachi with the words and demand exit code N.
func cmdCode(ts *testscript.TestScript, neg bool, args []string) { ts.Check(runForCode(ts, neg, args)) }

// cmdEventually is `eventually N word...`: run malachi with the words until its exit code is N.
func cmdEventually(ts *testscript.TestScript, neg bool, args []string) {
	testwait.NoError(script{ts}, "the command has its exit code", func() error { return runForCode(ts, neg, args) })
}

func runForCode(ts *testscript.TestScript, neg bool, args []string) error {
	if neg || len(args) == 0 {
		ts.Fatalf("usage: code|eventually N word...")
	}
	want, err := strconv.Atoi(args[0])
	ts.Check(err)
	err = ts.Exec("malachi", args[1:]...)
	got := 0
	if exit, ok := errors.AsType[*exec.ExitError](err); ok {
		got = exit.ExitCode()
	} else {
		ts.Check(err)
	}
	if got != want {
		return fmt.Errorf("exit code %d, want %d", got, want)
	}
	return nil
}

// script lets testwait fail a script.
type script struct{ *testscript.TestScript }

func (script) Helper() {}

// cmdReady is `ready FILE`: wait for a ready file and set MALACHI_SERVER, OPS, ID, NODE_PID and
// RESTART from it.
func cmdReady(ts *testscript.TestScript, _ bool, args []string) {
	file := ts.MkAbs(args[0])
	b := testwait.Value(script{ts}, "the broker is ready", func() ([]byte, error) { return os.ReadFile(file) })
	var ready struct{ Nodes []process.Node }
	d := json.NewDecoder(bytes.NewReader(b))
	d.DisallowUnknownFields()
	ts.Check(d.Decode(&ready))
	if len(ready.Nodes) != 1 {
		ts.Fatalf("%d nodes in %s", len(ready.Nodes), b)
	}
	n := ready.Nodes[0]
	ts.Setenv("MALACHI_SERVER", n.API)
	ts.Setenv("OPS", n.Ops)
	ts.Setenv("ID", n.ID)
	ts.Setenv("NODE_PID", strconv.Itoa(n.PID))
	ts.Setenv("RESTART", n.Restart)
	if !filepath.IsAbs(n.Data) {
		ts.Fatalf("data folder %s is not absolute", n.Data)
	}
}

// cmdGrab is `grab VAR FILE REGEXP`: set VAR to the first group. FILE may be stdout or stderr.
func cmdGrab(ts *testscript.TestScript, _ bool, args []string) {
	m := regexp.MustCompile(args[2]).FindStringSubmatch(ts.ReadFile(args[1]))
	if m == nil {
		ts.Fatalf("no match for %s", args[2])
	}
	ts.Setenv(args[0], m[1])
}

// cmdNewer is `newer DIR`: mark a data directory as having a newer format.
func cmdNewer(ts *testscript.TestScript, _ bool, args []string) {
	ts.Check(makeNewer(ts.MkAbs(args[0])))
}

func makeNewer(dir string) error {
	path := filepath.Join(dir, "MALACHI")
	b, err := os.ReadFile(path)
	if err != nil {
		return err
	}
	m, err := datadir.Parse(b)
	if err != nil {
		return err
	}
	m.Format++
	if b, err = m.Encode(); err != nil {
		return err
	}
	return os.WriteFile(path, b, 0o600)
}

// cmdCert writes ca.pem, and broker.pem and broker.key signed by it for loopback; and sets RPC to
// an address that was free a moment ago, in tls.yaml too.
func cmdCert(ts *testscript.TestScript, _ bool, _ []string) {
	pemFile := func(name, kind string, der []byte) {
		ts.Check(os.WriteFile(ts.MkAbs(name), pem.EncodeToMemory(&pem.Block{Type: kind, Bytes: der}), 0o600))
	}
	caKey, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	ts.Check(err)
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	ts.Check(err)
	ca := &x509.Certificate{
		SerialNumber: big.NewInt(1), Subject: pkix.Name{CommonName: "ca"}, NotBefore: time.Now().Add(-time.Hour),
		NotAfter: time.Now().Add(time.Hour), IsCA: true, BasicConstraintsValid: true, KeyUsage: x509.KeyUsageCertSign,
	}
	caDER, err := x509.CreateCertificate(rand.Reader, ca, ca, &caKey.PublicKey, caKey)
	ts.Check(err)
	leaf := &x509.Certificate{
		SerialNumber: big.NewInt(2), Subject: pkix.Name{CommonName: "broker"}, NotBefore: ca.NotBefore,
		NotAfter: ca.NotAfter, IPAddresses: []net.IP{net.IPv4(127, 0, 0, 1)},
		ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth},
	}
	der, err := x509.CreateCertificate(rand.Reader, leaf, ca, &key.PublicKey, caKey)
	ts.Check(err)
	keyDER, err := x509.MarshalPKCS8PrivateKey(key)
	ts.Check(err)
	pemFile("ca.pem", "CERTIFICATE", caDER)
	pemFile("broker.pem", "CERTIFICATE", der)
	pemFile("broker.key", "PRIVATE KEY", keyDER)
	text := strings.ReplaceAll(ts.ReadFile("tls.yaml"), "$RPC", ts.Getenv("RPC"))
	ts.Check(os.WriteFile(ts.MkAbs("tls.yaml"), []byte(text), 0o600))
}

// cmdBusy is `busy FILE [LINES]`: wait until a file is not empty, and has that many lines.
func cmdBusy(ts *testscript.TestScript, _ bool, args []string) {
	file := ts.MkAbs(args[0])
	lines := 0
	if len(args) > 1 {
		var err error
		lines, err = strconv.Atoi(args[1])
		ts.Check(err)
	}
	testwait.Until(script{ts}, file+" has enough lines", func() bool {
		text, err := os.ReadFile(file)
		return err == nil && len(text) > 0 && bytes.Count(text, []byte("\n")) >= lines
	})
}

// hashTree returns a digest of all names and contents in a directory.
func hashTree(t *testing.T, dir string) string {
	t.Helper()
	h := sha256.New()
	err := filepath.WalkDir(dir, func(path string, d fs.DirEntry, err error) error {
		if err != nil || !d.Type().IsRegular() {
			return err
		}
		f, err := os.Open(path)
		if err != nil {
			return err
		}
		defer f.Close()
		fmt.Fprintln(h, path)
		_, err = io.Copy(h, f)
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	return fmt.Sprintf("%x", h.Sum(nil))
}

// Every command that opens the directory exits with 78.
func TestNewerDataDirIsRefusedUnchanged(t *testing.T) {
	dir := t.TempDir()
	s, err := clienttest.Open(dir, slog.New(slog.DiscardHandler))
	if err != nil {
		t.Fatal(err)
	}
	if err := s.Stop(); err != nil {
		t.Fatal(err)
	}
	if err := makeNewer(dir); err != nil {
		t.Fatal(err)
	}
	before := hashTree(t, dir)
	config := filepath.Join(t.TempDir(), "server.yaml")
	text := "data: " + dir + "\napi: 127.0.0.1:0\nops: 127.0.0.1:0\nrpc: 127.0.0.1:0\nraft: 127.0.0.1:0\ngossip: " +
		"127.0.0.1:0\nbootstrap: true\n"
	if err := os.WriteFile(config, []byte(text), 0o600); err != nil {
		t.Fatal(err)
	}
	for _, args := range [][]string{
		{"dev", "--data", dir, "--api", ":0", "--ops", ":0"}, {"server", "--config", config},
	} {
		var errOut bytes.Buffer
		code := run(t.Context(), args, terminal.Streams{In: strings.NewReader(""), Out: io.Discard, Err: &errOut})
		if code != exit.DataDir || strings.Count(errOut.String(), "\n") != 1 ||
			!strings.Contains(errOut.String(), "newer version") {
			t.Errorf("%s: exit %d: %s", args[0], code, errOut.String())
		}
	}
	if hashTree(t, dir) != before {
		t.Error("the directory was changed")
	}
}

// The commands that dev prints work when pasted, for any binary and data path.
func TestPrintedCommandsWork(t *testing.T) {
	if _, err := exec.LookPath("curl"); err != nil {
		t.Skip("no curl on this machine")
	}
	found, err := exec.LookPath("malachi") // put there by testscript.Main
	if err != nil {
		t.Fatal(err)
	}
	odd := filepath.Join(t.TempDir(), "it's a $folder")
	if err := os.Mkdir(odd, 0o700); err != nil {
		t.Fatal(err)
	}
	program := filepath.Join(odd, "malachi")
	b, err := os.ReadFile(found)
	if err != nil {
		t.Fatal(err)
	}
	if err := os.WriteFile(program, b, 0o700); err != nil {
		t.Fatal(err)
	}
	ready := filepath.Join(odd, "ready file.json")
	at := testport.Reserve(t, 2)
	dev := exec.CommandContext(t.Context(), program, "dev", "--data", "the data",
		"--api", at[0], "--ops", at[1], "--ready-file", ready, "--allowed-hosts", "logs.example")
	dev.Dir = odd
	var errOut bytes.Buffer
	dev.Stderr = &errOut
	ended := make(chan error, 1)
	if err := dev.Start(); err != nil {
		t.Fatal(err)
	}
	go func() { ended <- dev.Wait() }()
	restart := waitReady(t, ready, ended).Restart
	if err := dev.Process.Signal(os.Interrupt); err != nil { // also to have all of its output
		t.Fatal(err)
	}
	if err := <-ended; err != nil {
		t.Fatalf("dev: %v\n%s", err, errOut.String())
	}
	if err := os.Remove(ready); err != nil { // it stays for whoever wants the restart command
		t.Fatal(err)
	}

	// Run the restart command from another directory, then all printed commands.
	start := func() (*exec.Cmd, *bytes.Buffer) {
		again, said := exec.CommandContext(t.Context(), "sh", "-c", "exec "+restart), &bytes.Buffer{}
		again.Dir, again.Stderr = t.TempDir(), said
		if err := again.Start(); err != nil {
			t.Fatal(err)
		}
		go func() { ended <- again.Wait() }()
		req, err := http.NewRequestWithContext(t.Context(), http.MethodGet, waitReady(t, ready, ended).Ops+"/livez",
			nil)
		if err != nil {
			t.Fatal(err)
		}
		req.Host = "logs.example"
		if res, err := http.DefaultClient.Do(req); err != nil || res.Body.Close() != nil ||
			res.StatusCode != http.StatusOK {
			t.Errorf("called by an allowed name: %v, %v", res, err)
		}
		return again, said
	}
	stop := func(c *exec.Cmd) {
		if err := c.Process.Signal(os.Interrupt); err != nil {
			t.Fatal(err)
		}
		if err := <-ended; err != nil {
			t.Fatal(err)
		}
		if err := os.Remove(ready); err != nil {
			t.Fatal(err)
		}
	}
	commands := func(said string, want int) (script []string) {
		for line := range strings.Lines(said) {
			if strings.HasPrefix(line, "  ") {
				script = append(script, strings.TrimSpace(line))
			}
		}
		if len(script) != want {
			t.Fatalf("%d commands, want %d, in:\n%s", len(script), want, said)
		}
		return script
	}
	again, said := start()
	script := commands(errOut.String(), 6)
	sh := exec.CommandContext(t.Context(), "sh", "-e", "-c", strings.Join(script, "\n"))
	sh.Dir = t.TempDir()
	out, err := sh.CombinedOutput()
	if err != nil {
		t.Fatalf("got %v, want no error\n%s", err, out)
	}
	for _, want := range []string{
		"greetings", "stored 1 record", "hello\n", `"name":"events"`, `"recordCount":1`, `{"text":"u1"}`,
	} {
		if !strings.Contains(strings.ReplaceAll(string(out), `": `, `":`), want) {
			t.Errorf("%s is missing in:\n%s", want, out)
		}
	}
	stop(again)
	commands(said.String(), 6) // there were no topics yet
	again, said = start()
	stop(again)
	commands(said.String(), 4)
	if !strings.Contains(said.String(), "events, greetings") {
		t.Errorf("the topics that are there are not named in:\n%s", said)
	}
}

// waitReady waits for a ready file of one broker.
func waitReady(t *testing.T, file string, ended chan error) process.Node {
	t.Helper()
	return testwait.Value(t, "the broker is ready", func() (process.Node, error) {
		n, err := process.ReadNode(file)
		if err != nil && !errors.Is(err, fs.ErrNotExist) {
			t.Fatal(err)
		}
		if err != nil && len(ended) > 0 {
			t.Fatalf("it ended: %v", <-ended)
		}
		return n, err
	})
}
