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

// thisMachine reports whether a host is a name or an address of loopback.
func thisMachine(host string) bool {
	ip := net.ParseIP(host)
	return host == "localhost" || strings.HasSuffix(host, ".localhost") || ip != nil && ip.IsLoopback()
}

// Origins are the web origins, like https://app.example.net, whose pages may use the API, beside those that this machine serves: the broker asks nobody who
// they are.
type Origins []string

// Check says what is wrong with the list.
func (o Origins) Check() error {
	for _, origin := range o {
		u, err := url.Parse(origin)
		if err != nil || u.Scheme != "http" && u.Scheme != "https" || u.Hostname() == "" || strings.Contains(u.Host, "*") || strings.Trim(u.Path, "/")+u.RawQuery+u.Fragment != "" || u.User != nil {
			return fmt.Errorf("%q: want http:// or https://, the host, and its port if it has one of its own", origin)
		}
	}
	return nil
}

// sameOrigin is an origin as browsers spell it.
func sameOrigin(u *url.URL) string {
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
	return thisMachine(u.Hostname()) || slices.ContainsFunc(o, func(own string) bool {
		of, err := url.Parse(own)
		return err == nil && sameOrigin(of) == sameOrigin(u)
	})
}

// only refuses what a browser sends for a page of another site. Such a page reads no answer, and a body of a type that a call has needs a leave that it does
// not get; but a GET it may send, and what a proxy answers for us we do not see.
func (o Origins) only(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if o.foreign(r) {
			http.Error(w, "pages of another site may not call this broker: see allowed_origins in its configuration", http.StatusForbidden)
			return
		}
		next.ServeHTTP(w, r)
	})
}

func (o Origins) foreign(r *http.Request) bool {
	origin, plain := r.Header.Get("Origin"), r.Method == http.MethodGet || r.Method == http.MethodHead
	if origin != "" && o.allow(origin) {
		return false
	}
	switch r.Header.Get("Sec-Fetch-Site") {
	case "same-origin", "none":
		return false
	case "": // an old browser, or none: it names the origin of a GET only to another one
		return plain && origin != ""
	}
	return plain || r.Method == http.MethodPost && strings.HasPrefix(r.URL.Path, "/"+malachiv1connect.AdminServiceName+"/")
}

// Hosts are the names, beside those of loopback, that requests may be for. Nil: any.
type Hosts []string

// HostsOf returns the names that a listener serves: any, unless it is on
// loopback or names are configured. A web site can point its own name at this
// broker, and a browser then treats the site's pages as the broker's own.
func HostsOf(listen, advertised string, allowed []string) Hosts {
	names := append(Hosts{advertised}, allowed...)
	if host, _, err := net.SplitHostPort(listen); err == nil && thisMachine(host) {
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
	return host == "" || thisMachine(host) || slices.ContainsFunc(h, func(own string) bool {
		return bare(own) == host || own == anyAddress && net.ParseIP(host) != nil
	})
}

// Only refuses requests that are for another host.
func (h Hosts) Only(next http.Handler) http.Handler {
	if h == nil {
		return next
	}
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if host := bare(r.Host); !h.allow(host) {
			http.Error(w, fmt.Sprintf("This broker does not serve the host %.253q. If that is one of its names, such as that of a proxy, add it to allowed_hosts in its configuration, or to malachi dev --allowed-hosts.", host),
				http.StatusForbidden)
			return
		}
		next.ServeHTTP(w, r)
	})
}

// bare is a host without its port, as names are compared.
func bare(host string) string {
	if h, _, err := net.SplitHostPort(host); err == nil {
		host = h
	}
	return strings.ToLower(strings.TrimSuffix(strings.Trim(host, "[]"), "."))
}
