package deploy

import (
	"crypto/rand"
	"crypto/rsa"
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"
)

// ports returns currently unused local ports.
func ports(t *testing.T, n int) (out []string) {
	t.Helper()
	for range n {
		l, err := net.Listen("tcp", "127.0.0.1:0")
		if err != nil {
			t.Fatal(err)
		}
		defer func() { _ = l.Close() }() // keep all open so that the ports are distinct
		_, port, _ := net.SplitHostPort(l.Addr().String())
		out = append(out, port)
	}
	return out
}

// cluster is a Kubernetes API server without nodes. It validates, defaults and stores objects.
type cluster struct {
	url, home string
	client    http.Client
}

// call sends a request and returns the HTTP status, or 0 without a response.
func (c *cluster) call(t *testing.T, method, path string) int {
	t.Helper()
	r, err := http.NewRequestWithContext(t.Context(), method, c.url+path, http.NoBody)
	if err != nil {
		t.Fatal(err)
	}
	r.Header.Set("Authorization", "Bearer token")
	res, err := c.client.Do(r)
	if err != nil {
		return 0
	}
	_ = res.Body.Close()
	return res.StatusCode
}

// helm installs or upgrades the release "logs".
func (c *cluster) helm(t *testing.T, what, namespace string, args ...string) (string, error) {
	t.Helper()
	cmd := exec.CommandContext(t.Context(), helm(t), append([]string{
		what, "logs", "helm/malachi", "--namespace", namespace, "--create-namespace", "--kube-apiserver=" + c.url,
		"--kube-token=token", "--kube-insecure-skip-tls-verify",
	}, args...)...)
	cmd.Env = append(os.Environ(), "HOME="+c.home)
	out, err := cmd.CombinedOutput()
	return string(out), err
}

func kubernetes(t *testing.T) *cluster {
	t.Helper()
	programs, err := filepath.Abs("../.tools/kube/bin")
	if err != nil {
		t.Fatal(err)
	}
	if _, err := os.Stat(programs); err != nil {
		skipOutsideCI(t, "Kubernetes is missing: install it with make .tools/kube, which needs micromamba")
	}
	dir, port := t.TempDir(), ports(t, 3)
	key, err := rsa.GenerateKey(rand.Reader, 2048)
	if err != nil {
		t.Fatal(err)
	}
	file := func(name string, text []byte) string {
		path := filepath.Join(dir, name)
		if err := os.WriteFile(path, text, 0o600); err != nil {
			t.Fatal(err)
		}
		return path
	}
	signer := file("sa.key", pem.EncodeToMemory(&pem.Block{
		Type: "RSA PRIVATE KEY", Bytes: x509.MarshalPKCS1PrivateKey(key),
	}))
	store, peers, api := "http://127.0.0.1:"+port[0], "http://127.0.0.1:"+port[1], "https://127.0.0.1:"+port[2]
	for _, args := range [][]string{
		{
			"etcd", "--data-dir=" + dir + "/etcd", "--listen-client-urls=" + store, "--advertise-client-urls=" + store,
			"--listen-peer-urls=" + peers, "--initial-advertise-peer-urls=" + peers,
			"--initial-cluster=default=" + peers,
		},
		{
			"kube-apiserver", "--etcd-servers=" + store, "--bind-address=127.0.0.1", "--advertise-address=127.0.0.1",
			"--secure-port=" + port[2], "--cert-dir=" + dir, "--endpoint-reconciler-type=none",
			"--service-account-issuer=https://kubernetes", "--service-account-key-file=" + signer,
			"--service-account-signing-key-file=" + signer, "--service-cluster-ip-range=10.96.0.0/16",
			"--token-auth-file=" + file("tokens", []byte("token,admin,admin,system:masters\n")),
			"--authorization-mode=RBAC",
		},
	} {
		cmd := exec.Command(filepath.Join(programs, args[0]), args[1:]...)
		log, err := os.Create(filepath.Join(dir, args[0]+".log"))
		if err != nil {
			t.Fatal(err)
		}
		cmd.Stdout, cmd.Stderr = log, log
		if err := cmd.Start(); err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() {
			_ = cmd.Process.Signal(syscall.SIGKILL)
			_ = cmd.Wait() // it was killed
			if text, err := os.ReadFile(log.Name()); err == nil && t.Failed() {
				t.Logf("%s: … %s", args[0], text[max(0, len(text)-2000):])
			}
		})
	}
	c := &cluster{url: api, home: dir, client: http.Client{Timeout: 10 * time.Second, Transport: &http.Transport{
		// The certificate is self-signed.
		TLSClientConfig: &tls.Config{InsecureSkipVerify: true}, DisableKeepAlives: true,
	}}}
	tick := time.NewTicker(100 * time.Millisecond)
	defer tick.Stop()
	for range 900 {
		if c.call(t, http.MethodGet, "/readyz") == http.StatusOK {
			return c
		}
		<-tick.C
	}
	t.Fatal("Kubernetes does not get ready")
	return nil
}

