package records

import (
	"errors"
	"io"
	"slices"
	"strings"
	"testing"
)

func TestKeyFieldWithDotsAndEncodings(t *testing.T) {
	for line, want := range map[string]string{
		`{"k8s.pod.name":"a"}`:                            "a",
		`{"k8s":{"pod.name":"b"}}`:                        "b",
		`{"k8s":1,"k8s.pod":{"name":"c"}}`:                "c",
		`{"k8s.pod.name":"x","k8s":{"pod":{"name":"d"}}}`: "d",
		"{\"k8s.pod.name\":\"e\",\"user\":\"M\xfcller\"}": "e",
	} {
		if key, err := jsonField([]byte(line), "k8s.pod.name"); err != nil || string(key) != want {
			t.Errorf("%q: %q, %v", line, key, err)
		}
	}
	for line, cause := range map[string]string{"{\"id\":\"M\xfcller\"}": "iconv", `{"id":"\ud83d"}`: "Unicode"} {
		if key, err := jsonField([]byte(line), "id"); err == nil || !strings.Contains(err.Error(), cause) {
			t.Errorf("%q: %q, %v", line, key, err)
		}
	}
}

func TestCarriageReturnsEndLines(t *testing.T) {
	for text, want := range map[string][]string{
		"a\rb\r\rc\r":              {"a", "b", "", "c"},
		"\xff\xfea\x00\r\x00b\x00": {"a", "b"},
		"1%\r2%\nb":                {"1%\r2%", "b"},
		"\x01\rb":                  {"\x01\rb"},
		strings.Repeat("ab\r", lineBuffer) + "\nab\n": slices.Repeat([]string{"ab"}, lineBuffer+1),
	} {
		var got []string
		l := newLines(strings.NewReader(text), 100, false)
		line, err := l.next()
		for ; err == nil; line, err = l.next() {
			got = append(got, string(line))
		}
		if !errors.Is(err, io.EOF) || !slices.Equal(got, want) {
			t.Errorf("%.20q: %d lines, %v", text, len(got), err)
		}
	}
}

func TestGzipIsRefused(t *testing.T) {
	if _, err := newLines(strings.NewReader("\x1f\x8b\x08\x00\n"), 100, false).next(); err == nil ||
		!strings.Contains(err.Error(), "zcat") {
		t.Error(err)
	}
}
