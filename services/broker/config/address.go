package config

import (
	"net"
	"net/netip"
	"slices"
	"strconv"
	"strings"
)

// normalizeAddresses converts addresses to the form that brokers advertise: trimmed, lowercase
// and with canonical IP addresses. It drops empty entries.
func normalizeAddresses(addresses []string) (out []string) {
	for _, a := range addresses {
		a = strings.ToLower(strings.TrimSpace(a))
		if ip, err := netip.ParseAddrPort(a); err == nil {
			a = ip.String()
		}
		if a != "" {
			out = append(out, a)
		}
	}
	return out
}

// removeDuplicates keeps the first occurrence of each string.
func removeDuplicates(in []string) (out []string) {
	for _, a := range in {
		if !slices.Contains(out, a) {
			out = append(out, a)
		}
	}
	return out
}

// isAddress reports whether a is host:port with a non-zero port.
func isAddress(a string) bool {
	host, port, err := net.SplitHostPort(a)
	n, perr := strconv.ParseUint(port, 10, 16)
	return err == nil && perr == nil && n > 0 && isHost(host)
}

// isDestination reports whether a is an address that a client can connect to.
func isDestination(a string) bool {
	host, _, _ := net.SplitHostPort(a)
	return isAddress(a) && !net.ParseIP(host).IsUnspecified()
}

// isHost reports whether h can be a host name or IP address. It allows underscores, which container
// names often have.
func isHost(h string) bool {
	_, err := netip.ParseAddr(h)
	return err == nil || (h != "" && !strings.ContainsAny(h, ":/@?#[]\"',;= \t"))
}

// suggestAddress guesses the intended host:port from a URL, a bare host or a bare port.
func suggestAddress(s, port string) (host, address string) {
	if _, rest, ok := strings.Cut(s, "://"); ok {
		s = rest
	}
	s, _, _ = strings.Cut(s, "/")
	host, p, err := net.SplitHostPort(s)
	if _, number := strconv.ParseUint(s, 10, 16); number == nil {
		host, p = "127.0.0.1", s
	} else if err != nil {
		host = strings.Trim(s, "[]")
	}
	if p == "" || p == "0" {
		p = port
	}
	return host, net.JoinHostPort(host, p)
}