// TestChartInKubernetes installs and upgrades the examples, including the procedure for expanding
// volumes.
func TestChartInKubernetes(t *testing.T) {
	c := kubernetes(t)
	for _, name := range []string{"bucket", "kafka", "nvme", "single", "tls"} {
		example := "helm/examples/" + name + ".yaml"
		if out, err := c.helm(t, "install", name, "--values", example); err != nil {
			t.Errorf("%s: got %v, want no error: %s", name, err, out)
			continue
		}
		if out, err := c.helm(t, "upgrade", name, "--values", example,
			"--set", "replicas=5,config.log_level=debug,ports.api=5050,sharedNodes=true,image.tag=next"); err != nil {
			t.Errorf("%s: got %v, want no error: %s", name, err, out)
		}
	}
	if out, err := c.helm(t,
		"upgrade", "nvme", "--values", "helm/examples/nvme.yaml", "--set", "storage.size=1536000Mi"); err != nil {
		// Another way to write what the example has.
		t.Errorf("the same size: %v: %s", err, out)
	}
	for _, mode := range []string{"maintenance=true", "maintenance=false"} {
		if out, err := c.helm(t, "upgrade", "tls", "--reuse-values", "--set", mode); err != nil {
			t.Errorf("%s: got %v, want no error: %s", mode, err, out)
		}
	}
	// With --reuse-values, Helm would restore the values. Only the second null reaches the chart.
	const unset = "ports.kafka=null,config.bucket=null"
	for _, values := range []string{"ports.kafka=9092", unset, unset} {
		out, err := c.helm(t, "upgrade", "bucket", "--reset-then-reuse-values", "--debug", "--set", values)
		for _, name := range []string{"MALACHI_KAFKA", "MALACHI_BUCKET"} {
			if has := strings.Contains(out, name); err != nil || has != (values == "ports.kafka=9092") {
				t.Errorf("%s: %v: the pods have %s: %v", values, err, name, has)
			}
		}
	}
	larger := []string{"--values", "helm/examples/bucket.yaml", "--set", "storage.size=7Ti"}
	if out, err := c.helm(
		t,
		"upgrade",
		"bucket",
		larger...); err == nil ||
		!strings.Contains(out, "docs/kubernetes.md") {
		t.Errorf("larger volumes: %v, and not what to do: %s", err, out)
	}
	if status := c.call(t, http.MethodDelete,
		"/apis/apps/v1/namespaces/bucket/statefulsets/logs?propagationPolicy=Background"); status != http.StatusOK {
		t.Errorf("the StatefulSet is not deleted: %d", status)
	}
	if out, err := c.helm(t, "upgrade", "bucket", larger...); err != nil {
		t.Errorf("larger volumes: %v: %s", err, out)
	}
}
