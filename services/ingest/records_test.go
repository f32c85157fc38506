package ingest_test

import (
	"bytes"
	"compress/gzip"
	"fmt"
	"io"
	"net/http"
	"slices"
	"strings"
	"testing"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/client/clienttest"
	"github.com/malachilog/malachi/storage"
)

const (
	curlType = "application/x-www-form-urlencoded"
	ndjson   = "application/x-ndjson"
	jsonType = "application/json"
)

type response struct {
	status int
	body   string
	header http.Header
}

// post sends a body. headers has names and values in turn.
func post(t testing.TB, url, contentType, body string, headers ...string) response {
	t.Helper()
	req, err := http.NewRequestWithContext(t.Context(), http.MethodPost, url, strings.NewReader(body))
	if err != nil {
		t.Fatal(err)
	}
	req.Header.Set("Content-Type", contentType)
	for pair := range slices.Chunk(headers, 2) {
		req.Header.Set(pair[0], pair[1])
	}
	res, err := http.DefaultClient.Do(req)
	if err != nil {
		t.Fatal(err)
	}
	defer res.Body.Close()
	text, err := io.ReadAll(res.Body)
	if err != nil {
		t.Fatal(err)
	}
	return response{res.StatusCode, string(text), res.Header}
}

func compress(t testing.TB, text string) string {
	t.Helper()
	var out bytes.Buffer
	w, _ := gzip.NewWriterLevel(&out, gzip.BestSpeed)
	if _, err := io.WriteString(w, text); err != nil || w.Close() != nil {
		t.Fatal(err)
	}
	return out.String()
}

// topic is the topic "logs" on a real broker.
type topic struct {
	base, url string
	client    *client.Client
	cursor    string
}

func newTopic(t testing.TB) *topic {
	t.Helper()
	s := clienttest.Start(t)
	return &topic{base: s.URL(), url: s.URL() + "/v1/topics/logs/records", client: s.Client(t, "logs")}
}

// readNew returns the records since its last call, each as value or key=value.
func (p *topic) readNew(t testing.TB) (records []string) {
	t.Helper()
	c, err := p.client.Consume("logs", client.ConsumeConfig{From: client.Cursor(p.cursor), ExitAtEnd: true})
	if err != nil {
		t.Fatal(err)
	}
	for r, err := range c.Records(t.Context()) {
		switch {
		case err != nil:
			t.Fatal(err)
		case r.Key == nil:
			records = append(records, string(r.Value))
		default:
			records = append(records, string(r.Key)+"="+string(r.Value))
		}
	}
	p.cursor = c.Cursor()
	return records
}

func TestBodiesBecomeRecords(t *testing.T) {
	t.Parallel()
	p := newTopic(t)
	const a, b = `{"z":12345678901234567890, "id":"a"}`, `{"id":7.0,"x":1.10,"x":"\ud83d"}`
	for _, c := range []struct {
		contentType, query, body string
		want                     []string
	}{
		{curlType, "", "a=1&b=%20\n  [two] \ncaf\xe9\n", []string{"a=1&b=%20", "  [two] ", "caf\xe9"}},
		{curlType, "", "[1]\n", []string{"[1]"}},
		{curlType, "", a + "\n" + b + "\n", []string{a, b}},
		{curlType, "", "[\n" + a + ",\n" + b + "\n]\n", []string{a, b}},
		{curlType, "?key_field=id", a + "\n" + b + "\n", []string{"a=" + a, "7=" + b}},
		{"", "?key=web%201", "x\n", []string{"web 1=x"}},
		{"", "?key=", "x\n", []string{"=x"}},
		{"text/plain; charset=utf-8", "", "[" + a + "]\n", []string{"[" + a + "]"}},
		{ndjson, "", "[1,2]\n" + b + "\n", []string{"[1,2]", b}},
		{jsonType, "", "[1e400 , [2],\n\"x\",null]\n" + a + b + "\n", []string{"1e400", "[2]", `"x"`, "null", a, b}},
		{"Application/CloudEvents+JSON", "", "{\n  \"a\": 1\n}\n", []string{"{\n  \"a\": 1\n}"}},
		{jsonType, "", "[]\n", nil},
		{jsonType, "", "", nil},
	} {
		for variant, body := range map[string]string{
			"clean":       c.body,
			"unended":     strings.TrimSuffix(c.body, "\n"),
			"Windows":     "\ufeff" + strings.ReplaceAll(c.body, "\n", "\r\n"),
			"blank lines": "\n" + strings.ReplaceAll(c.body, "\n", "\n \t\n\n"),
			"gzip":        compress(t, c.body),
		} {
			res := post(t, p.url+c.query, c.contentType, body)
			if got := p.readNew(
				t,
			); res.body != fmt.Sprintf("{\"stored\":%d}\n", len(c.want)) ||
				!slices.Equal(got, c.want) {
				t.Errorf("%q as %s, %s: %d %s, stored %q", c.body, c.contentType, variant, res.status, res.body, got)
			}
		}
	}
}

