package target

import (
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/base64"
	"encoding/pem"
	"errors"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"time"

	"github.com/malachilog/malachi/client"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/access"
)

const userName = "bench"

// credentials are the keys of one secure cluster.
type credentials struct {
	settings          string // lines of Malachi's configuration
	certPEM, keyPEM   []byte
	tls               *tls.Config
	adminKey, userKey string
	userHash          access.KeyHash
}

func randomBytes() (b [32]byte) {
	_, _ = rand.Read(b[:]) // it cannot fail
	return b
}

// createCredentials writes the brokers' files to dir. They share a certificate, which is its own
// CA.
func createCredentials(dir string) (*credentials, error) {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return nil, err
	}
	template := &x509.Certificate{
		Subject: pkix.Name{CommonName: "benchpeers"}, IPAddresses: []net.IP{net.IPv4(127, 0, 0, 1)},
		NotBefore: time.Now().Add(-time.Hour), NotAfter: time.Now().AddDate(1, 0, 0),
		IsCA: true, BasicConstraintsValid: true, KeyUsage: x509.KeyUsageCertSign | x509.KeyUsageDigitalSignature,
		ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth},
	}
	certDER, certErr := x509.CreateCertificate(rand.Reader, template, template, key.Public(), key)
	keyDER, keyErr := x509.MarshalPKCS8PrivateKey(key)
	c := &credentials{
		tls:      &tls.Config{RootCAs: x509.NewCertPool()},
		adminKey: access.NewKey(randomBytes()), userKey: access.NewKey(randomBytes()),
	}
	adminHash, adminErr := access.HashKey(c.adminKey)
	c.userHash, err = access.HashKey(c.userKey)
	if err := errors.Join(certErr, keyErr, adminErr, err); err != nil {
		return nil, err
	}
	cert, gossipKey := pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: certDER}), randomBytes()
	c.certPEM, c.keyPEM = cert, pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: keyDER})
	c.tls.RootCAs.AppendCertsFromPEM(cert)
	c.settings = fmt.Sprintf("admin_keys: [%q]\n", adminHash.String())
	for setting, content := range map[string][]byte{
		"tls_ca": cert, "tls_cert": cert, "tls_key": c.keyPEM,
		"gossip_keys": base64.StdEncoding.AppendEncode(nil, gossipKey[:]),
	} {
		path := filepath.Join(dir, setting)
		if err := os.WriteFile(path, content, 0o600); err != nil {
			return nil, err
		}
		c.settings += fmt.Sprintf("%s: %q\n", setting, path)
	}
	return c, nil
}

// addUser creates the user that writes and reads, and checks that its grants are enforced.
func (m *Malachi) addUser(ctx context.Context, key access.KeyHash) error {
	topics := []string{TopicPrefix + "*"}
	_, err := m.admin.Access().PutUser(ctx, &v1.PutUserRequest{User: &v1.User{
		Name: userName, Keys: []*v1.ApiKey{{Hash: key.String()}},
		Grants: &v1.Grants{Write: topics, Read: topics, Group: topics, Consume: []string{TopicPrefix + "*/*"}},
	}})
	if err != nil {
		return err
	}
	user, err := client.New(m.user)
	if err != nil {
		return err
	}
	defer closeClient(user)
	err = user.Produce(ctx, "forbidden", client.Record{Value: []byte("x")})
	if !errors.Is(err, client.ErrPermissionDenied) {
		return errors.Join(errors.New("a write without a grant was not denied"), err)
	}
	return nil
}
