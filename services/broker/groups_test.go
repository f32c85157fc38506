package broker_test

import (
	"fmt"
	"testing"

	"github.com/malachilog/malachi/client/clienttest"
)

func TestPollingConsumersShareTopicAndRebalance(t *testing.T) {
	t.Parallel()
	s := clienttest.Start(t)
	if code, out := post(t, s, "AdminService/CreateTopic", `{"name":"orders","initialRanges":4}`); code != 200 {
		t.Fatalf("got %d %v, want status 200", code, out)
	}
	write := func(from, to int) {
		t.Helper()
		for i := from; i < to; i++ {
			body := fmt.Sprintf(`{"topic":"orders","records":[{"key":{"text":"k%d"},"value":{"text":"%d"}}]}`, i, i)
			if code, out := post(t, s, "ProduceService/Produce", body); code != 200 {
				t.Fatalf("got %d %v, want status 200", code, out)
			}
		}
	}
	write(0, 40)
	got := map[string]int{}
	poll := func(member, cursor string) (string, string, int) {
		t.Helper()
		code, out := post(t, s, "GroupService/Poll",
			fmt.Sprintf(`{"topic":"orders","group":"bills","member":%q,"cursor":%q,"maxRecords":5,"waitMs":20}`, member,
				cursor))
		if code != 200 {
			t.Fatalf("got %d %v, want status 200", code, out)
		}
		page := out["page"].(map[string]any)
		records, _ := page["records"].([]any)
		for _, r := range records {
			got[r.(map[string]any)["value"].(map[string]any)["text"].(string)]++
		}
		return out["member"].(string), page["cursor"].(string), len(records)
	}
	a, ca, _ := poll("", "")
	for range 3 {
		_, ca, _ = poll(a, ca)
	}
	b, cb, _ := poll("", "")
	for quiet := 0; quiet < 3; quiet++ {
		var x, y int
		_, ca, x = poll(a, ca)
		_, cb, y = poll(b, cb)
		if x+y > 0 {
			quiet = 0
		}
	}
	if code, out := post(t, s, "GroupService/Leave",
		fmt.Sprintf(`{"topic":"orders","group":"bills","member":%q,"cursor":%q}`, a, ca)); code != 200 {
		t.Fatalf("got %d %v, want status 200", code, out)
	}
	write(40, 80)
	for quiet := 0; quiet < 3; quiet++ {
		var n int
		if _, cb, n = poll(b, cb); n > 0 {
			quiet = 0
		}
	}
	if len(got) != 80 {
		t.Errorf("%d records of 80", len(got))
	}
	for v, n := range got {
		if n != 1 {
			t.Errorf("%s came %d times", v, n)
		}
	}
	code, out := post(t,
		s, "GroupService/Poll", fmt.Sprintf(`{"topic":"orders","group":"bills","member":%q,"cursor":%q}`, a, ca))
	if code != 400 || reason(out) != "MEMBER_GONE" {
		t.Errorf("who has left: %d %v", code, out)
	}
}

func TestInvalidGroupRequestsChangeNothing(t *testing.T) {
	t.Parallel()
	s := clienttest.Start(t)
	for _, name := range []string{"orders", "others"} {
		if code, out := post(t, s,
			"AdminService/CreateTopic", fmt.Sprintf(`{"name":%q,"initialRanges":2}`, name)); code != 200 {
			t.Fatalf("got %d %v, want status 200", code, out)
		}
	}
	join := func(topic string) (string, string) {
		t.Helper()
		code, out := post(t, s, "GroupService/Join", fmt.Sprintf(`{"topic":%q,"group":"g"}`, topic))
		if code != 200 {
			t.Fatalf("got %d %v, want status 200", code, out)
		}
		return out["member"].(string), out["cursor"].(string)
	}
	a, ca := join("orders")
	b, cb := join("others")
	_, plain := post(t, s, "FetchService/GetCursor", `{"topic":"orders"}`)
	cursor := plain["cursor"].(string)
	describe := func() string {
		_, out := post(t, s, "GroupService/DescribeGroup", `{"topic":"orders","group":"g"}`)
		return fmt.Sprint(out)
	}
	before := describe()
	for _, c := range []struct{ method, body, want string }{
		{"Poll", `{"topic":"orders","group":""}`, "INVALID_ARGUMENT"},
		{"Poll", `{"topic":"orders","group":"../g"}`, "INVALID_ARGUMENT"},
		{"Poll", `{"topic":"nothing","group":"g"}`, "TOPIC_NOT_FOUND"},
		{"Poll", `{"topic":"orders","group":"g","maxRecords":-1}`, "INVALID_ARGUMENT"},
		{"Poll", `{"topic":"orders","group":"g","waitMs":10001}`, "INVALID_ARGUMENT"},
		{"Poll", `{"topic":"orders","group":"g","sessionMs":5}`, "INVALID_ARGUMENT"},
		{"Poll", `{"topic":"orders","group":"g","cursor":"` + ca + `"}`, "INVALID_ARGUMENT"},
		{"Poll", `{"topic":"orders","group":"g","member":"x"}`, "INVALID_ARGUMENT"},
		{"Poll", `{"topic":"orders","group":"g","member":"` + b + `"}`, "MEMBER_GONE"},
		{"Poll", `{"topic":"orders","group":"g","member":"` + a + `","cursor":"` + cb + `"}`, "INVALID_CURSOR"},
		{"Poll", `{"topic":"orders","group":"g","member":"` + a + `","cursor":"` + cursor + `"}`, "INVALID_CURSOR"},
		{"Commit", `{"topic":"orders","group":"other","member":"` + a + `","cursor":"` + ca + `"}`, "GROUP_NOT_FOUND"},
		{"ResetGroup", `{"topic":"orders","group":"g","start":{"latest":true}}`, "GROUP_HAS_MEMBERS"},
		{"ResetGroup", `{"topic":"orders","group":"g"}`, "INVALID_ARGUMENT"},
		{"DeleteGroup", `{"topic":"orders","group":"g"}`, "GROUP_HAS_MEMBERS"},
		{"DeleteGroup", `{"topic":"orders","group":"none"}`, "GROUP_NOT_FOUND"},
	} {
		if code, out := post(t, s, "GroupService/"+c.method, c.body); code == 200 || reason(out) != c.want {
			t.Errorf("%s %s: %d %v, want %s", c.method, c.body, code, out, c.want)
		}
	}
	if now := describe(); now != before {
		t.Errorf("refused calls have changed the group:\n%s\n%s", before, now)
	}
	if _, out := post(t,
		s, "FetchService/Fetch", `{"topic":"orders","cursor":"`+ca+`"}`); reason(out) != "INVALID_CURSOR" {
		t.Errorf("a member's cursor without the group: %v", out)
	}
	_, out := post(t, s, "GroupService/ListGroups", `{"topic":"orders"}`)
	if names, _ := out["groups"].([]any); len(names) != 1 {
		t.Errorf("got %v, want 1 name", out)
	}
}
