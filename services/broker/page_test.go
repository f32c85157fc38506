package broker_test

import (
	"fmt"
	"html"
	"io"
	"net/http"
	"regexp"
	"strings"
	"testing"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/client/clienttest"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

func TestStatusPageListsTopicsWithoutActiveContent(t *testing.T) {
	t.Parallel()
	s := clienttest.Start(t)
	c := s.Client(t)
	const topics = 120
	for i := range topics {
		if _, err := c.Admin().CreateTopic(t.Context(), &v1.CreateTopicRequest{
			Name: fmt.Sprintf("topic-%03d", i),
		}); err != nil {
			t.Fatal(err)
		}
	}
	for range 1000 {
		if err := c.ProduceAsync(t.Context(), "topic-000", client.Record{Value: []byte("x")}, nil); err != nil {
			t.Fatal(err)
		}
	}
	if err := c.Flush(t.Context()); err != nil {
		t.Fatal(err)
	}
	show := func(link string) string {
		t.Helper()
		res, err := http.Get(s.OpsURL() + link)
		if err != nil {
			t.Fatal(err)
		}
		defer res.Body.Close()
		b, err := io.ReadAll(res.Body)
		if err != nil || res.StatusCode != http.StatusOK {
			t.Fatalf("%s: %s, %v", link, res.Status, err)
		}
		return string(b)
	}
	rows := regexp.MustCompile(`<td class="name">([^<]+)`)
	links := regexp.MustCompile(`href="([/?][^"]*)"`)
	var seen []string
	for link := "/"; link != ""; {
		page := show(link)
		for _, row := range rows.FindAllStringSubmatch(page, -1) {
			seen = append(seen, row[1])
		}
		link = ""
		for _, l := range links.FindAllStringSubmatch(page, -1) {
			if strings.HasPrefix(l[1], "?") {
				link = "/" + html.UnescapeString(l[1])
			} else {
				show(l[1])
			}
		}
		if len(seen) == 100 && !regexp.MustCompile(`topic-000<td>[\d.]+ records/s, `).MatchString(page) {
			t.Errorf("the rate of a topic is missing in\n%s", page)
		}
		if regexp.MustCompile(`(?i)<script|\ssrc=|@import|url\(|<link`).MatchString(page) ||
			!strings.Contains(page, "records/s") {
			t.Errorf("not what it should be:\n%s", page)
		}
	}
	if len(seen) != topics || seen[0] != "topic-000" || seen[topics-1] != "topic-119" {
		t.Errorf("%d topics are shown: %q", len(seen), seen)
	}
	page := show("/?prefix=topic-00&after=" + `%22%3E%3Cscript%3E`)
	if n := len(rows.FindAllString(page, -1)); n != 10 || strings.Contains(page, "<script") {
		t.Errorf("%d topics of a prefix in\n%s", n, page)
	}
}
