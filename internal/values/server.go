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

// DefaultServer is where a broker is looked for that nobody has named.
const DefaultServer = "http://127.0.0.1:4040"

var errServer = errors.New("want http://host:port, https://host:port or host:port")

// Server reads the base URL of a broker, or host:port, :port (this machine) or a host, which get the scheme. Its errors begin with s, without the password that may be in it.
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
	if err != nil || u.Scheme != "http" && u.Scheme != "https" || u.Hostname() == "" || strings.Trim(u.Path, "/") != "" || u.RawQuery != "" ||
		u.Fragment != "" || u.User != nil || !validPort(u.Port()) || strings.ContainsAny(u.Host, ",;") {
		return "", errServer
	}
	return u.Scheme + "://" + u.Host, nil
}

// validPort takes the port of a URL, or none.
func validPort(port string) bool {
	n, err := strconv.ParseUint(port, 10, 16)
	return port == "" || err == nil && n > 0
}

// Words are those of a list with commas, semicolons or blanks between them. An empty list is one empty word, for its reader to refuse.
func Words(list string) []string {
	words := strings.FieldsFunc(list, func(r rune) bool { return r == ',' || r == ';' || unicode.IsSpace(r) })
	if len(words) == 0 {
		return []string{list}
	}
	return words
}
