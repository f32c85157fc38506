package records

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"reflect"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	"github.com/malachilog/malachi/internal/testutil/testseed"
)

func TestTextFormat(t *testing.T) {
	r := client.Record{
		Key: []byte("k\x1b"), Value: []byte("ü%v\n"),
		Headers:    []client.Header{{Key: "a", Value: []byte("1")}, {Key: "b", Value: []byte{0xff}}},
		Time:       time.Date(2026, 1, 2, 3, 4, 5, 6, time.UTC),
		AppendTime: time.Date(2026, 1, 2, 4, 4, 5, 0, time.FixedZone("", 3600)),
	}
	for template, want := range map[string]string{
		"%v":              "ü%v\n\n",
		"%t %k %v":        "2026-01-02T03:04:05.000000006Z k\x1b ü%v\n\n",
		`%a|%h|%T`:        "2026-01-02T03:04:05Z|a=1,b=\xff|topic\n",
		`100%%\t%k\0\c`:   "100%\tk\x1b\x00",
		`\x41\u00e4ä\\\n`: "Aää\\\n\n",
		`\c`:              "",
	} {
		f, err := textFormat(template, func(b []byte) []byte { return b })
		if err != nil {
			t.Errorf("%q: got %v, want no error", template, err)
			continue
		}
		if got, err := f(nil, "topic", &r); err != nil || string(got) != want {
			t.Errorf("%q: got %q, %v, want %q", template, got, err, want)
		}
	}
	f, err := textFormat(`\x1b[1m%k`, terminal.Visible)
	if err != nil {
		t.Fatal(err)
	}
	if got, _ := f(nil, "", &r); string(got) != "\x1b[1mk\\u001b\n" { // the template's own escapes were asked for
		t.Errorf("for a terminal: %q", got)
	}
	for _, bad := range []string{"%", "%x", "a%", `\`, `\q`, `\xg`} {
		if _, err := textFormat(bad, terminal.Visible); exit.Code(err) != exit.WrongUsage {
			t.Errorf("%q: got %v, want a usage error", bad, err)
		}
	}
}

func TestMergeSortsStablyInBoundedMemory(t *testing.T) {
	t.Setenv("TMPDIR", t.TempDir())
	seed := testseed.For(t)
	t.Logf("seed %d", seed)
	rng := rand.New(rand.NewPCG(seed, 0))
	type given struct{ at, n int64 }
	for _, memory := range []int{1, 100, 1000, 1 << 20} {
		// From a file for each record, which takes several rounds, to none.
		m := merger{memory: memory}
		var want []given
		for n := range int64(300) {
			g := given{rng.Int64N(40) - 20, n}
			want = append(want, g)
			if err := m.add(time.Unix(0, g.at), fmt.Append(nil, g.at, " ", g.n)); err != nil {
				t.Fatal(err)
			}
		}
		if len(m.files) > mergeFiles {
			t.Errorf("%d files", len(m.files))
		}
		slices.SortStableFunc(want, func(a, b given) int { return int(a.at - b.at) })
		var got []given
		err := m.writeTo(func(record []byte) error {
			var g given
			_, err := fmt.Sscan(string(record), &g.at, &g.n)
			got = append(got, g)
			return err
		})
		if err != nil || !reflect.DeepEqual(got, want) {
			t.Errorf("%d bytes of memory: %v, got %v", memory, err, got)
		}
		m.close()
		if left, err := os.ReadDir(os.Getenv("TMPDIR")); err != nil || len(left) > 0 {
			t.Errorf("left behind: %v, %v", left, err)
		}
	}
	m := merger{memory: 1 << 20}
	full := errors.New("full")
	if err := m.add(time.Now(), nil); err != nil || m.writeTo(func([]byte) error { return full }) != full {
		t.Error("a failure to write is not reported")
	}
}

func TestCursorFile(t *testing.T) {
	path := filepath.Join(t.TempDir(), "cursors")
	c, err := openCursorFile(path)
	if err != nil || c.startPosition("a", client.Latest()) == client.Earliest() {
		t.Fatalf("a file that is not there: %v", err)
	}
	a, b := strings.Repeat("A", 30), strings.Repeat("B", 30)
	for topic, cursor := range map[string]string{"b": b, "a": a} {
		if err := c.save(topic, cursor); err != nil {
			t.Fatal(err)
		}
	}
	if text, err := os.ReadFile(path); err != nil || string(text) != "a "+a+"\nb "+b+"\n" {
		t.Errorf("it holds %q, %v", text, err)
	}
	if c, err = openCursorFile(path); err != nil || c.startPosition("a", client.Earliest()) != client.Cursor(a) ||
		c.startPosition("c", client.Earliest()) != client.Earliest() {
		t.Errorf("read again: %+v, %v", c, err)
	}
	if err := os.WriteFile(path, []byte("some notes\n"), 0o600); err != nil {
		t.Fatal(err)
	}
	if _, err := openCursorFile(path); exit.Code(err) != exit.WrongUsage { // it must not be overwritten
		t.Errorf("another file: %v", err)
	}
	if c, err = openCursorFile(""); err != nil || c.save("a", a) != nil ||
		c.startPosition("a", client.Earliest()) != client.Earliest() {
		t.Errorf("no file: %v", err)
	}
}

var sampleRecords = []client.Record{
	{Value: []byte("v"), Time: time.Date(2026, 1, 2, 3, 4, 5, 6, time.UTC)},
	{Key: []byte{}, Value: []byte{}, Time: time.Date(1969, 12, 31, 23, 59, 59, 999_999_999, time.UTC)},
	{Key: []byte{0xff}, Value: []byte("a\r\n\x00\u2028"), Time: time.Unix(0, 0).UTC()},
	{Key: []byte("k"), Value: []byte(`{"b" : 1.0, "a":12345678901234567890}`), Time: time.Unix(0, 1<<63-1).UTC(),
		Headers: []client.Header{
			{Key: "h", Value: []byte{0x80}}, {Key: "h", Value: []byte{}}, {Key: "", Value: []byte("2")},
		}},
}

func TestRecordJSON(t *testing.T) {
	at := time.Date(2026, 1, 2, 3, 4, 5, 6, time.UTC)
	for want, r := range map[string]client.Record{
		`{"value":{"text":"v"},"time":"2026-01-02T03:04:05.000000006Z"}`: {
			Value: []byte("v"), Time: at,
		},
		`{"key":{"text":""},"value":{"text":""},"time":"2026-01-02T03:04:05.000000006Z"}`: {
			Key: []byte{}, Time: at,
		},
		`{"key":{"data":"/w=="},"value":{"text":"a b"},"time":"2026-01-02T03:04:05.000000006Z"}`: {
			Key: []byte{0xff}, Value: []byte("a b"), Time: at,
		},
		`{"value":{"text":"v"},"headers":[{"key":"h","value":{"data":"gA=="}},{"key":"h","value":{"text":"2"}}],"time":"2026-01-02T03:04:05.000000006Z"}`: {
			Value: []byte("v"), Time: at,
			Headers: []client.Header{{Key: "h", Value: []byte{0x80}}, {Key: "h", Value: []byte("2")}}},
	} {
		got, err := recordJSON("", &r)
		if err != nil || string(got) != want {
			t.Errorf("got %s, %v\nwant %s", got, err, want)
		}
	}
}

func TestFailedSpillFailsLaterWrite(t *testing.T) {
	m := merger{memory: 1}
	defer m.close()
	t.Setenv("TMPDIR", t.TempDir()+"/missing")
	if m.add(time.Unix(1, 0), []byte("lost")) == nil {
		t.Fatal("the spill did not fail")
	}
	if m.writeTo(func([]byte) error { return nil }) == nil {
		t.Error("writeTo succeeded, so a group would commit records that may be lost")
	}
}