func TestTimeFieldSetsTheTimestamp(t *testing.T) {
	t.Parallel()
	p := newTopic(t)
	res := post(t, p.url+"?time_field=at&key_field=id&on_error=skip", curlType, `{"id":1,"at":1769860800123}
{"id":1,"at":"noon"}
{"id":1}
{"id":1,"at":"1970-01-01 00:00:00"}`)
	if !strings.HasPrefix(res.body, `{"stored":2,"skipped":2,"firstError":"line 2: its field at is not a time`) {
		t.Errorf("got %d %s, want the prefix %q",
			res.status, res.body, `{"stored":2,"skipped":2,"firstError":"line 2: its field at is not a time`)
	}
	post(t, p.url+"?key=1", curlType, "gets the time of arrival")
	c, err := p.client.Consume("logs", client.ConsumeConfig{ExitAtEnd: true})
	if err != nil {
		t.Fatal(err)
	}
	var got []int64
	for r, err := range c.Records(t.Context()) {
		if err != nil {
			t.Fatal(err)
		}
		got = append(got, r.Time.UnixMilli())
	}
	if len(got) != 3 || got[0] != 1769860800123 || got[1] != 0 || got[2] <= 0 {
		t.Errorf("the timestamps are %v", got)
	}
}

func TestPermanentErrorsStoreNothing(t *testing.T) {
	t.Parallel()
	p := newTopic(t)
	long := strings.Repeat("x", storage.MaxRecordBytes+1)
	many := strings.Repeat("1\n", storage.MaxBatchRecords+5) // more than one produce request
	mebibyte := strings.Repeat("\n", 1<<20)
	zipped := compress(t, "a\nb\n")
	for _, c := range []struct {
		contentType, query, body, encoding string
		status                             int
		message                            string
	}{
		{curlType, "", "a\r\n\r\n" + long, "", 413, "line 3: record of 1048577 bytes"},
		{ndjson, "", many + "{", "", 400, `"line":"65542"`},
		{jsonType, "", "[\n1,\n{\n\"a\" 1}]", "", 400, "line 3: invalid JSON"},
		{jsonType, "", "[1,\n2\n", "", 400, "line 2: the body ends"},
		{curlType, "", "[{},\n{},]", "", 400, "line 2: invalid JSON"},
		{curlType, "", "{\n\"a\": 1", "", 400, "line 1: the body ends"},
		{curlType, "", "{\"a\": [\n1,\n2", "", 400, "line 1: the body ends"},
		{jsonType, "", "[1,]", "", 400, "line 1: invalid JSON"},
		{jsonType, "", "1\n]", "", 400, "line 2: invalid JSON"},
		{jsonType, "?key_field=id", "[{\"id\":1},\n{}]", "", 400, "line 2: it has no field id"},
		{jsonType, "?key_field=id", `{"id":"` + long[:1<<17] + `"}`, "", 413, "line 1: record key"},
		{curlType, "?key_field=id", "text", "", 400, "line 1: invalid JSON"},
		{curlType, "", "a\x00b\x00\n\x00", "", 400, "line 1: it looks like UTF-16LE"},
		{curlType, "?keyfield=id", "a", "", 400, "want key or key_field"},
		{curlType, "?key=a&key_field=b", "a", "", 400, "only one"},
		{curlType, "?key_field=", "a", "", 400, "want the name"},
		{curlType, "?time_field=", "a", "", 400, "want the name"},
		{curlType, "?time_field=a&time_field=b", "a", "", 400, "only one time_field"},
		{curlType, "?time_field=at", "text", "", 400, "line 1: invalid JSON"},
		{curlType, "?time_field=at", "{\"at\":1769860800}\n{}", "", 400, "line 2: it has no field at for the time"},
		{curlType, "?time_field=at", `{"at":"noon"}`, "", 400, "INVALID_RECORD"},
		{"text/plain", "", "{\n  \"a\": 1\n}\n", "", 400, "send it with Content-Type: application/json"},
		{"multipart/form-data; boundary=x", "", "a", "", 400, "want text/plain"},
		{curlType, "", "a", "br", 400, "want zstd, deflate, gzip or none"},
		{curlType, "", "a", "zstd", 400, "not valid zstd"},
		{curlType, "", "a", "deflate", 400, "not valid deflate"},
		{curlType, "", "PK\x03\x04\na", "", 400, "zip archive"},
		{curlType, "", zipped[:len(zipped)-3], "", 400, "gzip"},
		{"text/plain; charset=ISO-8859-1", "", "a\ncafé", "", 400, "line 2: it looks like UTF-8, but its declared charset"},
		{"text/plain; charset=utf-16", "", "even", "", 400, "it looks like UTF-8, but its declared charset"},
		{"text/plain; charset=utf-8", "", "caf\xe9", "", 400, "line 1: it is not valid in charset"},
		{"text/plain; charset=gbk", "", "PK\x03\x04", "", 400, "a zip archive"},
		{"text/plain; charset=x", "", "caf\xe9", "", 400, "not supported"},
		{"text/plain; charset=shift_jis", "", "a\n\x82", "", 400, "line 2: it is not valid in charset"},
		{curlType, "?on_error=ignore", "a", "", 400, "want stop or skip"},
		{curlType, "", "a", "gzip", 400, "not valid gzip"},
		{curlType, "", zipped[:len(zipped)-3], "gzip", 400, "not valid gzip"},
		{curlType, "", strings.Repeat(compress(t, mebibyte), 1000), "gzip", 413, "body_bytes"},
		{curlType, "", strings.Repeat(mebibyte, 65), "", 413, "body_bytes"},
		{curlType, "", strings.Repeat(compressZstd(t, mebibyte), 65), "zstd", 413, "produce --file"},
	} {
		res := post(t, p.url+c.query, c.contentType, c.body, "Content-Encoding", c.encoding)
		if res.status != c.status || !strings.Contains(res.body, c.message) || res.header.Get("Retry-After") != "" {
			t.Errorf("%.40q: %d %s, want %d %s", c.body, res.status, res.body, c.status, c.message)
		}
	}
	for name, status := range map[string]int{"none": 404, "a%20b": 400} {
		for _, body := range []string{"", "a"} {
			if res := post(t, p.base+"/v1/topics/"+name+"/records", curlType, body); res.status != status {
				t.Errorf("topic %s: %d %s", name, res.status, res.body)
			}
		}
	}
	if got := p.readNew(t); len(got) > 0 {
		t.Errorf("%d records are stored", len(got))
	}
}

