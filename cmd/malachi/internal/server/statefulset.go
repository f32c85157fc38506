package server

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"strings"

	"github.com/malachilog/malachi/storage"
)

const (
	// serviceAccountDir is where Kubernetes mounts a pod's credentials.
	serviceAccountDir = "/var/run/secrets/kubernetes.io/serviceaccount"
	maxObjectBytes    = 4 << 20
)

// statefulSet reads the scale of a StatefulSet in the pod's own namespace.
type statefulSet struct {
	name       string
	address    string // of the Kubernetes API
	accountDir string
}

// newReplicaReader returns a broker.Deps.ReadReplicas, or nil without a name or outside Kubernetes.
func newReplicaReader(name string) func(context.Context) (int, error) {
	host, port := os.Getenv("KUBERNETES_SERVICE_HOST"), os.Getenv("KUBERNETES_SERVICE_PORT")
	if name == "" || host == "" || port == "" {
		return nil
	}
	return statefulSet{name: name, address: net.JoinHostPort(host, port), accountDir: serviceAccountDir}.readReplicas
}

// readReplicas has the contract of broker.Deps.ReadReplicas.
func (s statefulSet) readReplicas(ctx context.Context) (int, error) {
	res, err := s.get(ctx)
	if err != nil {
		return 0, fmt.Errorf("read the scale of StatefulSet %s: %w", s.name, err)
	}
	defer func() { _ = res.Body.Close() }()
	switch res.StatusCode {
	case http.StatusOK:
	case http.StatusNotFound:
		return 0, nil
	case http.StatusUnauthorized, http.StatusForbidden:
		return 0, fmt.Errorf("read the scale of StatefulSet %s: %s: the pod's service account needs the "+
			"permission to get that StatefulSet", s.name, res.Status)
	default:
		return 0, fmt.Errorf("read the scale of StatefulSet %s: %s: %w", s.name, res.Status, storage.ErrUnavailable)
	}
	var set struct {
		Spec struct {
			Replicas int `json:"replicas"`
			Ordinals struct {
				Start int `json:"start"`
			} `json:"ordinals"`
		} `json:"spec"`
	}
	if err := json.NewDecoder(io.LimitReader(res.Body, maxObjectBytes)).Decode(&set); err != nil {
		return 0, fmt.Errorf("read the scale of StatefulSet %s: %w: %w", s.name, err, storage.ErrUnavailable)
	}
	// With another start, the last pods would take every restart for a scale-in.
	if start := set.Spec.Ordinals.Start; start != 0 {
		return 0, fmt.Errorf("follow the scale of StatefulSet %s: its ordinals start at %d: "+
			"remove spec.ordinals.start, or the setting statefulset: %w", s.name, start, storage.ErrInvalid)
	}
	return set.Spec.Replicas, nil
}

// get reads the account's files for each request, because Kubernetes rotates them.
func (s statefulSet) get(ctx context.Context) (*http.Response, error) {
	account := map[string]string{}
	for _, name := range []string{"namespace", "token", "ca.crt"} {
		content, err := os.ReadFile(filepath.Join(s.accountDir, name))
		if err != nil {
			return nil, err
		}
		account[name] = strings.TrimSpace(string(content))
	}
	roots := x509.NewCertPool()
	if !roots.AppendCertsFromPEM([]byte(account["ca.crt"])) {
		return nil, fmt.Errorf("%s has no certificate", filepath.Join(s.accountDir, "ca.crt"))
	}
	target := fmt.Sprintf("https://%s/apis/apps/v1/namespaces/%s/statefulsets/%s",
		s.address, url.PathEscape(account["namespace"]), url.PathEscape(s.name))
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, target, nil)
	if err != nil {
		return nil, err
	}
	req.Header.Set("Authorization", "Bearer "+account["token"])
	req.Header.Set("Accept", "application/json")
	// A bare transport uses no proxy and follows no redirect, so the token goes nowhere else.
	transport := &http.Transport{TLSClientConfig: &tls.Config{RootCAs: roots}, DisableKeepAlives: true}
	res, err := transport.RoundTrip(req)
	if err != nil {
		return nil, fmt.Errorf("%w: %w", err, storage.ErrUnavailable)
	}
	return res, nil
}
