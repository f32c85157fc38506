package broker_test

import (
	"compress/gzip"
	"errors"
	"io"
	"net/http"
	"regexp"
	"strings"
	"testing"

	"github.com/malachilog/malachi/client/clienttest"
	"github.com/malachilog/malachi/services/broker"
)

func TestConsoleIsServedUnderAStrictPolicy(t *testing.T) {
	t.Parallel()
	s := clienttest.Start(t)
	if _, page := answerOf(t, s.OpsURL()+"/"); !strings.Contains(page, `href="`+s.URL()+`/"`) {
		t.Errorf("the health page does not link to the console:\n%s", page)
	}
	load := func(path string, header http.Header) (*http.Response, []byte) {
		req, _ := http.NewRequestWithContext(t.Context(), http.MethodGet, s.URL()+"/"+path, nil)
		req.Header, req.Close = header, true
		req.Header.Set("Accept-Encoding", "gzip")
		req.Header.Set("Sec-Fetch-Site", "cross-site") // a link, or the return from an OIDC issuer
		res, err := http.DefaultClient.Do(req)
		if err != nil {
			t.Fatal(err)
		}
		defer res.Body.Close()
		body, err := io.ReadAll(res.Body)
		if err != nil {
			t.Fatal(err)
		}
		return res, body
	}
	res, zipped := load("", http.Header{})
	index, err := gzip.NewReader(strings.NewReader(string(zipped)))
	if err != nil {
		t.Fatalf("%s: got %v, want no error", res.Status, err)
	}
	html, _ := io.ReadAll(index)
	if policy := res.Header.Get("Content-Security-Policy"); !strings.HasPrefix(policy, "default-src 'none'") ||
		strings.Contains(policy, "unsafe") || strings.Contains(policy, "*") {
		t.Errorf("policy %q", policy)
	}
	total, links := len(zipped), regexp.MustCompile(`(?:src|href)="([^"]*)"`).FindAllStringSubmatch(string(html), -1)
	for _, link := range links {
		res, body := load(strings.TrimPrefix(link[1], "./"), http.Header{})
		total += len(body)
		if res.StatusCode != http.StatusOK {
			t.Errorf("%s: got %s, want status OK", link[1], res.Status)
		}
		again, _ := load(strings.TrimPrefix(link[1], "./"), http.Header{"If-None-Match": {res.Header.Get("ETag")}})
		if again.StatusCode != http.StatusNotModified {
			t.Errorf("%s again: %s", link[1], again.Status)
		}
	}
	if len(links) < 2 || total > 300_000 {
		t.Errorf("the console loads %d files of %d bytes gzipped; the budget is 300 kB", len(links), total)
	}
	if res, _ := load(
		"malachi.v1.AdminService/ListTopics?encoding=json&message=%7B%7D",
		http.Header{},
	); res.StatusCode !=
		http.StatusForbidden {
		t.Errorf("another site can call the API: %s", res.Status)
	}
}

func TestConsoleCanBeDisabled(t *testing.T) {
	t.Parallel()
	cfg := config(t.TempDir())
	cfg.DisableConsole = true
	b, err := broker.Open(t.Context(), cfg, broker.Deps{UnderTest: true})
	if err != nil {
		t.Fatal(err)
	}
	done := make(chan error)
	go func() { done <- b.Run(t.Context()) }()
	t.Cleanup(func() { <-done })
	api, ops := b.URLs()
	_, root := answerOf(t, api+"/")
	_, health := answerOf(t, ops+"/")
	if status, _ := answerOf(
		t,
		api+"/console/app.js",
	); status != http.StatusNotFound ||
		strings.Contains(root, "<script") ||
		strings.Contains(health, api) {
		t.Errorf("status %d\n%s\n%s", status, root, health)
	}
}

func answerOf(t *testing.T, url string) (int, string) {
	t.Helper()
	res, err := http.Get(url)
	if err != nil {
		t.Fatal(err)
	}
	b, err := io.ReadAll(res.Body)
	if err := errors.Join(err, res.Body.Close()); err != nil {
		t.Fatal(err)
	}
	return res.StatusCode, string(b)
}
