// Package console serves the static files of the web console. The console is a client of the public
// API, so the files hold no data and anyone may load them. The package starts no goroutines.
package console

import (
	"bytes"
	"compress/gzip"
	"crypto/sha256"
	"fmt"
	"io/fs"
	"net/http"
	"path"
	"strings"
	"sync"
	"time"

	bundle "github.com/malachilog/malachi/gen/console"
)

// policy allows only the console's own files, and no markup from strings. Records, keys and names
// come from other users, and must stay text.
const policy = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; base-uri 'none'; " +
	"form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; connect-src 'self'"

// contentTypes does not depend on the machine's MIME tables, which browsers would have to trust.
var contentTypes = map[string]string{
	".html": "text/html; charset=utf-8", ".js": "text/javascript; charset=utf-8", ".css": "text/css; charset=utf-8",
	".svg": "image/svg+xml", ".json": "application/json",
}

// Pages returns a handler for each file, by http.ServeMux pattern. signInOrigins returns the
// origins of the OIDC issuer, which the page may call.
func Pages(signInOrigins func() []string) map[string]http.Handler {
	pages := map[string]http.Handler{"GET /{$}": serveFile("dist/index.html", signInOrigins)}
	names, _ := fs.Glob(bundle.Files, "dist/console/*") // the pattern is valid
	for _, name := range names {
		pages["GET "+strings.TrimPrefix(name, "dist")] = serveFile(name, signInOrigins)
	}
	return pages
}

type file struct {
	plain, zipped []byte
	version       string
}

func load(name string) file {
	plain, _ := bundle.Files.ReadFile(name) // it is embedded
	var zipped bytes.Buffer
	w := gzip.NewWriter(&zipped)
	_, _ = w.Write(plain) // a Buffer never fails
	_ = w.Close()
	return file{plain, zipped.Bytes(), fmt.Sprintf("%.12x", sha256.Sum256(plain))}
}

// serveFile makes browsers revalidate, because names stay the same across versions. Behind a load
// balancer, a page from one version then never asks another for a file that it lacks.
func serveFile(name string, signInOrigins func() []string) http.Handler {
	loaded := sync.OnceValue(func() file { return load(name) })
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		f, h := loaded(), w.Header()
		h.Set("Content-Type", contentTypes[path.Ext(name)])
		h.Set("Content-Security-Policy", strings.Join(append([]string{policy}, signInOrigins()...), " "))
		h.Set("X-Content-Type-Options", "nosniff")
		h.Set("Referrer-Policy", "no-referrer")
		h.Set("Cache-Control", "no-cache")
		h.Set("Vary", "Accept-Encoding")
		h.Set("ETag", `W/"`+f.version+`"`)
		body := f.plain
		if strings.Contains(r.Header.Get("Accept-Encoding"), "gzip") {
			h.Set("Content-Encoding", "gzip")
			body = f.zipped
		}
		http.ServeContent(w, r, "", time.Time{}, bytes.NewReader(body))
	})
}
