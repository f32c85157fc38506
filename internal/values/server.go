package values

import (
	"errors"
	"fmt"
	"net"
	"net/url"
	"strconv"
	"strings"
	"unicode"
)

// DefaultServer is the broker address used if none is configured.
const DefaultServer = "http://127.0.0.1:4040"

var errServer = errors.New("want http://host:port, https://host:port or host:port")

// Server converts a URL, host:port, :port or host to a base URL, with scheme as the default. Errors
// start with s, minus any credentials.
func Server(s, scheme string) (string, error) {
	base, err := parseServer(s, scheme)
	if i := strings.LastIndex(s, "@"); err != nil && i >= 0 {
		return "", fmt.Errorf("%.200q: %w, without name and password", "…"+s[i:], err)
	}
	if err != nil {
		return "", fmt.Errorf("%.200q: %w", s, err)
	}
	return base, nil
}

func parseServer(s, scheme string) (string, error) {
	if !strings.Contains(s, "://") {
		if strings.HasPrefix(s, ":") && !strings.HasPrefix(s, "::") {
			s = "127.0.0.1" + s
		}
		if _, _, err := net.SplitHostPort(s); err != nil {
			s = net.JoinHostPort(strings.Trim(s, "[]"), "4040")
		}
		s = scheme + "://" + s
	}
	u, err := url.Parse(s)
	if err != nil || (u.Scheme != "http" && u.Scheme != "https") || u.Hostname() == "" ||
		strings.Trim(u.Path, "/") != "" || u.RawQuery != "" ||
		u.Fragment != "" || u.User != nil || !validPort(u.Port()) || strings.ContainsAny(u.Host, ",;") {
		return "", errServer
	}
	return u.Scheme + "://" + u.Host, nil
}

// validPort reports whether port is empty or a valid port number.
func validPort(port string) bool {
	n, err := strconv.ParseUint(port, 10, 16)
	return port == "" || (err == nil && n > 0)
}

// Words splits a list at commas, semicolons and spaces. It returns an empty list unchanged as one
// item, so that the caller's parser rejects it.
func Words(list string) []string {
	words := strings.FieldsFunc(list, func(r rune) bool { return r == ',' || r == ';' || unicode.IsSpace(r) })
	if len(words) == 0 {
		return []string{list}
	}
	return words
}
