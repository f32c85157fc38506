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

// Hosts protects a listener against DNS rebinding. The zero value allows any Host header.
type Hosts struct {
	names   []string // in addition to loopback
	applies func(*http.Request) bool
}

// HostsOf returns a listener's allowed hosts. They apply to every request if the listener is on
// loopback or names are configured. Otherwise programs may use any name, and so may browsers unless
// isExposed, which reports that neither TLS nor access control keeps a foreign page out.
func HostsOf(listen, advertised string, allowed []string, isExposed func() bool) Hosts {
	h := Hosts{append([]string{advertised}, allowed...), func(*http.Request) bool { return true }}
	if host, _, err := net.SplitHostPort(listen); err == nil && isLoopbackHost(host) {
		return h
	}
	h.names = append(h.names, anyAddress)
	if len(allowed) == 0 {
		h.applies = func(r *http.Request) bool { return mayBeRebound(r) && isExposed() }
	}
	return h
}

// mayBeRebound reports whether a request may be one that a page without TLS has sent to its own
// host. A page can change some headers, but can neither remove nor forge those that decide here.
func mayBeRebound(r *http.Request) bool {
	if r.Header.Get("Sec-Fetch-Mode") != "" { // from Node.js, or from a browser that has used TLS to a proxy
		return false
	}
	if origin := r.Header.Get("Origin"); origin != "" {
		_, host, _ := strings.Cut(origin, "://") // a page can make its origin "null"
		return host == "" || normalizeHost(host) == normalizeHost(r.Host)
	}
	// Browsers omit Origin only in these methods.
	isPlain := r.Method == http.MethodGet || r.Method == http.MethodHead
	_, hasLanguage := r.Header["Accept-Language"]
	return isPlain && (hasLanguage || strings.HasPrefix(r.UserAgent(), "Mozilla/"))
}

// anyAddress in Hosts admits IP addresses. Probes use them, and DNS cannot rebind them.
const anyAddress = "<ip>"

func (h Hosts) allow(host string) bool {
	return host == "" || isLoopbackHost(host) || slices.ContainsFunc(h.names, func(own string) bool {
		return normalizeHost(own) == host || (own == anyAddress && net.ParseIP(host) != nil)
	})
}

// Restrict refuses requests that are for another host.
func (h Hosts) Restrict(next http.Handler) http.Handler {
	if h.applies == nil {
		return next
	}
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if host := normalizeHost(r.Host); h.applies(r) && !h.allow(host) {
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
