package upgrade

import (
	"errors"
	"os/exec"
	"strings"
	"testing"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/e2e/testcluster"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/testhost"
	"github.com/malachilog/malachi/storage"
)

func TestLargeRecordsWaitForANewDeclarationAndStopReleasedClients(t *testing.T) {
	if testing.Short() {
		t.Skip("make test ALL=1 runs it")
	}
	inv.Covers(t, "INV-O8", "INV-P14", "INV-C17")
	older, newer := buildRelease(t, "cfaa4112"), testhost.Binary(t)
	b := newSingle(t, older)
	b.Start()
	declare := []string{"topic", "override", "t", "max.message.bytes=4194304", "--yes"}
	b.malachi(older, "topic", "create", "t", "--kafka-partitions", "1")
	b.malachi(older, declare...)
	write := func(value string) error {
		return connect(t, "s2", b).Produce(t.Context(), "t", client.Record{Value: []byte(value)})
	}
	large := strings.Repeat("x", 2<<20)
	requireRefusal := func(when string) {
		t.Helper()
		if err := write(large); !errors.Is(err, client.ErrTooLarge) {
			t.Fatalf("%s, a large record gives %v", when, err)
		}
	}
	requireRefusal("with the released broker")
	b.Stop()
	b.Binary = newer
	b.Start()
	b.malachi(newer, declare...)
	requireRefusal("at the released level")
	c := connect(t, "s2", b)
	testcluster.Call(t, c.Admin().RaiseLevel, &v1.RaiseLevelRequest{Level: int32(storage.LevelLargeRecords)})
	requireRefusal("before the size is declared again")
	if warnings := strings.Join(describeTopic(t, c, "t").GetWarnings(), ""); !strings.Contains(warnings, "declare it") {
		t.Errorf("the warnings are %q", warnings)
	}
	b.malachi(newer, declare...)
	if err := errors.Join(write("before"), write(large), write("after")); err != nil {
		t.Fatal(err)
	}

	// The group's second run must not find its position beyond the large record.
	for _, flags := range []string{"", "--group g", "--group g"} {
		args := append([]string{"--server", b.URL(), "consume", "t", "--exit-at-end"}, strings.Fields(flags)...)
		var stderr strings.Builder
		cmd := exec.CommandContext(t.Context(), older, args...)
		cmd.Stderr = &stderr
		got, err := cmd.Output()
		if err == nil || !strings.HasPrefix("before\n", string(got)) || !strings.Contains(stderr.String(), "upgrade") {
			t.Errorf("%v prints %.40q, and ends with %v: %s", args, got, err, &stderr)
		}
	}
}
