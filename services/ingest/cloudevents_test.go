package ingest_test

import (
	"fmt"
	"net/http"
	"slices"
	"strings"
	"testing"

	"github.com/malachilog/malachi/client"
)

func TestCloudEventIsOneRecordWithItsAttributes(t *testing.T) {
	p := newTopic(t)
	attributes := []string{
		"ce-specversion",
		"1.0",
		"CE-ID",
		`"a \"b\""`,
		"ce-source",
		"/caf%C3%A9",
		"ce-type",
		"50%",
		"X-Other",
		"dropped",
	}
	var want []string
	for _, e := range [][2]string{{jsonType, "[1,\r\n2]\n"}, {jsonType, ""}, {"image/png", "\x89PNG\xff"}} {
		if res := post(t, p.url+"?key=k", e[0], e[1], attributes...); strings.TrimSpace(res.body) != `{"stored":1}` {
			t.Errorf("%q: got %+v, want one record", e, res)
		}
		want = append(want,
			fmt.Sprintf(`k %q ce_id=a "b" ce_source=/café ce_specversion=1.0 ce_type=50%% content-type=%s`, e[1], e[0]))
	}
	// The structured mode has its attributes in the body.
	post(t, p.url, "application/cloudevents+json", `{"id":"1"}`, attributes...)
	want = append(want, ` "{\"id\":\"1\"}"`)
	for i := range 70 {
		attributes = append(attributes, fmt.Sprint("ce-extension", i), "x")
	}
	if res := post(t, p.url, jsonType, "{}", attributes...); res.status != http.StatusRequestEntityTooLarge {
		t.Errorf("too many attributes: got %+v, want status 413", res)
	}

	c, err := p.client.Consume("logs", client.ConsumeConfig{ExitAtEnd: true})
	if err != nil {
		t.Fatal(err)
	}
	var got []string
	for r, err := range c.Records(t.Context()) {
		if err != nil {
			t.Fatal(err)
		}
		text := fmt.Sprintf("%s %q", r.Key, r.Value)
		for _, h := range r.Headers {
			text += fmt.Sprintf(" %s=%s", h.Key, h.Value)
		}
		got = append(got, text)
	}
	if !slices.Equal(got, want) {
		t.Errorf("got %q, want %q", got, want)
	}
}

func TestCloudEventInLatin1IsRefused(t *testing.T) {
	res := post(t, newTopic(t).url, jsonType, "{}", "ce-specversion", "1.0", "ce-subject", "M\xfcller")
	if res.status != http.StatusBadRequest || !strings.Contains(res.body, "the attribute subject is not UTF-8") {
		t.Errorf("got %+v, want status 400 for the attribute", res)
	}
}

func TestCloudEventCanBeSkipped(t *testing.T) {
	res := post(t, newTopic(t).url+"?key_field=id&on_error=skip", jsonType, "{}", "ce-specversion", "1.0")
	if res.status != http.StatusOK || !strings.Contains(res.body, `"stored":0,"skipped":1`) {
		t.Errorf("got %+v, want one skipped event", res)
	}
}

func TestSenderThatAwaitsAReplyEventGetsNoBody(t *testing.T) {
	res := post(t, newTopic(t).url, jsonType, "{}", "ce-specversion", "1.0", "Prefer", "wait=5, reply")
	if res.status != http.StatusOK || res.body != "" {
		t.Errorf("got %+v, want an empty success", res)
	}
}
