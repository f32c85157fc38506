package records

import (
	"os/exec"
	"slices"
	"strings"
	"testing"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

func TestAdviceForAStalledKafkaMemberNamesAnyGroup(t *testing.T) {
	for _, name := range []string{
		"billing", "team/app", "billing:orders", "$Default", "a b", "ü", "100%", "..", "a?b#c", "*", "-x", "--force",
		"it's", "a\x1b[2J\n1", "\u202e'\\",
	} {
		var out strings.Builder
		terminal.Say(&out, "%s", listWarnings(&v1.DescribeGroupResponse{
			Topic: "orders", Group: name, Kafka: true,
			Members: []*v1.GroupMemberInfo{{Member: "m", Name: "app\x1b[31m\n", StalledMs: 60_000}},
			Positions: []*v1.GroupPositionInfo{
				{Member: "m", KafkaPartition: new(int32(0)), KafkaOffset: new(int64(7)), Lag: new(uint64(0))},
				{Member: "m", KafkaPartition: new(int32(2)), KafkaOffset: new(int64(1<<53 + 1)), Lag: new(uint64(5))},
			},
		})[0])
		text := strings.TrimSuffix(out.String(), "\n")
		if strings.ContainsAny(text, "\x1b\n\u202e") || !strings.Contains(text, "--from 2@9007199254740993 ") {
			t.Errorf("the warning is %q", text)
		}
		_, command, _ := strings.Cut(strings.TrimSuffix(text, "`"), "`malachi group reset ")
		words, err := exec.CommandContext(t.Context(), "bash", "-c", `printf '%s\0' `+command).Output()
		if err != nil {
			t.Fatal(err)
		}
		reset := newGroupReset(terminal.Streams{})
		err = reset.ParseFlags(strings.Split(strings.TrimSuffix(string(words), "\x00"), "\x00"))
		if got := reset.Flags().Args(); err != nil || !slices.Equal(got, []string{"orders", name}) ||
			reset.Flag("skip").Value.String() != "2" {
			t.Errorf("%s has the arguments %q: %v", command, got, err)
		}
	}
}

func TestIdleMemberPointsToItsGroupInsteadOfAdvisingAResize(t *testing.T) {
	var out strings.Builder
	r := reader{std: terminal.Streams{Err: &out}, topic: "orders"}
	r.reportAssignment("billing", client.Assigned{Members: 3})
	const want = "is idle; see malachi group describe orders billing\n"
	if got := out.String(); !strings.HasSuffix(got, want) || strings.Contains(got, "--ranges") {
		t.Errorf("got %q, want it to end with %q, and not to advise --ranges", got, want)
	}
}
