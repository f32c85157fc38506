package source

import (
	"cmp"
	"crypto/tls"
	"errors"
	"fmt"
	"maps"
	"net"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"github.com/twmb/franz-go/pkg/sasl"
	"github.com/twmb/franz-go/pkg/sasl/plain"
	"github.com/twmb/franz-go/pkg/sasl/scram"
)

// Settings say how to connect to a source.
type Settings struct {
	// Servers are host:port addresses.
	Servers []string
	// Ignored names the settings that have no effect on a copier.
	Ignored []string

	clientID string
	tls      *tls.Config
	sasl     sasl.Mechanism
}

var (
	settingName = regexp.MustCompile(`^[a-z][a-z0-9]*([._][a-z0-9]+)+$|^(acks|retries|debug)$`)
	hostName    = regexp.MustCompile(`^[A-Za-z0-9._:%-]+$`)
	// securityName matches the settings that cannot be ignored safely.
	securityName = regexp.MustCompile(`^(ssl|sasl|security|enable\.ssl|enable\.sasl|config\.providers)(\.|$)`)
	// harmlessName matches those of them that tune only Java's or librdkafka's own implementation.
	harmlessName = regexp.MustCompile(`^(sasl\.(login\.(refresh|retry|connect|read)|kerberos|oauthbearer)\..*|` +
		`ssl\.(keymanager\.algorithm|trustmanager\.algorithm|secure\.random\.implementation|provider))$`)
)

// reader hands out each setting once, so that the rest can be named.
type reader struct {
	left     map[string]string
	readFile func(string) ([]byte, error)
}

// take returns the first of the settings that has a value.
func (r reader) take(names ...string) (value string) {
	for _, name := range names {
		value = cmp.Or(value, strings.TrimSpace(r.left[name]))
		delete(r.left, name)
	}
	return value
}

// ParseSettings reads a properties file of a Java client or of librdkafka. readFile reads the files
// that it names. Errors: one or more *SettingError.
func ParseSettings(data []byte, readFile func(path string) ([]byte, error)) (*Settings, error) {
	all, err := parseProperties(data)
	if err != nil {
		return nil, err
	}
	r := reader{all, readFile}
	s := &Settings{clientID: cmp.Or(r.take("client.id"), "malachi-mirror")}
	var serversErr, tlsErr, saslErr error
	s.Servers, serversErr = parseServers(r.take("bootstrap.servers", "metadata.broker.list"))
	protocol := strings.ToUpper(cmp.Or(r.take("security.protocol"), "PLAINTEXT"))
	if !slices.Contains([]string{"PLAINTEXT", "SSL", "SASL_PLAINTEXT", "SASL_SSL"}, protocol) {
		return nil, invalid("security.protocol: want PLAINTEXT, SSL, SASL_PLAINTEXT or SASL_SSL")
	}
	usesTLS, usesSASL := strings.HasSuffix(protocol, "SSL"), strings.HasPrefix(protocol, "SASL")
	if usesTLS {
		s.tls, tlsErr = r.takeTLS()
	}
	if usesSASL {
		s.sasl, saslErr = r.takeSASL()
	}
	if err := errors.Join(serversErr, tlsErr, saslErr); err != nil {
		return nil, err
	}
	var faults []error
	unnamed := 0
	for _, name := range slices.Sorted(maps.Keys(r.left)) {
		isOff := (!usesTLS && strings.Contains(name, "ssl.")) || (!usesSASL && strings.Contains(name, "sasl."))
		switch {
		case !settingName.MatchString(name) || r.left[name] == "":
			unnamed++ // it may be a part of a secret
		case securityName.MatchString(name) && !harmlessName.MatchString(name) && !isOff:
			faults = append(faults, invalid("%s is not supported: remove it, and use PEM files for TLS, "+
				"and a user name and password for SASL", name))
		default:
			s.Ignored = append(s.Ignored, name)
		}
	}
	if unnamed > 0 {
		s.Ignored = append(s.Ignored, fmt.Sprintf("lines without a setting and a value (%d)", unnamed))
	}
	return s, errors.Join(faults...)
}

func parseServers(list string) (servers []string, _ error) {
	for i, word := range strings.FieldsFunc(list, func(r rune) bool { return strings.ContainsRune(","+blanks, r) }) {
		if _, address, hasScheme := strings.Cut(word, "://"); hasScheme {
			word = address
		}
		host, port, err := net.SplitHostPort(word)
		if err != nil {
			host, port = strings.Trim(word, "[]"), "9092"
		}
		if _, err := strconv.ParseUint(port, 10, 16); err != nil || !hostName.MatchString(host) {
			return nil, invalid("bootstrap.servers: address %d is not HOST:PORT", i+1)
		}
		servers = append(servers, net.JoinHostPort(host, port))
	}
	if len(servers) == 0 {
		return nil, invalid("bootstrap.servers is missing: add a line such as bootstrap.servers=kafka1:9092")
	}
	return servers, nil
}

func (r reader) takeSASL() (sasl.Mechanism, error) {
	mechanism := strings.ToUpper(r.take("sasl.mechanism", "sasl.mechanisms"))
	if !slices.Contains([]string{"PLAIN", "SCRAM-SHA-256", "SCRAM-SHA-512"}, mechanism) {
		return nil, invalid("sasl.mechanism must be PLAIN, SCRAM-SHA-256 or SCRAM-SHA-512: GSSAPI (the default), " +
			"OAUTHBEARER and AWS_MSK_IAM are not supported, so give the copier a SCRAM user or a client certificate")
	}
	user, password, isToken := r.take("sasl.username"), r.take("sasl.password"), false
	if text := r.take("sasl.jaas.config"); text != "" {
		module, options, err := parseJAAS(text)
		if err != nil {
			return nil, err
		}
		if !strings.HasSuffix(module, "PlainLoginModule") && !strings.HasSuffix(module, "ScramLoginModule") {
			return nil, invalid("sasl.jaas.config: only PlainLoginModule and ScramLoginModule are supported")
		}
		user, password = options["username"], options["password"]
		if user == "" || password == "" { // as after a broken continuation line
			return nil, errMalformedJAAS
		}
		isToken = strings.EqualFold(options["tokenauth"], "true")
	}
	auth := scram.Auth{User: user, Pass: password, IsToken: isToken}
	switch {
	case user == "" || password == "":
		return nil, invalid("SASL needs a user name and a password: set sasl.jaas.config, or sasl.username and " +
			"sasl.password")
	case mechanism == "PLAIN":
		return plain.Auth{User: user, Pass: password}.AsMechanism(), nil
	case mechanism == "SCRAM-SHA-256":
		return auth.AsSha256Mechanism(), nil
	}
	return auth.AsSha512Mechanism(), nil
}
