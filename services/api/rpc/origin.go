package rpc

import (
	"fmt"
	"net"
	"net/http"
	"net/url"
	"slices"
	"strings"

	"github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
)

// isLoopbackHost reports whether a host is a name or an address of loopback.
func isLoopbackHost(host string) bool {
	ip := net.ParseIP(host)
	return host == "localhost" || strings.HasSuffix(host, ".localhost") || (ip != nil && ip.IsLoopback())
}

// Origins lists the web origins, such as https://app.example.net, that may use the API in addition
// to loopback origins.
type Origins []string

// Check validates the list.
func (o Origins) Check() error {
	for _, origin := range o {
		u, err := url.Parse(origin)
		if err != nil || (u.Scheme != "http" && u.Scheme != "https") || u.Hostname() == "" ||
			strings.Contains(u.Host, "*") || strings.Trim(u.Path, "/")+u.RawQuery+u.Fragment != "" || u.User != nil {
			return fmt.Errorf("%q: want http:// or https://, the host, and an optional port", origin)
		}
	}
	return nil
}

// normalizeOrigin formats an origin as browsers send it.
func normalizeOrigin(u *url.URL) string {
	host := strings.ToLower(u.Host)
	if port := map[string]string{"http": ":80", "https": ":443"}[u.Scheme]; port != "" {
		host = strings.TrimSuffix(host, port)
	}
	return u.Scheme + "://" + host
}

func (o Origins) allow(origin string) bool {
	u, err := url.Parse(origin)
	if err != nil {
		return false
	}
	return isLoopbackHost(u.Hostname()) || slices.ContainsFunc(o, func(own string) bool {
		ownURL, err := url.Parse(own)
		return err == nil && normalizeOrigin(ownURL) == normalizeOrigin(u)
	})
}

// rejectCrossSite rejects browser requests from disallowed sites. CORS alone is not enough: a GET
// needs no preflight, and a proxy may approve preflights on the broker's behalf.
func (o Origins) rejectCrossSite(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if o.isCrossSite(r) {
			denyCrossSite(w, r)
			return
		}
		next.ServeHTTP(w, r)
	})
}

const foreignOriginText = "the origin of the web page is not in allowed_origins"

func denyCrossSite(w http.ResponseWriter, r *http.Request) {
	reportDenial(r.Context(), foreignOriginText)
	http.Error(
		w,
		"cross-origin request denied: see allowed_origins in the broker's configuration",
		http.StatusForbidden,
	)
}

// isForeignPage reports whether a page of a disallowed origin sent the request. Routes need this
// stricter check: they accept the content types of forms, which any page can POST without a
// preflight. Browsers send Origin with every POST, but Sec-Fetch-Site only to HTTPS and loopback.
func (o Origins) isForeignPage(r *http.Request) bool {
	origin, site := r.Header.Get("Origin"), r.Header.Get("Sec-Fetch-Site")
	switch {
	case origin != "" && o.allow(origin), site == "same-origin", site == "none":
		return false
	case site != "":
		return true
	}
	_, host, _ := strings.Cut(origin, "://")
	return origin != "" && (host == "" || !strings.EqualFold(host, r.Host))
}

func (o Origins) isCrossSite(r *http.Request) bool {
	origin, plain := r.Header.Get("Origin"), r.Method == http.MethodGet || r.Method == http.MethodHead
	if origin != "" && o.allow(origin) {
		return false
	}
	switch r.Header.Get("Sec-Fetch-Site") {
	case "same-origin", "none":
		return false
	case "": // not a browser, or an old one, which sends Origin on a GET only across origins
		return plain && origin != ""
	}
	return plain ||
		(r.Method == http.MethodPost && strings.HasPrefix(r.URL.Path, "/"+malachiv1connect.AdminServiceName+"/"))
}

// Hosts lists the allowed Host headers in addition to loopback. Nil allows any.
type Hosts []string

// HostsOf returns a listener's allowed hosts, which protect against DNS rebinding. Any host is
// allowed unless the listener is on loopback or names are configured.
func HostsOf(listen, advertised string, allowed []string) Hosts {
	names := append(Hosts{advertised}, allowed...)
	if host, _, err := net.SplitHostPort(listen); err == nil && isLoopbackHost(host) {
		return names
	}
	if len(allowed) == 0 {
		return nil
	}
	return append(names, anyAddress)
}

// anyAddress in Hosts admits IP addresses. Probes use them, and DNS cannot rebind them.
const anyAddress = "<ip>"

func (h Hosts) allow(host string) bool {
	return host == "" || isLoopbackHost(host) || slices.ContainsFunc(h, func(own string) bool {
		return normalizeHost(own) == host || (own == anyAddress && net.ParseIP(host) != nil)
	})
}

// Restrict refuses requests that are for another host.
func (h Hosts) Restrict(next http.Handler) http.Handler {
	if h == nil {
		return next
	}
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if host := normalizeHost(r.Host); !h.allow(host) {
			reportDenial(r.Context(), "allowed_hosts does not include %.100q", host)
			http.Error(w,
				fmt.Sprintf("This broker does not serve the host %.253q. If that is one of its names, "+
					"such as that of a proxy, add it to allowed_hosts in its configuration, "+
					"or to malachi dev --allowed-hosts.", host),
				http.StatusForbidden)
			return
		}
		next.ServeHTTP(w, r)
	})
}

// normalizeHost lowercases a host and removes its port, brackets and trailing dot.
func normalizeHost(host string) string {
	if h, _, err := net.SplitHostPort(host); err == nil {
		host = h
	}
	return strings.ToLower(strings.TrimSuffix(strings.Trim(host, "[]"), "."))
}
