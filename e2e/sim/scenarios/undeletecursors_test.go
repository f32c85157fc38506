package scenarios

import (
	"bufio"
	"net/http"
	"slices"
	"strings"
	"testing"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/e2e/sim/world"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

// chatKey is the key of all records in these tests, so that they have one order.
const chatKey = "ann"

func (f *fixture) createChat() (uid string) {
	f.createTopic(topic, 2, "")
	f.awaitClaims()
	return call(f, f.admin().DescribeTopic, &v1.DescribeTopicRequest{Name: topic}).GetTopic().GetUid()
}

// writeChat appends a record for each word.
func (f *fixture) writeChat(name, words string) {
	f.t.Helper()
	for word := range strings.FieldsSeq(words) {
		f.must(f.Client.Produce(f.ctx, name, client.Record{Key: []byte(chatKey), Value: []byte(word)}))
	}
}

// fetchChat reads to the tail. It returns the words of appendChat.
func (f *fixture) fetchChat(req *v1.FetchRequest) (words, cursor string) {
	f.t.Helper()
	req.Encoding, req.WantAtTail = v1.Encoding_TEXT, true
	if req.GetKeyCursor() {
		req.Filter = newChatFilter()
	}
	var all []string
	for {
		page := call(f, f.fetcher().Fetch, req)
		all = appendChat(all, page)
		req.Cursor = page.GetCursor()
		if page.GetAtTail() {
			return strings.Join(all, " "), req.GetCursor()
		}
	}
}

// appendChat appends the values of a page, after one "LOST" for adjacent losses.
func appendChat(words []string, page *v1.FetchResponse) []string {
	hasLoss := slices.ContainsFunc(page.GetGaps(), func(g *v1.Gap) bool { return g.GetKind() == v1.Gap_LOST })
	if hasLoss && (len(words) == 0 || words[len(words)-1] != "LOST") {
		words = append(words, "LOST")
	}
	return append(words, listChatValues(page.GetRecords())...)
}

// requireGroupChat requires that a new member of a group reads the given words.
func (f *fixture) requireGroupChat(group, want string) {
	f.t.Helper()
	req := &v1.PollRequest{Topic: topic, Group: group, Encoding: v1.Encoding_TEXT}
	var words []string
	for range 20 { // a poll that enters a new range returns no records
		resp := call(f, f.Client.Groups().Poll, req)
		req.Member, req.Cursor = resp.GetMember(), resp.GetPage().GetCursor()
		words = appendChat(words, resp.GetPage())
	}
	if got := strings.Join(words, " "); got != want {
		f.t.Errorf("group %s got %q, want %q", group, got, want)
	}
}

func newChatFilter() *v1.Filter {
	return &v1.Filter{Key: &v1.Payload{Form: &v1.Payload_Text{Text: chatKey}}}
}

func listChatValues(records []*v1.FetchedRecord) (values []string) {
	for _, r := range records {
		values = append(values, r.GetValue().GetText())
	}
	return values
}

// chatCursors are the cursors of the topic and of its key, at one position.
type chatCursors struct{ whole, key string }

func (f *fixture) saveChatCursors(name string) (at chatCursors) {
	f.t.Helper()
	_, at.whole = f.fetchChat(&v1.FetchRequest{Topic: name})
	_, at.key = f.fetchChat(&v1.FetchRequest{Topic: name, KeyCursor: true})
	return at
}

// requireChat requires that both cursors are accepted, and that the given words follow them.
func (f *fixture) requireChat(name string, at chatCursors, want string) {
	f.t.Helper()
	if _, err := f.fetcher().GetCursor(f.ctx, &v1.GetCursorRequest{Topic: name, Cursor: at.whole}); err != nil {
		f.t.Fatalf("%s refuses a cursor with %v, want it to continue with %q", name, err, want)
	}
	for _, req := range []*v1.FetchRequest{{Cursor: at.whole}, {Cursor: at.key, KeyCursor: true}} {
		req.Topic = name
		if got, _ := f.fetchChat(req); got != want {
			f.t.Fatalf("got %q from %s (key cursor: %v), want %q", got, name, req.GetKeyCursor(), want)
		}
	}
}

func (f *fixture) requireChatRefusal(name string, at chatCursors) {
	f.t.Helper()
	for _, cursor := range []string{at.whole, at.key} {
		page, err := f.fetcher().Fetch(f.ctx, &v1.FetchRequest{Topic: name, Cursor: cursor, Filter: newChatFilter()})
		if err == nil || client.AsError("", err).Reason != v1.Reason_INVALID_CURSOR ||
			!strings.Contains(err.Error(), "the cursor belongs to another topic") {
			f.t.Fatalf("got %v and %v from %s, want INVALID_CURSOR", page, err, name)
		}
	}
}

// requireChatEvents requires that the first records of a reconnected EventSource begin with a word.
func (f *fixture) requireChatEvents(lastID, want string) {
	f.t.Helper()
	url := f.Running()[0].URL() + "/v1/topics/" + topic + "/events?key=" + chatKey
	req, err := http.NewRequestWithContext(f.within(callTimeout), http.MethodGet, url, nil)
	f.must(err)
	req.Header.Set("Last-Event-ID", lastID)
	res, err := f.http.Do(req)
	f.must(err)
	defer res.Body.Close()
	for lines := bufio.NewScanner(res.Body); lines.Scan(); {
		if _, value, found := strings.Cut(strings.ReplaceAll(lines.Text(), " ", ""), `"value":{"text":"`); found {
			if !strings.HasPrefix(value, want+`"`) {
				f.t.Fatalf("got the event %s, want it to begin with %q", lines.Text(), want)
			}
			return
		}
	}
	f.t.Fatalf("got the status %d and no record, want %q", res.StatusCode, want)
}

func TestEveryKindOfCursorContinuesAfterAnUndelete(t *testing.T) {
	inv.Covers(t, "INV-B11")
	simulate(t, setup{bucket: true}, func(f *fixture) {
		f.createChat()
		f.writeChat(topic, "one two")
		saved := f.saveChatCursors(topic)
		member := f.newPoller(2)
		member.poll()
		member.poll() // commits the first page
		f.setRanges(topic, 4)
		f.writeChat(topic, "three")
		end := f.saveChatCursors(topic)
		f.deleteFlushed(topic)
		f.expect(0, "topic undelete t")
		f.writeChat(topic, "four")

		f.requireChat(topic, saved, "three four")
		f.requireChat(topic, end, "four")
		f.requireChatEvents(saved.key, "three")
		if got, _ := f.fetchChat(&v1.FetchRequest{Topic: topic, Cursor: saved.whole, End: end.whole}); got != "three" {
			f.t.Errorf("got %q between two cursors, want only the third record", got)
		}
		last := call(f, f.fetcher().ReadLast,
			&v1.ReadLastRequest{Topic: topic, Before: saved.whole, Count: 10, Encoding: v1.Encoding_TEXT})
		if got := listChatValues(last.GetRecords()); !slices.Equal(got, []string{"one", "two"}) {
			f.t.Errorf("got %q before the cursor, want the first two records", got)
		}
		call(f, f.admin().FlushTopic, &v1.FlushTopicRequest{Topic: topic, Cursor: end.whole})

		// A member joins again, and continues at its group's position.
		if _, err := member.tryPoll(); err == nil || client.AsError("", err).Reason != v1.Reason_MEMBER_GONE {
			f.t.Fatalf("got %v for the poll of an earlier member, want MEMBER_GONE", err)
		}
		f.requireGroupChat("g", "three four")
		f.expect(0, "group reset t reset --to "+end.whole)
		f.requireGroupChat("reset", "four")
	})
}

func TestCursorsContinueThroughSeveralUndeletes(t *testing.T) {
	inv.Covers(t, "INV-B11")
	simulate(t, setup{brokers: 1, bucket: true}, func(f *fixture) {
		f.createChat()
		name, words := topic, []string{"one", "two", "three", "four"}
		var saved []chatCursors
		for i, next := range []string{topic, "renamed", topic} {
			f.writeChat(name, words[i])
			saved = append(saved, f.saveChatCursors(name))
			f.deleteFlushed(name)
			f.expect(0, "topic undelete "+name+" --as "+next)
			name = next
		}
		f.writeChat(name, words[3])
		for i, at := range saved {
			f.requireChat(name, at, strings.Join(words[i+1:], " "))
		}
	})
}

func TestCursorOfAnotherHistoryIsRefusedAfterAnUndelete(t *testing.T) {
	inv.Covers(t, "INV-B11")
	simulate(t, setup{brokers: 1, bucket: true}, func(f *fixture) {
		uid := f.createChat()
		f.writeChat(topic, "one")
		original := f.saveChatCursors(topic)
		f.deleteFlushed(topic)
		f.expect(0, "topic undelete t")
		f.writeChat(topic, "first-undelete")
		sibling := f.saveChatCursors(topic)
		f.deleteFlushed(topic)

		f.createChat()
		f.writeChat(topic, "new topic")
		f.requireChatRefusal(topic, original)
		f.requireChatRefusal(topic, sibling)

		call(f, f.admin().UndeleteTopic, &v1.UndeleteTopicRequest{Name: topic, Uid: uid, As: "again"})
		f.writeChat("again", "second undelete")
		f.requireChatRefusal("again", sibling)
		f.requireChatRefusal("again", f.saveChatCursors(topic))
		f.requireChat("again", original, "second undelete")
	})
}

func TestCursorGetsAGapForRecordsThatAnUndeleteLacks(t *testing.T) {
	inv.Covers(t, "INV-B11")
	simulate(t, setup{bucket: true}, func(f *fixture) {
		f.createChat()
		f.writeChat(topic, "one")
		f.flush()
		before := f.saveChatCursors(topic)
		f.run("tiering", "pause")
		f.writeChat(topic, "two three")
		beyond := f.saveChatCursors(topic)
		f.deleteUnflushed()
		f.run("tiering", "resume")
		f.expect(7, "topic undelete t", "get a gap")
		f.writeChat(topic, "four five six") // more than were lost, so that a reused offset would skip some

		f.requireChat(topic, before, "LOST four five six")
		f.requireChat(topic, beyond, "LOST four five six")
		records, gaps, err := consume(f.within(world.Patience), f.Client, topic, client.Cursor(beyond.whole))
		if err != nil || len(gaps) == 0 || len(records) != 3 || string(records[0].Value) != "four" {
			f.t.Errorf("got %v, the gaps %v and %v, want a gap and the three new records", records, gaps, err)
		}
		last := call(f, f.fetcher().ReadLast,
			&v1.ReadLastRequest{Topic: topic, Before: beyond.whole, Count: 10, Encoding: v1.Encoding_TEXT})
		if got := listChatValues(last.GetRecords()); !slices.Equal(got, []string{"one"}) || len(last.GetGaps()) == 0 {
			f.t.Errorf("got %q and the gaps %v before the cursor, want the first record and a gap", got, last.GetGaps())
		}
		f.expect(0, "group reset t g --to "+beyond.whole)
		f.requireGroupChat("g", "LOST four five six")
	})
}
