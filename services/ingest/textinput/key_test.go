package textinput

import (
	"strings"
	"testing"
)

func TestKeyFieldWithDotsAndEncodings(t *testing.T) {
	for line, want := range map[string]string{
		`{"k8s.pod.name":"x","k8s.pod.n\u0061me":"f"}`:    "f",
		`{"k8s.pod.name":"a"}`:                            "a",
		`{"k8s":{"pod.name":"b"}}`:                        "b",
		`{"k8s":1,"k8s.pod":{"name":"c"}}`:                "c",
		`{"k8s.pod.name":"x","k8s":{"pod":{"name":"d"}}}`: "d",
		"{\"k8s.pod.name\":\"e\",\"user\":\"M\xfcller\"}": "e",
	} {
		if key, err := KeyField([]byte(line), "k8s.pod.name"); err != nil || string(key) != want {
			t.Errorf("%q: got %q, %v; want %v", line, key, err, want)
		}
	}
	for line, cause := range map[string]string{"{\"id\":\"M\xfcller\"}": "iconv", `{"id":"\ud83d"}`: "Unicode"} {
		if key, err := KeyField([]byte(line), "id"); err == nil || !strings.Contains(err.Error(), cause) {
			t.Errorf("%q: got %q, %v; want the text %q", line, key, err, cause)
		}
	}
}

func TestOnlySmallIntegersAreNormalized(t *testing.T) {
	for text, want := range map[string]string{
		"50e-1": "5", "-0.0e9": "0", "1e-999999": "1e-999999", "1e999999": "1e999999", "true": "true",
	} {
		if got := normalizeInteger([]byte(text)); string(got) != want {
			t.Errorf("%s: got %s, want %v", text, got, want)
		}
	}
}
