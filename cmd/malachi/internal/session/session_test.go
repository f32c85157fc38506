package session

import (
	"testing"

	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	_ "github.com/malachilog/malachi/internal/testutil/testenv" // shared test set-up
)

func TestParseServer(t *testing.T) {
	for in, want := range map[string]string{
		"http://a:1":      "http://a:1",
		"https://a:1/":    "https://a:1",
		"http://a":        "http://a",
		"a:1":             "http://a:1",
		":4141":           "http://127.0.0.1:4141",
		"a":               "http://a:4040",
		"[::1]:5":         "http://[::1]:5",
		"::1":             "http://[::1]:4040",
		"":                "",
		"ftp://a:1":       "",
		"http://":         "",
		"http://a:1/path": "",
		"http://a:1?x=1":  "",
		"http://u:p@a:1":  "",
		"a b:1":           "",
		"http://h:999999": "",
		"h:65536":         "",
		"h:0":             "",
	} {
		got, err := ParseServer("--server", in, "http")
		if got != want || (err == nil) != (want != "") || (err != nil && exit.Code(err) != exit.WrongUsage) {
			t.Errorf("%q: got %q, %v; want %q", in, got, err, want)
		}
	}
}