func TestBodyLargerThanOneProduceRequest(t *testing.T) {
	t.Parallel()
	p := newTopic(t)
	var want []string
	for i := range storage.MaxBatchRecords + 10 {
		want = append(want, fmt.Sprint(i))
	}
	for i := range 10 {
		want = append(want, strings.Repeat(fmt.Sprint(i), storage.MaxRecordBytes))
	}
	res := post(t, p.url, curlType, strings.Join(want, "\n"))
	if got := p.readNew(t); res.status != http.StatusOK || !slices.Equal(got, want) {
		t.Errorf("%d %s: %d records, want %d", res.status, res.body, len(got), len(want))
	}
}

// A form's content type needs no preflight, so CORS does not stop these requests.
func TestForeignPagesCannotPost(t *testing.T) {
	t.Parallel()
	p := newTopic(t)
	const foreign = "http://other.example"
	for _, c := range []struct {
		origin, site string
		allowed      bool
	}{
		{foreign, "cross-site", false},
		{foreign, "same-site", false},
		{foreign, "", false}, // browsers send no Sec-Fetch-Site over plain HTTP
		{"null", "", false},
		{"", "cross-site", false},
		{"http://localhost:3000", "cross-site", true},
		{foreign, "same-origin", true}, // a proxy serves both the page and the API
	} {
		for _, url := range []string{p.url, p.base + "/%761/topics/logs/records"} {
			res := post(t, url, "text/plain", "x", "Origin", c.origin, "Sec-Fetch-Site", c.site)
			if stored := len(p.readNew(t)) > 0; stored != c.allowed ||
				(!c.allowed && res.status != http.StatusForbidden) {
				t.Errorf("%+v to %s: status %d, stored %v", c, url, res.status, stored)
			}
		}
	}
}
