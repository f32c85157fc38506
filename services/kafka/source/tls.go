package source

import (
	"bytes"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"io/fs"
	"regexp"
	"strings"
)

const (
	convertJKS = "convert a JKS store with `keytool -importkeystore -srckeystore STORE.jks -destkeystore STORE.p12 " +
		"-deststoretype PKCS12`, and a PKCS12 store with "
	trustRemedy = convertJKS + "`openssl pkcs12 -in STORE.p12 -nokeys -out ca.pem`, then name the PEM file"
	keyRemedy   = convertJKS + "`openssl pkcs12 -in STORE.p12 -nodes -out client.pem`, then name the PEM file"
)

var pemBlock = regexp.MustCompile(`(?s)(-----BEGIN [A-Z0-9 ]+-----)(.*?)(-----END [A-Z0-9 ]+-----)`)

// takePEM returns the PEM blocks of the settings. Those that end in .location name files.
func (r reader) takePEM(remedy string, names ...string) (out []byte, _ error) {
	for _, name := range names {
		text := r.take(name)
		if text == "" || (name == "ssl.ca.location" && text == "probe") { // librdkafka's word for the system's CAs
			continue
		}
		if strings.HasSuffix(name, ".location") {
			data, err := r.readFile(text)
			if pathErr, ok := errors.AsType[*fs.PathError](err); ok {
				err = pathErr.Err // the "path" may be a pasted key
			}
			if err != nil {
				return nil, invalid("%s: its file cannot be read: %v", name, err)
			}
			text = decodeText(data) // a binary store has no block
		}
		blocks := pemBlock.FindAllStringSubmatch(text, -1)
		if len(blocks) == 0 {
			return nil, invalid("%s is not in PEM format, and no other is supported: %s", name, remedy)
		}
		for _, b := range blocks { // continuation lines have lost their line breaks
			out = append(out, b[1]+"\n"+strings.Join(strings.Fields(b[2]), "\n")+"\n"+b[3]+"\n"...)
		}
	}
	return out, nil
}

func (r reader) takeTLS() (*tls.Config, error) {
	cfg := &tls.Config{MinVersion: tls.VersionTLS12}
	// The content shows a store's type, and PEM needs no password.
	r.take("ssl.truststore.type", "ssl.keystore.type", "ssl.truststore.password", "ssl.keystore.password",
		"ssl.key.password", "ssl.protocol")
	if versions := r.take("ssl.enabled.protocols"); versions != "" && !strings.Contains(versions, "TLSv1.2") {
		if !strings.Contains(versions, "TLSv1.3") {
			return nil, invalid("ssl.enabled.protocols: only TLSv1.2 and TLSv1.3 are supported")
		}
		cfg.MinVersion = tls.VersionTLS13
	}
	roots, rootsErr := r.takePEM(trustRemedy,
		"ssl.truststore.certificates", "ssl.truststore.location", "ssl.ca.pem", "ssl.ca.location")
	own, ownErr := r.takePEM(keyRemedy, "ssl.keystore.certificate.chain", "ssl.keystore.key", "ssl.keystore.location",
		"ssl.certificate.pem", "ssl.certificate.location", "ssl.key.pem", "ssl.key.location")
	if err := errors.Join(rootsErr, ownErr); err != nil {
		return nil, err
	}
	if roots != nil {
		cfg.RootCAs = x509.NewCertPool()
		if !cfg.RootCAs.AppendCertsFromPEM(roots) {
			return nil, invalid("the trust store or ssl.ca.location has no valid certificate: name the source's CA")
		}
	}
	if bytes.Contains(own, []byte("ENCRYPTED PRIVATE KEY")) || bytes.Contains(own, []byte("Proc-Type:")) {
		return nil, invalid("ssl.key.password is not supported: decrypt the key with " +
			"`openssl pkey -in KEY.pem -out plain.pem`, and let only the copier read that file")
	}
	if own != nil {
		pair, err := tls.X509KeyPair(own, own)
		if err != nil {
			return nil, invalid("the client certificate or its private key is missing or invalid, or they do not " +
				"match: check ssl.keystore.*, or ssl.certificate.location and ssl.key.location")
		}
		cfg.Certificates = []tls.Certificate{pair}
	}
	return cfg, r.takeVerification(cfg)
}

func (r reader) takeVerification(cfg *tls.Config) error {
	const name = "ssl.endpoint.identification.algorithm"
	_, isSet := r.left[name]
	algorithm := strings.ToLower(r.take(name))
	switch verifies := strings.ToLower(r.take("enable.ssl.certificate.verification")); {
	case verifies == "false":
		cfg.InsecureSkipVerify = true
	case verifies != "" && verifies != "true":
		return invalid("enable.ssl.certificate.verification: want true or false")
	case !isSet || algorithm == "https":
	case algorithm == "" || algorithm == "none":
		// Go cannot skip only the host name, so the chain is verified separately.
		cfg.InsecureSkipVerify = true
		cfg.VerifyConnection = func(state tls.ConnectionState) error {
			options := x509.VerifyOptions{Roots: cfg.RootCAs, Intermediates: x509.NewCertPool()}
			for _, c := range state.PeerCertificates[1:] {
				options.Intermediates.AddCert(c)
			}
			if _, err := state.PeerCertificates[0].Verify(options); err != nil {
				return &tls.CertificateVerificationError{Err: err}
			}
			return nil
		}
	default:
		return invalid("%s: want https, none or an empty value", name)
	}
	return nil
}
