package admin

import (
	"io"
	"strings"
	"testing"
	"time"

	"connectrpc.com/connect/v2"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	"github.com/malachilog/malachi/e2e/inv"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

func TestRestoreConflictAdviceDependsOnRename(t *testing.T) {
	taken := exit.Explain("http://a:1", &client.Error{Code: connect.CodeAlreadyExists, Reason: v1.Reason_TOPIC_EXISTS})
	if why := explainRestoreError(taken, ""); !strings.Contains(why, "--topic and --as") {
		t.Errorf("got %q, want advice to pass --topic and --as", why)
	}
	if why := explainRestoreError(taken, "big2"); strings.Contains(why, "--topic") || !strings.Contains(why, "big2") {
		t.Errorf("got %q, want the name big2, and no --topic", why)
	}
}

// A deleted topic is an error only if --topic names it.
func TestDeletedIsNotRestored(t *testing.T) {
	plan := &v1.PlanRestoreResponse{
		Topics: []*v1.RestorableTopic{{Name: "logs", Deleted: true, NotRestorable: "topic logs was deleted"}},
	}
	for topic, want := range map[string]int{"logs": 1, "": 0} {
		if got := restoreTopics(t.Context(), nil, restoreFlags{topic: topic}, plan,
			terminal.Streams{Err: io.Discard}); len(got) != want {
			t.Errorf("topic %q: %v", topic, got)
		}
	}
}

func TestFlushFailsOnlyWithoutProgress(t *testing.T) {
	at := time.Unix(1e9, 0)
	p := progress{at: at}
	for _, c := range []struct {
		after time.Duration
		left  string
		stuck bool
	}{
		{0, "2", false},
		{29 * time.Minute, "1", false},
		{58 * time.Minute, "1", false},
		{59 * time.Minute, "1", true},
	} {
		err := &client.Error{Message: c.after.String(), Metadata: map[string]string{"remaining": c.left}}
		if got := p.isStalled(err, at.Add(c.after)); got != c.stuck {
			t.Errorf("after %v: stuck %v", c.after, got)
		}
	}
}

func TestNewestTopicGetsAReusedName(t *testing.T) {
	inv.Covers(t, "INV-F3")
	for uid, want := range map[string]string{"": "b", "a": "a"} {
		plan := &v1.PlanRestoreResponse{}
		for i, created := range []int64{2, 3, 1, 4} {
			plan.Topics = append(plan.Topics, &v1.RestorableTopic{
				Uid: "abcd"[i : i+1], Name: "logs", CreateTime: timestamppb.New(time.Unix(created, 0)),
			})
		}
		plan.Topics[3].Deleted, plan.Topics[3].NotRestorable = true, "it was deleted"
		selectTopics(plan, restoreFlags{uid: uid})
		got := ""
		for _, topic := range plan.GetTopics() {
			if why := topic.GetNotRestorable(); why == "" {
				got += topic.GetUid()
			} else if !topic.GetDeleted() && !strings.Contains(why, "--topic logs --uid "+topic.GetUid()) {
				t.Errorf("topic %s: %s", topic.GetUid(), why)
			}
		}
		if got != want {
			t.Errorf("--uid %q restores %q, want %q", uid, got, want)
		}
	}
}

func TestRestorePlanWarnsOfTornTransactions(t *testing.T) {
	at := func(hour int) *timestamppb.Timestamp {
		return timestamppb.New(time.Date(2026, 1, 31, hour, 0, 0, 0, time.UTC))
	}
	plan := &v1.PlanRestoreResponse{TransactionAdvice: "Reset the groups.", Topics: []*v1.RestorableTopic{
		{Name: "plain"},
		{Name: "orders", Groups: 3, Transactions: &v1.TopicTransactions{
			Input: true, Groups: []string{"billing"}, OldestUploadTime: at(12),
		}},
		{Name: "invoices", Transactions: &v1.TopicTransactions{Output: true, OldestUploadTime: at(11)}},
		{Name: "old", NotRestorable: "no", Transactions: &v1.TopicTransactions{OldestUploadTime: at(1)}},
	}}
	got := warnOfTornTransactions(plan)
	restoreTable(plan, func(cells ...any) { got += "\n" + cells[len(cells)-1].(string) })
	for _, want := range []string{
		"used 2 topics", "upload is 2026-01-31T11:00:00Z.\nReset the groups.", "its group billing\nand 2 more",
		"transactions write to it\noldest last upload: 2026-01-31T11:00:00Z",
	} {
		if !strings.Contains(got, want) {
			t.Errorf("%q is missing from:\n%s", want, got)
		}
	}
	plan.Topics = plan.Topics[:1]
	if warnOfTornTransactions(plan) != "" {
		t.Error("a plan without such topics has the warning")
	}
}
