package broker

import (
	"net"
	"net/netip"
	"slices"
	"strconv"
	"strings"
)

// normalizeAddresses are addresses as a broker tells its own: without the spaces, empty places and capitals that people type, and with IP addresses in their
// shortest form.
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

// removeDuplicates leaves out what stands there before.
func removeDuplicates(in []string) (out []string) {
	for _, a := range in {
		if !slices.Contains(out, a) {
			out = append(out, a)
		}
	}
	return out
}

// isAddress reports whether a is host:port, of a port that can be called.
func isAddress(a string) bool {
	host, port, err := net.SplitHostPort(a)
	n, perr := strconv.ParseUint(port, 10, 16)
	return err == nil && perr == nil && n > 0 && isHost(host)
}

// isHost reports whether h can be the name or the IP address of a host. Names with _ are common where containers have them.
func isHost(h string) bool {
	_, err := netip.ParseAddr(h)
	return err == nil || h != "" && !strings.ContainsAny(h, ":/@?#[]\"',;= \t")
}

// suggestAddress is the address that somebody means who has written a URL, or has left out the port or the host.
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
